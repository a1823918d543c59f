"""The reasons for which the reconciler cannot run, protect or move a guest."""

from __future__ import annotations

import shlex
from typing import Final

from checkpointd.ha.term import TermRecord
from checkpointd.util.errors import BUG_HINT
from checkpointd.util.problem import Problem

NO_QUORUM: Final = Problem(
    "no-quorum",
    "etcd is unreachable or accepts no writes, so the guest's owner and standby cannot change.",
    "Restore a majority of the etcd members. The agent then continues automatically.",
)
ETCD_UNRESPONSIVE: Final = Problem(
    "no-quorum",
    "The agent has no recent reply from etcd.",
    "If this lasts, check etcd and the agent's state directory.",
)
AGENT_HUNG: Final = Problem(
    "agent-unreachable", "The agent is starting or hangs.", "If this lasts, run `systemctl restart checkpointd` there."
)
STANDBY_UNRESPONSIVE: Final = Problem("agent-unreachable", "Its agent or its secondary does not respond.")
SECONDARY_DOWN: Final = Problem(
    "secondary-failed",
    "The secondary does not respond, or has other settings than the cluster. The host cannot become a standby.",
    "See the agent's log there: `journalctl -u checkpointd`.",
)
ORIGINAL_RUNNING: Final = Problem(
    "host-cloned",
    "Another machine with the owner's key is replicating the guest, so it is not booted.",
    "Power the clone off. See `checkpointd runbook host-cloned`.",
)
NOT_A_MEMBER: Final = Problem(
    "not-a-member",
    "This host was removed from the cluster, so it changes no guest's owner or standby.",
    "Run `checkpointd cluster join` here.",
)
PEER_AHEAD: Final = Problem(
    "peer-ahead",
    "Another host has a later record of the guest than etcd has returned, so its owner and standby are not changed.",
    "If this persists, run `checkpointd cluster rebuild`.",
)
REPLICA_KEPT: Final = Problem(
    "replica-kept",
    "The owner may be unable to run the guest, so its standby keeps the replica and can take over.",
    "If this persists, see `checkpointd runbook replica-kept`.",
)
AWAITING_FAILOVER: Final = Problem(
    "awaiting-failover", "The guest does not run on its owner. It is not booted yet, because its standby may take over."
)
START_BLOCKED: Final = Problem(
    "promotion-failed",
    "The guest's start hangs on its new owner, or that host's storage has failed. No other host can take it back yet.",
    "Repair that storage, or start the former owner with working volumes.",
)
SYNC_QUEUED: Final = Problem("sync-queued", "The guest waits until other guests' standbys are prepared.")
PAUSED: Final = Problem(
    "guest-paused", "The guest was paused by an operator, so it is not protected.", "Run `xl unpause` on its host."
)
MOVE_QUEUED: Final = Problem("move-queued", "The move waits until another guest is protected again.")


def unsafe_action(action: str, rule: str) -> Problem:
    return Problem("internal-error", f"Internal error: {action} is not executed, because {rule}.", BUG_HINT)


def drain_blocked(refusal: Problem | None) -> Problem:
    """Return the problem of a guest that cannot leave its drained owner. `refusal` is why the last attempt has failed,
    or None if no host could be asked.
    """
    return _drain_blocked("The guest cannot leave its drained host, because no other host is available.", refusal)


def standby_drained(host: str, refusal: Problem | None) -> Problem:
    """Return the problem of a guest whose drained standby `host` cannot be replaced. `refusal` is why the last
    candidate has failed, or None if no host could be asked.
    """
    return _drain_blocked(f"The standby {host} is drained, and stays until another host can replace it.", refusal)


def _drain_blocked(message: str, refusal: Problem | None) -> Problem:
    if refusal is None:
        return Problem("drain-blocked", message, "Start or undrain another host.")
    return Problem("drain-blocked", f"{message} {refusal.message}", refusal.hint)


def learner_sync(host: str) -> Problem:
    return Problem("learner-sync", f"The disks are being copied to {host}, which then becomes the standby.")


def awaiting_host(host: str, other: str) -> Problem:
    return Problem("awaiting-host", f"Waiting for {host} to return, because a sync to {other} would take much longer.")


def etcd_restored(name: str, adopted: TermRecord, found: TermRecord | None) -> Problem:
    """Return the problem that freezes the cluster when etcd has lost the `adopted` record of the guest `name`. `found`
    is the record that etcd has instead, if any.
    """
    what = "no record" if found is None else f"a different record, of term {found.term},"
    return Problem(
        "etcd-restored",
        f"etcd has {what} for {name}, which has already reached term {adopted.term}. etcd was probably restored from a "
        "backup. Running guests continue, and no failover is possible.",
        "Run `checkpointd cluster rebuild`.",
    )


