"""A pause holds the output before the native call, and makes the disks a part of the epoch after it."""

from __future__ import annotations

from typing import TYPE_CHECKING
from unittest.mock import Mock, call

import pytest

from checkpointd.native import DigestKey
from checkpointd.primary.checkpointer import Checkpointer
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.machine import events as e
from tests.support.fakes.disks import FakeDisks, records

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.mark.parametrize("held", [False, True])
def test_output_is_held_before_a_pause_closes_it(*, held: bool) -> None:
    """Also if the state machine counts it as held already, as it does after an error of its own. Only hold() notes on
    disk that nobody may open the output behind a dead engine.
    """
    order = Mock()
    order.take.return_value = Mock(resume_status=0, status=0, closed=[7], pages=1, zeros=0, gone=0)
    order.output.table = 1
    stager = Checkpointer(Mock(output=order.output), order, None, Mock(), Mock(), Mock(), max_output_delay_ns=0)
    staged = stager.pause(e.Checkpoint(0, 1, 0, close_output=True, held=held))
    assert isinstance(staged, e.Staged)
    assert staged.closed == 7
    assert order.mock_calls[0] == call.output.plug()
    assert order.mock_calls[1][0] == "take"


@pytest.fixture
def disks() -> Iterator[FakeDisks]:
    made = FakeDisks([1 << 20])
    yield made
    made.close()


def staged_with(
    disks: FakeDisks, output_closed: list[int], *, status: int = 0
) -> tuple[e.PrimaryEvent, Mock, Checkpointer]:
    """Take an epoch of a guest with this disk, whose output was open. Returns what came of it, and all calls."""
    order = Mock()
    order.key = DigestKey(bytes(32))
    order.frames.return_value = []
    taker = DiskCapture(disks, 1, Mock(), Mock())
    taker.copy()
    disks.write(0, 0, b"x" * 4096)

    def take(*_: object, **__: object) -> Mock:
        closed = (disks.recorder.close_epoch(), *output_closed)
        return Mock(
            resume_status=0, status=status, closed=closed, pages=1, zeros=0, gone=0, downtime_ns=0, suspend_pending_ns=0
        )

    order.take = take
    domain = Mock(output=order.output)
    domain.ended.return_value = None
    stager = Checkpointer(domain, order, taker, Mock(), Mock(), Mock(), max_output_delay_ns=0)
    return stager.pause(e.Checkpoint(0, 1, 0, close_output=bool(output_closed))), order, stager


@pytest.mark.parametrize("output_closed", [[7], []], ids=["held", "cannot-be-held"])
def test_an_epoch_has_its_writes_to_disks_whether_or_not_its_output_was_closed(
    disks: FakeDisks, output_closed: list[int]
) -> None:
    staged, _, stager = staged_with(disks, output_closed)
    assert isinstance(staged, e.Staged)
    assert staged.closed == (output_closed[0] if output_closed else None)
    assert records([frame.payload for frame in stager.frames(0)]) == [(0, 0, b"x" * 4096)]
    assert staged.writes == 4096 + 32


def test_an_epoch_whose_writes_are_lost_is_undone(disks: FakeDisks) -> None:
    """No standby has an epoch, and this one was to be the first. So the guest's output leaves at once."""
    disks.recorder.start()
    for _ in range(3):
        disks.write(0, 0, b"x" * (1 << 20))
        disks.recorder.close_epoch()  # else the next write takes this one's place
    assert disks.recorder.lost
    order = Mock()
    order.take.return_value = Mock(resume_status=0, status=0, closed=(disks.recorder.close_epoch(), 7), downtime_ns=0)
    stager = Checkpointer(
        Mock(output=order.output),
        order,
        DiskCapture(disks, 1, Mock(), Mock()),
        Mock(),
        Mock(),
        Mock(),
        max_output_delay_ns=0,
    )
    assert stager.pause(e.Checkpoint(0, 1, 0, close_output=True)) == e.WriteLogOverflow()
    assert order.mock_calls[-2:] == [call.dirty.requeue(0), call.output.unplug()]


def test_a_failed_pause_that_has_closed_only_the_disks_leaves_the_output_open(disks: FakeDisks) -> None:
    failed, order, _ = staged_with(disks, [], status=-5)
    assert isinstance(failed, e.StageFailed)
    assert not failed.shut
    assert call.output.unplug() not in order.mock_calls, "it was not held"
