"""Every reason, alarm and readiness problem that the primary reports to the operator. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.daemon.history import utc
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.status import Bottleneck
from checkpointd.daemon.units import format_duration, format_rate
from checkpointd.devices.block import io_stall
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine.states import INTERRUPTED, UP_TO_DATE
from checkpointd.util.errors import BUG_HINT
from checkpointd.util.fitness import Fault
from checkpointd.util.problem import Problem, ProblemCode

if TYPE_CHECKING:
    from checkpointd.devices.block.io_stall import Stall

# ns; output counts as blocked after this delay, or after three intervals if that is longer.
OUTPUT_BLOCKED_NS = 3_000_000_000


def _caused(code: ProblemCode, what: str, cause: str, consequence: str = "", hint: str = "") -> Problem:
    """Build "what: cause. consequence" from a cause that comes from another component."""
    return Problem(code, f"{what}: {cause.rstrip('.')}. {consequence}".rstrip(), hint)


def _extended(problem: Problem, sentence: str, hint: str = "") -> Problem:
    return Problem(problem.code, f"{problem.message} {sentence}", f"{problem.hint} {hint}".strip())


# ---------------------------------------------------------------- session and sync

WAITING_FOR_PEER = Problem(
    "waiting-for-peer",
    "Waiting for the secondary to accept the session.",
    "If this persists, run `checkpointd check` for this guest.",
)
FULL_SYNC = Problem("full-sync", "A full sync is in progress.")
MEMORY_SYNC = Problem("memory-sync", "The memory is being synced. Until then, a failover would reboot the guest.")
PEER_RESTARTED = Problem("peer-restarted", "The secondary has restarted. A full sync follows automatically.")
PEER_RECONNECTED = Problem("peer-reconnected", "The secondary has reconnected. Replication resumes automatically.")
PEER_HAS_NO_REPLICA = Problem("no-replica", "The secondary has no replica.")
REPLICA_INVALIDATED = Problem("replica-invalidated", "The secondary has invalidated its replica.")
WRITE_LOG_OVERFLOW = Problem(
    "write-log-overflow",
    "The write log is incomplete, because replication was interrupted or --max-throttle is 0. A disk resync is in "
    "progress.",
    "If this recurs, check the log for a lost secondary or a failed mirror.",
)
REPLICA_DROPPED = Problem(
    "replica-dropped",
    "The secondary dropped its replica to receive a large epoch. The guest is unprotected until that completes.",
    "Free some space in its state directory. `checkpointd status` on that host shows the cause.",
)
SYNC_DEFERRED = Problem(
    "sync-deferred",
    "The full sync is waiting while the secondary stores earlier data, of this guest or of others.",
    "No action is needed.",
)


def peer_internal_error(text: str) -> Problem:
    return Problem(
        "peer-internal-error",
        f"{text} The guest is unprotected, and the primary keeps retrying.",
        f"{BUG_HINT} Run it on the secondary's host.",
    )


def peer_storage_unusable(cause: str) -> Problem:
    consequence = "The guest is unprotected, and the primary keeps retrying."
    return _caused(
        "peer-storage-unusable",
        "The secondary's storage is not usable",
        cause,
        consequence,
        "Repair the storage on the secondary's host.",
    )


def peer_without_memory(code: ProblemCode, cause: str) -> Problem:
    return Problem(code, f"The guest is unprotected, and the primary keeps retrying. {cause}")


def memory_dropped(cause: Problem) -> Problem:
    return _extended(cause, "The guest is mirrored until its memory is synced again, so a failover would reboot it.")


def mirroring_unavailable(*, has_disks: bool) -> Problem:
    cause = "the secondary's release cannot mirror a guest" if has_disks else "the guest has no replicated disks"
    hint = "Upgrade checkpointd on the secondary's host." if has_disks else "Remove that option."
    return _caused("mirroring-unavailable", "--mode disks has no effect", cause, "Checkpoints are taken instead.", hint)


def mirroring_unsupported(cause: Problem) -> Problem:
    return _extended(cause, "The secondary's release cannot mirror a guest.", "Upgrade checkpointd on that host.")


def replica_rejected(cause: str) -> Problem:
    return _caused(
        "replica-rejected",
        "The secondary invalidated its replica",
        cause,
        "A full sync follows.",
        "If this recurs, check the secondary's log.",
    )


def checkpoint_overdue(acked_epoch: int | None) -> Problem:
    return Problem(
        "checkpoint-overdue",
        f"No checkpoint has completed since epoch {acked_epoch}. The replica is outdated.",
        "Check the replication link and the secondary's log.",
    )


def send_failed(epoch: int, cause: str) -> Problem:
    return _caused(
        "send-failed",
        f"Sending epoch {epoch} failed",
        cause,
        "The missing frames will be resent.",
        "If this recurs, check the replication link and the secondary's log.",
    )


def capture_failed(epoch: int, cause: str) -> Problem:
    return _caused(
        "capture-failed",
        f"Capturing epoch {epoch} failed",
        cause,
        "No data is lost. Retrying.",
        "If this recurs, check the guest's console and `xl dmesg`.",
    )


def replica_unreadable(disk: str, regions: list[int]) -> Problem:
    return Problem(
        "replica-unreadable",
        f"The secondary cannot read MiB {', '.join(map(str, regions))} of {disk}. These regions are being resynced.",
        "Check the kernel log of its host for disk errors.",
    )


def disks_diverged(name: str, disk: str, regions: list[int]) -> Problem:
    guest = shlex.quote(name)
    return Problem(
        "split-brain",
        f"Split brain: the two copies of {name} differ in MiB {', '.join(map(str, regions))} of {disk}, and possibly "
        "elsewhere. One volume was modified by another program, or is corrupt. Nothing is overwritten.",
        f"To keep the primary's copy, run `checkpointd discard {guest}` on the secondary. To keep the secondary's, "
        f"shut the guest down, run that command on the primary, and run `checkpointd failover {guest} --force` on the "
        "secondary. See `checkpointd runbook split-brain`.",
    )


def invariant_violated(fact: str, value: bool, state: PrimaryState) -> Problem:
    return Problem(
        "internal-error", f"Internal error: '{fact}' is {value} in state {state}. A full sync follows.", BUG_HINT
    )


# ---------------------------------------------------------------- loss of the secondary

PEER_UNREACHABLE = Problem(
    "peer-unreachable",
    "The secondary is unreachable.",
    "Check the secondary's host and the replication link; the primary reconnects automatically.",
)
PEER_SHUTTING_DOWN = Problem("peer-shutting-down", "The secondary is shutting down.")
PEER_STOPPED = Problem(
    "peer-stopped", "The secondary has shut down. Protection resumes when the secondary is started again."
)


def ack_timeout(epoch: int) -> Problem:
    return Problem(
        "ack-timeout",
        f"The secondary did not acknowledge epoch {epoch} within --ack-timeout.",
        "Check the replication link and the secondary's log.",
    )


def with_output_blocked(problem: Problem) -> Problem:
    return _extended(problem, "The guest stays on this host, but its network output is blocked.")


def peer_timeout_raised(round_trip_ns: int, timeout_ns: int) -> Problem:
    return Problem(
        "peer-timeout-raised",
        f"A round trip to the secondary takes {round_trip_ns // 1_000_000} ms. Using a timeout of "
        f"{timeout_ns / 1e9:.1f} s instead of --peer-timeout.",
        "No action is needed, unless the link should be faster.",
    )


def fence_failed(cause: str) -> Problem:
    consequence = "Network output stays blocked, and fencing will be retried."
    return _caused(
        "fence-failed",
        "The secondary is unreachable, and fencing its host failed",
        cause,
        consequence,
        "Check the fence device. See `checkpointd runbook disconnected`.",
    )


def peer_fenced(proof: str) -> Problem:
    return _caused(
        "peer-fenced",
        "The secondary's host is powered off",
        proof,
        "The guest continues unprotected.",
        "Repair that host, and start its secondary.",
    )


# ---------------------------------------------------------------- delayed output

OUTPUT_DELAY_EXCEEDED = Problem(
    "output-delay-exceeded",
    "A client has waited for --max-output-delay.",
    "If this recurs, check the link and the secondary's log. If --max-throttle is set, increase it.",
)
_FIND_TASK = (
    "Check the guest's kernel log for a task that cannot be frozen. If the guest stalls for seconds, install the guest "
    "settings: see `checkpointd runbook suspend-refused`. Without PV drivers, check the host's storage and QEMU."
)
SUSPEND_PENDING = Problem(
    "suspend-incomplete",
    "The guest has not finished suspending, and its processes may be frozen. Checkpoints are delayed.",
    _FIND_TASK,
)
SUSPEND_REFUSED = Problem(
    "suspend-refused",
    "The guest has refused to suspend, for example because of a frozen file system. Retrying the checkpoint.",
    _FIND_TASK,
)
SUSPEND_TIMEOUT = Problem(
    "suspend-timeout", "The guest did not suspend for a checkpoint within --max-output-delay.", _FIND_TASK
)


MEMORY_DELAYS_OUTPUT = replace(
    OUTPUT_DELAY_EXCEEDED, message="Checkpoints take too long to keep clients within --max-output-delay."
)


def too_slow(rate: int, factor: float, bottleneck: Bottleneck) -> Problem:
    """Return the problem of a guest that writes too fast to be protected within --max-output-delay.

    `rate`: the bytes/s that it gets on the link. `factor`: how many times more it needs.
    """
    remedy = "use a faster link" if bottleneck is Bottleneck.LINK else "check the secondary's CPU load and disks"
    return Problem(
        "replication-too-slow",
        f"The guest needs about {format_rate(round(rate * factor))} on the link to be protected within "
        f"--max-output-delay, and gets {format_rate(rate)}. Its memory is not protected, and it is not throttled.",
        f"The sync completes when its load falls. Otherwise {remedy}, or raise --max-output-delay.",
    )


def releasing_output(cause: Problem) -> Problem:
    return _extended(cause, "Releasing the output. The guest is unprotected until a full sync completes.")


def invalidating(cause: Problem) -> Problem:
    return _extended(cause, "Waiting for the secondary to invalidate its replica.")


def resync_after(cause: Problem, consecutive: int, backoff_ns: int, *, mirrors: bool) -> Problem:
    if not backoff_ns:
        return _extended(cause, FULL_SYNC.message)
    wait = f"for {backoff_ns // 1_000_000_000} s before the next full sync"
    wait = "until the secondary acknowledges its disk writes in time" if mirrors else wait
    return _extended(cause, f"This has happened {consecutive} times in a row. The guest stays unprotected {wait}.")


# ---------------------------------------------------------------- switchover

READINESS_TIMEOUT = Problem(
    "peer-not-ready",
    "The secondary did not confirm in time that it can start the guest.",
    "Run `checkpointd status` on the secondary.",
)
LAST_EPOCH_TIMEOUT = Problem(
    "ack-timeout",
    "The last epoch was not acknowledged within --ack-timeout or --max-output-delay.",
    "Check the replication link and the secondary's log.",
)
HANDOVER_OVERRIDDEN = Problem(
    "handover-overridden",
    "The operator has cancelled the handover. The guest continues here, unprotected.",
    "Repair the secondary's host. If it has run the guest, run `checkpointd discard` there.",
)
HANDOVER_UNRESOLVED = Problem(
    "handover-unresolved",
    "The primary was stopped during a handover. The guest stays paused here, and may be running on the secondary.",
    "Start `checkpointd primary` for the guest again, which completes or cancels the switchover.",
)


def not_protected(state: PrimaryState) -> Problem:
    return Problem(
        "not-protected", f"The guest is not protected ({state}).", "Run `checkpointd status --wait protected` first."
    )


def peer_not_ready(cause: Problem) -> Problem:
    return _caused("peer-not-ready", "The secondary cannot start the guest now", cause.message, hint=cause.hint)


def handover_not_stored(cause: str) -> Problem:
    return _caused("handover-not-stored", "Cannot store the handover", cause)


def handover_declined(cause: Problem | None) -> Problem:
    problem = Problem("handover-declined", "The secondary did not start the guest.", "Check the secondary's log.")
    return _extended(problem, cause.message) if cause else problem


def switchover_failed(cause: Problem) -> Problem:
    message = f"The switchover has failed, and the guest stays on this host. {cause.message}"
    return Problem("switchover-failed", message, cause.hint)


def handed_over(epoch: int, fault: Fault | None = None, delay: Problem | None = None) -> Problem:
    """Return the reason for the state `handed-over`: the guest is paused until the secondary starts it.

    `fault`: the cause of a yield. `delay`: why the secondary does not run the guest yet.
    """
    problem = Problem(
        "handed-over",
        f"The guest is paused here at epoch {epoch}, and waits for the secondary to start it.{_unfit(fault)}",
        "If this persists, see `checkpointd runbook handed-over`.",
    )
    return _extended(problem, f"The secondary reports: {delay.message}") if delay else problem


def switched_over(pause_ns: int | None, fault: Fault | None = None) -> Problem:
    """Return the reason for the engine's exit after a completed switchover. `fault`: the cause of a yield.

    `pause_ns`: from the last checkpoint to the secondary's reply; None: an earlier engine took that checkpoint.
    """
    pause = "" if pause_ns is None else f" It was paused for {pause_ns / 1e6:.0f} ms."
    return Problem("switched-over", f"The guest now runs on the secondary's host.{pause}{_unfit(fault)}")


def _unfit(fault: Fault | None) -> str:
    return f" The primary's host is unfit: {fault.problem.message}" if fault else ""


# ---------------------------------------------------------------- yield

_MOVE_NOW = "To move it now, run `checkpointd switchover GUEST` on its host."
STORAGE_STALLED = Problem(
    "storage-stalled", "The guest's disk I/O makes no progress, while the standby's storage responds.", io_stall.HINT
)
STORAGE_WAITING = Problem("storage-stalled", "I/O to the guest's volumes makes no progress.", io_stall.HINT)
DEVICE_MODEL_STALLED = Problem(
    "device-model-lost", "The guest's device model does not respond.", "See `checkpointd runbook device-model-lost`."
)
YIELD_UNCONFIRMED = Problem("yield-delayed", "The guest moves to its standby if the fault persists.")
YIELD_CANCELLED = Problem("yield-delayed", "The guest stays on this host for now, because the evidence has changed.")
YIELD_UNSAFE = Problem(
    "yield-impossible",
    "The guest does not move automatically, because --unsafe-output or --unsafe-disk would lose data.",
    "Repair this host.",
)
YIELD_WITHOUT_REPLICA = Problem(
    "yield-impossible",
    "The guest cannot move, because no connected standby has a replica.",
    "Repair this host, or see `checkpointd runbook yield-impossible`.",
)
YIELD_WOULD_REBOOT = Problem(
    "yield-delayed",
    "The guest is only mirrored, so a move would reboot it. It stays here for as long as it can serve its clients.",
    "Repair this host, or see `checkpointd runbook yield-delayed`.",
)
REPLICA_KEPT = Problem(
    "replica-kept",
    "The replica was not invalidated, because this host cannot run the guest. Network output stays blocked.",
    "Start `checkpointd primary` again, or see `checkpointd runbook replica-kept`.",
)
DISKS_KEPT = Problem(
    "disks-kept",
    "The secondary has restarted, and has only the guest's disks. Unless this host's storage recovers, it boots "
    "the guest within a minute. Network output stays blocked until then.",
    "If this persists, see `checkpointd runbook disks-kept`.",
)
DISKS_KEPT_UNFIT = Problem(
    "disks-kept",
    "The secondary has restarted, and has only the guest's disks. Its state directory has failed or is not tested "
    "yet, so it cannot boot the guest now. Network output stays blocked until that or this host's storage works.",
    "If this persists, run `checkpointd status` on the secondary, and see `checkpointd runbook disks-kept`.",
)


def yielding(fault: Fault) -> Problem:
    return Problem("yielding", f"The guest is being moved to its standby.{_unfit(fault)}", fault.problem.hint)


def yield_to_unfit_standby(failure: Problem | None) -> Problem:
    cause = f"is unfit too: {failure.message}" if failure else "has not confirmed that it can take over."
    return Problem("yield-impossible", f"The guest does not move, because its standby {cause}", "Repair either host.")


def yield_held_down(hold_down_ns: int) -> Problem:
    period = format_duration(hold_down_ns)
    return Problem(
        "yield-delayed", f"The guest stays until {period} after its last automatic move (--hold-down).", _MOVE_NOW
    )


def yield_after_shared_fault(delay_ns: int) -> Problem:
    text = f"The guest stays until {format_duration(delay_ns)} after its standby's recovery from the same fault."
    return Problem("yield-delayed", text, _MOVE_NOW)


def yield_failed(cause: Problem) -> Problem:
    return Problem("yield-delayed", f"The move to the standby has failed, and is retried. {cause.message}", cause.hint)


# ---------------------------------------------------------------- shutdown

STOP_REQUESTED = Problem("stop-requested", "Protection was stopped by the operator.")
STOPPED = _extended(STOP_REQUESTED, "The guest runs unprotected.")
DETACHED = Problem("detached", "The agent has stopped this engine. Blocked output stays blocked until it decides.")
HOST_LOST = Problem(
    "host-lost",
    "The guest's host is lost.",
    "Run `checkpointd status` on the secondary, which fails over if it has a replica. Do not start the guest here.",
)
LATER_TERM = Problem(
    "later-term",
    "The secondary has a later term for this guest, but no newer copy. The primary reconnects automatically in a "
    "later term.",
)
STALLED = Problem(
    "stalled",
    "Replication made no progress within --stall-timeout.",
    "Check the replication link and the secondary's log.",
)


def receive_buffer_too_small(limit_bytes: int, part_bytes: int) -> Problem:
    return Problem(
        "receive-buffer-too-small",
        f"The secondary accepts {limit_bytes} bytes per part, but a checkpoint can take {part_bytes}.",
        "Omit --receive-buffer on the secondary: its default is enough.",
    )


def epoch_not_reserved(cause: str) -> Problem:
    return _caused(
        "epoch-not-reserved",
        "Cannot store the next epoch number",
        cause,
        hint="Then start `checkpointd primary` again.",
    )


def protection_aborted(cause: Problem, *, storage_failed: bool = False) -> Problem:
    hint = f"{cause.hint} If the volume is lost, see `checkpointd runbook yield-impossible`.".lstrip()
    return replace(
        cause, message=f"Protection was aborted. {cause.message}", hint=hint if storage_failed else cause.hint
    )


def guest_ended(reason: EndReason) -> Problem:
    if reason == "reboot":  # the guest continues, so `status` must not show it as stopped
        return Problem("guest-restarted", f"The guest has ended: {reason}.")
    return Problem("guest-crashed" if reason == "crash" else "guest-ended", f"The guest has ended: {reason}.")


def last_writes_missing(ended: Problem) -> Problem:
    return _extended(ended, "The secondary does not have its last disk writes.", "Start the guest on this host only.")


def invalidation_unconfirmed(reason: Problem, *, blocked: bool) -> Problem:
    text = "The secondary did not confirm that it invalidated its replica."
    if blocked:
        text += " Network output stays blocked until a primary protects the guest again."
    hint = (
        "Start the secondary, then the primary. If its host is lost, see `checkpointd runbook "
        "invalidation-unconfirmed`."
    )
    return replace(
        _extended(
            reason,
            text,
            hint if blocked else "Run `checkpointd status` on the secondary before you start or move the guest.",
        ),
        code="invalidation-unconfirmed",
    )


def failed_over(cause: str) -> Problem:
    hint = "Verify that the guest runs on the secondary, then destroy the paused domain on this host."
    return _caused("failed-over", "The secondary refused the session", cause, "The guest stays paused here.", hint)


def split_brain(description: str) -> Problem:
    return Problem("split-brain", description)


def refused(cause: str, *, running: bool, blocked: bool) -> Problem:
    consequence = "The guest keeps running here, unprotected." if running else ""
    if running and blocked:
        consequence += " Network output stays blocked until a primary protects the guest again."
    return _caused(
        "refused",
        "The secondary refused the session",
        cause,
        consequence,
        "Once that is resolved, start `checkpointd primary` again.",
    )


# ---------------------------------------------------------------- readiness


def storage(state: PrimaryState, stall: Stall | None, *, peer_stalled: bool) -> Problem | None:
    """Return a problem if the guest's storage hangs on this host (`stall`) or on the secondary."""
    if stall is not None:
        return Problem("storage-stalled", f"{str(stall).rstrip('.')}.")
    if peer_stalled and state in UP_TO_DATE:
        return Problem(
            "peer-storage-stalled",
            "The secondary's storage is hanging. A failover would be delayed.",
            "Run `checkpointd status` on the secondary.",
        )
    return None


