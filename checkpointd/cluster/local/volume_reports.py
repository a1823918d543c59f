"""Measures what a sync from or to each volume of this host would cost, for the choice of a standby.

The values are estimates, and never select the regions of a resync. A bitmap that cannot be verified is left out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.reports import DomainState, GuestReport, ReplicaState, VolumeReport
from checkpointd.devices.block import dm, geometry, sparse
from checkpointd.devices.block.journal_superblock import DiskState, UndoState, journal_of, read_superblock
from checkpointd.devices.block.tracking import dm_era, era_map, write_evidence
from checkpointd.devices.block.tracking.baseline import REGION_BYTES
from checkpointd.devices.block.tracking.change_log import ChangeLog, Changes
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.devices.block.volume import identity
from checkpointd.ha.inspection import inspect
from checkpointd.ha.ownership import REPLICAS, TRACKED, Copy, Ownership, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import CheckpointdError

WAIT: Final = 0.1  # s that a report waits for a measurement; a later one wakes the agent
HUNG_AFTER: Final = 15.0  # s after which storage has failed, and its last values are withdrawn
# s between two measurements while the guest's state is unchanged. A read of dm-era's map starts an era, so the volumes
# of a running guest are measured no more often than eras end anyway.
IN_USE_INTERVAL: Final = dm_era.PERIOD
INTERVAL: Final = 5.0
SIGNIFICANT_BITS: Final = 3  # of a reported size, so that few writes change the report
_ERRORS: Final = (OSError, ValueError, CheckpointdError)


class _Measurement(NamedTuple):
    volumes: Mapping[str, VolumeReport]
    inputs: object = None  # while these are equal, so is the result; None: it has to be repeated


@dataclass(slots=True)
class _Guest:
    last: _Measurement = field(default_factory=lambda: _Measurement({}))
    state: object = None  # _state_of() the guest at `started`
    started: float = 0.0  # s; of the last measurement
    _: KW_ONLY
    pending: bool = False  # the last measurement has not ended
    settled: bool = False  # it is not the first in that state, which an engine reports before it updates the change log


class VolumeReports:
    """Measures the allocated and the dirty bytes of each guest's volumes in the background, periodically and at each
    change of the guest's state. Not thread-safe.
    """

    def __init__(self, records: OwnershipStore, timeout_factor: float, arrived: Callable[[], object]) -> None:
        """Prepare to measure the volumes in `records`. `arrived` is called when a measurement ends after observe() has
        stopped waiting for it.
        """
        self._records = records
        self._hung_after = HUNG_AFTER * timeout_factor
        self._probes: Probes[str, _Measurement] = Probes(WAIT * timeout_factor, arrived)
        self._guests: dict[str, _Guest] = {}

    def observe(self, reports: Mapping[str, GuestReport], now: float) -> dict[str, Mapping[str, VolumeReport]]:
        """Start the measurements that are due, wait for at most WAIT seconds, and return the latest results by UUID and
        disk. Guests without a result are omitted. `now` is in seconds.
        """
        self._guests = {uuid: self._guests.get(uuid) or _Guest() for uuid, each in reports.items() if each.has_volumes}
        queries = {}
        for uuid, guest in self._guests.items():
            report = reports[uuid]
            state = _state_of(report)
            if not guest.pending and (state != guest.state or now - guest.started >= _interval(report, guest)):
                guest.settled = state == guest.state
                guest.state, guest.started, guest.pending = state, now, True
            if guest.pending:
                queries[uuid] = partial(self._measure, uuid, report, guest.last)
        for uuid, measured in self._probes.run(queries).items():
            guest = self._guests[uuid]
            if measured is not None:
                guest.last, guest.pending = measured, False
            elif now - guest.started > self._hung_after:
                guest.last = _Measurement({})
        return {uuid: guest.last.volumes for uuid, guest in self._guests.items() if guest.last.volumes}

    def _measure(self, uuid: str, report: GuestReport, last: _Measurement) -> _Measurement:
        try:
            record = self._records.load(uuid)
        except CheckpointdError:
            return _Measurement({})
        host_dir, inputs = self._records.host_dir, None
        tracked = [each for each in record.volumes if each.content in TRACKED]
        with suppress(OSError):
            files = (each for each in journal_of(host_dir, uuid).parent.glob(f"{uuid}.*") if each.suffix != ".eras")
            stamps = {each: write_evidence.stamp(each) for each in (*files, *(Path(each.path) for each in tracked))}
            inputs = record, _state_of(report), stamps
        if inputs and inputs == last.inputs:
            return last
        volumes = {}
        for volume in tracked:
            try:
                allocated = _rounded(sparse.allocated_bytes(Path(volume.path)))
                volumes[volume.disk] = VolumeReport(allocated=allocated)
                regions = _dirty_regions(host_dir, record, volume, report)
            except _ERRORS:
                inputs = None
            else:
                dirty = {session: _rounded(count * REGION_BYTES) for session, count in regions.items()}
                volumes[volume.disk] = VolumeReport(allocated=allocated, dirty=dirty)
        return _Measurement(volumes, inputs)


def _state_of(report: GuestReport) -> object:
    """Return a value that changes when a session or a run of the guest begins or ends."""
    daemons = report.engine, report.replica, report.learner
    return report.stored, report.domain, [each and each.state for each in daemons]


def _interval(report: GuestReport, guest: _Guest) -> float:
    is_standby = report.replica is not None and report.replica.state is ReplicaState.STANDBY
    in_use = is_standby or report.domain is DomainState.RUNNING
    return IN_USE_INTERVAL if in_use and guest.settled and guest.last.inputs else INTERVAL


def _rounded(nbytes: int) -> int:
    """Round a size up to SIGNIFICANT_BITS binary digits, and to whole regions."""
    step = max(REGION_BYTES, 1 << nbytes.bit_length() >> SIGNIFICANT_BITS)
    return -(-nbytes // step) * step


def _dirty_regions(host_dir: Path, record: Ownership, volume: VolumeRecord, report: GuestReport) -> dict[str, int]:
    """Return the number of regions of a volume that were written since each sync point, by that sync point's session.
    Raises one of _ERRORS.
    """
    path, log = Path(volume.path), ChangeLog(host_dir, record.uuid, volume.disk)
    if record.copy is Copy.UNKNOWN or record.conflict or identity(path) != volume.identity:
        return {}
    if volume.content in REPLICAS:
        if (found := _of_journal(host_dir, record, volume, in_session=report.replica is not None)) is not None:
            return found
        changes = log.stored_changes(path)
    else:
        changes = None if report.domain is DomainState.ABSENT else _of_run(log, record.uuid, volume)
        if changes is None and inspect(host_dir, record, volume.disk, path).integrity is Integrity.INTACT:
            changes = log.stored_changes(path)
    if changes is None:
        return {}
    # Only an owner uses the bitmaps for its other peers.
    peers = changes.record.peers if record.copy is Copy.CURRENT else ()
    regions: dict[str, int] = {}
    for points, dirty in (changes.baseline(), *map(changes.baseline, peers)):
        count = dirty.count(1)
        for each in points:
            regions[each.session] = min(count, regions.get(each.session, count))
    return regions


def _of_run(log: ChangeLog, uuid: str, volume: VolumeRecord) -> Changes | None:
    """Return the regions that a running guest has written on `volume`, from its change log and era map; None if the
    guest's domain does not use the volume.
    """
    record = log.load()
    if record is None or record.closed or (era_file := log.era_file(record)) is None:
        return None
    if record.map_format is EraMapFormat.FLAT:
        return log.changes(era_file, partial(era_map.read, era_file, EraMapFormat.FLAT))
    size = geometry.measure(Path(volume.path)).size
    tracker = dm_era.tracker(dm.device_name(uuid, volume.disk), size, lambda: None)
    return log.changes(tracker.era_file, tracker.read) if tracker else None


def _of_journal(host_dir: Path, record: Ownership, volume: VolumeRecord, *, in_session: bool) -> dict[str, int] | None:
    """Return how many regions of a replica's volume differ from each session's sync point, according to its journal.
    Return None during a resync, when the volume's change log has that information instead.
    """
    from checkpointd.secondary.disk.baselines import Baselines  # late, because an agent without replicas needs neither
    from checkpointd.secondary.disk.stored_state import StoredDiskState, scan_journal

    file, path, baselines = journal_of(host_dir, record.uuid), Path(volume.path), Baselines(host_dir, record.uuid)
    block = read_superblock(file)
    journal: StoredDiskState | None
    # A scan would race with the secondary or a learner, which verify the volumes themselves.
    if block and (in_session or block.state is DiskState.INCONSISTENT):
        journal = StoredDiskState(block.state, block.epoch, block.time, block.undo, name=block.store)
    else:
        try:
            journal = scan_journal(file, {volume.disk: volume.path})
        except OSError:
            return {}
    found = inspect(host_dir, record, volume.disk, path, partial(baselines.evidence, journal))
    if journal is None or found.integrity is not Integrity.INTACT:
        return {}
    if journal.state is DiskState.INCONSISTENT or journal.undo is not UndoState.NONE:
        return None
    return baselines.dirty_regions(journal, volume.disk, geometry.measure(path).size, in_session=in_session)
