"""Tracks the guest's output frames in COLO while they wait for an output ack or a checkpoint. Pure; times are ns."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from checkpointd.wire.frames import FrameError, OutputAck


class Releases(NamedTuple):
    """Running totals of the guest's output frames that were released, by an output ack or by a checkpoint."""

    by_comparison: int = 0
    by_checkpoint: int = 0
    wait_ns: int = 0  # the sum of their times in the output buffer

    def since(self, earlier: Releases) -> Releases:
        return Releases(*(now - before for now, before in zip(self, earlier, strict=True)))


class WaitingFrame(NamedTuple):
    output_epoch: int
    since: int


class _OutputEpoch:
    def __init__(self) -> None:
        self.frames: deque[tuple[int, int]] = deque()  # number and time of each unreleased frame that has a record
        self.seen = 0  # the highest number
        self.released = 0  # the frames up to this number have left


class WaitingFrames:
    """Tracks the guest's buffered output frames, to check each output ack and to measure how long frames wait."""

    def __init__(self) -> None:
        self._epochs: dict[int, _OutputEpoch] = {}  # by the output buffer's number
        self._opened_by: dict[int, int] = {}  # for each possible base: the output epoch that its checkpoint opened
        self._closed = -1  # the last output epoch that a checkpoint has closed
        self._released = -1  # the last one that an ack has released
        self.releases = Releases()  # any thread may read it

    def buffered(self, output_epoch: int, number: int, now: int) -> None:
        """Record that the guest's packet `number` in the output buffer's epoch `output_epoch` waits since `now`.

        `number` may have gaps between calls, if records of the packet feed were lost.
        """
        if output_epoch <= self._released:  # the ack has overtaken the record
            return
        epoch = self._epochs.get(output_epoch) or self._epochs.setdefault(output_epoch, _OutputEpoch())
        epoch.frames.append((number, now))
        epoch.seen = number

    def checkpoint(self, epoch: int, closed: int) -> None:
        """Record that the checkpoint of `epoch` has closed the output epoch `closed`."""
        self._opened_by[epoch] = closed + 1
        self._closed = closed

    def output_acked(self, output_ack: OutputAck, now: int) -> bool:
        """Record an output ack, and return whether it covers packets that are still buffered, and must be released now.

        Raises FrameError if the secondary VM cannot have produced them, because a failover could then revoke them.
        """
        opened = self._opened_by.get(output_ack.base)
        if opened is None:  # obsolete: a later ack has released its output epoch
            return False
        if output_ack.output_epoch != opened:
            raise FrameError(
                "output epoch of OUTPUT_ACK", f"is {output_ack.output_epoch}, but its base has opened {opened}"
            )
        epoch = self._epochs.get(opened) or _OutputEpoch()
        if output_ack.count > epoch.seen:
            raise FrameError(
                "count of OUTPUT_ACK", f"is {output_ack.count}, but only {epoch.seen} frames were forwarded"
            )
        if output_ack.count <= epoch.released:
            return False
        frames, wait_ns = self._remove(epoch, output_ack.count, now)
        old = self.releases
        self.releases = Releases(old.by_comparison + frames, old.by_checkpoint, old.wait_ns + wait_ns)
        return True

    def acked(self, closed: int, now: int) -> None:
        """Count the packets of all output epochs up to `closed` as released by a checkpoint, and stop tracking them."""
        self._released = closed
        self._opened_by = {base: opened for base, opened in self._opened_by.items() if opened > closed}
        for number in [number for number in self._epochs if number <= closed]:
            epoch = self._epochs.pop(number)
            frames, wait_ns = self._remove(epoch, epoch.seen, now)
            old = self.releases
            self.releases = Releases(old.by_comparison, old.by_checkpoint + frames, old.wait_ns + wait_ns)

    @property
    def oldest(self) -> WaitingFrame | None:
        """The oldest buffered frame that no checkpoint covers yet, or None."""
        for number, epoch in self._epochs.items():
            if number > self._closed and epoch.frames:
                return WaitingFrame(number, epoch.frames[0][1])
        return None

    @staticmethod
    def _remove(epoch: _OutputEpoch, count: int, now: int) -> tuple[int, int]:
        """Remove the packets of `epoch` up to number `count`. Return their number, and their total wait in ns."""
        first, wait_ns = epoch.released, 0
        while epoch.frames and epoch.frames[0][0] <= count:
            number, since = epoch.frames.popleft()
            wait_ns += (number - epoch.released) * max(0, now - since)
            epoch.released = number
        epoch.released = count
        return count - first, wait_ns
