"""The reasons and alarms of the secondary's state machine. The codes appear in `checkpointd status --json`."""

from __future__ import annotations

from checkpointd.ha.standby.problems import FORCE, FORCE_IF_LOST
from checkpointd.util.errors import BUG_HINT
from checkpointd.util.problem import Problem, sentence

_ERROR_SHOWN = 200  # characters of an exception in a message, which must fit into REFUSED; the log has all
_REPORT = f"{BUG_HINT} Run it on both hosts."
_DISCARD = "To drop this copy, run `checkpointd discard GUEST`."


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
    if how == "crash":
        return Problem("guest-crashed", "The guest has crashed.", "Boot it on its host, and start its primary.")
    return Problem("guest-ended", f"The guest has ended: {how}.")


def evicted(why: str) -> Problem:
    return Problem("evicted", f"The replica was evicted: {sentence(why)}")


def superseded(term: int) -> Problem:
    return Problem("superseded", f"The guest has run on another host in term {term}. The copy here is obsolete.")


def audit_failed(epoch: int, audited: int, pfns: tuple[int, ...]) -> Problem:
    first = ", ".join(f"{pfn:#x}" for pfn in pfns[:4]) + (", ..." if len(pfns) > 4 else "")
    text = f"After epoch {epoch}, {len(pfns)} of {audited} audited pages differ from the primary's (pfn {first})."
    return Problem("audit-failed", text, f"Check both hosts for memory errors (`xl dmesg`). {_REPORT}")


def delta_mismatch(epoch: int, error: str) -> Problem:
    text = f"Cannot apply epoch {epoch}: {sentence(error)} The replica or the primary's delta cache is corrupt."
    return Problem("delta-base-mismatch", text, f"Check both hosts for memory errors (`xl dmesg`). {_REPORT}")


def commit_failed(epoch: int, error: str) -> Problem:
    return Problem(
        "commit-failed",
        f"The commit of epoch {epoch} failed: {sentence(error)}",
        "If this recurs, check this host's memory and disks (`dmesg`).",
    )


def resync_required(cause: Problem) -> Problem:
    return Problem(cause.code, f"{sentence(cause.message)} The replica is invalidated. A resync follows.", cause.hint)


def memory_dropped(cause: Problem) -> Problem:
    text = f"{sentence(cause.message)} The guest stays mirrored, and its memory is synced again."
    return Problem(cause.code, text, cause.hint)


TRIAL_AFTER_REPLICA = Problem("protocol-error", "The primary has stopped buffering output without notice.", _REPORT)
PAGES_DROPPED = Problem("replica-unavailable", "A disk epoch has replaced the checkpoint and its pre-copy parts.")
HANDOVER_WITHOUT_MEMORY = Problem(
    "replica-unavailable", "The replica has lost the guest's memory, so the guest would have to reboot."
)


def disks_unusable(error: str) -> Problem:
    return Problem("disks-unusable", error)


def context_rejected(error: str) -> Problem:
    return Problem("context-rejected", error)


def memory_unavailable(error: str) -> Problem:
    return Problem("replica-unavailable", f"The secondary cannot keep a replica of the guest. {sentence(error)}")


def out_of_space(error: str) -> Problem:
    return Problem("out-of-space", f"{sentence(error)} There is no replica until the current sync completes.")


def session_suspended(error: str) -> Problem:
    text = f"{sentence(error)} The session is suspended until the primary reconnects."
    return Problem("protocol-error", text, "If this recurs, run `checkpointd check` on the primary.")


def up_to_date_not_stored(error: str) -> Problem:
    return Problem(
        "state-directory-failed",
        f"Cannot store whether the disks here are up to date, so the primary gets no reply. It is retried. {error}",
    )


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


# ---------------------------------------------------------------- failover


START_HANGS = Problem(
    "promotion-failed",
    "The start of the guest hangs, or this host's storage has failed. The guest is not running here.",
    "Check this host's storage and toolstack (`dmesg`, `lvs`, `xl list`).",
)


def relinquished(cause: Problem) -> Problem:
    return Problem(
        "relinquished",
        f"The guest has not run here, and is returned to its primary. {cause.message}",
        "Fix the cause before the next switchover. It would also prevent a failover.",
    )


def replica_suspect(epoch: int | None, cause: Problem) -> Problem:
    text = f"{cause.message} The replica (epoch {epoch}) may be corrupt. Automatic failover is disabled."
    return Problem("replica-suspect", text, FORCE_IF_LOST)


def secondary_vm_lost(epoch: int | None, cause: str, *, boots: bool = False) -> Problem:
    effect = "a failover boots the guest from its disks" if boots else "automatic failover is disabled"
    return Problem(
        "secondary-vm-lost",
        f"The secondary VM has ended after an output ack: {sentence(cause)} Clients may have received "
        f"output that epoch {epoch} does not include, so {effect} until the next checkpoint.",
    )


