"""Linux's task freezer, while a writer waits for a frozen file system or for its disk."""

from __future__ import annotations

from checkpointd.hypervisor.base import SuspendState
from tests.support.simulation.event_loop import SECOND

THAW_NS = SECOND // 20  # run time that the command `fsfreeze -u` needs


class Freezer:
    """Times are nanoseconds."""

    def __init__(self) -> None:
        self.timeout_ns = 20 * SECOND  # pm_freeze_timeout
        self.attempts: list[int] = []  # when each one began that did not succeed at once
        self._due: int | None = None  # when the writer should wake up; None: there is none
        self._needs_thaw = False  # a process has to wake it, and so must not be frozen
        self._frozen_until = 0

    def block(self, until: int, *, needs_thaw: bool) -> None:
        self._due, self._needs_thaw = until, needs_thaw

    def state(self, now: int) -> SuspendState:
        if self._due is not None and not self._needs_thaw and self._due <= min(now, self._frozen_until):
            return SuspendState.SUSPENDED
        return SuspendState.PENDING if now < self._frozen_until else SuspendState.RUNNING

    def request(self, now: int) -> bool:
        """Request a suspend, and return whether the guest is suspended. If it is, call resume()."""
        if self._due is None or self.state(now) is SuspendState.SUSPENDED:
            return True
        if now >= max(self._due, self._frozen_until) + THAW_NS * self._needs_thaw:
            return True
        if now >= self._frozen_until:  # otherwise it is not acknowledged
            self.attempts.append(now)
            self._frozen_until = now + self.timeout_ns
        return False

    def resume(self) -> None:
        self._due, self._frozen_until = None, 0
