"""The secondary: keeps a replica of each guest, and promotes it when the primary is lost."""
