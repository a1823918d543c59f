"""Every check of a volume has the same result, for each kind of volume and each change (docs/design/volumes.md)."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cluster.local import final_disks, replica_claim
from checkpointd.cluster.local.volume_reports import VolumeReports
from checkpointd.cluster.reports import CopyState, GuestReport
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.change_log import ChangeLog, close_after_host_crash
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import TRACKED, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.disk import DiskError, DiskStore, Write
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import ArbiterKind, DiskLineage, DomainInfo, HostIdentity
from checkpointd.util.errors import SplitBrainError, StateError, VolumeError
from tests.support.rigs.host_crash import move_to_earlier_boot
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

DISK = 3 * SIZE  # bytes
TERM = 5


class Standby(OwnedHost):
    """The standby of a cluster's guest. The methods that return a bool are the checks: True accepts the volume."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        super().__init__(directory)
        self.paths, self.source = {"xvda": self.image}, directory / "owner.img"
        for path, data in ((self.image, b""), (self.source, b"w" * 1024)):
            path.write_bytes(data)
            os.truncate(path, DISK)
        self.check = OverwriteCheck(self.records, Mock(creates_volumes=True, volume_paths=lambda _: self.paths), WEB)
        self.log = ChangeLog(directory, WEB, "xvda")
        self.change(lambda old: old.adopted_in_cluster("b", TermRecord(TERM - 1, "a", "b", Cause.STANDBY), None))

    @contextmanager
    def session(self, *generations: str) -> Iterator[GuestDisks]:
        """Begin a session. At the end, the volumes are closed as by a crash."""
        sizes, term = dict.fromkeys(self.paths, DISK), self.record.term
        info = DomainInfo(WEB, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks=sizes)
        hello = Mock(info=info, generations=generations, term=term, first_epoch=1, arbiter=ArbiterKind.CLUSTER)
        hello.disks, hello.colo = DiskLineage(), False
        disks = GuestDisks(WEB, self.state_dir, 64 << 10, Budget(SIZE), lambda _: self.paths, undo_limit=DISK)
        with closing(disks):
            if extents := self.check.begin(hello, "192.0.2.1", disks, {}):
                report = ChangeLog(self.state_dir / "owner", WEB, "xvda").report(self.source, extents["xvda"])
                assert self.check.begin(hello, "192.0.2.1", disks, {"xvda": report}) is None
            yield disks

    def replicate(self, end: Callable[[GuestDisks], object] = GuestDisks.end, *, final: bool = False) -> None:
        """Receive a first sync and one epoch, and `end` the session. `final`: the guest has shut down."""
        with self.session("last") as disks:
            store = disks.store
            assert store
            store.begin_resync()
            store.queue_resync(WriteSet([Write("xvda", 0, 512, b"w" * 512)]))
            store.finish_resync(EpochId(TERM - 1, 1))
            store.admit(WriteSet([Write("xvda", 512, 512, b"w" * 512)]))
            store.commit(EpochId(TERM - 1, 2))
            store.sync()
            end(disks)
        self.check.end(final=final)
        term = TermRecord(TERM, "a", "b", Cause.STOP if final else Cause.STANDBY, generation="last" if final else "")
        self.change(lambda old: replace(old.adopted(term), up_to_date=not final))

    def claim(self) -> None:
        if self.record.is_stopped:
            final_disks.claim(self.records, WEB, TERM + 1, self.paths)
        else:
            replica_claim.claim(self.records, WEB, TERM)

    def start_gate_accepts(self) -> bool:
        (probe,) = start_gate.probe_paths(self.paths)
        return start_gate.inspected(self.records, self.record, probe).evidence.integrity is Integrity.INTACT

    def agent_accepts(self) -> bool:
        return final_disks.verify(self.records, self.record, self.paths).state in (CopyState.INTACT, CopyState.AHEAD)

    def has_baseline(self) -> bool:
        reports = VolumeReports(self.records, 600, lambda: None).observe({WEB: GuestReport(has_volumes=True)}, 0)
        return bool(reports[WEB]["xvda"].dirty)

    def session_accepts(self) -> bool:
        self.change(lambda old: old.adopted(TermRecord(TERM + 3, "a", "b", Cause.STANDBY)))
        try:
            with self.session("last", "boot"):
                return True
        except SplitBrainError:
            return False

    def claim_accepts(self) -> bool:
        try:
            self.claim()
        except (VolumeError, DiskError):
            return False
        if not self.record.is_stopped:
            self.change(lambda old: old.adopted(old.claim_record()))
        assert self.start_gate_accepts()
        return True

    def forced_failover_accepts(self) -> bool:
        try:
            ownership_overrides.promote_disks(self.guest, self.state_dir / "run")
        except (VolumeError, DiskError):
            return False
        assert self.start_gate_accepts()
        return True


# -------------------------------------------------------------------- kinds of volume


def final_replica(host: Standby) -> None:
    host.replicate(final=True)


def crashed_replica(host: Standby) -> None:
    host.replicate(GuestDisks.close)


def replica_in_a_resync(host: Standby) -> None:
    """As a learner leaves it. Its undo log restores the replica."""

    def begin_resync(disks: GuestDisks) -> None:
        store = disks.store
        assert store
        disks.baselines.will_resync(store, host.paths)
        store.begin_resync()
        writes = WriteSet([Write("xvda", SIZE, 512, b"r" * 512)])
        disks.baselines.will_write(writes.spans())
        store.queue_resync(writes)
        store.sync()
        disks.baselines.close_change_logs(host.paths)

    host.replicate(begin_resync)


