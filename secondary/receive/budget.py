"""Accounts for the memory of incoming epochs, which all guests share (--receive-buffer, invariant 6)."""

from __future__ import annotations

import threading


class _Pool:
    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self.lock = threading.Lock()
        self.waiting: dict[Reservation, bool] = {}  # the queue, in order; True: urgent


class Budget:
    """Limits the total bytes of all reservations. Thread-safe.

    A part without memory joins a queue and holds nothing meanwhile, so that two parts cannot deadlock. At the head of
    the queue it is reserved in full, so that it is retransmitted only once. Parts of guests with a replica are urgent
    and bypass the queue: output may be waiting for them, and their pre-copy parts are freed only by the commit.
    """

    def __init__(self, limit: int) -> None:
        # Only for Reservation:
        self.pool = _Pool(limit)
        self.reservations: set[Reservation] = set()  # made through this object, and not released

    @property
    def limit(self) -> int:
        """In bytes, for all accounts together."""
        return self.pool.limit

    @property
    def used(self) -> int:
        """The bytes of all reservations."""
        return self.pool.used

    def account(self) -> Budget:
        """Return a budget for one guest. It shares the limit and the queue, but has its own release_all()."""
        account = Budget(self.limit)
        account.pool = self.pool
        return account

    def release_all(self) -> None:
        """Release the reservations of this account, whose owners have failed."""
        for reservation in list(self.reservations):
            reservation.release()


class Reservation:
    """The memory of one part, or of a pre-copy buffer. Its owner releases it."""

    def __init__(self, budget: Budget) -> None:
        self.size = 0  # bytes
        self._budget = budget.pool
        self._account = budget.reservations

    def resize(self, size: int) -> bool:
        """Set the reservation to `size` bytes. Return False, and change nothing, if that exceeds the budget."""
        with self._budget.lock:
            self._account.add(self)
            return self._resize(size)

    def claim(self, size: int, *, urgent: bool) -> bool:
        """Reserve at least `size` bytes in total. Return False if that exceeds the budget, or if others are queued
        ahead. The reservation then stays queued until a later call succeeds.
        """
        waiting = self._budget.waiting
        with self._budget.lock:
            self._account.add(self)
            waiting[self] = urgent
            behind = not urgent and (any(waiting.values()) or next(iter(waiting)) is not self)
            if size > self.size and (behind or not self._resize(size)):
                return False
            del waiting[self]
            return True

    def release(self) -> None:
        """Free the memory and leave the queue. Idempotent."""
        with self._budget.lock:
            self._budget.waiting.pop(self, None)
            self._resize(0)
            self._account.discard(self)

    @property
    def place(self) -> int:
        """How many reservations wait before this one."""
        with self._budget.lock:
            return [*self._budget.waiting].index(self) if self in self._budget.waiting else 0

    @property
    def is_wanted(self) -> bool:
        """Whether others wait for memory."""
        with self._budget.lock:
            return any(other is not self for other in self._budget.waiting)

    @property
    def is_behind_urgent(self) -> bool:
        """Whether this reservation waits and is not urgent, while another one is."""
        with self._budget.lock:
            return not self._budget.waiting.get(self, True) and any(self._budget.waiting.values())

    def _resize(self, size: int) -> bool:
        budget, more = self._budget, size - self.size
        if more > 0 and budget.used + more > budget.limit:
            return False
        budget.used += more
        self.size = size
        return True
