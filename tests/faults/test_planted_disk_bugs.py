"""Planted bugs in disk replication. The product's own checks or the oracle must detect each bug, and the same scenario
must pass without it.
"""

from __future__ import annotations

import shutil
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.devices.block.write_set import WriteSet
from checkpointd.hypervisor.embedded.lib import lib
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.secondary.disk import DirectFile, DiskStore, UndoFile
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.secondary.receive.assembler import PartBuffer
from checkpointd.wire.frames import BytesLike, Header
from deploy.demos.replay import _newest, disk_step, replay
from tests.support.chaos import planted_merge
from tests.support.harness.processes import until
from tests.support.rigs.kv_clients import Overwriter
from tests.support.rigs.pair import Guest, Pair, Secondary, disk_bytes

pytestmark = pytest.mark.slow

LOAD = "disk:300@1"  # 300 random writes per second, which the secondary can sustain on a busy machine
WIDE = "disk:600@1"  # writes more blocks than the write log can hold
SIZE = 4 << 20  # bytes
JOURNAL = 1 << 20  # bytes; smaller than a full sync, and larger than an epoch
STEPS = 200  # guest steps, two per write: several times the writes that can be in flight

planted_or_not = pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])


def assert_detected(found: str, planted: bool) -> None:
    assert bool(found) == planted, found or "the planted bug was not found"


def wait_writes(guest: Guest) -> None:
    """Wait until the guest has written many blocks. Counts steps, because a busy machine may starve the guest."""
    end = guest.step + STEPS
    until(lambda: guest.step >= end, "the guest's writes")


@planted_or_not
def test_disk_epoch_closed_before_the_suspend_is_detected(pair: Pair, planted: bool) -> None:
    """The guest writes in between, so the epoch's memory records writes that are missing from its disk."""
    early: list[int] = []

    def suspend(original: Any, *arguments: Any) -> int:
        if early:
            early.append(recorder.close_epoch())
            wait_writes(guest)
        return int(original(*arguments))

    guest, secondary, engine = pair.protected(LOAD, disk=SIZE, tap=lambda table: table.replace("suspend", suspend))
    assert secondary.replica(guest).equal
    assert engine.domain.disks is not None
    recorder = engine.domain.disks.write_log
    if planted:
        take = recorder.take
        early.append(0)  # first, because the engine may call the plant at once
        recorder.take = lambda closed: take(min(closed, early[-1]))  # type: ignore[method-assign]  # the plant
        until(lambda: len(early) > 1, "a pause")
    engine.committed()
    assert_detected(secondary.replica(guest).difference, planted)


