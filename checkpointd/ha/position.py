"""An owner's *position*: an epoch that a standby's disks must have reached, or a confirmed write is missing.

A standby that was rolled back to a snapshot cannot detect that by itself. So the owner of a cluster's guest stores the
last epoch that the standby has reported on its volumes. After a site failure, a standby that is behind leaves the
guest to the owner. If it has booted the guest alone, the position keeps it from overwriting the owner's copy.

A position only ever adds a refusal, so one that is missing or too low never keeps a guest down. It only fails to
expose a rollback.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.daemon.units import SECOND
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.ha.ownership import Ownership, VolumeContent, boots_from_disks
from checkpointd.util.high_water import HighWaterMark

INTERVAL: Final = SECOND  # ns between two writes; each flushes the state directory


def store_position(host_dir: Path, uuid: str, position: EpochId) -> bool:
    """Replace a guest's position durably. Return False after an I/O error, which is not logged or raised."""
    return _mark(host_dir, uuid).write(str(position.term), position.number, durable=True)


def load_position(host_dir: Path, record: Ownership) -> EpochId | None:
    """Read the stored position of the guest of `record`. None: there is none that applies to this host's copy."""
    term, number = _mark(host_dir, record.uuid).last()
    return position_of(record, EpochId(int(term), number)) if term.isdecimal() else None


def position_of(record: Ownership, stored: EpochId) -> EpochId | None:
    """Return the position `stored` if it still applies to this host's copy, as `record` describes it. Pure.

    Returns None if that copy was since discarded, or replaced by the standby's.
    """
    is_own = any(each.content is VolumeContent.GUEST for each in record.volumes)
    is_replaced = any(each.term == stored.term for each in boots_from_disks(record.generations))
    return stored if is_own and not is_replaced else None


def _mark(host_dir: Path, uuid: str) -> HighWaterMark:
    return HighWaterMark(host_dir / "guests" / f"{uuid}.position")


class PositionWriter:
    """Stores the owner's position as it advances during one term. Not thread-safe. Times are nanoseconds."""

    def __init__(
        self,
        term: int,
        store: Callable[[EpochId], bool],
        run: Callable[[Callable[[], None]], object],
        stored: EpochId | None = None,
    ) -> None:
        """`store` writes a position, and returns whether it has succeeded. It waits for storage, so `run` must execute
        calls in order on another thread. `stored`: an earlier engine's position, which synced() never lowers.
        """
        self._term, self._store, self._run = term, store, run
        # One less, so that the same position is written again: the earlier write may not be durable.
        self._epoch = max(stored.number - 1, 0) if stored and stored.term == term else 0
        self._due = 0
        self._has_failed = False  # the last write; set only on the thread of `run`

    def synced(self, epoch: int, now: int) -> None:
        """Advance the position to `epoch`, which the standby has reported on its volumes (HeartbeatAck.synced_epoch).

        At most one epoch per INTERVAL ns is stored and the others are ignored, so call this regularly. A write that
        has failed is repeated at that interval, because an idle guest produces no later epoch.
        """
        if (epoch > self._epoch or self._has_failed) and now >= self._due:
            self._due = now + INTERVAL
            self._advance(max(epoch, self._epoch))

    def unbuffered(self, next_epoch: int) -> None:
        """Store `next_epoch` as the position, because output now leaves without an ack, and so the standby's disks may
        lack confirmed writes until that epoch.
        """
        self._advance(next_epoch)

    def _advance(self, epoch: int) -> None:
        self._epoch = epoch
        self._run(partial(self._write, EpochId(self._term, epoch)))

    def _write(self, position: EpochId) -> None:
        self._has_failed = not self._store(position)
