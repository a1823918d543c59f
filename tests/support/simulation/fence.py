"""A host's power switch, as DeviceFence uses it: `off`, and then `status` until that reports off."""

from __future__ import annotations

from collections.abc import Callable, Generator

from checkpointd.ha.fencing.base import FenceResult
from tests.support.simulation.event_loop import SECOND
from tests.support.simulation.host import Host

TIMEOUT_NS = 8 * SECOND  # --fence-timeout; shorter than the default, so that many faults outlast it
POLL = 0.25  # s for each request
SWITCHING = 0.4  # s from a request until a working switch has cut the power


class PowerSwitch:
    """It never reports a running host as off. But a request that it has accepted cannot be withdrawn: it takes effect
    even after its attempt has timed out or was cancelled, its sender has died, or the host has booted again.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self.condition = "works"  # "fails": it rejects requests. "hangs": it neither replies nor acts
        self.delay = SWITCHING  # s
        self.pending = 0  # accepted requests that have not taken effect

    def fence(self, sender: Host, cancelled: Callable[[], bool]) -> Generator[float, None, FenceResult]:
        """Make one attempt, within a Job."""
        host, world, condition = self._host, self._host.world, self.condition
        world.publish(f"{sender}: fencing {host}")
        deadline, outcome = world.now + TIMEOUT_NS, None
        if condition == "works":
            self.pending += 1
            world.after(self.delay, self._cut_power)
        while outcome is None:
            yield POLL
            if condition == "works" and not host.powered:
                outcome = "confirmed"
            elif condition == "fails":
                outcome = "failed"
            elif cancelled():
                outcome = "cancelled"
            elif world.now >= deadline:
                outcome = "timed out"
        world.publish(f"{sender}: fence {outcome}")
        yield POLL  # the host may boot, or the sender may stall, before the result is used
        return FenceResult(outcome == "confirmed", outcome)

    def _cut_power(self) -> None:
        self.pending -= 1
        if self._host.powered:
            self._host.world.publish(f"{self._host}: powered off by the fence")
            self._host.power_off()
