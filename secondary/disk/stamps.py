"""Detects writes to the volumes of a replica between two sessions, which the journal's samples would mostly miss.

UUID.stamps beside the journal has the Stamp of each volume from the end of a session until the volumes are opened
again. After a crash there is no such file, and the samples are the only evidence.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.write_evidence import Stamp
from checkpointd.devices.block.volume import identity
from checkpointd.secondary.disk.errors import DiskFailedError
from checkpointd.secondary.disk.files import DirectFile
from checkpointd.util import atomic, codec, state_file

log = logging.getLogger(__name__)


class ReplicaStamps:
    """The stamps of one guest's closed volumes, by their identity."""

    def __init__(self, journal: Path) -> None:
        self._path = journal.with_suffix(".stamps")

    def store(self, volumes: Iterable[DirectFile]) -> None:
        """Store the stamps of volumes that are synced and about to be closed. An error is only logged."""
        try:
            opened = (volume.identify() for volume in volumes)
            stamps = {each.identity: write_evidence.stamp(each.source) for each in opened}
            atomic.put(self._path.parent, self._path.name, state_file.dumps(stamps))
        except OSError as error:
            log.warning(
                "Cannot store %s: %s. Until the next session, the volumes are verified only by samples. Check the free "
                "space of --state-dir.",
                self._path,
                error.strerror,
            )

    def is_modified(self, volume: Path) -> bool:
        """Return whether the kernel shows a write to a volume since store(). Raises NewerStateError."""
        with suppress(OSError, codec.CodecError):
            if then := state_file.loads(dict[str, Stamp], self._path.read_bytes(), self._path).get(identity(volume)):
                changed = write_evidence.written_since(volume, then, closed=True)
                return changed and not write_evidence.only_metadata_changed(volume, then)
        return False

    def remove(self) -> None:
        """Remove the stamps durably, before the first write to a volume. Raises DiskFailedError."""
        try:
            atomic.remove(self._path.parent, self._path.name)
        except OSError as error:
            raise DiskFailedError(
                f"Cannot remove {self._path}: {error.strerror}. The volumes are unchanged. Make --state-dir writable."
            ) from error
