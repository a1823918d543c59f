"""Plans for kills.py: which processes are killed, and at which failpoint."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import StrEnum

HOST, PRIMARY, SECONDARY = "host", "primary", "secondary"
NEW_HOST = "new-host"  # the process that hosts the guest after a failover

Victims = frozenset[str]
STALL: Victims = frozenset()  # no kill; the process at the failpoint stays stopped beyond all timeouts
ENGINE: Victims = frozenset({PRIMARY})
GUEST: Victims = frozenset({HOST})
SECONDARY_ONLY: Victims = frozenset({SECONDARY})
MACHINE: Victims = frozenset({PRIMARY, HOST})  # the loss of the primary host
DAEMONS: Victims = frozenset({PRIMARY, SECONDARY})
BOTH_COPIES: Victims = frozenset({HOST, SECONDARY})  # of the guest's memory
POWER: Victims = frozenset({HOST, PRIMARY, SECONDARY})  # power cut on both hosts: only the disks survive

ENGINE_POINTS = (
    "primary.before-pause",
    "hv.suspend",
    "hv.p2m_changes",
    "hv.harvest",
    "hv.types",
    "hv.context",
    "hv.devices",
    "hv.output_close",
    "hv.resume",
    "primary.after-pause",
    "send.frame",
    "send.end",
    "send.done",
    "primary.before-release",
    "primary.after-release",
)
SECONDARY_POINTS = (
    "secondary.frame",
    "secondary.part-complete",
    "secondary.before-ack",
    "secondary.after-ack",
    "secondary.before-commit",
    "secondary.mid-commit",
    "secondary.after-commit",
    "disk.admitted",
    "disk.journalled",
    "disk.mid-apply",
)
SAVE_POINTS = ("disk.stamp", "disk.recorded", "disk.written", "disk.done")  # hit by one request in six
# Hit by each request, so the clients start only once the guest is protected.
REQUEST_POINTS = ("host.step", "host.input-logged", "host.release", *SAVE_POINTS)
HOST_POINTS = (*REQUEST_POINTS, "host.suspended")
DISK_COPY = "disk.copy"  # in the guest's host process, during the initial sync
EPOCH_POINTS = ENGINE_POINTS + SECONDARY_POINTS + HOST_POINTS
DISK_EPOCH_POINTS = (
    "primary.before-disk-epoch",
    "hv.output_close",
    *ENGINE_POINTS[ENGINE_POINTS.index("send.frame") :],
    *(point for point in SECONDARY_POINTS if point != "secondary.mid-commit"),
    *SAVE_POINTS,
)
# Hit during pre-copy: before the first epoch, and after an engine restart.
PRECOPY_POINTS = ("primary.before-precopy", "hv.harvest", "hv.types", "send.frame", "send.end")
BEFORE_FENCE = ("secondary.before-probe", "secondary.before-fence")
# From host.before-bind on, the guest starts and keeps running even if the secondary dies.
GUEST_INDEPENDENT = ("host.before-bind", "host.started", "secondary.after-start")
TERM_STORED = (
    "secondary.after-term",
    "disk.before-open",
    "disk.after-open",
    "secondary.before-start",
    *GUEST_INDEPENDENT,
)
FAILOVER_POINTS = (*BEFORE_FENCE, "secondary.after-fence", *TERM_STORED)


class Phase(StrEnum):
    INITIAL_SYNC = "initial sync"  # no checkpoint is committed yet
    STEADY = "steady"
    MIRRORED = "mirrored"  # the same, with --mode disks
    RESYNC = "resync"  # by a second engine; the replica holds an epoch of the first
    FAILOVER = "failover"


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    phase: Phase
    victims: Victims  # killed while a process is stopped at the failpoint
    point: str = ""  # "": kill at a random time instead
    hit: int = 1
    returns: bool = True  # whether an engine that is killed alone is restarted in time
    trigger: Victims = STALL  # in the failover phase: the kills that cause the failover

    @property
    def target_role(self) -> str:
        """The process that stops at a failpoint of an epoch or a sync."""
        if self.point in (*HOST_POINTS, DISK_COPY):
            return HOST
        return SECONDARY if self.point in SECONDARY_POINTS else PRIMARY

    @property
    def victims_label(self) -> str:
        names = "+".join(sorted(self.victims)) or "none"
        if self.phase is Phase.FAILOVER:
            return names + ", engine restarted" * self.returns
        return names + ", not restarted" * (self.victims == ENGINE and not self.returns)

    def __str__(self) -> str:
        where = f"{self.point}@{self.hit}" if self.point else "a random time"
        cause = f" after {'+'.join(sorted(self.trigger))}" if self.trigger else ""
        return f"{self.phase}{cause}, {where}: {self.victims_label} (seed {self.seed})"


# Victims, and whether an engine that is killed alone is restarted.
EPOCH_KILLS = (
    (ENGINE, True),
    (GUEST, True),
    (SECONDARY_ONLY, True),
    (MACHINE, True),
    (DAEMONS, True),
    (BOTH_COPIES, True),
    (POWER, True),
    (ENGINE, False),
)
TRIGGERS = (MACHINE, GUEST, ENGINE)  # kills that cause a failover
# Failpoints at which the new host process exists.
NEW_HOST_KILLS = {
    "secondary.before-start": (frozenset({NEW_HOST}), frozenset({NEW_HOST, SECONDARY})),
    "host.before-bind": (frozenset({NEW_HOST, SECONDARY}),),
    "host.started": (frozenset({NEW_HOST, SECONDARY}),),
    "secondary.after-start": (frozenset({NEW_HOST}), frozenset({NEW_HOST, SECONDARY})),
}


def steady(point: str, victims: Victims, seed: int, *, returns: bool = True) -> Plan:
    """Return a kill under full protection. A failpoint is hit only a few times per epoch, so the chosen hit comes
    long after the first commit.
    """
    hit = random.Random(f"{seed} {point}").randint(25, 60)
    if point in REQUEST_POINTS and point not in SAVE_POINTS:
        hit *= 3
    return Plan(seed, Phase.STEADY, victims, point, hit, returns)


def mirrored(point: str, victims: Victims, seed: int, *, returns: bool = True) -> Plan:
    """Return a kill of a guest in --mode disks."""
    return replace(steady(point, victims, seed, returns=returns), phase=Phase.MIRRORED)


def during_failover(point: str, trigger: Victims, victims: Victims, seed: int, *, returns: bool = False) -> Plan:
    """Return a kill during the failover that the kills of `trigger` cause."""
    return Plan(seed, Phase.FAILOVER, victims, point, returns=returns, trigger=trigger)


def matrix(seed: int, each: int) -> list[Plan]:
    """Return at least `each` kills for every failpoint of every phase, spread over all victim sets, plus stalls."""
    plans = []
    for point in EPOCH_POINTS:
        for n in range(each):
            victims, returns = EPOCH_KILLS[n % len(EPOCH_KILLS)]
            plans.append(steady(point, victims, seed + n, returns=returns))
        plans.append(steady(point, STALL, seed))
    for point in DISK_EPOCH_POINTS:
        plans += [mirrored(point, MACHINE if n % 2 else GUEST, seed + n) for n in range(min(each, 2))]
    for phase, points in ((Phase.INITIAL_SYNC, (*PRECOPY_POINTS, DISK_COPY)), (Phase.RESYNC, PRECOPY_POINTS)):
        for point in points:
            for n in range(each):
                victims, returns = EPOCH_KILLS[n % len(EPOCH_KILLS)]
                plans.append(Plan(seed + n, phase, victims, point, returns=returns))
    for point in FAILOVER_POINTS:
        kills = [(trigger, SECONDARY_ONLY) for trigger in TRIGGERS]
        for victims in NEW_HOST_KILLS.get(point, ()):
            kills += [(MACHINE, victims), (ENGINE, victims)]
        plans += [during_failover(point, *kills[n % len(kills)], seed + n) for n in range(each)]
        plans += [during_failover(point, trigger, STALL, seed) for trigger in TRIGGERS]
        if point in BEFORE_FENCE:
            plans.append(during_failover(point, ENGINE, STALL, seed, returns=True))
    return plans


def random_kills(seed: int, count: int) -> list[Plan]:
    """Return kills of random victim sets at random times during protection."""
    rng = random.Random(f"{seed} moments")
    plans = []
    for n in range(count):
        victims, returns = rng.choice(EPOCH_KILLS)
        plans.append(Plan(seed + n, Phase.STEADY, victims, returns=returns))
    return plans
