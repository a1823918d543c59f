"""COLO on the secondary (docs/design/colo.md)."""
