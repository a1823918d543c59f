"""The primary's check of output acks, and its timing of frames."""

from __future__ import annotations

import pytest

from checkpointd.primary.colo.pending_output import Releases, WaitingFrames
from checkpointd.wire.frames import FrameError, OutputAck


@pytest.fixture
def frames() -> WaitingFrames:
    """Epoch 40 has closed output epoch 6. Frames 1 and 2 of output epoch 7 have arrived at 10 and 20."""
    frames = WaitingFrames()
    frames.buffered(7, 1, 10)
    frames.checkpoint(40, 6)
    frames.buffered(7, 2, 20)
    return frames


def test_output_ack_releases_each_frame_once(frames: WaitingFrames) -> None:
    assert [frames.output_acked(OutputAck(40, 7, count), 30) for count in (1, 1, 2, 1)] == [True, False, True, False]
    frames.acked(7, 99)
    assert frames.releases == Releases(by_comparison=2, by_checkpoint=0, wait_ns=20 + 10)


@pytest.mark.parametrize("output_ack", [OutputAck(40, 8, 1), OutputAck(40, 6, 1), OutputAck(40, 7, 3)])
def test_output_ack_across_checkpoint_or_for_unseen_frame_raises(frames: WaitingFrames, output_ack: OutputAck) -> None:
    frames.checkpoint(41, 7)
    frames.buffered(8, 1, 30)
    with pytest.raises(FrameError):
        frames.output_acked(output_ack, 40)


def test_output_ack_counts_after_next_checkpoint_until_its_ack(frames: WaitingFrames) -> None:
    frames.checkpoint(41, 7)
    assert frames.output_acked(OutputAck(40, 7, 1), 30)
    frames.acked(7, 50)
    assert not frames.output_acked(OutputAck(40, 7, 2), 60)
    assert frames.releases == Releases(1, 1, 20 + 30)


def test_output_ack_of_unknown_base_is_ignored(frames: WaitingFrames) -> None:
    assert not frames.output_acked(OutputAck(39, 7, 1), 30)


def test_oldest_frame_is_neither_acked_nor_covered_by_a_checkpoint(frames: WaitingFrames) -> None:
    frames.output_acked(OutputAck(40, 7, 1), 30)
    assert frames.oldest == (7, 20)
    frames.buffered(8, 1, 50)
    frames.checkpoint(41, 7)
    assert frames.oldest == (8, 50)


def test_frames_with_lost_records_are_counted(frames: WaitingFrames) -> None:
    frames.buffered(7, 5, 30)
    frames.acked(7, 40)
    assert frames.releases == Releases(0, 5, 30 + 20 + 3 * 10)
