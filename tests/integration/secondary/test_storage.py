"""Storage administration on a running secondary: replaced volumes, hanging storage, backups and growth."""

from __future__ import annotations

import itertools
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.ha import requests
from checkpointd.secondary.disk import monitor, quiesce
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util.errors import StateError, VolumeError
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Header
from tests.support.examples.status import problem_text
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, OTHER, ScriptedEngine, SecondaryLab, lab_in

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZE = 4 * MIB
GUEST = replace(INFO, disks={"xvda": SIZE})
X, Y = b"x" * 512, b"y" * 512
NEVER_NS = 10**15


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    return tmp_path / "xvda"


@pytest.fixture
def lab(volume: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SecondaryLab]:
    monkeypatch.setattr(monitor, "INTERVAL_NS", 10_000_000)
    with lab_in(volume.parent) as lab:
        yield lab


def commit(engine: ScriptedEngine, epoch: int, writes: bytes) -> None:
    engine.send(engine.frames(epoch, {1: epoch}, writes=writes))
    engine.wait_committed(epoch)


def await_echo(engine: ScriptedEngine, wanted: Callable[[m.HeartbeatAck], bool]) -> None:
    until(
        lambda: any(isinstance(got, m.HeartbeatAck) and wanted(got) for got in list(engine.got)),
        "such an HEARTBEAT_ACK",
    )


def protect(lab: SecondaryLab) -> ScriptedEngine:
    """Return an engine whose epoch 2, with X at the start of the disk, is on the secondary's volume."""
    engine = lab.engine(info=GUEST)
    engine.wait(m.HelloAck)
    commit(engine, 1, zeroed(0, 0, SIZE))
    commit(engine, 2, written(0, 0, X, 2))
    await_echo(engine, lambda echo: echo.synced_epoch == 2)
    return engine


# ---------------------------------------------------------------- identity


def replace_by_copy(volume: Path) -> None:
    os.replace(shutil.copy(volume, f"{volume}.new"), volume)


def modify(volume: Path) -> None:
    """Change a sector that no sample covers."""
    before = volume.stat().st_mtime_ns
    with volume.open("r+b", buffering=0) as file:
        until(lambda: os.pwrite(file.fileno(), Y, 3 * MIB) and volume.stat().st_mtime_ns != before, "a new mtime")


CHANGES: dict[str, Callable[[Path], object]] = {
    "replaced": replace_by_copy,
    "removed": lambda volume: volume.unlink(),
    "shrunk": lambda volume: os.truncate(volume, SIZE - MIB),
    "modified": modify,
}


@pytest.mark.representative
@pytest.mark.parametrize("change", CHANGES)
def test_volume_changed_during_session_drops_the_replica(lab: SecondaryLab, volume: Path, change: str) -> None:
    engine = protect(lab)
    CHANGES[change](volume)
    assert str(volume) in engine.wait(m.ResyncRequest).reason
    assert str(volume) in problem_text(lab.secondary.domain()["not_ready"])
    engine.close()
    lab.secondary.close()
    assert not lab.secondary.hypervisor.started
    with (
        pytest.raises(VolumeError, match="is missing, or was replaced")
        if change in ("replaced", "removed")
        else pytest.raises(StateError, match="replaced, shrunk or modified"),
        recover(lab.directory, lab.secondary.records.load(INFO.uuid)),
    ):
        pass


@pytest.mark.parametrize("change", CHANGES)
def test_volume_changed_just_before_failover_fences_nothing(
    lab: SecondaryLab, volume: Path, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor.VolumeMonitor, "tick", lambda *_: None)
    engine = protect(lab)
    CHANGES[change](volume)
    engine.close()
    lab.secondary.expire_until(
        lambda: "not fenced" in (reason := problem_text(lab.secondary.domain()["reason"])) and str(volume) in reason,
        "a refusal",
    )
    assert not lab.secondary.hypervisor.started


