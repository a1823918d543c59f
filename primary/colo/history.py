"""Derives the events for `checkpointd history` from the status of COLO. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from checkpointd.daemon.status import ColoStatus
from checkpointd.daemon.units import format_duration
from checkpointd.primary.colo import problems


@dataclass(frozen=True, slots=True)
class ColoEvent:
    """The fields of a StateChange. `before` and `state` are in history.COLO_STATES."""

    before: str
    state: str
    reason: str
    code: str | None = None


def events(before: ColoStatus, after: ColoStatus) -> Iterator[ColoEvent]:
    """Yield what has happened between two consecutive statuses."""
    if before.vm_lost_ns is None and after.vm_lost_ns is not None:
        text = "The secondary VM has ended after an output ack. The guest's memory is unprotected."
        yield ColoEvent(before.mode, "vm-lost", text, problems.VM_LOST.code)
    if after.mode == "colo" and before.mode != "colo":
        yield ColoEvent(before.mode, "colo", "COLO is in effect.")
    elif after.reason and (before.mode == "colo" or after.fallbacks > before.fallbacks):
        yield ColoEvent(before.mode, "remus", f"Remus is in effect. {after.reason.message}", after.reason.code)
    if before.vm_lost_ns is not None and after.vm_lost_ns is None:
        window = format_duration(round(after.last_vm_lost_ns or 0, -6))
        yield ColoEvent("vm-lost", after.mode, f"A checkpoint has restored protection after {window}.")
