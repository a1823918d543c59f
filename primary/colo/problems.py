"""The problems that COLO reports: why a guest with --mode colo runs in Remus mode, or has lost its secondary VM."""

from __future__ import annotations

from checkpointd.daemon.units import format_duration
from checkpointd.util.errors import BUG_HINT
from checkpointd.util.problem import Problem

NOT_PROTECTED = Problem("colo-not-protected", "COLO starts when the guest is protected.")
CREATING = Problem("colo-starting", "The secondary VM is being created.")
SWITCHOVER = Problem("colo-switchover", "COLO is stopped for a switchover.")
DISABLED = Problem("colo-disabled", "The mode was changed to Remus.")
NO_OUTPUT = Problem(
    "colo-no-output",
    "The guest has no buffered network interface, so there is no output to compare.",
    "Use --mode remus.",
)
VM_LOST = Problem(
    "secondary-vm-lost",
    "The secondary VM has ended after an output ack. Until the next checkpoint is acknowledged, a failover "
    "boots the guest from its disks. A guest without disks needs `checkpointd failover GUEST --force`.",
    "If this persists, check the replication link.",
)


def vm_failed(cause: Problem | None) -> Problem:
    hint = (cause and cause.hint) or "Check the secondary's log."
    return Problem("secondary-vm-failed", cause.message if cause else "The secondary VM has failed.", hint)


def feed_failed(error: str) -> Problem:
    return Problem("colo-feed-failed", f"The packet feed has failed: {error.removesuffix('.')}.", BUG_HINT)


def too_many_checkpoints(mean_ns: int, interval_ns: int, *, diverged: bool) -> Problem:
    return _no_gain(
        f"A checkpoint was needed every {_rounded(mean_ns)}, and Remus takes one every {_rounded(interval_ns)}.",
        diverged=diverged,
    )


def waits_too_long(mean_ns: int, remus_ns: int, *, diverged: bool) -> Problem:
    return _no_gain(
        f"Output has waited for {_rounded(mean_ns)} on average, and under Remus it waits for {_rounded(remus_ns)}.",
        diverged=diverged,
    )


def _no_gain(measured: str, *, diverged: bool) -> Problem:
    if diverged:
        hint = "If this recurs, the workload does not gain from COLO: use --mode remus."
        return Problem("colo-diverges", f"The secondary VM diverges too often. {measured}", hint)
    hint = "If this recurs, check the secondary's CPU load, the rollback time, and how fast the guest dirties memory."
    return Problem("colo-slow", f"The secondary VM is too slow. {measured}", hint)


def _rounded(ns: int) -> str:
    return format_duration(round(ns, -6))
