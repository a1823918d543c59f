"""Verifies this host's copy of a stopped guest's disks, and makes it bootable. machine/stopped.py uses the results."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Hashable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.reports import CopyReport, CopyState
from checkpointd.devices.block import volume as volumes
from checkpointd.devices.block.journal_superblock import DiskState, journal_of
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.write_evidence import NO_EVIDENCE, Integrity, VolumeEvidence
from checkpointd.ha.inspection import inspect
from checkpointd.ha.ownership import TRACKED, Copy, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import CheckpointdError, OwnershipError, VolumeError
from checkpointd.util.problem import Problem

INTACT_INTERVAL: Final = 300.0  # s between two verifications while the kernel shows no write; each reads some MiB
FAULTY_INTERVAL: Final = 10.0  # s; the same after one has failed
HUNG_LIMIT: Final = 30.0  # s without a result, after which the copy counts as unavailable

_INCOMPLETE: Final = Problem("volume-unverified", "This host does not have all of the guest's last disk writes.")
_HUNG: Final = Problem("volume-check-timeout", "The guest's volumes do not respond.", "Check the storage.")


def verify(records: OwnershipStore, record: Ownership, disks: Collection[str]) -> CopyReport:
    """Verify the volumes of a stopped guest's `disks`, and return their worst state. Blocks while the storage hangs.
    Changes and raises nothing.
    """
    generation = record.complete_generation
    if record.is_accepted and record.is_owner:
        return CopyReport(CopyState.AHEAD, generation, _ahead(record, "Other volumes were accepted"))
    found = [each for each in record.volumes if each.disk in disks and each.content in TRACKED]
    if not generation or len(found) < len(disks):
        return CopyReport(CopyState.UNAVAILABLE, generation, _INCOMPLETE)
    faults = dict(filter(None, (_fault_of(records, record, each) for each in found)))
    worst = next((state for state in CopyState if state in faults), CopyState.INTACT)
    return CopyReport(worst, generation, faults.get(worst))


def _fault_of(records: OwnershipStore, record: Ownership, volume: VolumeRecord) -> tuple[CopyState, Problem] | None:
    host_dir, path = records.host_dir, Path(volume.path)
    try:
        integrity = inspect(host_dir, record, volume.disk, path, partial(_of_replica, host_dir, record.uuid)).integrity
        is_own = integrity is Integrity.INTACT and volume.content is VolumeContent.GUEST
        if is_own and _has_grown(ChangeLog(host_dir, record.uuid, volume.disk), path):
            return CopyState.AHEAD, _ahead(record, f"{path} was grown")
    except (OSError, ValueError, CheckpointdError):
        integrity = Integrity.UNKNOWN
    if integrity is Integrity.INTACT:
        return None
    guest, hint = shlex.quote(record.display_name), ""
    if record.is_owner:
        hint = f"Put the right volume back, or run `checkpointd disk accept {guest}` on that host to use this one."
        hint += f" To use the standby's copy, run `checkpointd switchover {guest}`." if record.standby else ""
    if integrity is Integrity.MODIFIED:
        return CopyState.MODIFIED, Problem("volume-changed", f"{path} was replaced or modified.", hint)
    return CopyState.UNAVAILABLE, Problem("volume-unverified", f"{path} is missing, or cannot be verified.", hint)


def _has_grown(changes: ChangeLog, path: Path) -> bool:
    """Return whether a volume is larger than when its change log was closed. The start gate admits such a raw file,
    although it cannot detect a write that has followed the growth.
    """
    stored = changes.load()
    return stored is not None and stored.closed and write_evidence.stamp(path).size > stored.stamp.size


def _ahead(record: Ownership, what: str) -> Problem:
    return Problem(
        "volume-changed",
        f"{what} while the guest was stopped, so its disks are copied only after its next boot.",
        f"Run `checkpointd start {shlex.quote(record.display_name)}`.",
    )


def _of_replica(host_dir: Path, uuid: str, disk: str, path: Path) -> VolumeEvidence:
    from checkpointd.secondary.disk.baselines import Baselines  # imported late, because an idle agent needs neither
    from checkpointd.secondary.disk.stored_state import scan_journal

    write_evidence.sample(path, [(0, write_evidence.SAMPLE_BYTES)])  # scan_journal() skips an unreadable volume
    journal = scan_journal(journal_of(host_dir, uuid), {disk: str(path)})
    is_incomplete = journal and journal.state is DiskState.INCONSISTENT
    return NO_EVIDENCE if is_incomplete else Baselines(host_dir, uuid).evidence(journal, disk, path)


def claim(records: OwnershipStore, uuid: str, term: int, disks: Collection[str]) -> None:
    """Prepare this host to own a stopped guest in `term`: verify its volumes of `disks`, make them acceptable to the
    start gate, and store the intent to begin that term. Can be repeated after a crash. Raises VolumeError,
    OwnershipError and StateError.
    """
    from checkpointd.secondary.disk.recovery import recover  # imported late, because an idle agent does not need it

    before = records.load(uuid)
    claimed = before.with_disks_claimed(term)

    def require_bootable(record: Ownership) -> None:
        copy = verify(records, record, disks)
        if copy.problem and not (copy.state is CopyState.AHEAD and record.copy is Copy.CURRENT):
            raise VolumeError(str(copy.problem))

    require_bootable(before)
    with ExitStack() as files:  # open until the record has changed, so that no session can take the volumes
        if before.replicas:
            files.enter_context(recover(records.host_dir, before))
            require_bootable(claimed)  # recover() only logs an error of a change log
        store_claim(records, before, claimed)


def store_claim(records: OwnershipStore, before: Ownership, claimed: Ownership) -> None:
    """Replace the ownership record `before`, for which the volumes were verified, with `claimed`. Raises OwnershipError
    if the record has changed meanwhile, and StateError.
    """

    def store(record: Ownership) -> Ownership:
        if record != before:
            raise OwnershipError(f"The ownership record of {before.display_name} has just changed. The agent retries.")
        return claimed

    records.update(before.uuid, store)


@dataclass(eq=False, slots=True)
class _Verification:
    """The last verification of a stopped guest's volumes. It is valid for one version of the ownership record."""

    record: Ownership
    disks: Collection[str]
    responded: float  # s; when the volumes last responded
    result: CopyReport | None = None
    stamps: Hashable = None  # of the volumes, before that result
    expiry: float = 0.0