def checkpoint_outdated(lost: Problem) -> Problem:
    """Return why a failover needs an operator: the secondary VM is `lost`, and the checkpoint lacks its changes."""
    return Problem(
        lost.code,
        lost.message,
        "Only the primary's host has the guest's later changes: if possible, continue the guest there. Otherwise make "
        f"sure that it is powered off, then run {FORCE}, which discards those changes.",
    )


DISKS_KEPT = Problem(
    "disks-kept",
    "The owner has last reported that its storage does not respond, so the disks here are kept as they are. The guest "
    "is booted from them only if its primary hands it over.",
    "Run `checkpointd status` on the owner, and see `checkpointd runbook disks-kept`.",
)
CLAIM_IMPOSSIBLE = Problem("yield-impossible", "The secondary's state directory has failed, or is not tested yet.")
DISKS_HANDED_OVER = Problem("handed-over", "The primary has handed the guest over. It is being booted from its disks.")


def boot_failed(error: str) -> Problem:
    return Problem(
        "failover-epoch-lost",
        f"The guest cannot boot from its disks: {sentence(error)}",
        "Fix the cause, and boot it on this host; the secondary detects it within 10 s. It returns to its former owner "
        "if the storage there recovers first.",
    )


def vm_lost_in_promotion(cause: str, boot_error: str = "") -> Problem:
    if boot_error:
        cause = f"{sentence(cause)} Booting the guest has failed: {boot_error}"
    return Problem(
        "failover-epoch-lost",
        f"The secondary VM cannot be promoted: {sentence(cause)} The guest's memory is lost. Its disks on "
        "this host have all writes of that VM.",
        "In a cluster, the agent boots the guest. Otherwise boot it on this host; the secondary detects it within "
        "10 s. See `checkpointd runbook failover-epoch-lost`.",
    )


def promotion_failed(error: str) -> Problem:
    return Problem(
        "promotion-failed",
        f"The old guest is stopped, but starting the guest failed: {sentence(error)}",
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
        f"The guest failed over to this host in term {term} and no longer runs here. It has powered off, or "
        "was destroyed or moved.",
        "In a pair, start it on this host and protect it, unless it runs on the other host or should stay off.",
    )


# ---------------------------------------------------------------- the claim and the next record

_CHECK_STATUS = "If this persists, run `checkpointd status`, which in a cluster also checks the agent and etcd."
CLAIMED = Problem("claimed", "The claim is stored. Waiting for ownership to be confirmed.", _CHECK_STATUS)
CLAIMED_EARLIER = Problem(
    "claimed",
    "An earlier process stored a claim, and its memory replica is lost. Waiting for ownership to be confirmed.",
    _CHECK_STATUS,
)
PROMOTION_CANCELLED = Problem("promotion-cancelled", "The agent has cancelled the failover. The replica is dropped.")


def claim_failed(error: str) -> Problem:
    return Problem(
        "claim-failed",
        f"Cannot store the claim: {sentence(error)} The guest is not started here yet.",
        "Fix the cause; the claim is retried every second.",
    )


def claim_won(term: int) -> Problem:
    return Problem("claim-won", f"This host owns the guest in term {term}. The guest is being started here.")


def record_not_adopted(term: int, error: str) -> Problem:
    return Problem(
        "term-not-stored",
        f"Cannot store term {term}: {sentence(error)} The guest is not running here.",
        "Fix the cause; the write is retried every second. Do not stop the secondary.",
    )


def not_relinquished(error: str) -> Problem:
    text = f"Cannot return the guest to its primary, so its start is retried here: {sentence(error)}"
    return Problem("promotion-failed", text)


def term_ended(term: int) -> Problem:
    return Problem("term-ended", f"The guest is in term {term}. This host has no replica of it.")


ARBITER_CHANGED = Problem("term-ended", "The guest has joined or left the cluster. This host has no replica of it.")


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


def exit_awaits_arbiter(epoch: int | None, reason: Problem | None) -> Problem:
    return Problem(
        "exit-awaits-failover",
        f"Exit is delayed: the primary is unreachable, so epoch {epoch} may be the only copy of the guest. {reason}",
        f"Fix the cause, or make sure that the primary's host is powered off and run {FORCE}. {_DISCARD}",
    )


def exit_awaits_start(epoch: int | None, reason: Problem | None) -> Problem:
    return Problem(
        "exit-awaits-start",
        f"Exit is delayed: the old guest is stopped, and epoch {epoch} is the only copy. {reason}",
        f"Fix the cause; the start is retried every second. {_DISCARD}",
    )
