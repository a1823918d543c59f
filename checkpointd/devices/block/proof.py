"""LossProof, which every function requires that deletes, renames or begins to overwrite a volume.

Only ha/containment.py creates one. tests/unit/project/test_destructive_calls.py finds any other origin, and any
destructive call that does not check one.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from checkpointd.devices.block import volume
from checkpointd.util.errors import VolumeError


class LossProof:
    """Evidence that the loss of specific volumes is acceptable: another host has their data, they have none, or an
    operator has discarded it. It is used at once, and is never stored or sent.
    """

    def __init__(self, identities: Mapping[str, str]) -> None:
        """`identities`: the volume.identity() of each volume that the proof covers, by path; "": none existed there."""
        self._identities = dict(identities)

    def require(self, path: Path, source: Path | None = None) -> None:
        """Raise VolumeError unless this proof covers the volume at `path`.

        It covers the volumes that it was created for, and a blank volume at a path that had none. `source`: if the
        volume is open, a path that leads to the open file, which is then checked instead of `path`.
        """
        try:
            if volume.identity(source or path) in self._identities.values():
                return
            if self._identities.get(str(path)) == "" and volume.is_blank(source or path):
                return
        except OSError as error:
            raise VolumeError(
                f"Cannot identify {path}: {error.strerror}. It is left untouched. Check its device and permissions."
            ) from error
        raise VolumeError(f"{path} is not the volume that was checked, so it is left untouched. Check it, and retry.")
