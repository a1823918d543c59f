"""Writes the recording of a state or protocol version, and lists the released ones, which never change."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from tests.support import DATA

# The SHA-256 of each released recording, by its path in DATA.
RELEASED = {
    "earlier_layouts/6eb4efde-replicas.json": "9db923ce1d36729013da3277be8bb363023d4ec8c4315ca0dad46296fe5a895b",
    "earlier_layouts/6eb4efde.json": "b7d1334fc71b676da7449f4fbe438581926c32c44d4ffcaf3cffce2ac47242ac",
    "earlier_layouts/7c8e7b8b-replicas.json": "bd937970194b748b9affce1019a188676c69d6ffe40903d0b7d4b74c40749d95",
    "earlier_layouts/7c8e7b8b.json": "e28a270ca32002e32b02187273dc577724ac0bacaba09a082fa8904436433c68",
    "earlier_layouts/9b8cdefe-replicas.json": "e071df2c40d5a8ee072c373f2b56646fb18460edaabc146837ad66ab833cda97",
    "earlier_layouts/9b8cdefe.json": "f113dddd401391755a432739ea6a5026cac62d8799856a042210d0234d13aeab",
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
