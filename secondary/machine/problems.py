"""The reasons and alarms of the secondary's state machine. The codes appear in `checkpointd status --json`."""

from __future__ import annotations

from checkpointd.util.problem import Problem

_FORCE = "`checkpointd failover GUEST --force`"
_ERROR_SHOWN = 200  # characters of an exception in a message, which must fit into REFUSED; the log has all
_REPORT = "Report this as a bug, with the output of `checkpointd diagnose` from both hosts."
_FORCE_IF_LOST = f"If the primary's host is lost, make sure that it is powered off, then run {_FORCE}."
_DISCARD = "To drop this copy, run `checkpointd discard GUEST`."
_START_ENGINE = "Start `checkpointd primary` for the guest on that host."


def sentence(text: object) -> str:
    """Return an error text or a Problem with exactly one final full stop."""
    return f"{str(text).rstrip('. ')}."


# ---------------------------------------------------------------- replication

NO_PRIMARY = Problem(
    "no-primary",
    "No primary has connected yet.",
    "If the guest should be protected, start `checkpointd primary` on its host.",
)
FULL_SYNC = Problem("full-sync", "Receiving the initial full sync.")
SYNC_INTERRUPTED = Problem(
    "sync-interrupted",
    "The primary became unreachable before an epoch was committed. Failover is not possible.",
    "Check the primary's host and the replication link.",
)
SYNC_ABANDONED = Problem(
    "sync-abandoned",
    "The initial full sync was interrupted, and the primary has not returned. Failover is not possible.",
    "Check the guest's host, and start `checkpointd primary` there.",
)
GUEST_RESTARTED = Problem(
    "guest-restarted",
    "The guest has restarted as another domain or with another size. A full sync follows automatically.",
)
UNKNOWN_SESSION = Problem(
    "unknown-session",
    "The secondary does not have the earlier epochs of this session. A full sync follows automatically.",
)


def protection_stopped(why: str) -> Problem:
    return Problem("protection-stopped", f"The primary invalidated the replica: {sentence(why)}")


def guest_ended(how: str) -> Problem:
    if how == "reboot":  # the guest continues, so `status` must not show it as stopped
        return Problem("guest-restarted", f"The guest has ended: {how}.")
    return Problem("guest-ended", f"The guest has ended: {how}.")


def evicted(why: str) -> Problem:
    return Problem("evicted", f"The replica was evicted: {sentence(why)}")


def superseded(term: int) -> Problem:
    return Problem("superseded", f"The guest has run on another host in term {term}. The copy here is obsolete.")


def audit_failed(epoch: int, audited: int, pfns: tuple[int, ...]) -> Problem:
    first = ", ".join(f"{pfn:#x}" for pfn in pfns[:4]) + (", ..." if len(pfns) > 4 else "")
    text = f"After epoch {epoch}, {len(pfns)} of {audited} audited pages differ from the primary's (pfn {first})."
    return Problem("audit-failed", text, f"Check both hosts for memory errors (`xl dmesg`). {_REPORT}")


def commit_failed(epoch: int, error: str) -> Problem:
    return Problem(
        "commit-failed",
        f"The commit of epoch {epoch} failed: {sentence(error)}",
        "If this recurs, check this host's memory and disks (`dmesg`).",
    )


def resync_required(cause: Problem) -> Problem:
    return Problem(cause.code, f"{sentence(cause.message)} The replica is invalidated. A resync follows.", cause.hint)


def disks_unusable(error: str) -> Problem:
    return Problem("disks-unusable", error)


def context_rejected(error: str) -> Problem:
    return Problem("context-rejected", error)


def out_of_space(error: str) -> Problem:
    return Problem("out-of-space", f"{sentence(error)} There is no replica until the current sync completes.")


def session_suspended(error: str) -> Problem:
    text = f"{sentence(error)} The session is suspended until the primary reconnects."
    return Problem("protocol-error", text, "If this recurs, run `checkpointd check` on the primary.")


def term_not_stored(error: str) -> Problem:
    return Problem("term-not-stored", f"Cannot store the primary's term: {sentence(error)} The primary is refused.")


def internal_error(error: Exception) -> Problem:
    text = f"{type(error).__name__}: {error}"[:_ERROR_SHOWN].encode("ascii", "replace").decode()
    return Problem("internal-error", f"Internal error in the secondary: {sentence(' '.join(text.split()))}", _REPORT)


def quarantined(cause: Problem, *, may_have_replica: bool) -> Problem:
    text = f"{cause.message} This host neither replicates nor starts the guest, and retries automatically."
    if may_have_replica:
        return Problem("replica-quarantined", f"{text} The replica may be the only copy, and is kept.", cause.hint)
    return Problem(cause.code, text, cause.hint)


