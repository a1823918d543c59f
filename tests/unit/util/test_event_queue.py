"""The queue and the poll of an event loop."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from checkpointd.util.event_queue import EventQueue
from checkpointd.util.wake import Wake

FOREVER = 86_400.0  # s


@pytest.fixture
def events() -> Iterator[EventQueue[int]]:
    with closing(EventQueue[int]()) as queue:
        yield queue


def test_put_from_another_thread_always_ends_the_wait(events: EventQueue[int]) -> None:
    taken = threading.Semaphore(0)

    def produce() -> None:
        for number in range(200):
            events.put(number)
            taken.acquire()

    thread = threading.Thread(target=produce, daemon=True)
    thread.start()
    for number in range(200):
        while not events.wait(FOREVER):
            pass
        assert events.pop() == number
        taken.release()
    thread.join()
    assert not events.wait(0)


def test_queued_events_do_not_starve_a_descriptor(events: EventQueue[int]) -> None:
    with closing(Wake()) as wake:
        events.watch(wake.fd, lambda: events.put(2))
        events.put(1)
        assert events.wait(FOREVER)
        wake.set()
        assert events.wait(FOREVER)
    assert (events.pop(), events.pop(), events.empty()) == (1, 2, True)


def test_descriptor_that_a_callback_unwatches_gets_no_callback(events: EventQueue[int]) -> None:
    with closing(Wake()) as first, closing(Wake()) as second:
        events.watch(first.fd, lambda: events.unwatch(second.fd))
        events.watch(second.fd, callback := Mock())
        first.set()
        second.set()
        assert not events.wait(FOREVER)
    callback.assert_not_called()


def test_timeout_is_not_rounded_to_milliseconds(events: EventQueue[int]) -> None:
    with patch("checkpointd.util.event_queue._ppoll", return_value=0) as ppoll:
        events.wait(2.000_25)
    limit = ppoll.call_args.args[2]._obj
    assert (limit.seconds, limit.ns) == (2, 250_000)
