"""The credit of busy senders that share one FIFO link, in simulated time."""

from __future__ import annotations

from collections import deque

import pytest

from checkpointd.wire.credit import MAX_CREDIT, next_credit

FRAME = (1 << 20) + 2200  # bytes; 256 pages with their headers
MS = 1_000_000


@pytest.mark.parametrize("senders", [1, 9])
@pytest.mark.parametrize(("megabits", "round_trip_ms"), [(100, 1), (1000, 0), (1000, 20), (1000, 100), (10_000, 1)])
def test_busy_senders_fill_link_with_short_queue(senders: int, megabits: int, round_trip_ms: int) -> None:
    frame_ns, round_trip_ns = FRAME * 8000 // megabits, round_trip_ms * MS
    credit, in_flight = [MAX_CREDIT] * senders, [0] * senders
    link: deque[tuple[int, int, int, int]] = deque()
    now = free_at = 0
    waits, served = [], []
    for _ in range(1000):
        for sender in range(senders):
            while in_flight[sender] + FRAME <= credit[sender]:
                in_flight[sender] += FRAME
                waits.append(free_at - now)
                free_at = max(free_at, now) + frame_ns
                link.append((free_at + round_trip_ns, sender, now, in_flight[sender]))
        now, sender, sent_ns, nbytes = link.popleft()
        served.append(sender)
        in_flight[sender] -= FRAME
        credit[sender] = next_credit(credit[sender], nbytes, now - sent_ns, round_trip_ns)
    assert min(waits[500:]) >= 0, "the link is never idle"
    assert max(waits[500:]) <= 2 * senders * frame_ns + 5 * MS
    assert min(map(served[500:].count, range(senders))) >= 250 // senders


def test_small_epochs_keep_credit_of_long_link() -> None:
    assert next_credit(MAX_CREDIT, 4096, 300 * MS, 100 * MS) == MAX_CREDIT


def test_credit_grows_once_queue_has_drained() -> None:
    assert next_credit(2 * FRAME, 2 * FRAME, 100 * MS, 100 * MS) >= 4 * FRAME