@planted_or_not
def test_merge_that_keeps_the_earlier_write_is_detected(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The write log's epoch is closed between two writes to a block, as by a failed pause, so each has a record."""
    if planted:
        planted_merge.plant("the earlier write wins", tmp_path, monkeypatch)
    monkeypatch.setattr(Overwriter, "KEYS", 1)
    guest, secondary, engine = pair.protected("kv", disk=SIZE)
    assert engine.domain.disks is not None
    write_log = engine.domain.disks.write_log
    guest.client("boot").request("ping")  # the boot takes steps, too
    before = engine.gate.disk_bytes

    def write_twice() -> None:
        end = guest.step + 6  # four requests and two completions
        overwriter.burst()
        until(lambda: guest.step >= end, "the guest's writes")

    with closing(Overwriter(guest.address)) as overwriter, engine.no_epochs():
        write_twice()
        write_log.close_epoch()
        write_twice()
    engine.committed()
    assert (engine.gate.disk_bytes - before) // lib.DISK_BLOCK == 1, "one of the four writes is sent"
    assert_detected(secondary.replica(guest).difference, planted)


@planted_or_not
def test_ack_with_a_missing_write_frame_is_detected(pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame is lost in transit. The secondary must request it again instead of acknowledging the epoch."""
    guest, secondary, engine = pair.protected(LOAD, disk=SIZE)
    lost = set[tuple[int, int, int]]()

    def losing(header: Header, payload: BytesLike) -> tuple[Header, BytesLike] | None:
        frame = header.epoch, header.part, header.sequence
        if disk_bytes(header, payload) and frame not in lost:
            lost.add(frame)
            return None
        return header, payload

    join = PartBuffer.join

    def premature(self: PartBuffer, **options: Any) -> Any:
        if self.end and len(self.frames) < self.end.frames:
            self.frames = dict(enumerate(frame for _, frame in sorted(self.frames.items())))
            nbytes = sum(len(content) for _, content in self.frames.values())
            self.end = replace(self.end, frames=len(self.frames), nbytes=nbytes)
        return join(self, **options)

    if planted:
        monkeypatch.setattr(PartBuffer, "join", premature)
    engine.gate.rewrite = losing
    until(lambda: lost, "a frame of writes")
    engine.committed()
    assert_detected(secondary.replica(guest).difference, planted)


@planted_or_not
def test_volume_writes_without_the_journal_are_detected_after_a_power_cut(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A disk may reorder writes, so the power is cut when only the newest block of an epoch is on the volume. The next
    process must recover a consistent epoch.

    The epoch has more blocks than the guest can have in flight. Part of a smaller epoch could be a valid disk state.
    """
    if planted:
        monkeypatch.setattr(Journal, "append", lambda journal, *_: journal.head)
    guest, secondary, engine = pair.protected(LOAD, disk=SIZE)
    journal, volume = secondary.journal(guest), secondary.volume(guest)
    left = tmp_path / "journal-left", tmp_path / "volume-left"
    write_volumes = ReplicaVolumes.write
    gone = threading.Event()

    def cut(self: ReplicaVolumes, writes: WriteSet) -> None:
        if writes.count > 2 * lib.DISK_SLOTS and not gone.is_set():
            newest = WriteSet()
            newest.add(*max(writes, key=lambda write: _newest(write[1].data or b"")))
            write_volumes(self, newest)
            shutil.copy(journal, left[0])
            shutil.copy(volume, left[1])
            gone.set()
        write_volumes(self, writes)

    def cut_in_a_long_epoch() -> bool:
        with engine.no_epochs():
            wait_writes(guest)
        engine.committed()
        return gone.is_set()

    monkeypatch.setattr(ReplicaVolumes, "write", cut)
    until(cut_in_a_long_epoch, "a batch of many blocks")
    with closing(DiskStore(DirectFile(left[0]), {DISK: DirectFile(left[1])}, UndoFile(left[0], 0), untouched=True)):
        step = disk_step(guest.logs[:1], left[1])
        with replay(guest.logs[:1], step) as memory:
            wrong = memory.diff_disk(left[1])
    assert_detected(f"blocks {wrong} are not of step {step}" if wrong else "", planted)


@planted_or_not
def test_failover_to_disks_in_resync_is_detected(pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link stalls until the write log overflows, and the resync does not fit the journal. The secondary must
    therefore invalidate its replica before it writes to the volumes. If the primary dies during the resync, there must
    be no failover.
    """
    guest, secondary = pair.guest(WIDE, disk=SIZE), pair.secondary(disk_journal=JOURNAL)
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    disks = secondary.driver(guest)._worker.disks
    admit = GuestDisks.admit
    if planted:
        monkeypatch.setattr(
            GuestDisks, "admit", lambda *arguments, final, no_replica: admit(*arguments, final=final, no_replica=True)
        )

    def in_resync() -> bool:
        return getattr(disks.status(), "state", None) != "consistent"

    assert engine.domain.disks is not None
    recorder = engine.domain.disks.write_log
    with monkeypatch.context() as timed_out:
        timed_out.setattr("checkpointd.primary.machine.PrimaryMachine.backpressure", False)
        timed_out.setattr("checkpointd.primary.machine.flow_control.FlowControl.suspend_at", NEVER)
        engine.gate.hold(lambda header: True)
        until(lambda: recorder.lost, "the write log's overflow")
    engine.gate.hold(lambda header: in_resync())
    until(in_resync, "the resync")
    guest.kill()
    machine = secondary.driver(guest).machine
    secondary.clock.expire(
        lambda: machine.failure or "active" in secondary.states or _has_no_replica(secondary, guest), "a decision"
    )
    found = secondary.alarm(guest) if machine.failure else ""
    assert secondary.state(guest) != "active"
    secondary.stop_without_waiting()
    assert_detected(found, planted)


def _has_no_replica(secondary: Secondary, guest: Guest) -> bool:
    status = secondary.status(guest)
    return status.state == "syncing" and getattr(status.reason, "code", None) in ("peer-timeout", "sync-interrupted")
