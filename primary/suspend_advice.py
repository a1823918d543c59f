"""Decides whether a guest's own suspend dominates the cost of its checkpoints. Pure; times are nanoseconds."""

from __future__ import annotations

from typing import Final

from checkpointd.daemon.units import MILLISECOND
from checkpointd.hypervisor.domain_facts import GUEST_TYPES_PAGE
from checkpointd.util.problem import Problem

# Of the pause. It is less than half, because dom0 can time only the freezing of the guest's tasks. The guest also thaws
# them after the pause, and both steps dirty pages that the rest of the pause copies.
MIN_SHARE: Final = 1 / 3
MIN_SUSPEND_NS: Final = 5 * MILLISECOND  # below this, stopping and saving a device model costs about as much
HYSTERESIS: Final = 0.5  # the advice is withdrawn at this part of either limit


def suspend_advice(suspend_ns: int, pause_ns: int, *, is_shown: bool = False) -> Problem | None:
    """Return advice for the operator if the guest's own suspend dominates its pause, and otherwise None.

    `suspend_ns` and `pause_ns` are medians. `is_shown`: the advice is already shown, which lowers the threshold.
    """
    if suspend_ns < max(MIN_SUSPEND_NS, MIN_SHARE * pause_ns) * (HYSTERESIS if is_shown else 1):
        return None
    return Problem(
        "suspend-dominates",
        f"The guest's own suspend dominates the cost of a checkpoint. It takes {suspend_ns / MILLISECOND:.0f} ms of a "
        f"pause of {pause_ns / MILLISECOND:.0f} ms, and grows with the number of threads.",
        f"A virtio guest does not have this cost. See {GUEST_TYPES_PAGE}.",
    )