@pytest.mark.parametrize("change", CHANGES)
def test_forced_failover_from_changed_volume_is_refused(
    lab: SecondaryLab, volume: Path, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor.VolumeMonitor, "tick", lambda *_: None)
    engine = protect(lab)
    CHANGES[change](volume)
    engine.close()
    lab.secondary.expire_until(lambda: str(volume) in problem_text(lab.secondary.domain()["reason"]), "a refusal")
    with pytest.raises(VolumeError, match=f"{volume}.*checkpointd discard {INFO.uuid}"):
        lab.secondary.service.commands.failover(INFO.uuid)


def test_volume_replaced_after_fence_starts_only_once_it_is_back(
    lab: SecondaryLab, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor.VolumeMonitor, "tick", lambda *_: None)
    monkeypatch.setattr(monitor.VolumeMonitor, "before_failover", lambda _: None)
    engine = protect(lab)
    original = volume.rename(f"{volume}.original")
    shutil.copy(original, volume)
    engine.close()
    lab.secondary.expire_until(lambda: "was replaced" in problem_text(lab.secondary.domain()["reason"]), "a refusal")
    assert not lab.secondary.hypervisor.started
    original.replace(volume)
    lab.secondary.wait_state(SecondaryState.ACTIVE)


# ---------------------------------------------------------------- growth


def test_volume_grown_during_session_keeps_the_replica(lab: SecondaryLab, volume: Path) -> None:
    engine = protect(lab)
    os.truncate(volume, 2 * SIZE)
    await_echo(engine, lambda echo: echo.capacities == (2 * SIZE,))
    commit(engine, 3, written(0, 0, Y, 3))
    engine.close()
    lab.secondary.expire(SecondaryState.ACTIVE)
    assert volume.read_bytes()[:512] == Y


@pytest.mark.representative
@pytest.mark.parametrize("secondary_first", [False, True])
def test_disk_grown_between_sessions_keeps_its_epoch(lab: SecondaryLab, volume: Path, secondary_first: bool) -> None:
    engine = protect(lab)
    engine.control.send(m.Invalidate("resize"))
    engine.wait(m.Invalidated)
    engine.close()
    if secondary_first:
        os.truncate(volume, 3 * SIZE)
    grown = lab.engine(session=8, info=replace(GUEST, disks={"xvda": 2 * SIZE}), first_epoch=3)
    assert grown.wait(m.HelloAck).disks.epoch == 2
    grown.send(grown.frames(3, {1: 3}, writes=written(0, 2 * SIZE - 512, Y, 3)))
    await_echo(grown, lambda echo: echo.synced_epoch == 3)
    content = volume.read_bytes()
    assert (content[:512], content[2 * SIZE - 512 : 2 * SIZE]) == (X, Y)


# ---------------------------------------------------------------- hanging storage


@contextmanager
def hanging(monkeypatch: pytest.MonkeyPatch, volume: Path, limit: str = "LIMIT") -> Iterator[None]:
    """Block each write to a file during a `with` block, and have it exceed a limit of io_stall once it has begun."""
    resumed, pwritev = threading.Event(), os.pwritev

    def blocked(fd: int, *more: Any) -> int:
        if os.path.samestat(os.fstat(fd), volume.stat()) and not resumed.is_set():
            monkeypatch.setattr(io_stall, limit, 1e-9)
            resumed.wait()
        return pwritev(fd, *more)

    monkeypatch.setattr(os, "pwritev", blocked)
    try:
        yield
    finally:
        monkeypatch.setattr(io_stall, limit, NEVER_NS)
        resumed.set()


