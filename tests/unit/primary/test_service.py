"""The primary's ticks, and its wait for the secondary's last disk flush."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest

from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.primary.service import FLUSH_TIMEOUT, TICK_NS, PrimaryService
from checkpointd.util.clock import Clock
from checkpointd.util.event_queue import EventQueue
from checkpointd.util.wake import Wake


def test_change_logs_are_narrowed_if_the_flush_timeout_expires_between_two_events() -> None:
    clock = Mock(side_effect=[0, 1, round(FLUSH_TIMEOUT * 1e9) + 1])
    service = Mock(_clock=clock, _events=EventQueue(), _disk_capture=Mock(all_synced=False))
    service._events.put(e.StopRequested())
    PrimaryService._narrow_change_logs(service)
    service._events.close()
    service._disk_capture.narrow_change_logs.assert_called_once_with()


def handled_by_busy_loop(durations_ns: list[int], source: str) -> list[type]:
    """Run a loop in which each ack takes the next duration, and another ack arrives meanwhile."""
    now, handled = [0], list[type]()
    service = Mock(_clock=Clock(lambda: now[0]), _events=EventQueue(), _ticked_ns=0, _progress=0, _tick_queued_ns=None)
    service._sender.deadline, service._digest_fetcher.deadline, service._tick_requeues = NEVER, NEVER, 0
    service._storage, service._has_changed = None, False
    service._options.heartbeat, service._machine.idle_ns = TICK_NS, 0
    service._machine.deadline.return_value = service._colo.deadline = None
    service._count_backlog.return_value = NEVER
    service._scheduling.read_output.return_value = False
    service._next_event = partial(PrimaryService._next_event, service)
    service._tick_at = partial(PrimaryService._tick_at, service)
    socket = Wake()

    def receive() -> None:
        socket.clear()
        service._events.put(e.Acked(1, 0))

    service._events.watch(socket.fd, receive)
    arrive = socket.set if source == "socket" else receive

    def handle(event: e.PrimaryEvent) -> None:
        handled.append(type(event))
        if isinstance(event, e.Acked):
            now[0] += durations_ns.pop(0)
            arrive()

    service.handle = handle
    arrive()
    with closing(socket), closing(service._events):
        while durations_ns:
            PrimaryService._run_once(service)
    return handled


@pytest.mark.parametrize("source", ["thread", "socket"])
def test_queue_that_is_never_empty_does_not_suppress_ticks(source: str) -> None:
    assert handled_by_busy_loop([TICK_NS // 10] * 100, source).count(e.Tick) == 9


@pytest.mark.parametrize("source", ["thread", "socket"])
def test_tick_does_not_overtake_an_ack_that_has_arrived_during_a_long_pause(source: str) -> None:
    assert handled_by_busy_loop([TICK_NS, 100 * TICK_NS, 0, 0], source) == [e.Acked, e.Acked, e.Acked, e.Tick, e.Acked]


@pytest.mark.parametrize("source", ["thread", "socket"])
def test_events_that_all_take_long_do_not_suppress_ticks(source: str) -> None:
    assert handled_by_busy_loop([2 * TICK_NS] * 100, source).count(e.Tick) >= 10
