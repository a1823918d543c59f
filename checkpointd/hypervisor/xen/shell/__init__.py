"""Shells: PVH domains that libxl creates in advance, and into which checkpointd loads a checkpoint."""
