"""Loads the embedded hypervisor's compiled module, checks it against its sources, and arms its failpoints."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from checkpointd.native import check_up_to_date
from checkpointd.util import failpoints
from checkpointd.util.errors import REINSTALL_HINT, HypervisorError, NativeError, UsageError

try:
    from checkpointd._embedded import ffi, lib
except ImportError as error:
    raise NativeError(f"Cannot load the compiled module checkpointd._embedded: {error}. {REINSTALL_HINT}") from error


__all__ = ["arm", "check", "ffi", "lib"]


_SOURCES = Path(__file__).parent / "csrc"
_SHARED = _SOURCES.parents[2] / "native" / "csrc"
check_up_to_date(
    "checkpointd._embedded",
    ffi.string(lib.CK_SOURCE_HASH).decode(),
    _SOURCES,
    # The sources shared with the hot path, in the order of build_embedded.py.
    *(_SHARED / name for name in ("hypervisor.h", "output.h", "bitmap.h", "event.h", "clock.h")),
    *(_SHARED / name for name in ("packet_ring.h", "packet_ring.c", "write_log.h", "write_log.c")),
)

# The failpoints in C, by their names in CHECKPOINTD_FAULTS (util/failpoints.py).
ENGINE_POINTS = {
    "hv.suspend": lib.FAULT_SUSPEND,
    "hv.resume": lib.FAULT_RESUME,
    "hv.harvest": lib.FAULT_HARVEST,
    "hv.p2m_changes": lib.FAULT_P2M_CHANGES,
    "hv.types": lib.FAULT_TYPES,
    "hv.map": lib.FAULT_MAP,
    "hv.unmap": lib.FAULT_UNMAP,
    "hv.context": lib.FAULT_CONTEXT,
    "hv.devices": lib.FAULT_DEVICES,
    "hv.output_close": lib.FAULT_OUTPUT_CLOSE,
}
HOST_POINTS = {
    "host.step": lib.FAULT_HOST_STEP,
    "host.input-logged": lib.FAULT_HOST_INPUT_LOGGED,
    "host.suspended": lib.FAULT_HOST_SUSPENDED,
    "host.release": lib.FAULT_HOST_RELEASE,
    "disk.stamp": lib.FAULT_DISK_STAMP,
    "disk.recorded": lib.FAULT_DISK_RECORDED,
    "disk.written": lib.FAULT_DISK_WRITTEN,
    "disk.done": lib.FAULT_DISK_DONE,
    "disk.copy": lib.FAULT_DISK_COPY,
}


def check(rc: int, doing: str) -> int:
    """Return `rc`, the result of a C function. Raises HypervisorError, prefixed with `doing`, for a negative errno."""
    if rc < 0:
        raise HypervisorError(f"{doing}: {os.strerror(-rc)}. Check the guest's state with `checkpointd guest list`.")
    return rc


def arm(points: Mapping[str, int], pids: Mapping[str, int], add: Callable[[Any], int]) -> None:
    """Arm the failpoints in C: pass each rule of CHECKPOINTD_FAULTS that names one of `points` to `add`, as a `struct
    fault_rule`. Raises UsageError for an invalid rule.

    `points`: the C number of each failpoint, by name. `pids`: the pid that each allowed action signals (0 for "fail").
    """
    for rule in failpoints.armed():
        before = rule.after
        while before is not None:
            if before.point in (ENGINE_POINTS | HOST_POINTS):
                raise UsageError(
                    f"{failpoints.ENVIRONMENT}: nothing can wait for {before.point!r}. Correct or unset the variable."
                )
            before = before.after
        if rule.point.startswith("hv.") and rule.point not in (ENGINE_POINTS | HOST_POINTS):
            raise UsageError(
                f"{failpoints.ENVIRONMENT}: there is no point {rule.point!r}. Correct or unset the variable."
            )
        if rule.point not in points:
            continue
        if rule.after is not None:
            raise UsageError(
                f"{failpoints.ENVIRONMENT}: {rule.point} counts from the start, and cannot wait for another point. "
                "Correct or unset the variable."
            )
        acts = [action for action in rule.actions if action != "again"]
        if len(acts) > lib.FAULT_ACTIONS:
            raise UsageError(
                f"{failpoints.ENVIRONMENT}: more than {lib.FAULT_ACTIONS} actions at {rule.point}. Correct or unset "
                "the variable."
            )
        compiled = ffi.new("struct fault_rule *")
        compiled.point, compiled.at = points[rule.point], rule.at
        compiled.again, compiled.nr_actions = "again" in rule.actions, len(acts)
        for index, action in enumerate(acts):
            if action not in pids:
                raise UsageError(
                    f"{failpoints.ENVIRONMENT}: {action!r} is not possible at {rule.point}. Correct or unset the "
                    "variable."
                )
            compiled.action[index] = (
                lib.FAULT_FAIL if action == "fail" else lib.FAULT_STOP if action == "stop" else lib.FAULT_KILL
            )
            compiled.pid[index] = pids[action]
        check(add(compiled), f"{failpoints.ENVIRONMENT}: cannot arm {rule.point}")
