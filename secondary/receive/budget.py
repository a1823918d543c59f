"""The memory of arriving epochs, which all guests of a standby share (--receive-buffer, invariant 6)."""

from __future__ import annotations

import threading


class Budget:
    """Limits the bytes of all reservations together. Thread-safe.

    A part that finds no memory waits for its turn and holds nothing meanwhile, so that no two parts wait for each
    other's halves. In its turn the whole part is reserved at once, so that it travels only once more. Parts of guests
    that have a replica are urgent and wait for no turn: clients may wait for their answers, and the memory of live
    parts beside a replica is free again only once their epoch is whole.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0  # by all reservations
        # For Reservation alone, which changes all of this under the lock:
        self.lock = threading.Lock()
        self.waiting: dict[Reservation, bool] = {}  # those that wait for memory, the first one first; True: urgent


class Reservation:
    """The memory of one part, or of all live parts beside a replica. Its owner releases it."""

    def __init__(self, budget: Budget) -> None:
        self.size = 0  # bytes
        self._budget = budget

    def resize(self, size: int) -> bool:
        """Reserve `size` bytes in all. False, and nothing changed, if the budget has no room for more."""
        with self._budget.lock:
            return self._resize(size)

    def claim(self, size: int, *, urgent: bool) -> bool:
        """Reserve at least `size` bytes in all. False if there is no room, or if others come first. The reservation
        then keeps its place among those that wait until a later call succeeds.
        """
        waiting = self._budget.waiting
        with self._budget.lock:
            waiting[self] = urgent
            behind = not urgent and (any(waiting.values()) or next(iter(waiting)) is not self)
            if size > self.size and (behind or not self._resize(size)):
                return False
            del waiting[self]
            return True

    def release(self) -> None:
        """Give all of it back, and wait no more. A second call does nothing."""
        with self._budget.lock:
            self._budget.waiting.pop(self, None)
            self._resize(0)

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