def volume_path_changed(paths: Mapping[str, str]) -> Problem:
    """Return the problem of disks whose paths no longer name the volumes that the guest has open."""
    facts = (f"{path} is no longer the volume that the guest uses as {disk}." for disk, path in paths.items())
    return Problem(
        "volume-path-changed",
        f"{' '.join(facts)} The guest still writes to the original, and cannot boot from a copy.",
        "Keep the guest and its primary running, and see `checkpointd runbook volume-path-changed`.",
    )


def combined(first: Problem | None, second: Problem | None) -> Problem | None:
    """Return both problems as one, under the code of the first."""
    return _extended(first, second.message, second.hint) if first and second else first or second


def readiness(
    state: PrimaryState,
    reason: Problem | None,
    *,
    since: float,
    waiting_ns: int,
    interval_ns: int,
    delay_limited: bool,
    reachable: bool,
    fences: bool,
    secondary: str,
    guest: str,
    now: float,
    suspend: Problem | None = None,
) -> Problem | None:
    """Return why the guest is not protected, or why its output is blocked.

    `since`, `now`: Unix times; `since` is when `state` began. `waiting_ns`: age of the oldest buffered packet.
    `delay_limited`: --max-output-delay is set. `fences`: --on-peer-loss fence is set. `suspend`: why the guest does
    not suspend for checkpoints.
    """
    problem, reason = None if state is PrimaryState.MIRRORED else suspend, suspend or reason
    if state is PrimaryState.HANDED_OVER or (reason and reason.code == "disks-kept"):
        return reason
    if state not in UP_TO_DATE:
        problem = combined(Problem(reason.code if reason else "not-protected", f"Not protected ({state})."), reason)
        if not reachable and state is PrimaryState.SYNCING:  # a full sync has a longer timeout
            problem = combined(problem, PEER_UNREACHABLE)
    # The ack that began the state `protected` has released output, so only the delay since then counts.
    delay_ns = min(waiting_ns, (now - since) * 1e9) if state in UP_TO_DATE else waiting_ns
    blocked = delay_ns >= max(OUTPUT_BLOCKED_NS, 3 * interval_ns)
    if blocked:
        text = f"Network output has been blocked since {utc(now - waiting_ns / 1e9)}."
        if reachable:
            limit = ", or after --max-output-delay" if delay_limited else ""
            text += f" It resumes when the secondary acknowledges a checkpoint{limit}."
        problem = combined(Problem("output-blocked", text), problem)
    if problem is None or reachable or not (blocked or state in INTERRUPTED):
        return problem
    if fences:
        hint = f"Start the secondary at {secondary}, or wait until its host is fenced. If both fail,"
    else:
        hint = f"Start the secondary at {secondary}. If that is impossible,"
    hint += f" make sure that its host is powered off, then run `checkpointd standalone {shlex.quote(guest)} --force`."
    return replace(problem, hint=f"{problem.hint} {hint}".strip())