def invariant_violated(what: str) -> Problem:
    return Problem("invariant-violated", f"Internal error in checkpointd: {what}.", _REPORT)


# ---------------------------------------------------------------- loss of the engine or the host

PEER_TIMEOUT = Problem(
    "peer-timeout",
    "No heartbeat from the primary within --peer-timeout. The secondary checks the primary's host, and attempts a "
    "failover if it is lost.",
)
ENGINE_RESTART_TIMEOUT = Problem(
    "engine-restart-timeout",
    "The engine was not restarted in time. The secondary attempts to fence the host and fail over.",
)
NEIGHBOURS_REACHABLE = Problem(
    "engine-unreachable",
    "The guest's engine is unreachable. Its host is not fenced, because engines of other guests there are reachable.",
    f"Check whether the guest runs there. If it does not, run {_FORCE} here.",
)
FENCE_WITHHELD = Problem(
    "fence-withheld",
    "The guest has no engine and does not run. Its host is not fenced, because other protected guests run there.",
    "Run `checkpointd recover GUEST --force` on that host, then start the guest's primary.",
)


def engine_lost(detail: str, *, has_replica: bool = True) -> Problem:
    effect = "The guest is not protected." if has_replica else "No epoch is committed. Failover is not possible."
    return Problem("engine-lost", f"The engine is lost, but its host is up: {sentence(detail)} {effect}", _START_ENGINE)


def primary_lost(detail: str) -> Problem:
    return Problem(
        "primary-lost",
        f"The primary is considered lost: {sentence(detail)} The secondary attempts to fence it and fail over.",
    )


# ---------------------------------------------------------------- failover

HANDED_OVER = Problem("handed-over", "The primary has handed the guest over. The guest is being started here.")
HANDOVER_WITHOUT_REPLICA = Problem("no-replica", "It has no replica of the last epoch.")
HANDOVER_UNDECIDED = Problem(
    "handover-undecided",
    "Its ownership record does not rule out that the guest has run there.",
    "Run `checkpointd status` on the secondary.",
)


def relinquished(cause: Problem) -> Problem:
    return Problem(
        "relinquished",
        f"The guest has not run here, and is returned to its primary. {cause.message}",
        "Fix the cause before the next switchover. It would also prevent a failover.",
    )


def fenced(proof: str) -> Problem:
    return Problem("fenced", f"Fencing is complete: {sentence(proof)} The guest is being started here.")


def fenced_after_end(reason: Problem | None, proof: str) -> Problem:
    return Problem(
        "fenced-after-end",
        f"{reason} A fence in progress still stopped the host: {sentence(proof)}",
        "Power that host on again, and check its guests.",
    )


def not_fenced(error: str) -> Problem:
    text = f"The primary is not fenced: {sentence(error)} The guest is not started here."
    return Problem("fence-failed", text, "Fencing is retried. If it keeps failing, see `checkpointd runbook failed`.")


def replica_stale(epoch: int | None, ahead_ns: int) -> Problem:
    return Problem(
        "replica-stale",
        f"The primary is unreachable, and the guest may have run there for {ahead_ns // 1_000_000_000} s or more after "
        f"the replica's epoch {epoch}. Automatic failover is disabled.",
        _FORCE_IF_LOST,
    )


def replica_suspect(epoch: int | None, cause: Problem) -> Problem:
    text = f"{cause.message} The replica (epoch {epoch}) may be corrupt. Automatic failover is disabled."
    return Problem("replica-suspect", text, _FORCE_IF_LOST)


def secondary_vm_lost(epoch: int | None, cause: str, *, boots: bool = False) -> Problem:
    effect = "a failover boots the guest from its disks" if boots else "automatic failover is disabled"
    return Problem(
        "secondary-vm-lost",
        f"The secondary VM has ended after an output ack: {sentence(cause)} Clients may have received "
        f"output that epoch {epoch} does not include, so {effect} until the next checkpoint.",
    )


def checkpoint_outdated(lost: Problem) -> Problem:
    """Return why a failover waits for an operator, after secondary_vm_lost()."""
    return Problem(
        lost.code,
        lost.message,
        "Only the primary's host has the guest's later changes: if possible, continue the guest there. Otherwise make "
        f"sure that it is powered off, then run {_FORCE}, which discards those changes.",
    )


def vm_lost_in_promotion(cause: str) -> Problem:
    return Problem(
        "failover-epoch-lost",
        f"The secondary VM cannot be promoted: {sentence(cause)} The guest's memory is lost. Its disks on "
        "this host have all writes of that VM.",
        "In a cluster, the agent boots the guest. Otherwise boot it on this host; the secondary detects it within "
        "10 s. See `checkpointd runbook failover-epoch-lost`.",
    )


