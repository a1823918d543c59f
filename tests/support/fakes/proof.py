"""A proof for tests of the code that runs after the containment rule has decided."""

from __future__ import annotations

from pathlib import Path

from checkpointd.devices.block.proof import LossProof


class _AnyVolume(LossProof):
    def require(self, path: Path, source: Path | None = None) -> None:
        pass


ANY_VOLUME = _AnyVolume({})
