"""Keeps a replica in a paused domain, and makes that domain the guest."""
