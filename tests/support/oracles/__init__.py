"""Independent checks of what the system under test has done."""
