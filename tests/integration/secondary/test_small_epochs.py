"""A small epoch takes only the server thread, and nothing that can block ever runs there."""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from checkpointd.devices.block.regions import RegionSet
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.replica import INLINE_WRITES
from checkpointd.secondary.disk.store import REFRESH, DiskStore
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.secondary.guest.driver import MONITOR_NS
from checkpointd.secondary.guest.monitor import ReplicaChecked
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util import failpoints
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Kind
from checkpointd.wire.stream.records import TYPE_SHIFT, PageType
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.harness.clock import ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, OTHER, SecondaryLab, hanging, lab_in

pytestmark = pytest.mark.slow

SIZE = 1 << 20
DATA = b"x" * 512
INLINE = ["disk.admitted", "secondary.after-ack", "secondary.mid-commit"]
QUEUED = ["secondary.after-ack"]
WITH_WRITES = ["disk.admitted", "secondary.mid-commit", "secondary.after-ack"]  # inline; the ack follows the journal


class Guest:
    """A protected guest with a disk. Page 1 is filled with the number of its last epoch."""

    def __init__(self, lab: SecondaryLab) -> None:
        self.lab, self.secondary, self.epoch = lab, lab.secondary, 0
        self.on_server: list[str] = []  # the steps of INLINE that the server thread has run since send()
        self.engine = lab.engine(info=replace(INFO, disks={"xvda": SIZE}))
        self.engine.wait(m.HelloAck)
        self.driver = lab.secondary.service._guests.drivers[INFO.uuid]
        self.commit(writes=zeroed(0, 0, SIZE))
        self.engine._has_disks = False  # no further RESYNC
        self.worker: Any = self.driver.worker
        self.secondary.settle()
        # No further tick starts a periodic job, behind which an epoch would be queued.
        self.server = self.secondary.service._server
        self.tick, self.server._on_tick = self.server._on_tick, lambda: None
        self.secondary.settle()

    def on_failpoint(self, name: str) -> None:
        if name in INLINE and threading.current_thread() is self.secondary._thread:
            self.on_server.append(name)

    def between_events(self, call: Callable[[], object]) -> None:
        self.secondary._observer._between_events(call)

    def send(self, pages: dict[int, int] | None = None, **content: Any) -> None:
        self.epoch += 1
        self.on_server.clear()
        self.engine.send(self.engine.frames(self.epoch, {1: self.epoch, **(pages or {})}, **content))

    def wait(self) -> list[str]:
        until(lambda: self.secondary.domain()["committed_epoch"] == self.epoch, "the commit")
        until(lambda: "secondary.after-ack" in self.on_server or self.epoch == 1, "the ack")
        return self.on_server

    def commit(self, **content: Any) -> list[str]:
        self.send(**content)
        return self.wait()

    def write(self) -> bytes:
        return written(0, 0, DATA, self.epoch + 1)

    def await_heartbeat(self) -> None:
        self.engine.wait(m.HeartbeatAck, sum(isinstance(each, m.HeartbeatAck) for each in [*self.engine.got]) + 1)


@pytest.fixture
def guest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Guest]:
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    with lab_in(tmp_path) as lab:
        guest = Guest(lab)
        monkeypatch.setattr(failpoints, "point", guest.on_failpoint)
        yield guest
        guest.server._on_tick = guest.tick


@pytest.mark.representative
def test_small_epochs_are_acked_and_then_committed_inline_and_survive_a_failover(guest: Guest) -> None:
    assert guest.commit() == INLINE
    assert guest.commit(writes=guest.write()) == WITH_WRITES
    guest.server._on_tick = guest.tick
    guest.engine.close()
    guest.secondary.expire(SecondaryState.ACTIVE)
    ((_, memory, _),) = guest.secondary.hypervisor.started
    assert (memory[4096], (guest.lab.directory / "xvda").read_bytes()[:512]) == (3, DATA)


