"""Counts a guest's crashes on its owner, and delays its restarts. Pure. Times are nanoseconds."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Final

from checkpointd.daemon.units import SECOND
from checkpointd.util.domain_info import CRASHES, DomainState, EndReason

DELAY_FIRST: Final = SECOND  # after the second crash. The first restart is not delayed
DELAY_MAX: Final = 300 * SECOND  # each boot causes a full sync, which competes with the other guests' epochs
STABLE: Final = 600 * SECOND  # without a crash, until the count is reset; longer than a boot with fsck


@dataclass(slots=True)
class RestartPolicy:
    """The exponential back-off between a guest's crashes and its restarts. It has no retry limit, because the cause of
    a crash may be outside the guest.
    """

    crashes: int = 0  # since the guest was last stable
    delay: int = 0  # between the last crash and the restart
    not_before: int = 0  # the time of that restart
    _: KW_ONLY
    _counted: bool = False  # the crash that the host reports has been counted
    _removed: bool = False  # the crashed domain was removed, so an ENDED one is a later domain
    _last_down: int = 0

    def observe(self, domain: DomainState, end: EndReason | None, now: int) -> None:
        """Count a new crash in the host's report of the guest, and compute the time of the restart. The host reports a
        crash until the next boot, but it is counted only once.
        """
        if domain is DomainState.UNKNOWN:
            return
        if not self._counted and now - self._last_down >= STABLE:
            self.crashes = 0
        crashed = end in CRASHES
        if crashed and (not self._counted or (self._removed and domain is DomainState.ENDED)):
            self.delay = min(max(2 * self.delay, DELAY_FIRST), DELAY_MAX) if self.crashes else 0
            self.crashes, self.not_before, self._removed = self.crashes + 1, now + self.delay, False
        if crashed:
            self._last_down = now
        self._counted = crashed

    def domain_removed(self) -> None:
        """Record that the ended domain was destroyed or replaced, so that the next crashed one is a new crash."""
        self._removed = True
