"""Test rigs: real daemons and guests, set up for a test."""
