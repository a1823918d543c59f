"""Programs that tests put in the place of others."""

from __future__ import annotations

from pathlib import Path


def script(path: Path, body: str) -> str:
    """A shell script of that name, which may be run; the path, as a command has it."""
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return str(path)
