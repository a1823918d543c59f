"""Integration with the dom0 toolstack (xl and libxl)."""
