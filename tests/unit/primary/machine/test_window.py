"""The measured rate of replication, while captures interrupt the sender."""

from __future__ import annotations

import pytest

from checkpointd.daemon.status import Bottleneck
from checkpointd.primary.machine import events as e
from tests.support.rigs.primary_machine import MS, protected


@pytest.mark.parametrize("is_pause", [False, True])
def test_only_time_outside_a_pause_is_attributed_to_the_secondary(is_pause: bool) -> None:
    machine = protected()
    window, before = machine.flow.window, machine.flow.window.ns_per_byte
    (first,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(first, e.Checkpoint)
    machine.handle(e.Staged(first.arena, 1, writes=16 << 20, closed=2), 100 * MS)
    machine.handle(e.Sent(first.epoch, 0), 190 * MS)
    if is_pause:
        (second,) = machine.handle(e.Tick(200 * MS), 200 * MS)
        assert isinstance(second, e.Checkpoint)
        machine.handle(e.Staged(second.arena, 1, closed=3), 900 * MS)
    machine.handle(e.Acked(first.epoch, 0), 900 * MS)
    assert (window.ns_per_byte == before) == is_pause
    assert window.bottleneck is (Bottleneck.LINK if is_pause else Bottleneck.SECONDARY)


@pytest.mark.parametrize(("reported", "weight"), [(None, 1), (1 << 40, 1), (1 << 20, 8)])
def test_disk_writes_fill_the_window_at_the_speed_of_the_volumes(reported: int | None, weight: int) -> None:
    machine = protected()
    machine.handle(e.Tick(MS, write_window=reported), MS)
    machine.flow.window.nbytes = 8 << 20
    assert machine.flow.window.weighted(4096) == weight * 4096