def forced(name: str) -> Problem:
    return Problem(
        "forced",
        f"An operator has forced {name} to run on this host without etcd. It stays unprotected until etcd has "
        "that term.",
        "Restore etcd's quorum. If this then persists, see `checkpointd runbook forced`.",
    )


def stale_state(name: str, term: int) -> Problem:
    return Problem(
        "stale-state",
        f"etcd names this host as the owner of {name} in term {term}, but the ownership record here is older, restored "
        "or missing. The disks may be stale, so the guest is neither started nor protected.",
        f"Run `checkpointd failover {shlex.quote(name)} --force` on the host that has the current disks.",
    )


def older_copy(host: str) -> Problem:
    return Problem(
        "split-brain",
        f"The owner's disks were rolled back, and {host} has later writes, so the guest is not booted.",
        "Choose the copy to keep. See `checkpointd runbook split-brain`.",
    )


def crash_loop(crashes: int, delay_s: int) -> Problem:
    return Problem(
        "guest-crashed",
        f"The guest has crashed {crashes} times, so its next boot is delayed by {delay_s} s.",
        "See `checkpointd runbook guest-crashed`.",
    )


def no_standby(refusal: Problem | None) -> Problem:
    """Return the problem of a guest without a standby. `refusal` is why the last candidate has failed, if any has."""
    if refusal is None:
        return Problem("no-standby", "No other host is ready to be the standby.")
    return Problem("no-standby", refusal.message, refusal.hint)


def standby_refused(host: str, refusal: Problem) -> Problem:
    return Problem(refusal.code, f"{host} cannot be the standby. {refusal.message}", refusal.hint)


def standby_lost(host: str) -> Problem:
    return Problem("standby-lost", f"The secondary on {host} is unreachable, or does not accept the guest.")


def with_cause(problem: Problem, cause: Problem | None) -> Problem:
    """Return `problem` with the message of `cause` appended. The hint of `cause` is omitted: it is meant for a pair."""
    return Problem(problem.code, f"{problem.message} {cause.message}", problem.hint) if cause else problem


def copy_unverified(host: str) -> Problem:
    return Problem("volume-unverified", f"{host} has received the disks, and cannot verify them.", "Check its storage.")


def standby_replaced(host: str, fault: Problem) -> Problem:
    return Problem(fault.code, f"{host} is being replaced as the standby. {fault.message}", fault.hint)


def engine_failed(host: str) -> Problem:
    return Problem(
        "engine-failed", f"The primary has exited while it replicated to {host}.", "See its log on the guest's host."
    )


def action_overdue(doing: str) -> Problem:
    """Return the problem of a guest whose action takes too long. `doing` is a clause such as "starting its primary"."""
    return Problem(
        "action-overdue",
        f"The agent is still {doing}, and does nothing else for the guest meanwhile.",
        "If this lasts, see `checkpointd runbook action-overdue`.",
    )


def switchover_failed(cause: Problem) -> Problem:
    return Problem("switchover-failed", f"The switchover has failed, and the guest stays. {cause.message}", cause.hint)


def start_failed(cause: Problem | None) -> Problem:
    return Problem("start-failed", f"Its last start has failed. {cause or 'See `checkpointd history`.'}")


def boot_failed(cause: Problem) -> Problem:
    return Problem("start-failed", f"The guest does not boot here, so it is being moved. {cause.message}", cause.hint)


def change_failed(cause: Problem) -> Problem:
    return Problem("change-failed", f"The boot with the new definition has failed. {cause.message}", cause.hint)


def target_unavailable(host: str) -> Problem:
    return Problem("target-unavailable", f"{host} is down, unfit, too slow, drained or not in the cluster.")


CPU_DIFFERS: Final = Problem("cpu-features-missing", "The guest uses CPU features that the other host does not have.")
CHANGE_AFTER_MOVE: Final = Problem(
    "change-failed", "The guest has left the host that has the disks of its new definition.", "Repeat the command."
)
SHUTDOWN_TIMEOUT: Final = Problem(
    "shutdown-failed",
    "The guest has not shut down in time, so the request was cancelled.",
    "Check its console. `checkpointd stop --force` destroys it.",
)
SHUTDOWN_PAUSED: Final = Problem(
    "shutdown-failed", "The guest is paused, so it cannot shut down.", "Unpause it, or use `checkpointd stop --force`."
)
PREPARATION_ABANDONED: Final = Problem("standby-lost", "It had not replied yet when the guest's replication failed.")
NOT_RUNNING: Final = Problem("not-running", "The guest is not running.")
NOT_TAKEN_OVER: Final = Problem(
    "not-taken-over", "The standby has not started the guest.", "See the log of its secondary."
)
