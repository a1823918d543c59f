"""A checkpoint plugs the output before the native call, and adds the disk writes after it."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import closing
from unittest.mock import MagicMock, Mock, call

import pytest

from checkpointd.devices.block.regions import PACKED_MIN
from checkpointd.native import DigestKey
from checkpointd.primary.checkpointer import Checkpointer
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.scrub import Findings, Region
from checkpointd.primary.machine import events as e
from checkpointd.util.errors import SplitBrainError, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import Kind
from tests.support.fakes.disks import FakeComparison, FakeDisks, records


@pytest.mark.parametrize("buffering", [False, True])
def test_checkpoint_plugs_output_before_capture(*, buffering: bool) -> None:
    """Also if the state machine assumes buffering, as after an internal error. Only plug() writes the state file that
    keeps output blocked after a crash of the engine.
    """
    calls = Mock()
    calls.take.return_value = Mock(resume_status=0, status=0, closed=[7], pages=1, zeros=0, gone=0)
    calls.output.table = 1
    checkpointer = Checkpointer(Mock(output=calls.output), calls, None, Mock(), Mock(), Mock())
    staged = checkpointer.checkpoint(e.Checkpoint(0, 1, 0, buffering=buffering))
    assert isinstance(staged, e.Staged)
    assert staged.closed == 7
    assert calls.mock_calls[0] == call.output.plug()
    assert [each[0] for each in calls.mock_calls[1:3]] == ["output.quiet_ns", "take"]
    assert calls.take.call_args.kwargs["output_waiting"]


@pytest.fixture
def disks() -> Iterator[FakeDisks]:
    made = FakeDisks([1 << 20])
    yield made
    made.close()


def staged_with(
    disks: FakeDisks, output_closed: list[int], *, status: int = 0
) -> tuple[e.PrimaryEvent, Mock, Checkpointer]:
    """Take a checkpoint of a guest with this disk and unbuffered output. Return the result and all calls."""
    calls = Mock()
    calls.key = DigestKey(bytes(32))
    calls.part.return_value = []
    capture = DiskCapture(disks, 1, Mock(), Mock())
    capture.start_resync()
    disks.write(0, 0, b"x" * 4096)

    def take(*_: object, **__: object) -> Mock:
        closed = (disks.write_log.close_epoch(), *output_closed)
        return Mock(resume_status=0, status=status, closed=closed, pages=1, zeros=0, gone=0, pause_ns=0)

    calls.take = take
    calls.output.table = 1 if output_closed else None
    domain = Mock(output=calls.output)
    domain.ended.return_value = None
    checkpointer = Checkpointer(domain, calls, capture, Mock(), Mock(), Mock())
    return checkpointer.checkpoint(e.Checkpoint(0, 1, 0)), calls, checkpointer


@pytest.mark.parametrize("output_closed", [[7], []], ids=["buffering", "unbuffered"])
def test_checkpoint_includes_disk_writes_with_or_without_output(disks: FakeDisks, output_closed: list[int]) -> None:
    staged, _, checkpointer = staged_with(disks, output_closed)
    assert isinstance(staged, e.Staged)
    assert staged.closed == (output_closed[0] if output_closed else None)
    assert records(
        [frame.payload for frame in checkpointer.part(e.SendPart(0, 1, 0, True)) if frame.kind is Kind.WRITES]
    ) == [(0, 0, b"x" * 4096)]
    assert staged.writes == 4096 + 32 + PACKED_MIN + 1


def test_sync_size_is_reported_only_after_the_holes_are_found() -> None:
    """A larger size would charge the holes to the rate limit. After a smaller one, the sync would count as stalled."""
    with closing(FakeDisks([8 << 20])) as disks:
        disks.write(0, 0, b"x" * 4096)
        memory = Mock(key=DigestKey(bytes(32)))
        comparison = FakeComparison(disks, memory.key, sparse=True)
        checkpointer = Checkpointer(Mock(), memory, DiskCapture(disks, 1, comparison, Mock()), Mock(), Mock(), Mock())
        checkpointer.sync = sync = Mock(disk_pause_at=0)
        for part in range(2):
            checkpointer.capture_disks(e.CaptureDisks(0, 1, part, start_resync=not part))
            comparison.answer([bytes(8 << 20)])
            comparison.read_some()
    assert {each.args[0] for each in sync.resynced.mock_calls} == {1 << 20}


def test_checkpoint_with_write_log_overflow_is_undone(disks: FakeDisks) -> None:
    """This would have been the first epoch, so no replica exists, and the output is unplugged."""
    disks.write_log.start()
    for _ in range(3):
        disks.write(0, 0, b"x" * (1 << 20))
        disks.write_log.close_epoch()  # otherwise the next write replaces this one
    assert disks.write_log.lost
    calls = Mock()
    calls.take.return_value = Mock(resume_status=0, status=0, closed=(disks.write_log.close_epoch(), 7), pause_ns=0)
    checkpointer = Checkpointer(
        Mock(output=calls.output), calls, DiskCapture(disks, 1, Mock(), Mock()), Mock(), Mock(), Mock()
    )
    assert checkpointer.checkpoint(e.Checkpoint(0, 1, 0)) == e.WriteLogOverflow()
    assert calls.mock_calls[-2:] == [call.requeue(0), call.output.unplug()]


def test_failed_checkpoint_with_only_disks_closed_leaves_output_alone(disks: FakeDisks) -> None:
    failed, calls, _ = staged_with(disks, [], status=-5)
    assert isinstance(failed, e.StageFailed)
    assert not failed.output_closed
    assert call.output.unplug() not in calls.mock_calls, "it was never plugged"


def capturing(disks: FakeDisks, during: Callable[[], object], status: int = 0) -> tuple[Checkpointer, Mock]:
    """Return a checkpointer with buffered output that calls `during` in each capture of memory, and its calls."""

    def take(*_: object, **__: object) -> Mock:
        during()
        closed = (disks.write_log.close_epoch(), 7)
        return Mock(resume_status=0, status=status, closed=closed, pages=1, zeros=0, gone=0, step="suspend")

    calls = Mock(key=DigestKey(bytes(32)), take=take, precopy=take, clear_frames=take)
    calls.ended.return_value = None
    calls.output.stats.return_value.buffered_packets = 1
    capture = DiskCapture(disks, 1, Mock(), Mock())
    capture.start_resync()
    return Checkpointer(calls, calls, capture, Mock(), Mock(), Mock()), calls


BUFFERED = e.Checkpoint(0, 2, 0, buffering=True)
CAPTURES: dict[str, Callable[[Checkpointer], e.PrimaryEvent]] = {
    "checkpoint": lambda each: each.checkpoint(BUFFERED),
    "precopy": lambda each: each.precopy(e.Precopy(0, 2, 0)),
    "disks": lambda each: each.capture_disks(e.CaptureDisks(0, 2, 0, start_resync=False)),
    "resync": lambda each: each.capture_disks(e.CaptureDisks(0, 2, 0, start_resync=True)),
}


@pytest.mark.parametrize("status", [0, -errno.EINPROGRESS, -errno.ESHUTDOWN])
@pytest.mark.parametrize("kind", CAPTURES)
def test_capture_volume_fails_meanwhile_stages_and_releases_nothing(disks: FakeDisks, kind: str, status: int) -> None:
    checkpointer, calls = capturing(disks, lambda: disks.write_log.mark_failed(0), status)
    assert isinstance(CAPTURES[kind](checkpointer), e.VolumeFailed)
    calls.output.unplug.assert_not_called()


def test_checkpoint_error_that_is_retried_is_staged(disks: FakeDisks) -> None:
    disks.retries_errors = True
    checkpointer, _ = capturing(disks, lambda: disks.write_log.mark_failed(0))
    assert isinstance(checkpointer.checkpoint(BUFFERED), e.Staged)


def test_scrub_divergence_ends_protection_only_once_it_is_stored() -> None:
    domain, capture, metrics = Mock(), Mock(), Mock()
    domain.info.name, domain.info.disks = "web", {"xvda": 1 << 30, "xvdb": 1 << 30}
    capture.scrub.return_value = Findings([Region(1, 7), Region(1, 9)], [Region(1, 8)])
    checkpointer = Checkpointer(domain, Mock(), capture, Mock(), metrics, Mock())
    assert (
        checkpointer.scrub(
            Mock(store_split_brain=Mock(side_effect=StateError("The disk is full."))), output_waiting=False
        )
        is None
    )
    metrics.alarm.assert_called_once()
    stored: list[Problem] = []
    assert checkpointer.scrub(Mock(store_split_brain=stored.append), output_waiting=False) == e.Unprotectable(
        stored[0], SplitBrainError.exit_code
    )
    assert "MiB 7, 9 of xvdb" in stored[0].message


@pytest.mark.parametrize(("status", "is_hung"), [(-errno.EINPROGRESS, True), (-errno.ETIMEDOUT, False)])
def test_device_model_hangs_only_while_its_suspend_is_pending_or_repeated(status: int, *, is_hung: bool) -> None:
    domain, memory, clock = Mock(has_device_model=True), Mock(), Mock(return_value=0)
    domain.suspends_itself.return_value, domain.ended.return_value = False, None
    memory.suspend.return_value = Mock(step="suspend", status=status, resume_status=0)
    checkpointer = Checkpointer(domain, memory, None, Mock(), Mock(), Mock(), clock)
    checkpointer.suspend(e.SuspendGuest(None))
    assert not checkpointer.device_model_waiting()
    clock.return_value = 60 * 10**9  # no attempt has followed, as when the link is down
    assert checkpointer.device_model_waiting() is is_hung


@pytest.mark.parametrize(("ram_pages", "counts"), [(1000, False), (0, True)], ids=["first-pass", "later"])
def test_precopy_after_the_first_pass_counts_toward_the_working_set(ram_pages: int, *, counts: bool) -> None:
    """With --max-throttle, a guest may get no checkpoint until its arenas have grown."""
    memory = MagicMock()
    memory.precopy.return_value = Mock(status=0, pages=1, deltas=0, zeros=0, gone=0, known=0, unchanged=0)
    checkpointer = Checkpointer(Mock(), memory, None, Mock(), Mock(), Mock())
    checkpointer.sync.start(ram_pages, peer_empty=True)
    checkpointer.precopy(e.Precopy(0, 1, 0))
    assert memory.working_set.add.called is counts


def test_disk_epoch_has_the_writes_that_precede_its_output(disks: FakeDisks, monkeypatch: pytest.MonkeyPatch) -> None:
    """The guest runs, so it can confirm a write until the moment at which the output's epoch is closed."""

    def close_output(_table: int) -> int:
        disks.write(0, 0, b"x" * 4096)
        return 7

    monkeypatch.setattr("checkpointd.primary.checkpointer.close_epoch", close_output)
    memory, capture = Mock(key=DigestKey(bytes(32))), DiskCapture(disks, 1, Mock(), Mock())
    capture.start_resync()
    checkpointer = Checkpointer(Mock(), memory, capture, Mock(), Mock(), Mock())
    assert checkpointer.disk_epoch(e.CaptureDiskEpoch(0, 1, 0)).closed == 7
    frames = checkpointer.part(e.SendPart(0, 1, 0, True, stripped=True))
    assert records([frame.payload for frame in frames if frame.kind is Kind.WRITES]) == [(0, 0, b"x" * 4096)]
