"""The rules by which evidence about a guest becomes its state (docs/design/health.md). Pure.

`protected` means that the guest serves now, and would survive the loss of either host now. `mirrored` needs the same
evidence, but the loss of the owner would cost a reboot. Each piece of evidence yields a verdict, and the worst one is
the result. GuestStatus.verdict applies this to one daemon, and cluster/summary.py adds the agents.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, Literal, TypeAlias

from checkpointd.daemon.states import GuestState
from checkpointd.util.fitness import Fitness, Resource
from checkpointd.util.problem import Problem

Verdict: TypeAlias = tuple[GuestState, Problem | None]  # the state of a guest, and why it is in that state

# The problems that a daemon derives from its peer's heartbeats. The peer's own status has the cause.
STANDBY_NOT_READY: Final = Problem(
    "standby-not-ready", "The standby has not confirmed that it could fail over.", "Run `checkpointd status` there."
)
OWNER_NOT_READY: Final = Problem(
    "owner-not-ready",
    "The owner has not confirmed that the guest serves and is protected.",
    "Run `checkpointd status` there.",
)
MEMORY_MISSING: Final = Problem(
    "memory-sync",
    "The standby has only the guest's disks, so a failover would reboot the guest.",
    "`checkpointd status` on the owner shows why.",
)
# Only a note: the guest stays protected.
STANDBY_SLOW: Final = Problem(
    "standby-slow",
    "The standby keeps acknowledging checkpoints late, which stalls the guest's clients.",
    "Check the load of both hosts, the standby's storage, and the replication link.",
)


def worst(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the verdict with the worst guest state. Among equals, prefer the first one that names a problem."""
    return min(verdicts, key=lambda verdict: (list(GuestState).index(verdict[0]), verdict[1] is None))


def combined_verdict(primary: Verdict, replica: Verdict) -> Verdict:
    """Return the worse of the primary's and the secondary's verdicts on a guest, each a (guest state, problem). One
    that only reports the peer as not ready is ignored, because the peer's own verdict is available. If both report
    that, neither names the level. If both report `mirrored`, the primary's counts, because it has the cause.
    """
    if primary[0] is replica[0] is GuestState.MIRRORED:
        return primary
    indirect = STANDBY_NOT_READY.code, OWNER_NOT_READY.code
    direct = [each for each in (primary, replica) if not (each[1] and each[1].code in indirect)]
    return worst(direct or [replica])


def fitness_verdicts(role: Literal["owner", "standby"], fitness: Fitness) -> Iterator[Verdict]:
    """Yield a verdict (guest state, problem) for each resource in a host's `fitness` that has failed or lacks evidence.
    `role` is that host's role for the guest.
    """
    for resource, evidence in fitness.by_resource().items():
        if evidence.ok:
            continue
        problem = evidence.problem or Problem(
            "no-evidence",
            f"There is no recent evidence that the {resource.replace('-', ' ')} works.",
            "If this lasts, run `checkpointd status` there.",
        )
        if not evidence.failed:
            state = GuestState.UNKNOWN
        elif role == "owner" and resource is not Resource.STATE_DIRECTORY:
            state = GuestState.BLOCKED
        else:
            state = GuestState.UNPROTECTED
        yield state, replace(problem, message=f"On the {role}: {problem.message}")