SLOW_CONTENT: dict[str, dict[str, Any]] = {
    "new extent": {"pages": {600: 1}},
    "zero page in a new extent": {"more": [(Kind.ZERO, struct.pack("<Q", 600))]},
    "ballooning": {"more": [(Kind.UNPOPULATED, struct.pack("<Q", PageType.XTAB << TYPE_SHIFT | 2))]},
    "many pages in a short message": {"more": [(Kind.ZERO, struct.pack("<511Q", 0, *range(2, 512)))]},
    "many writes": {"writes": b"".join(zeroed(0, 1024 * n, 512, 2) for n in range(INLINE_WRITES + 1))},
    "resync": {"more": [(Kind.RESYNC, RegionSet(0, 0, b"").pack())]},
}


@pytest.mark.representative
@pytest.mark.parametrize("name", SLOW_CONTENT)
def test_epoch_that_may_take_long_is_queued_and_the_next_one_is_not(guest: Guest, name: str) -> None:
    assert guest.commit(**SLOW_CONTENT[name]) == QUEUED
    guest.secondary.settle()
    assert guest.commit() == INLINE


@pytest.mark.parametrize("aborted", [False, True])
def test_small_part_after_precopy_is_queued(guest: Guest, aborted: bool) -> None:
    guest.engine.send(guest.engine.frames(2, {2: 2}, final=False))
    guest.engine.wait(m.Ack, 2)
    guest.secondary.settle()
    guest.epoch += aborted
    assert guest.commit(part=0 if aborted else 1) == QUEUED


def test_first_context_check_of_a_session_is_queued(guest: Guest) -> None:
    guest.lab.engine(17, info=OTHER).protect().close()
    engine = guest.lab.engine(18, info=OTHER, first_epoch=2)
    engine.wait(m.HelloAck)
    guest.secondary.settle()
    guest.on_server.clear()
    engine.protect(2)
    assert guest.on_server == QUEUED


LOCKS: dict[str, Callable[[Any], AbstractContextManager[object]]] = {
    "of a rollback, a drill or a move": lambda worker: worker._replica.lock,
    "of the pending writes": lambda worker: worker.disks.store._memory,
    "of their reservation": lambda worker: worker.disks._sizing,
}


@pytest.mark.parametrize("name", LOCKS)
def test_held_lock_delays_no_heartbeat_or_neighbour(guest: Guest, name: str) -> None:
    neighbour = guest.lab.engine(17, info=OTHER).protect()
    with LOCKS[name](guest.worker):
        guest.send(writes=guest.write())
        until(lambda: not guest.driver._jobs.replica.is_idle, "the queued job")
        neighbour.protect(2)
        guest.await_heartbeat()
    guest.wait()


def test_lock_that_is_taken_after_the_admission_queues_only_the_commit(guest: Guest) -> None:
    lock = guest.worker._replica.lock
    with hanging(guest.driver._receiver, "on_admission_done") as admitted:
        guest.send()
        assert admitted.wait(LIMIT_S)
        lock.acquire()
    try:
        guest.engine.wait(m.Ack, 2)
        guest.await_heartbeat()
    finally:
        lock.release()
    assert guest.wait() == INLINE[:2]


def test_hung_journal_delays_only_the_ack_of_an_epoch_with_writes(guest: Guest) -> None:
    neighbour = guest.lab.engine(17, info=OTHER).protect()
    with hanging(Journal, "append") as entered:
        assert guest.commit() == INLINE
        guest.send(writes=guest.write())
        assert entered.wait(LIMIT_S)
        guest.engine.control.send(m.Query(guest.epoch, 0))
        neighbour.protect(2)
        guest.await_heartbeat()
        assert m.Ack(guest.epoch, 0, True) not in guest.engine.got
    guest.wait()


