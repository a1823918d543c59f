"""An operator's consent to destroy the data of a volume, or to boot from it.

The first is a VolumeRecord with the content DISCARDED. It names the volume by its identity and the data by its
ContentId, and is void if either has changed. The first session that writes to the volume uses it up.

`discard` stores it in the ownership record. `--overwrite` does not, because it must end with its command, which may be
killed on another host. That command renews a ConsentLease instead, and a reader accepts the lease only after a renewal
that is later than its own call.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.devices.block import volume as volumes
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.ha import start_gate
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.ownership import AcceptedVolume, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util import atomic, codec
from checkpointd.util.errors import StateError, VolumeError

RENEWAL: Final = 0.2  # s between two renewals; a session waits for one
LEASE_TIMEOUT: Final = 4.0  # s without a renewal after which the command has ended; below start_gate.REPLY_TIMEOUT
_POLL: Final = 0.05  # s; a fraction of RENEWAL


def to_destroy(path: Path, identity: str, disk: str) -> VolumeRecord:
    """Return the consent to destroy what a volume contains now. It is void if the volume is missing or unreadable."""
    content = None
    with suppress(OSError):
        content = write_evidence.content_id(path)
    return VolumeRecord(str(path), identity, VolumeContent.DISCARDED, disk, expendable=content)


def to_boot(probe: VolumeProbe, replaces: str) -> AcceptedVolume:
    """Return the consent to boot from a volume as it is now. `replaces`: see AcceptedVolume. Raises VolumeError."""
    try:
        content = write_evidence.content_id(Path(probe.path)) if probe.identity else None
    except OSError as error:
        raise VolumeError(
            f"Cannot read {probe.path}: {error.strerror}. Nothing was changed. Check its device and permissions."
        ) from error
    return AcceptedVolume(probe.path, probe.identity, content, replaces)


def is_valid(entry: VolumeRecord | None) -> bool:
    """Return whether `entry` is a consent, and its path still has the volume and the data that it names."""
    if entry is None or entry.content is not VolumeContent.DISCARDED or entry.expendable is None:
        return False
    path = Path(entry.path)
    try:
        return volumes.identity(path) == entry.identity and write_evidence.has_content(path, entry.expendable)
    except OSError:
        return False


class _Lease(NamedTuple):
    volumes: tuple[VolumeRecord, ...]
    timeout: float  # s


class ConsentLease:
    """The consent of a running command for one guest on this host. A renewal sets the modification time of its file,
    so it cannot restore a lease that has ended.
    """

    def __init__(self, records: OwnershipStore, uuid: str) -> None:
        self._records, self._uuid = records, uuid
        self._path = records.path(uuid).with_suffix(".consent")

    def grant(self, consents: Sequence[VolumeRecord], timeout: float = LEASE_TIMEOUT) -> None:
        """Begin the lease, in place of any earlier one. `timeout`: s. Raises StateError."""
        try:
            atomic.make_directory(self._path.parent)
            atomic.put(self._path.parent, self._path.name, codec.dumps(_Lease(tuple(consents), timeout)))
        except OSError as error:
            raise StateError(f"Cannot write {self._path}: {error.strerror}. Check its file system.") from error

    def renew(self, consents: Sequence[VolumeRecord]) -> bool:
        """Renew the lease of these consents. Returns False if it has ended."""
        with suppress(OSError, codec.CodecError):
            if self._load().volumes == tuple(consents):
                os.utime(self._path)
                return True
        return False

    def end(self) -> bool:
        """End the lease, and return whether there was one. After an error it still ends with the renewals."""
        with suppress(OSError):
            self._path.unlink()
            return True
        return False

    def is_held(self) -> bool:
        """Return whether its command is still running. If there is a lease, this waits for the next renewal, or ends
        it at its timeout.
        """
        with suppress(OSError, codec.CodecError):
            before = self._path.stat().st_mtime_ns
            for _ in range(round(self._load().timeout / _POLL)):
                time.sleep(_POLL)
                if self._path.stat().st_mtime_ns != before:
                    return True
            self.end()
        return False

    def confirm(self) -> list[VolumeRecord]:
        """Return the valid consents, if the lease is_held(). Raises StateError."""
        with suppress(OSError, codec.CodecError):
            if self.is_held():
                return [each for each in self._load().volumes if is_valid(each) and not self._is_foreign(each)]
        return []

    def take(self) -> list[VolumeRecord]:
        """Like confirm(), and end the lease. Of this call and a withdrawal by the command, only one succeeds."""
        consents = self.confirm()
        is_held = consents and self.is_held()  # again, because reading the volumes may have taken long
        return consents if self.end() and is_held else []

    def record(self) -> Ownership:
        """Return the guest's record with the result of confirm(). It must not be stored. Raises StateError."""
        consents = self.confirm()
        return self._records.load(self._uuid).with_volumes(consents)

    def _load(self) -> _Lease:
        return codec.loads(_Lease, self._path.read_bytes())

    def _is_foreign(self, entry: VolumeRecord) -> bool:
        return any(each.uuid != self._uuid for each in start_gate.owners_of(self._records, entry.identity))
