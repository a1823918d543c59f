"""The frames of one guest take a bounded part of the server thread. That thread and its clock are simulated."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import nbd_transmission as nbd
from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import Datagram, Purpose
from checkpointd.secondary.colo import machine as colo
from checkpointd.secondary.colo import time_shares
from checkpointd.secondary.guest.colo_driver import OVERUSE, SLICE_NS, NextEvent, SecondaryVmDriver
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.service import TICK_NS

MS, SECOND = 10**6, 10**9
FRAME_NS = MS  # to parse or deliver one; a hundred times as long as on a real host
TURN_MAX_NS = 2 * SLICE_NS + FRAME_NS
NOISE = b"noise"  # causes no divergence
ANY = Mock()


class Thread:
    def __init__(self, guests: int = 1, *, has_neighbour: bool = True) -> None:
        self.now = self.longest_ns = self._tick_at = 0
        self.table: Any = SimpleNamespace(serves_others=lambda _: has_neighbour)
        self.host = Mock(clock=lambda: self.now, shares=time_shares.TimeShares())
        self.guests = [Guest(self, str(number)) for number in range(guests)]

    def run(self, duration_ns: int, load: Callable[[], object] = lambda: None) -> None:
        end_ns = self.now + duration_ns
        while self.now < end_ns:
            before = self.now
            if is_tick := self.now >= self._tick_at:
                self._tick_at = self.now + TICK_NS
                load()
            for guest in self.guests:
                guest.serve(is_tick=is_tick)
            if self.now == before and not any(guest.events for guest in self.guests):
                self.now = self._tick_at


class Guest:
    """A driver with its event queue, and a VM that echoes all input but NOISE."""

    ready = True

    def __init__(self, thread: Thread, uuid: str) -> None:
        self.thread, self.events, self.output = thread, list[object](), deque[bytes]()
        self.used_ns = self.matched = self.sent = self.link_events = 0
        self.failure: str | None = None
        self._watched: dict[int, object] = {}
        queue = SimpleNamespace(put=self.events.append, watch=self._watched.__setitem__, unwatch=self._watched.pop)
        worker, replica = Mock(disks=Mock(overlay_log_error="", overlay_log_full=False)), Mock(is_promoting_vm=False)
        self.driver = SecondaryVmDriver(uuid, thread.host, thread.table, replica, worker, Mock(events=queue), ANY)
        self.driver.on_request(1, 60 * SECOND)
        self.driver.on_created(Mock(vm=self, overlay=None))
        self.checkpoint(1)
        self.end_rollback()

    def _spend(self) -> None:
        self.thread.now += FRAME_NS
        self.used_ns += FRAME_NS

    def parse(self, data: bytes) -> Datagram:
        self._spend()
        return Datagram("flow", (data,), Purpose.MAINTENANCE if data == NOISE else Purpose.DATA)

    def send(self, interface: int, data: bytes) -> bool:
        self._spend()
        if data != NOISE:
            self.output.append(data)
        return True

    def receive(self) -> list[tuple[int, bytes]]:
        if self.link_events:
            self.link_events -= 1
            self._spend()
        return [(0, self.output.popleft()) for _ in range(min(64, len(self.output)))]

    def fileno(self) -> int:
        return 0

    def ended(self) -> None:
        return None

    def _call(self, handler: Callable[..., NextEvent], *arguments: object) -> None:
        start = self.thread.now
        match None if self.failure else handler(*arguments):
            case ev.OutputMatched(count=count):
                self.matched = count
            case colo.VmFailed(text):
                self.failure = text
            case other:
                assert other is None
        self.thread.longest_ns = max(self.thread.longest_ns, self.thread.now - start)

    def serve(self, *, is_tick: bool) -> None:
        if is_tick:
            self._call(self.driver.tick)
        if self.events:
            self.events.pop()
            self._call(self.driver.on_turn_due)
        if self._watched and (self.output or self.link_events):
            self._call(self.driver.on_readable)

    def checkpoint(self, epoch: int) -> None:
        self.epoch, self.sent, self.driver.machine.phase = epoch, 0, colo.VmPhase.ROLLING_BACK
        self._call(self.driver._execute, colo.StopComparison())
        self._call(self.driver.on_feed, ANY, ANY, FeedRecord(RecordKind.CHECKPOINT, 0, epoch, epoch).encode())

    def end_rollback(self) -> None:
        machine = self.driver.machine
        machine.phase, machine.base, machine.ready = colo.VmPhase.COMPARING, self.epoch, True
        self._call(self.driver._execute, colo.StartComparison(self.epoch))

    def feed(self, kind: RecordKind, data: bytes, count: int) -> None:
        records = [FeedRecord(kind, 0, self.epoch + 1, self.sent + 1 + each, data) for each in range(count)]
        self.sent += count if kind is RecordKind.OUTPUT else 0
        self._call(self.driver.on_feed, ANY, ANY, b"".join(record.encode() for record in records))

    def exchange(self, count: int = 1) -> None:
        self.feed(RecordKind.INPUT, b"echo", count)
        self.feed(RecordKind.OUTPUT, b"echo", count)


FLOODS: dict[str, Callable[[Guest], object]] = {  # each at every tick
    "output of the secondary VM": lambda guest: guest.output.extend([NOISE] * 64),
    "output of the primary VM": lambda guest: guest.feed(RecordKind.OUTPUT, NOISE, 64),
    "input": lambda guest: guest.feed(RecordKind.INPUT, NOISE, 64),
    "reconnects of a vif": lambda guest: setattr(guest, "link_events", 64),
}


@pytest.fixture(autouse=True)
def _short_overuse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_shares, "OVERUSE_NS", SECOND)


@pytest.mark.parametrize("flooders", [1, 3])
@pytest.mark.parametrize("flood", FLOODS)
def test_floods_get_half_of_the_time_in_short_turns_and_end_only_their_own_colo(flood: str, flooders: int) -> None:
    thread = Thread(1 + flooders)
    ordinary, *others = thread.guests

    def load() -> None:
        assert ordinary.matched >= ordinary.sent - 1
        ordinary.exchange()
        for guest in others:
            FLOODS[flood](guest)

    thread.run(3 * SECOND // 2, load)
    assert [guest.used_ns * flooders / thread.now for guest in others] == pytest.approx([0.47] * flooders, abs=0.07)
    thread.run(2 * flooders * SECOND, load)
    assert [guest.failure for guest in thread.guests] == [None] + [OVERUSE] * flooders
    assert thread.longest_ns <= TURN_MAX_NS


@pytest.mark.parametrize("flood", FLOODS)
def test_flood_without_neighbour_gets_all_the_time_in_short_turns(flood: str) -> None:
    thread = Thread(has_neighbour=False)
    (guest,) = thread.guests
    thread.run(3 * SECOND, lambda: FLOODS[flood](guest))
    assert (guest.failure, guest.used_ns) == (None, thread.now)
    assert thread.longest_ns <= TURN_MAX_NS


@pytest.mark.parametrize("command", [nbd.READ, nbd.WRITE_ZEROES, nbd.FLUSH, nbd.TRIM])
@pytest.mark.parametrize(("cpu_ns", "failure"), [(TICK_NS // 3, None), (TICK_NS, OVERUSE)])
def test_disk_requests_count_toward_the_share(
    monkeypatch: pytest.MonkeyPatch, command: int, cpu_ns: int, failure: str | None
) -> None:
    monkeypatch.setattr("checkpointd.devices.block.overlay.thread_time_ns", itertools.count(0, cpu_ns).__next__)
    thread = Thread()
    (guest,) = thread.guests
    disks = Mock(geometry=lambda _: Geometry(512, 512), read_committed=lambda *_: bytearray(512))
    with closing(DiskOverlay(disks, 1 << 20)) as overlay, overlay.connect("xvda") as client:
        guest.driver.on_created(Mock(vm=guest, overlay=overlay))

        def request() -> None:
            client.sendall(nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, command, 0, 0, 512))
            client.recv(1024)

        thread.run(4 * SECOND, request)
    assert guest.failure == failure


@pytest.mark.parametrize("gap_ns", [5 * TICK_NS, SECOND])
def test_disk_requests_that_delay_every_tick_are_charged_in_full(gap_ns: int) -> None:
    thread, overlay = Thread(), Mock(cpu_ns=0, fill=0)
    (guest,) = thread.guests
    guest.driver.on_created(Mock(vm=guest, overlay=overlay))
    while thread.now < 3 * SECOND:
        thread.now += gap_ns
        overlay.cpu_ns += gap_ns * 3 // 4
        guest.serve(is_tick=True)
    assert guest.failure == OVERUSE


def test_records_queued_by_rollbacks_are_compared_completely_in_short_turns() -> None:
    thread = Thread()
    (guest,) = thread.guests
    for epoch in range(2, 5):
        guest.checkpoint(epoch)
        guest.exchange(200 + epoch)
        guest.end_rollback()
        thread.run(2 * SECOND)
        assert (guest.failure, guest.matched) == (None, 200 + epoch)
    assert thread.longest_ns <= TURN_MAX_NS


def test_queued_output_of_an_obsolete_vm_matches_nothing() -> None:
    thread = Thread()
    (guest,) = thread.guests
    guest.output.extend([b"old"] * 64)
    guest.serve(is_tick=False)
    guest.checkpoint(2)
    guest.end_rollback()
    guest.feed(RecordKind.OUTPUT, b"old", 1)
    thread.run(SECOND)
    assert (guest.failure, guest.matched) == (None, 0)


@pytest.mark.parametrize("turn_ns", [200 * MS, 60 * SECOND])
def test_only_a_series_of_long_turns_exceeds_the_share(turn_ns: int) -> None:
    shares = time_shares.TimeShares()
    turns = [(shares.may_run("a", number * turn_ns), shares.charge("a", turn_ns)) for number in range(11)]
    assert (turns[:2], turns[-1]) == ([(True, False)] * 2, (False, True))