def test_hung_volume_delays_no_epoch_that_fits_the_journal(guest: Guest) -> None:
    with hanging(ReplicaVolumes, "write") as entered:
        guest.commit(writes=guest.write())
        guest.between_events(partial(guest.driver._flusher.tick, 0, awaited=False))
        assert entered.wait(LIMIT_S)
        assert guest.commit(writes=guest.write()) == WITH_WRITES


def test_hung_spool_file_delays_no_heartbeat_or_neighbour(guest: Guest) -> None:
    with hanging(DiskStore, "spool") as entered, patch.object(guest.worker.disks._memory, "resize", return_value=False):
        guest.send(writes=guest.write())
        assert entered.wait(LIMIT_S)
        guest.lab.engine(17, info=OTHER).protect()
        guest.await_heartbeat()
    guest.wait()


def test_long_commit_of_a_neighbour_delays_no_small_epoch(guest: Guest) -> None:
    neighbour = guest.lab.engine(17, info=OTHER).protect()
    worker = guest.secondary.service._guests.drivers[OTHER.uuid].worker
    guest.secondary.settle()
    with hanging(worker, "commit") as entered:
        neighbour.send(neighbour.frames(2, {1: 2}, **SLOW_CONTENT["many pages in a short message"]))
        assert entered.wait(LIMIT_S)
        assert guest.commit() == INLINE


@pytest.mark.parametrize("ahead", ["job", "event"])
def test_small_epoch_overtakes_no_earlier_job_or_its_event(guest: Guest, ahead: str) -> None:
    jobs, receiver, resume = guest.driver._jobs, guest.driver._receiver, threading.Event()
    admit = receiver._admit

    def job() -> None:
        resume.wait(LIMIT_S)

    def admit_behind(part: Any) -> None:
        if ahead == "job":
            jobs.replica.submit(job)
        else:
            jobs.events.put(ReplicaChecked(None))
        admit(part)
        resume.set()

    with patch.object(receiver, "_admit", admit_behind):
        assert guest.commit() == QUEUED


def test_epochs_and_heartbeats_build_no_status_but_appear_in_it(guest: Guest) -> None:
    with patch.object(guest.driver, "build_status", wraps=guest.driver.build_status) as build_status:
        before_ns = guest.secondary.clock()
        guest.commit()
        guest.await_heartbeat()
        status = guest.secondary.domain()
    assert max(status["epoch_age_ns"], status["last_heartbeat_age_ns"]) <= guest.secondary.clock() - before_ns
    assert (status["acked_epoch"], status["committed_epoch"], build_status.call_count) == (2, 2, 0)


def test_ages_grow_while_the_secondary_publishes_nothing(guest: Guest) -> None:
    guest.server._on_control = lambda *_: None  # a closed engine's last heartbeat could still arrive
    guest.secondary.settle()
    guest.secondary.clock.jump(ON_REQUEST_NS)
    status = guest.secondary.domain()
    assert min(status["epoch_age_ns"], status["last_heartbeat_age_ns"]) >= ON_REQUEST_NS


def test_problem_without_an_event_is_published_by_the_clock(guest: Guest) -> None:
    guest.worker._restorer.problem = lambda: Problem("replica-unavailable", "The domain was destroyed.")
    guest.secondary.clock.jump(MONITOR_NS)
    guest.between_events(guest.tick)
    assert guest.secondary.domain()["not_ready"]["code"] == "replica-unavailable"
    until(lambda: not [each for each in guest.engine.got if isinstance(each, m.HeartbeatAck)][-1].ready, "the flag")


def test_disks_need_a_sync_only_for_writes_or_an_outdated_time(guest: Guest) -> None:
    disks = guest.worker.disks
    for seconds, writes, needed in (1, False, False), (1, True, True), (REFRESH + 1, False, True):
        disks.store._clock = partial(float, disks.store.time + seconds)
        guest.commit(writes=guest.write() if writes else b"")
        assert disks.needs_sync == needed
        assert disks.sync()
        assert not disks.needs_sync