def test_storage_hangs_is_reported_and_delays_the_fence(
    lab: SecondaryLab, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = protect(lab)
    await_echo(engine, lambda echo: echo.ready)
    with hanging(monkeypatch, volume):
        commit(engine, 3, written(0, 0, Y, 3))
        await_echo(engine, lambda echo: echo.stalled and not echo.ready)
        until(lambda: "has hung" in problem_text(lab.secondary.domain()["alarm"]), "the alarm")
        assert f"I/O to {volume} has hung" in problem_text(lab.secondary.domain()["not_ready"])
        commit(engine, 4, written(0, 512, Y, 4))
        engine.close()
        lab.secondary.expire_until(
            lambda: "not fenced" in problem_text(lab.secondary.domain()["reason"]), "a postponed fence"
        )
    lab.secondary.wait_state(SecondaryState.ACTIVE)
    assert volume.read_bytes()[:1024] == 2 * Y


def test_storage_hangs_with_full_journal_releases_the_primary(
    lab: SecondaryLab, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.restart_secondary(disk_journal=MIB)
    engine = protect(lab)
    with hanging(monkeypatch, volume):
        commit(engine, 3, written(0, 0, Y, 3))
        await_echo(engine, lambda echo: echo.stalled)
        commit(engine, 4, written(0, MIB, Y * 1024, 4))
        engine.send(engine.frames(5, {1: 5}, writes=written(0, 2 * MIB, Y * 1024, 5)))
        assert engine.wait(m.Refused).code == "storage"
        engine.close()
        retry = lab.engine(session=8, info=GUEST)
        assert retry.wait(m.Refused).code == "storage"
        retry.close()
    assert lab.engine(session=9, info=GUEST).wait(m.HelloAck).disks.epoch == 5  # as if its ack had been lost


def deliver(engine: ScriptedEngine, frames: list[tuple[Header, bytes]]) -> None:
    """Query a part that was sent, and send it again on request, until it is acknowledged."""
    query, seen = m.Query(frames[0][0].epoch, frames[0][0].part), len(engine.got)

    def is_acked() -> bool:
        nonlocal seen
        got = list(engine.got)
        if any(isinstance(each, m.Missing) and each.ranges for each in got[seen:]):
            engine.send(frames)
        seen = len(got)
        engine.control.send(query)
        return any(isinstance(each, m.Ack) and (each.epoch, each.part) == (query.epoch, query.part) for each in got)

    until(is_acked, "the ack")


@pytest.mark.parametrize("final", [True, False], ids=["in a system call", "behind a sync"])
def test_hung_volumes_of_several_guests_delay_no_large_part_of_a_neighbour(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, *, final: bool
) -> None:
    lab.restart_secondary(receive_buffer=MIB, disk_journal=MIB)
    neighbour, pages = lab.engine().protect(), dict.fromkeys(range(250), 5)  # 256 fit for one guest, and 512 for all
    waiting, hangs = [], ExitStack()

    def start_resync_that_hangs(number: int, disk: str) -> None:
        (lab.directory / disk).write_bytes(bytes(SIZE))
        info = replace(OTHER, uuid=f"{number}{OTHER.uuid[1:]}", domid=number + 4, disks={disk: SIZE})
        engine, parts = lab.engine(session=10 * number, info=info), itertools.count()
        engine.wait(m.HelloAck)

        def send(writes: bytes) -> None:
            engine.send(frames := engine.frames(1, {}, part=next(parts), final=False, writes=writes))
            deliver(engine, frames)

        # This exceeds the memory for writes, so the resync bypasses the journal.
        send(zeroed(0, 0, SIZE) + 3 * written(0, 0, X * 400))
        hangs.enter_context(hanging(monkeypatch, lab.directory / disk, "CLIENT_WAIT"))
        if not final:
            send(written(0, 0, X))
            store: Any = lab.secondary.service._guests.drivers[info.uuid]._worker.disks.store
            until(lambda: store._resync.writing_bytes, "the sync")
            send(zeroed(0, 0, SIZE))  # fills the resync buffer
        engine.send(frames := engine.frames(1, pages, part=next(parts), final=final, writes=written(0, 0, Y)))
        waiting.append((engine, frames))

    with hangs:
        start_resync_that_hangs(2, "xvdb")
        start_resync_that_hangs(3, "xvdc")
        until(lambda: lab.secondary.service.status().receive_buffer_used > 2 * len(pages) * 4096, "their parts")
        neighbour.send(frames := neighbour.frames(2, pages))
        deliver(neighbour, frames)
    for engine, frames in waiting:
        deliver(engine, frames)


def test_journal_hangs_releases_the_primary_only_if_its_storage_responds(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def await_heartbeats() -> None:
        last = max(each.count for each in list(engine.got) if isinstance(each, m.HeartbeatAck))
        await_echo(engine, lambda echo: echo.count > last + 2)

    engine = protect(lab)
    engine.storage_responds = False
    await_heartbeats()
    receiver = lab.secondary.service._guests.drivers[GUEST.uuid]._receiver
    with hanging(monkeypatch, journal_of(lab.directory, GUEST.uuid), "CLIENT_WAIT"):
        engine.send(engine.frames(3, {1: 3}, writes=written(0, 0, Y, 3)))
        until(lambda: receiver.waiting_since_ns and io_stall.CLIENT_WAIT < 1, "the stall")
        monkeypatch.setattr(io_stall, "LIMIT", 0)
        await_heartbeats()
        monkeypatch.setattr(io_stall, "LIMIT", NEVER_NS)
        assert not any(isinstance(each, m.Refused) for each in engine.got)
        engine.storage_responds = True
        assert engine.wait(m.Refused).code == "storage"
        assert m.Ack(3, 0, final=True) not in engine.got


def test_ack_that_waits_for_two_slow_flushes_releases_the_primary(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = protect(lab)
    disks = lab.secondary.service._guests.drivers[GUEST.uuid]._worker.disks
    with hanging(monkeypatch, journal_of(lab.directory, GUEST.uuid), "WAITING"):
        engine.send(engine.frames(3, {1: 3}, writes=written(0, 0, Y, 3)))
        until(disks.write_aheads.oldest, "the flush")
        monkeypatch.setattr(disks.write_aheads, "_clock", lambda: time.monotonic() + io_stall.CLIENT_WAIT)
        assert engine.wait(m.Refused).code == "storage"


# ---------------------------------------------------------------- backups


class Backup:
    """A client of `disk quiesce`."""

    def __init__(self, lab: SecondaryLab, timeout_ns: int = quiesce.MAX_TIMEOUT_NS) -> None:
        self._orders = lab.secondary.service.commands.handlers()
        self.quiesced = self._orders[requests.Quiesce](INFO.uuid, timeout_ns=timeout_ns)

    def unquiesce(self) -> None:
        self._orders[requests.Unquiesce](INFO.uuid, token=self.quiesced["token"])


@pytest.mark.representative
def test_quiesce_epochs_continue_and_the_volume_is_unchanged(lab: SecondaryLab, volume: Path) -> None:
    engine = protect(lab)
    backup = Backup(lab)
    assert backup.quiesced["epoch"] == 2
    with pytest.raises(StateError, match="already quiesced"):
        Backup(lab)
    commit(engine, 3, written(0, 0, Y, 3))
    os.truncate(volume, 2 * SIZE)  # the check that notices this runs after any sync of epoch 3
    await_echo(engine, lambda echo: echo.capacities == (2 * SIZE,))
    assert volume.read_bytes()[:512] == X
    backup.unquiesce()
    await_echo(engine, lambda echo: echo.synced_epoch == 3)


@pytest.mark.parametrize("cause", ["timeout", "renew", "journal", "failover"])
def test_quiesce_ended_early_is_reported_as_inconsistent(
    lab: SecondaryLab, volume: Path, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.restart_secondary(disk_journal=MIB)
    engine = protect(lab)
    if cause == "failover":  # the quiesce has to outlast the heartbeat timeout
        monkeypatch.setattr(quiesce, "LEASE_NS", NEVER_NS)
        monkeypatch.setattr(quiesce, "MAX_TIMEOUT_NS", NEVER_NS)
    backup = Backup(lab, 1 if cause == "timeout" else quiesce.MAX_TIMEOUT_NS)
    commit(engine, 3, written(0, 0, Y * 1024, 3))
    if cause == "renew":
        lab.secondary.clock.advance(quiesce.LEASE_NS)
    if cause == "journal":
        commit(engine, 4, written(0, MIB, Y * 1024, 4))
    if cause == "failover":
        engine.close()
        lab.secondary.expire(SecondaryState.ACTIVE)
    until(lambda: volume.read_bytes()[:512] == Y, "epoch 3 on the volume")
    with pytest.raises(StateError, match=f"{cause}.*may be inconsistent"):
        backup.unquiesce()


def test_quiesce_during_initial_sync_is_refused(lab: SecondaryLab) -> None:
    lab.engine(info=GUEST).wait(m.HelloAck)
    with pytest.raises(StateError, match="do not hold a consistent replica"):
        Backup(lab)