def replica_after_a_cancelled_failover(host: Standby) -> None:
    host.replicate(GuestDisks.hand_over)


def replica_after_a_power_failure_in_a_failover(host: Standby) -> None:
    host.replicate(GuestDisks.start_change_logs)
    move_to_earlier_boot(host.state_dir)
    close_after_host_crash(host.state_dir)


def claimed_replica(host: Standby) -> None:
    final_replica(host)
    host.claim()


def volume_of_a_guest(host: Standby) -> None:
    claimed_replica(host)
    host.log.stop(host.log.start(host.image, DISK, EraMapFormat.FLAT), host.image)


def removed_disk(host: Standby) -> None:
    host.replicate()
    paths, host.paths = host.paths, {}
    with host.session("last"):
        host.paths = paths
    host.change(Ownership.without_replica)


KINDS = (
    Standby.replicate,
    final_replica,
    crashed_replica,
    replica_in_a_resync,
    replica_after_a_cancelled_failover,
    replica_after_a_power_failure_in_a_failover,
    claimed_replica,
    volume_of_a_guest,
    removed_disk,
)


# -------------------------------------------------------------------- interrupted steps


def interrupt(action: Callable[[Standby], object], owner: type, step: str, host: Standby) -> None:
    with patch.object(owner, step, side_effect=StateError("Stop.")), pytest.raises(StateError, match="Stop"):
        action(host)
    host.check.end()


def begin_session(host: Standby) -> None:
    with host.session("last"):
        pass


STEPS: dict[str, Callable[[Standby], None]] = {
    "none": lambda _: None,
    "claim before the hand-over": partial(interrupt, Standby.claim, DiskStore, "hand_over"),
    "claim before the change log": partial(interrupt, Standby.claim, ChangeLog, "reset"),
    "claim before the record": partial(interrupt, Standby.claim, OwnershipStore, "update"),
    "session before the record": partial(interrupt, begin_session, Ownership, "standing_by"),
    "session before the first write": partial(interrupt, begin_session, Baselines, "begin"),
}


def has_step(kind: Callable[[Standby], None], step: str) -> bool:
    """Only a replica is recovered for a claim. A session makes a removed disk a first sync, with nothing to lose."""
    if kind is removed_disk:
        return step in ("none", "session before the record")
    return not step.startswith("claim") or kind not in (claimed_replica, volume_of_a_guest)


def has_stamp(kind: Callable[[Standby], None], step: str) -> bool:
    """A replay or a rollback ends the stamp. The next one is stored with the claim's change log."""
    if step == "claim before the record":
        return True
    if kind is replica_after_a_power_failure_in_a_failover:
        return step in ("none", "session before the record")
    return kind is not crashed_replica and not (kind is replica_in_a_resync and step.startswith("claim"))


# -------------------------------------------------------------------- changes


def foreign_write(path: Path) -> None:
    """No sample covers it."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"foreign", 2 * SIZE)
    os.utime(path, (0, 0))  # the write may be within one tick of the kernel's clock


def replacement(path: Path) -> None:
    os.replace(shutil.copy2(path, path.with_suffix(".copy")), path)


def rollback(path: Path) -> None:
    """Only the samples show it."""
    before = path.stat()
    with path.open("r+b") as file:
        file.write(b"old data")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def growth(path: Path) -> None:
    os.truncate(path, 2 * DISK)


def no_change(path: Path) -> None:
    pass


@pytest.mark.parametrize("change", [no_change, growth, foreign_write, replacement, rollback])
@pytest.mark.parametrize(("kind", "step"), [(kind, step) for kind in KINDS for step in STEPS if has_step(kind, step)])
def test_all_checks_of_a_volume_agree(
    tmp_path: Path, kind: Callable[[Standby], None], step: str, change: Callable[[Path], None]
) -> None:
    def prepared(name: str) -> Standby:
        host = Standby(tmp_path / name)
        kind(host)
        STEPS[step](host)
        change(host.image)
        return host

    host, found = prepared("first"), {}
    record = host.record
    is_tracked = record.volumes[0].content in TRACKED
    if not record.replicas:
        found["start gate"] = host.start_gate_accepts()
    if is_tracked and record.complete_generation:
        found["agent"] = host.agent_accepts()
    if is_tracked and change is not growth:  # which may need a full comparison
        found["baseline"] = host.has_baseline()
    found["session"] = host.session_accepts()
    is_ahead = change is growth and not record.replicas  # then only its owner boots it
    if is_tracked and not is_ahead and (record.complete_generation or record.up_to_date):
        found["claim"] = prepared("claim").claim_accepts()
    if record.replicas:
        found["failover --force"] = prepared("force").forced_failover_accepts()

    accepted = change in (no_change, growth) or (change is foreign_write and not has_stamp(kind, step))
    assert found == dict.fromkeys(found, accepted)


def test_volume_is_intact_after_a_failover_that_cannot_read_the_sessions_file(tmp_path: Path) -> None:
    def hand_over(disks: GuestDisks) -> None:
        with patch.object(disks.baselines, "_load", side_effect=OSError(errno.EIO, "Input/output error")):
            disks.hand_over()

    host = Standby(tmp_path / "host")
    host.replicate(hand_over)
    assert ChangeLog(host.state_dir, WEB, "xvda").inspect(host.image).integrity is Integrity.INTACT
