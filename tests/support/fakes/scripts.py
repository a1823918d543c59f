"""Shell scripts that replace real programs in tests."""

from __future__ import annotations

from pathlib import Path


def script(path: Path, body: str) -> str:
    """Create or atomically replace an executable shell script, and return its path as a string."""
    # A daemon may start the old script at this moment. A write in place would then fail with ETXTBSY.
    new = path.with_name(f".{path.name}.new")
    new.write_text(f"#!/bin/sh\n{body}\n")
    new.chmod(0o755)
    new.replace(path)
    return str(path)
