"""Shell scripts that replace real programs in tests."""

from __future__ import annotations

from pathlib import Path


def script(path: Path, body: str) -> str:
    """Write an executable shell script, and return its path as a string."""
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return str(path)
