"""Holds what a guest sends until the epoch that sent it is acknowledged."""
