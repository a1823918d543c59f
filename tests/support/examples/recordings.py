"""Writes the recording of a state or protocol version, and lists the released ones, which never change."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from tests.support import DATA

# The SHA-256 of each released recording, by its path in DATA.
RELEASED = {
    "protocol/17.json": "23d5c4bff5eb25ea0f703ab61152fa1cf8ba126e16c8c4c6909733ac98355671",
    "state/1.json": "74ced14f2f0da6c532e0446e5ce1a779075597f58d89c9ca348cd8b70424c1b8",
}


def record(path: Path, examples: Mapping[str, object]) -> None:
    """Write the recording `path`. Raises SystemExit if its version is released."""
    if path in {DATA / name for name in RELEASED}:
        raise SystemExit(
            f"{path} is released, so it was left unchanged. Increase the version as CONTRIBUTING.md describes, and "
            "run this command again."
        )
    path.write_text(json.dumps(examples, indent=1) + "\n", encoding="ascii")
