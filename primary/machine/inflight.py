"""The queue of parts that are staged and not yet acked, one per arena. Pure; times are nanoseconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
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
    has_memory: bool = True  # it is a checkpoint or a pre-copy part, and is not stripped
    is_stripped: bool = False  # see InFlightParts.strip()
    is_trial: bool = False  # as in CaptureDiskEpoch
    writes: int = 0  # bytes of its disk writes
    sent: bool = False  # SendPart has been issued
    delivered: bool = False  # all frames have arrived, or sending has failed; cleared by a retransmission
    queried_ns: int = 0  # when the part was last sent or queried
    delivered_ns: int = 0  # when `delivered` was first set; 0: the first transmission is in progress
    timeout_from_ns: int = 0  # see is_overdue()
    is_complete: bool = True  # no frame is known to have been lost or dropped
    has_arrived: bool = False  # a transmission has reached its end, so a further one repeats work
    awaited_ns: int = 0  # since when its ack depends on the secondary, and not on the link; no timer restarts this

    def send(self, now: int, ranges: tuple[tuple[int, int], ...] | None = None) -> SendPart:
        """Return the instruction to send this part, or only the frames in `ranges`."""
        self.sent = True
        self.delivered = False
        self.queried_ns = now
        return SendPart(
            self.arena, self.epoch, self.part, self.final, ranges, stripped=self.is_stripped, trial=self.is_trial
        )

    def unsend(self) -> None:
        """Record that the secondary has none of this part, so that it is sent again in its turn."""
        self.sent, self.delivered, self.delivered_ns, self.has_arrived = False, False, 0, False

    def restart_timers(self, now: int) -> None:
        """Restart this part's ack timeout, and the wait before the secondary is queried for its missing frames."""
        self.queried_ns = now
        if self.delivered_ns:
            self.delivered_ns = now

    def advances(self, now: int, *, confirmed: bool, transmitted: bool) -> bool:
        """Return whether the link has carried data of this part since the last tick, and restart its timers if so.

        `confirmed`: the secondary has confirmed a message. `transmitted`: its kernel has confirmed some bytes. After a
        failed transmission those may be a handshake, and do not count.
        """
        is_progress = self.sent and not self.has_arrived and (confirmed or (transmitted and not self.delivered_ns))
        if is_progress:
            self.restart_timers(now)
        return is_progress

    def is_overdue(self, timeout_ns: int, allowance_ns: int, now: int) -> bool:
        """Return whether this part's ack is overdue: `allowance_ns` plus `timeout_ns` have passed since its delivery.

        `allowance_ns` is extra time for an overloaded secondary. If a later call passes less, the extra time that has
        already elapsed stays granted, so that a secondary does not time out just as it recovers.
        """
        self.timeout_from_ns = max(self.timeout_from_ns, min(self.delivered_ns + allowance_ns, now))
        return now - self.timeout_from_ns > timeout_ns

    def query(self, now: int) -> QueryMissing:
        self.queried_ns = now
        return QueryMissing(self.epoch, self.part)


class InFlightParts:
    """The parts that are staged and not yet acked, in the order of their capture. One is transmitted at a time.

    That is the oldest part (the *head*), or the next part of its epoch while the secondary applies the head. Only the
    head is ever retransmitted.
    """

    def __init__(self, arenas: int) -> None:
        self._arenas = arenas
        self._queue: deque[InFlightPart] = deque()
        self._free = list(range(arenas))  # unused arenas

    def __len__(self) -> int:
        return len(self._queue)

    def __iter__(self) -> Iterator[InFlightPart]:
        return iter(self._queue)

    @property
    def head(self) -> InFlightPart | None:
        return self._queue[0] if self._queue else None

    @property
    def free_arena(self) -> int | None:
        return self._free[0] if self._free else None

    def add(self, part: InFlightPart) -> None:
        self._free.remove(part.arena)
        self._queue.append(part)

    def send(self, now: int) -> SendPart | None:
        """Return the instruction to send the next unsent part. None if there is none, or an earlier one must finish."""
        for part in self._queue:
            if not part.sent:
                return part.send(now)
            if part.final or part is not self.head or not (part.delivered and part.is_complete):
                break
        return None

    def delivered(self, epoch: int, part: int, now: int, *, complete: bool = True) -> bool:
        """Record that a part's transmission has ended, or failed if not `complete`. Return False if no such part was
        sent.
        """
        found = self._sent(epoch, part)
        if found is None:
            return False
        found.delivered, found.queried_ns = True, now
        found.is_complete &= complete
        found.has_arrived |= complete
        found.awaited_ns = found.awaited_ns or now
        if complete or not found.delivered_ns:
            found.delivered_ns = now
        return True

    def acked(self, epoch: int, part: int, now: int, *, disks_only: bool) -> InFlightPart | None:
        """Remove and return the oldest part in flight, and free its arena, if the ack of `part` of `epoch` covers it.

        Repeat the call until it returns None, because an ack also covers the preceding part, whose ack may be lost.

        An ack that is `disks_only` does not cover a checkpoint. The report of the cause follows, and strips that part.
        """
        found = self._sent(epoch, part)
        if found is None or (disks_only and found.has_memory):
            return None
        head = self._queue.popleft()
        self._free.append(head.arena)
        if following := self.head:
            following.restart_timers(now)
        return head

    def resend(self, epoch: int, part: int, ranges: tuple[tuple[int, int], ...] | None, now: int) -> SendPart | None:
        """Return the instruction to retransmit frames of a part. Returns None if the part is still being sent, or is
        not the oldest one in flight.
        """
        head = self._sent(epoch, part)
        if head is None or head is not self.head or not head.delivered:
            return None
        for later in [*self._queue][1:]:  # the secondary has dropped its frames
            later.unsend()
        head.is_complete = False
        return head.send(now, ranges)

    def deferred(self, epoch: int, part: int, now: int) -> AbortSend | None:
        """Restart the ack timeout of a part that the secondary cannot accept yet, and return the instruction to stop
        sending it. None: the part was not sent.
        """
        found = self._sent(epoch, part)
        if found is None:
            return None
        found.is_complete, found.awaited_ns = False, found.awaited_ns or now
        found.restart_timers(now)
        return AbortSend(epoch, part)

    def strip(self) -> bool:
        """Remove the memory from the parts in flight, which turns a checkpoint into a disk epoch. Return whether any
        had memory. All parts are then sent again, on a new connection.
        """
        if not any(part.has_memory for part in self._queue):
            return False
        for part in self._queue:
            part.is_stripped, part.has_memory = part.is_stripped or part.has_memory, False
            part.unsend()
        return True

    def reset_timers(self, now: int) -> None:
        """Restart all timers after a reconnection, so that the outage does not count as ack latency."""
        for part in self._queue:
            part.staged_ns = now
            if part.delivered_ns:
                part.delivered_ns = now

    def clear(self) -> None:
        self._queue.clear()
        self._free = list(range(self._arenas))

    def _sent(self, epoch: int, part: int) -> InFlightPart | None:
        for each in self._queue:
            if each.sent and (each.epoch, each.part) == (epoch, part):
                return each
        return None