class CopyMonitor:
    """Verifies the copies of stopped guests in the background. Not thread-safe."""

    def __init__(
        self, records: OwnershipStore, timeout: float, arrived: Callable[[], object], now: Callable[[], float]
    ) -> None:
        """reports() waits `timeout` s for a verification; `arrived` is called if one ends later. `now` returns s."""
        self._records, self._now = records, now
        self._probes: Probes[_Verification, CopyReport] = Probes(timeout, arrived)
        self._last: dict[str, _Verification] = {}

    def reports(self, guests: Mapping[str, Collection[str]]) -> dict[str, CopyReport | None]:
        """Return the state of this host's copy of each stopped guest, by UUID; None until its first verification has
        ended. `guests` has the names of each guest's disks. Starts the verifications that are due.
        """
        last, self._last = self._last, {}
        for uuid, disks in guests.items():
            try:
                record, known = self._records.load(uuid), last.get(uuid)
            except CheckpointdError:  # the next report has that error
                continue
            is_same = known and (known.record, known.disks) == (record, disks)
            self._last[uuid] = known if known and is_same else _Verification(record, disks, self._now())
        self._probes.run({each: partial(self._update, each) for each in self._last.values()})
        since = self._now() - HUNG_LIMIT
        return {
            uuid: each.result
            if each.responded > since
            else CopyReport(CopyState.UNAVAILABLE, each.record.complete_generation, _HUNG)
            for uuid, each in self._last.items()
        }

    def _update(self, last: _Verification) -> CopyReport | None:
        stamps = tuple(_stamp_of(Path(each.path)) for each in last.record.volumes)
        if stamps != last.stamps or self._now() >= last.expiry:
            last.stamps, last.result = stamps, verify(self._records, last.record, last.disks)
            last.expiry = self._now() + (FAULTY_INTERVAL if last.result.problem else INTACT_INTERVAL)
        last.responded = self._now()
        return last.result


def _stamp_of(path: Path) -> Hashable:
    try:
        return volumes.identity(path), write_evidence.stamp(path)
    except (OSError, CheckpointdError):
        return None