def override_required(epoch: int | None, suspect: Problem | None, vm_lost: Problem | None, ahead_ns: int) -> Problem:
    """Return the most serious reason why a failover waits for an operator."""
    if suspect:
        return replica_suspect(epoch, suspect)
    return checkpoint_outdated(vm_lost) if vm_lost else replica_stale(epoch, ahead_ns)


def promotion_failed(action: str, error: str) -> Problem:
    return Problem(
        "promotion-failed",
        f"The old guest is stopped, but {action} failed: {sentence(error)}",
        "Fix the cause; the start is retried every second. Do not stop the secondary.",
    )


def resuming_failover(epoch: int, term: int, phase: str) -> Problem:
    text = (
        f"An earlier process died while promoting epoch {epoch} in term {term} ({phase}). Resuming the failover "
        "automatically."
    )
    return Problem("resuming-failover", text)


def promoted(domid: int) -> Problem:
    return Problem("promoted", f"The guest was started here as domain {domid}.")


def promoted_earlier(term: int) -> Problem:
    return Problem("promoted", f"The guest failed over to this host in term {term}.")


def promoted_guest_gone(term: int) -> Problem:
    return Problem(
        "promoted-guest-gone",
        f"The guest failed over to this host in term {term} and no longer runs here. It has powered off or crashed, or "
        "was destroyed or migrated.",
        "Unless it was migrated or should stay off, start it on this host and protect it.",
    )


# ---------------------------------------------------------------- failover in a cluster

_CHECK_AGENT = "If this persists, check the agent and etcd with `checkpointd status`."
OWNER_UNREACHABLE = Problem(
    "owner-unreachable",
    "No heartbeat from the primary within --peer-timeout. The agent starts a failover if etcd has quorum.",
    _CHECK_AGENT,
)
ENGINE_NOT_RESTARTED = Problem(
    "engine-not-restarted",
    "The engine was not restarted within --engine-restart-timeout. The agent starts a failover if etcd has quorum.",
    _CHECK_AGENT,
)
CLAIMING = Problem("claiming", "Acknowledgements have stopped. The disks and the claim are being stored.")
CLAIMED = Problem("claimed", "The claim is stored. The record in etcd decides the owner.", _CHECK_AGENT)
CLAIMED_EARLIER = Problem(
    "claimed",
    "An earlier process stored a claim, and its memory replica is lost. The record in etcd decides the owner.",
    _CHECK_AGENT,
)
PROMOTION_CANCELLED = Problem("promotion-cancelled", "The agent has cancelled the failover. The replica is dropped.")


def claim_failed(error: str) -> Problem:
    return Problem(
        "claim-failed",
        f"Cannot store the claim: {sentence(error)} There is no failover yet.",
        "Fix the cause; the claim is retried every second.",
    )


def claim_won(term: int) -> Problem:
    return Problem("claim-won", f"This host owns the guest in term {term}. The guest is being started here.")


def term_ended(term: int) -> Problem:
    cause = f"Term {term} of the guest has begun." if term else "The guest has left the cluster."
    return Problem("term-ended", f"{cause} This host has no replica of the guest.")


def exit_awaits_agent(epoch: int | None) -> Problem:
    return Problem(
        "exit-awaits-agent",
        f"Exit is delayed until the cluster has decided the owner: epoch {epoch} may be the only copy of the guest.",
        f"{_CHECK_AGENT} {_DISCARD}",
    )


# ---------------------------------------------------------------- exit of the process

EXIT_AWAITS_PRIMARY = Problem(
    "exit-awaits-primary",
    "Exit is delayed until the primary invalidates the replica, or a failover completes.",
    "Wait, and do not kill the secondary.",
)


def exit_leaves_failover(reason: Problem | None) -> Problem:
    return Problem(
        "exit-leaves-failover",
        f"Exiting with an interrupted failover; the guest is not running. {reason}",
        "Restart the secondary to complete the failover. Do not reboot this host first.",
    )


def exit_awaits_failover(step: str) -> Problem:
    return Problem("exit-awaits-failover", f"Exit is delayed: {step}.", _DISCARD)


def exit_awaits_fence(epoch: int | None, reason: Problem | None) -> Problem:
    return Problem(
        "exit-awaits-fence",
        f"Exit is delayed: the primary is unreachable, so epoch {epoch} may be the only copy of the guest. {reason}",
        f"Fix the fence, or make sure that the primary's host is powered off and run {_FORCE}. {_DISCARD}",
    )


def exit_awaits_start(epoch: int | None, reason: Problem | None) -> Problem:
    return Problem(
        "exit-awaits-start",
        f"Exit is delayed: the old guest is stopped, and epoch {epoch} is the only copy. {reason}",
        f"Fix the cause; the start is retried every second. {_DISCARD}",
    )
