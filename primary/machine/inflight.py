"""Parts that are staged and not acked, each in its arena, and how far each has come on its way. (Pure.)"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from checkpointd.primary.machine.events import AbortSend, QueryMissing, SendPart


@dataclass(slots=True)
class InFlightPart:
    """One part, from its staging until its arena is free. Times are nanoseconds of the driver's clock."""

    arena: int
    epoch: int
    part: int
    final: bool  # the part ends its epoch
    closed: int | None  # the number under which its pause closed the guest's output; None: it closed none
    staged_ns: int
    sent: bool = False  # the shipper was told to send the part
    delivered: bool = False  # all frames have arrived, or their sending was cut short; cleared when some are sent again
    acked: bool = False
    asked_ns: int = 0  # when the part was last sent, or the standby was last asked what it lacks
    delivered_ns: int = 0  # when `delivered` was first set; 0: the first sending is under way

    def send(self, now: int, ranges: tuple[tuple[int, int], ...] | None = None) -> SendPart:
        """Return the instruction to send this part, or only those `ranges` of its frames that the standby lacks."""
        self.sent = True
        self.delivered = False
        self.asked_ns = now
        return SendPart(self.arena, self.epoch, self.part, self.final, ranges)

    def ask(self, now: int) -> QueryMissing:
        """Return the instruction to ask the standby what it lacks of this part."""
        self.asked_ns = now
        return QueryMissing(self.epoch, self.part)


class InFlightParts:
    """All flights, in the order in which they were staged. Only the first one, the head, is on the wire."""

    def __init__(self, arenas: int) -> None:
        self._arenas = arenas
        self._queue: deque[InFlightPart] = deque()
        self._free = list(range(arenas))  # arenas without a flight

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
        """How many epochs in flight have closed output that is still not released."""
        return sum(1 for flight in self._queue if flight.closed is not None)

    def add(self, flight: InFlightPart) -> None:
        """Add a part that was just staged. Its arena is no longer free."""
        self._free.remove(flight.arena)
        self._queue.append(flight)

    def send(self, now: int) -> SendPart | None:
        """Return the instruction to send the first part in flight. None: there is no part, or it was sent already."""
        head = self.head
        return None if head is None or head.sent else head.send(now)

    def delivered(self, epoch: int, part: int, now: int, *, whole: bool = True) -> bool:
        """Note that a part has arrived, or, if not `whole`, that its sending was cut short. Returns False if the part
        is no longer on the wire: this news is late and changes nothing.
        """
        head = self._on_wire(epoch, part)
        if head is None:
            return False
        head.delivered = True
        head.asked_ns = now
        if whole or not head.delivered_ns:
            head.delivered_ns = now
        return True

    def acked(self, epoch: int, part: int) -> bool:
        """Note that the standby has all of a part. Returns False if the part is no longer on the wire: this ack is late
        and changes nothing.
        """
        head = self._on_wire(epoch, part)
        if head is None or not head.sent:
            return False
        head.acked = True
        return True

    def land(self) -> InFlightPart | None:
        """Remove and return the first part, and free its arena, if the part is both acked and shipped. Otherwise return
        None.
        """
        head = self.head
        if head is None or not (head.acked and head.delivered):
            return None
        self._free.append(head.arena)
        return self._queue.popleft()

    def resend(self, epoch: int, part: int, ranges: tuple[tuple[int, int], ...] | None, now: int) -> SendPart | None:
        """Return the instruction to send the frames that the standby lacks of a part. None: the part is being sent, is
        acked, or is not in flight.
        """
        head = self._on_wire(epoch, part)
        return None if head is None or not head.delivered or head.acked else head.send(now, ranges)

    def deferred(self, epoch: int, part: int, now: int) -> AbortSend | None:
        """Note that the standby will take a part later, so that its ack does not count as late. Returns the instruction
        to stop sending the part. None: the part is acked or not in flight.
        """
        head = self._on_wire(epoch, part)
        if head is None or not head.sent or head.acked:
            return None
        head.asked_ns = now
        if head.delivered_ns:
            head.delivered_ns = now
        return AbortSend(epoch, part)

    def reset_timers(self, now: int) -> None:
        """Restart the times of all parts, because the standby is back. The time without it does not count as a slow
        ack.
        """
        for flight in self._queue:
            flight.staged_ns = now
            if flight.delivered_ns:
                flight.delivered_ns = now

    def clear(self) -> None:
        """Forget all parts and free all arenas, because everything in flight was abandoned."""
        self._queue.clear()
        self._free = list(range(self._arenas))

    def _on_wire(self, epoch: int, part: int) -> InFlightPart | None:
        """Return the part on the wire, if it is this one, otherwise None."""
        head = self.head
        return head if head and (head.epoch, head.part) == (epoch, part) else None
