"""Accounts for the memory of incoming epochs (docs/design/secondary.md, "The receive buffer"; invariant 6)."""

from __future__ import annotations

import itertools
import threading
from typing import Final, NamedTuple

from checkpointd.daemon.config import SecondaryOptions

# The default of --receive-buffer is this fraction of the host's memory, within the two limits that follow.
HOST_SHARE: Final = 8
DEFAULT_MIN: Final = 256 << 20  # bytes; holds a part with an arena of 128 MiB and a full write log
DEFAULT_MAX: Final = 2 << 30  # bytes; holds one for each of ten guests
# A guest's allowance is this fraction of a limit, up to ALLOWANCE_MAX.
ALLOWANCE_SHARE: Final = 8
ALLOWANCE_MAX: Final = 32 << 20  # bytes; two epochs of 100 ms at 1 Gb/s: one arrives while the other is committed
# Later parts of protected guests that may overtake a part of a full sync. Without a limit, that might never complete.
MAX_OVERTAKES: Final = 16


class ReceiveBuffer(NamedTuple):
    """The three memory budgets of a host or of one guest: for incoming parts, pre-copy pages and disk writes. They are
    separate, so that what an epoch retains until its commit never takes the memory that its next part needs.
    """

    parts: Budget  # from their first frame until their admission or, for a final part, its commit
    precopy: Budget  # pages of admitted pre-copy parts; more go to a spill file
    writes: Budget  # admitted disk writes that are not stored yet

    @classmethod
    def of_host(cls, options: SecondaryOptions, memory_total: int) -> ReceiveBuffer:
        """Return a host's budgets, from --receive-buffer or else from `memory_total`, the host's memory in bytes (on
        Xen, dom0's). Allocates nothing.
        """
        size = options.receive_buffer or min(max(memory_total // HOST_SHARE, DEFAULT_MIN), DEFAULT_MAX)
        allowance = min(size // ALLOWANCE_SHARE, ALLOWANCE_MAX)
        # A part keeps its memory while its guest's storage hangs. The spare memory holds a part of another guest,
        # because each primary limits its parts to that size.
        parts = Budget(size, allowance, spare=max(min(size, DEFAULT_MIN), size // 2))
        return cls(parts, Budget(size // 2), Budget(size // 2, allowance // 2))

    def maximum(self, guests: int) -> int:
        """Return the most bytes of receive buffer that this number of `guests` can reserve together. For each budget,
        that is its shared pool, plus the small allowance that each further guest may use outside the pool.
        """
        others = max(0, guests - 1)
        return sum(each.limit + (each.spare if others else 0) + others * each.allowance for each in self)

    @property
    def used(self) -> int:
        """The bytes that all guests have reserved."""
        return self.parts.used + self.precopy.used + self.writes.used

    def account(self) -> ReceiveBuffer:
        """Return a ReceiveBuffer for one more guest, whose three budgets share their limits with this one's."""
        return ReceiveBuffer(*(each.account() for each in self))

    def release_all(self) -> None:
        """Release all of this guest's reservations, after an internal error has stopped the code that holds them."""
        for budget in self:
            for reservation in list(budget.reservations):
                reservation.release()


class _Pool:
    def __init__(self) -> None:
        self.used = 0  # bytes
        self.charged = 0  # bytes of the accounts that exceed their allowance
        self.steps = 0  # see Budget.shared_steps
        self.lock = threading.Lock()
        self.tickets = itertools.count(step=2)  # the odd numbers are for parts that are not urgent
        self.waiting: dict[Reservation, int] = {}  # the queue; the lowest ticket is first


class Budget:
    """One guest's account of a memory limit that all guests share. Thread-safe.

    Each account has a small *allowance*, within which it is never refused and is not charged to the limit. So a quiet
    guest is independent of busy ones. An account that exceeds it is charged in full. The shared pool is somewhat larger
    than what one account may take, so a guest that never releases its memory cannot stop the others.

    A part that gets no memory releases what it is charged for, so that two parts cannot deadlock, and joins a queue. At
    the head of the queue, its entire size is reserved, so that it is retransmitted only once.
    """

    def __init__(self, limit: int, allowance: int = 0, *, spare: int = 0) -> None:
        """Create the first account of a new pool. Each account may reserve `limit` bytes, and is not charged while it
        stays within `allowance` bytes. All accounts together may be charged `limit` plus `spare` bytes.
        """
        self.limit = limit
        self.allowance = allowance
        self.spare = spare
        self.steps = 0  # calls of progressed()
        # Only for this module:
        self.pool = _Pool()
        self.reservations: set[Reservation] = set()  # made through this object, and not released
        self.reserved = 0  # bytes of those
        self.charged = 0  # bytes

    @property
    def used(self) -> int:
        """The bytes that all guests together have reserved from this budget."""
        return self.pool.used

    @property
    def shared_steps(self) -> int:
        """A counter of all guests' progress toward freeing memory. It increases whenever a guest that uses shared
        memory receives a frame or calls progressed().
        """
        return self.pool.steps

    def progressed(self) -> None:
        """Count one step of progress in long work for this guest, such as the commit of a large epoch. While the count
        grows, the replies to QUERY keep the primary from timing out on a part that waits for this work.
        """
        with self.pool.lock:
            self.steps += 1
            self.pool.steps += bool(self.charged)

    def account(self) -> Budget:
        """Return a Budget for another guest, which shares this one's memory limit and queue of waiting reservations."""
        account = Budget(self.limit, self.allowance, spare=self.spare)
        account.pool = self.pool
        return account


class Reservation:
    """The bytes of a Budget that one part, a pre-copy buffer or disk writes hold. Its owner has to release it."""

    def __init__(self, budget: Budget) -> None:
        self.size = 0  # bytes
        self._budget = budget
        self._pool = budget.pool
        self._allowance = budget.allowance
        self._ticket: int | None = None  # taken at the first claim beyond the allowance

    def resize(self, size: int) -> bool:
        """Set the reservation to `size` bytes. Return False, and change nothing, if that exceeds the budget."""
        with self._pool.lock:
            self._budget.reservations.add(self)
            return self._resize(size)

    def claim(self, size: int, *, urgent: bool) -> bool:
        """Reserve at least `size` bytes in total. Return False if that exceeds the budget, or if other reservations are
        queued ahead. This one then stays queued until a later call succeeds, unless its guest has another reservation.

        `urgent`: the guest has a replica, so its output may be waiting. Only then may it use its allowance, a small
        amount of memory that does not count against the shared limit.
        """
        pool = self._pool
        with pool.lock:
            self._budget.reservations.add(self)
            self._allowance = self._budget.allowance if urgent else 0
            pool.waiting.pop(self, None)
            if size > self.size:
                if self._charge(size):
                    if self._ticket is None:
                        self._ticket = next(pool.tickets) + (0 if urgent else 2 * MAX_OVERTAKES + 1)
                    pool.waiting[self] = self._ticket
                if self._is_behind() or not self._resize(size):
                    if self._others():  # a commit can take minutes. The ticket keeps this part's place
                        pool.waiting.pop(self, None)
                    return False
                pool.waiting.pop(self, None)
            pool.steps += bool(self._budget.charged)
            return True

    def release(self) -> None:
        """Return the reserved bytes to the budget, and leave its queue of waiting reservations. Idempotent."""
        with self._pool.lock:
            self._pool.waiting.pop(self, None)
            self._resize(0)
            self._budget.reservations.discard(self)

    @property
    def is_charged(self) -> bool:
        """Whether this guest's reservations count against the limit that all guests share."""
        return self._budget.charged > 0

    @property
    def awaits_own_guest(self) -> bool:
        """Whether an earlier part of the same guest still holds memory, and so has to be processed before this one."""
        with self._pool.lock:
            return self._others() > 0

    @property
    def is_wanted(self) -> bool:
        """Whether another reservation is queued for memory."""
        with self._pool.lock:
            return any(other is not self for other in self._pool.waiting)

    @property
    def is_behind(self) -> bool:
        """Whether another reservation is ahead of this one in the queue for the budget's memory."""
        with self._pool.lock:
            return self._is_behind()

    def _is_behind(self) -> bool:
        waiting = self._pool.waiting
        return self in waiting and waiting[self] > min(waiting.values())

    def _others(self) -> int:
        """Return the bytes that the same guest's other reservations hold in this budget."""
        return self._budget.reserved - self.size

    def _charge(self, size: int) -> int:
        """Return the bytes that the guest would take from the shared limit if this reservation had `size` bytes: all
        that it has reserved, or 0 if that fits its own small allowance.
        """
        total = self._budget.reserved + size - self.size
        return total if total > self._allowance else 0

    def _resize(self, size: int) -> bool:
        budget, pool, charge = self._budget, self._pool, self._charge(size)
        if size <= self.size:
            charge = min(charge, budget.charged)  # the account's other reservations may have another allowance
        if charge > budget.limit or pool.charged + charge - budget.charged > budget.limit + budget.spare:
            return False
        pool.used += size - self.size
        budget.reserved += size - self.size
        pool.charged += charge - budget.charged
        self.size, budget.charged = size, charge
        return True
