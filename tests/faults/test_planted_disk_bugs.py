"""Bugs planted on purpose in the way of a guest's disk writes to its standby: each must be found by the system's own
checks or by the oracle, and the same scenario without the bug must pass.
"""

from __future__ import annotations

import shutil
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.embedded.lib import lib
from checkpointd.hypervisor.embedded.replay import _newest, moment, replay
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.secondary.disk import DirectFile, DiskStore, UndoFile
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.writes import WriteSet
from checkpointd.secondary.receive.assembler import PartBuffer
from checkpointd.wire.frames import BytesLike, Header, Kind
from tests.support.processes import until
from tests.support.rigs.pair import Guest, Pair, Standby

LOAD = "disk:300@1"  # 300 writes a second, all over the disk; a busy machine's standby has to keep up with its copy
WIDE = "disk:600@1"  # writes to more blocks than there is room for in the record
SIZE = 4 << 20  # bytes
JOURNAL = 1 << 20  # bytes; less than a copy of the disk takes, and more than an epoch
STEPS = 200  # steps of the guest, which takes two for a write: several times what it can have in flight

planted_or_not = pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])


def verdict(found: str, planted: bool) -> None:
    assert bool(found) == planted, found or "the planted bug was not found"


def let_write(guest: Guest) -> None:
    """Wait until the guest has written many blocks. Its steps count, because a busy machine gives it no time."""
    end = guest.step + STEPS
    until(lambda: guest.step >= end, "the guest's writes")


@planted_or_not
def test_an_epoch_of_the_disks_that_ends_before_the_guest_stands_still(pair: Pair, planted: bool) -> None:
    """The guest writes in between: its memory has that as written, and its disk of the same epoch lacks it."""
    early: list[int] = []

    def suspend(original: Any, *arguments: Any) -> int:
        if early:
            early.append(recorder.close_epoch())
            let_write(guest)
        return int(original(*arguments))

    guest, standby, engine = pair.protected(LOAD, disk=SIZE, tap=lambda table: table.replace("suspend", suspend))
    assert standby.replica(guest).equal
    assert engine.domain.disks is not None
    recorder = engine.domain.disks.recorder
    if planted:
        take = recorder.take
        recorder.take = lambda closed: take(min(closed, early[-1]))  # type: ignore[method-assign]  # the plant
        early.append(0)
        until(lambda: len(early) > 1, "a pause")
    engine.committed()
    verdict(standby.replica(guest).difference, planted)


@planted_or_not
def test_an_ack_before_the_last_frame_of_writes(pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame gets lost on the way. The standby has to ask for it again, and must not ack what it has."""
    guest, standby, engine = pair.protected(LOAD, disk=SIZE)
    send, lost = engine.gate.send, set[tuple[int, int, int]]()

    def losing(header: Header, payload: BytesLike = b"", *, timeout_s: float) -> bool:
        frame = header.epoch, header.part, header.sequence
        if header.kind is Kind.WRITES and frame not in lost:
            lost.add(frame)
            return True
        return send(header, payload, timeout_s=timeout_s)

    join = PartBuffer.join

    def hasty(self: PartBuffer) -> Any:
        if self.end and len(self.frames) < self.end.frames:
            self.frames = dict(enumerate(frame for _, frame in sorted(self.frames.items())))
            nbytes = sum(len(content) for _, content in self.frames.values())
            self.end = replace(self.end, frames=len(self.frames), nbytes=nbytes)
        return join(self)

    if planted:
        monkeypatch.setattr(PartBuffer, "join", hasty)
    engine.gate.send = losing  # type: ignore[method-assign]  # the fault
    until(lambda: lost, "a frame of writes")
    engine.committed()
    verdict(standby.replica(guest).difference, planted)


@planted_or_not
def test_volumes_written_without_the_journal_when_the_power_goes(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The power goes when only the newest block of an epoch is on the volume, for a disk writes in any order. The next
    process has to make a whole epoch of it.

    The epoch has more blocks than the guest can have in flight. A part of a smaller one may be a true disk.
    """
    if planted:
        monkeypatch.setattr(DiskStore, "_write_ahead", lambda self, batch: None)
    guest, standby, engine = pair.protected(LOAD, disk=SIZE)
    journal, volume = standby.journal(guest), standby.volume(guest)
    left = tmp_path / "journal-left", tmp_path / "volume-left"
    write_volumes = DiskStore._write_volumes
    gone = threading.Event()

    def cut(self: DiskStore, writes: WriteSet) -> None:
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
            let_write(guest)
        engine.committed()
        return gone.is_set()

    monkeypatch.setattr(DiskStore, "_write_volumes", cut)
    until(cut_in_a_long_epoch, "a batch of many blocks")
    with closing(DiskStore(DirectFile(left[0]), {DISK: DirectFile(left[1])}, UndoFile(left[0], 0), untouched=True)):
        step = moment(guest.logs[:1], left[1])
        with replay(guest.logs[:1], step) as memory:
            wrong = memory.diff_disk(left[1])
    verdict(f"blocks {wrong} are not of step {step}" if wrong else "", planted)


@planted_or_not
def test_a_guest_that_starts_from_disks_that_are_being_copied(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The link hangs for so long that writes are lost, and what has to be copied then does not fit the journal. So the
    standby has to give up its replica before it touches the disks. If the host dies in the midst of the copy, there is
    nothing to start.
    """
    guest, standby = pair.guest(WIDE, disk=SIZE), pair.standby(disk_journal=JOURNAL)
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    engine.committed()
    disks = standby.driver(guest)._worker.disks
    admit = GuestDisks.admit
    if planted:
        monkeypatch.setattr(
            GuestDisks, "admit", lambda *arguments, final, alone: admit(*arguments, final=final, alone=True)
        )

    def are_copied() -> bool:
        return (disks.status() or {}).get("state") != "consistent"

    assert engine.domain.disks is not None
    recorder = engine.domain.disks.recorder
    engine.gate.hold(lambda header: True)
    until(lambda: recorder.lost, "a write that finds no room")
    engine.gate.hold(lambda header: are_copied())
    until(are_copied, "a copy of the disks")
    guest.kill()
    until(lambda: standby.state(guest) in ("failed", "active") or _nothing_to_start(standby, guest), "a decision")
    found = standby.alarm(guest) if standby.state(guest) == "failed" else ""
    assert standby.state(guest) != "active"
    standby.owe_nobody()
    verdict(found, planted)


def _nothing_to_start(standby: Standby, guest: Guest) -> bool:
    silent = str(standby.driver(guest).status()["reason"]).startswith("the primary is silent")
    return silent and standby.state(guest) == "syncing"
