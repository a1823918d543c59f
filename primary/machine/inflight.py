"""The queue of parts that are staged and not yet acked, one per arena. Pure; times are nanoseconds."""

from __future__ import annotations

from collections import deque
from dataclasses import KW_ONLY, dataclass

from checkpointd.primary.machine.events import AbortSend, QueryMissing, SendPart


@dataclass(slots=True)
class InFlightPart:
    """One part, from its capture until its arena is freed."""

    arena: int
    epoch: int
    part: int
    final: bool  # the part ends its epoch
    closed: int | None  # the output epoch that its checkpoint has closed, if any
    staged_ns: int
    _: KW_ONLY
    sent: bool = False  # SendPart has been issued
    delivered: bool = False  # all frames have arrived, or sending has failed; cleared by a retransmission
    queried_ns: int = 0  # when the part was last sent or queried
    delivered_ns: int = 0  # when `delivered` was first set; 0: the first transmission is in progress

    def send(self, now: int, ranges: tuple[tuple[int, int], ...] | None = None) -> SendPart:
        """Return the instruction to send this part, or only the frames in `ranges`."""
        self.sent = True
        self.delivered = False
        self.queried_ns = now
        return SendPart(self.arena, self.epoch, self.part, self.final, ranges)

    def query(self, now: int) -> QueryMissing:
        self.queried_ns = now
        return QueryMissing(self.epoch, self.part)


class InFlightParts:
    """The parts in flight, in the order of their capture. Only the head is on the wire."""

    def __init__(self, arenas: int) -> None:
        self._arenas = arenas
        self._queue: deque[InFlightPart] = deque()
        self._free = list(range(arenas))  # unused arenas

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def head(self) -> InFlightPart | None:
        return self._queue[0] if self._queue else None

    @property
    def free_arena(self) -> int | None:
        return self._free[0] if self._free else None

    @property
    def unreleased(self) -> int:
        """The number of closed output epochs that are not released yet."""
        return sum(1 for part in self._queue if part.closed is not None)

    def add(self, part: InFlightPart) -> None:
        self._free.remove(part.arena)
        self._queue.append(part)

    def send(self, now: int) -> SendPart | None:
        """Return the instruction to send the head, unless it has been sent already."""
        head = self.head
        return None if head is None or head.sent else head.send(now)

    def delivered(self, epoch: int, part: int, now: int, *, complete: bool = True) -> bool:
        """Record the end of a transmission; not `complete`: it failed. Return False if the part is not the head."""
        head = self._on_wire(epoch, part)
        if head is None:
            return False
        head.delivered = True
        head.queried_ns = now
        if complete or not head.delivered_ns:
            head.delivered_ns = now
        return True

    def acked(self, epoch: int, part: int) -> InFlightPart | None:
        """Remove the head, free its arena, and return it. None: the ack is stale."""
        head = self._on_wire(epoch, part)
        if head is None or not head.sent:
            return None
        self._free.append(head.arena)
        return self._queue.popleft()

    def resend(self, epoch: int, part: int, ranges: tuple[tuple[int, int], ...] | None, now: int) -> SendPart | None:
        """Return the instruction to retransmit frames. None: the part is being sent, or is not the head."""
        head = self._on_wire(epoch, part)
        return None if head is None or not head.delivered else head.send(now, ranges)

    def deferred(self, epoch: int, part: int, now: int) -> AbortSend | None:
        """Restart the ack timeout of a part that the secondary has deferred, and return the instruction to stop sending
        it. None: the part is not on the wire.
        """
        head = self._on_wire(epoch, part)
        if head is None or not head.sent:
            return None
        head.queried_ns = now
        if head.delivered_ns:
            head.delivered_ns = now
        return AbortSend(epoch, part)

    def reset_timers(self, now: int) -> None:
        """Restart all timers after a reconnection, so that the outage does not count as ack latency."""
        for part in self._queue:
            part.staged_ns = now
            if part.delivered_ns:
                part.delivered_ns = now

    def clear(self) -> None:
        self._queue.clear()
        self._free = list(range(self._arenas))

    def _on_wire(self, epoch: int, part: int) -> InFlightPart | None:
        head = self.head
        return head if head and (head.epoch, head.part) == (epoch, part) else None
