"""The reasons and alarms of the standby's arbiters. The codes appear in `checkpointd status --json`."""

from __future__ import annotations

from checkpointd.util.problem import Problem, sentence

FORCE = "`checkpointd failover GUEST --force`"
FORCE_IF_LOST = f"If the primary's host is lost, make sure that it is powered off, then run {FORCE}."
_START_ENGINE = "Start `checkpointd primary` for the guest on that host."

PROBING = Problem(
    "probing",
    "No heartbeat from the primary within --peer-timeout. The secondary checks the primary's host, and attempts a "
    "failover if it is lost.",
)
ENGINE_RESTART_TIMEOUT = Problem(
    "engine-restart-timeout", "The engine was not restarted within --engine-restart-timeout. A failover is attempted."
)
NEIGHBOURS_REACHABLE = Problem(
    "engine-unreachable",
    "The guest's engine is unreachable. Its host is not fenced, because engines of other guests there are reachable.",
    f"Check whether the guest runs there. If it does not, run {FORCE} here.",
)
FENCE_WITHHELD = Problem(
    "fence-withheld",
    "The guest has no engine and does not run. Its host is not fenced, because other protected guests run there.",
    "Run `checkpointd recover GUEST --force` on that host, then start the guest's primary.",
)
OVERRIDE_EXPIRED = Problem(
    "override-expired",
    "A forced failover could not be stored in time, and has expired. The guest is not started here.",
    f"Repair the storage of the state directory and of the guest's volumes. {FORCE_IF_LOST}",
)
HANDED_OVER = Problem("handed-over", "The primary has handed the guest over. The guest is being started here.")
HANDOVER_WITHOUT_REPLICA = Problem("no-replica", "It has no replica of the last epoch.")
HANDOVER_UNDECIDED = Problem(
    "handover-undecided",
    "Its ownership record does not rule out that the guest has run there.",
    "Run `checkpointd status` on the secondary.",
)


def engine_lost(detail: str, *, has_replica: bool = True) -> Problem:
    effect = "The guest is not protected." if has_replica else "No epoch is committed. Failover is not possible."
    return Problem("engine-lost", f"The engine is lost, but its host is up: {sentence(detail)} {effect}", _START_ENGINE)


def fencing(detail: str) -> Problem:
    return Problem(
        "fencing",
        f"The primary is considered lost: {sentence(detail)} The secondary attempts to fence it and fail over.",
    )


def fenced(proof: str) -> Problem:
    return Problem("fenced", f"Fencing is complete: {sentence(proof)} The guest is being started here.")


def fenced_after_end(proof: str) -> Problem:
    return Problem(
        "fenced-after-end",
        f"The replica was dropped, but a fence in progress still stopped the host: {sentence(proof)}",
        "Power that host on again, and check its guests.",
    )


def not_fenced(error: str) -> Problem:
    text = f"The primary is not fenced: {sentence(error)} The guest is not started here."
    return Problem(
        "fence-failed", text, "Fencing is retried. If it keeps failing, see `checkpointd runbook peer-lost`."
    )


def replica_stale(epoch: int | None, ahead_ns: int) -> Problem:
    return Problem(
        "replica-stale",
        f"The primary is unreachable, and the guest may have run there for {ahead_ns // 1_000_000_000} s or more after "
        f"the replica's epoch {epoch}. Automatic failover is disabled.",
        FORCE_IF_LOST,
    )


# ---------------------------------------------------------------- in a cluster

OWNER_UNREACHABLE = Problem(
    "owner-unreachable",
    "No heartbeat from the primary within --peer-timeout. The agent starts a failover if etcd has quorum.",
    "If this persists, check the agent and etcd with `checkpointd status`.",
)
CLAIMING = Problem("claiming", "Acknowledgements have stopped. The disks and the claim are being stored.")
