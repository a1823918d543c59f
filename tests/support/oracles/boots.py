"""Finds the faults that have made the boot of a cluster's guest unavoidable. Pure; times are Unix times.

One failure must never cost a protected guest its memory. So a boot needs the loss of the running guest, and a second
reason for which no replica could take its place.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from checkpointd.cluster.machine.reconciler import PEER_GRACE
from checkpointd.daemon.history import COLO_STATES, StateChange
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.units import SECOND

# s of faults that can keep a standby from replying for PEER_GRACE. Connections and processes need the rest to recover.
UNREACHABLE_FOR = PEER_GRACE / SECOND / 2


class BootCause(StrEnum):
    ALONE = "the owner had no standby"
    NO_REPLICA = "the replica was incomplete or invalidated"
    BOTH_OFF = "both hosts lost power"
    SECONDARY_KILLED = "the standby's secondary was killed"
    UNREACHABLE = "the standby was unreachable"
    TAKEOVER = "a standby without a replica lost its owner"


class Loss(Enum):
    POWER = auto()
    SECONDARY = auto()
    CONTACT = auto()  # a link of the host is cut, or its agent or secondary does not respond


@dataclass(slots=True)
class Outage:
    """A fault of one host."""

    host: str
    loss: Loss
    began: float
    ended: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """The power failure of a host that owns a guest, and has a domain of it."""

    time: float
    host: str
    term: int
    standby: str | None
    replica_since: float | None  # see replica_since()


class Event(NamedTuple):
    """A boot of the guest, or a request that it has answered."""

    time: float  # of a request: when it was first sent
    host: str


def replica_since(events: Iterable[StateChange]) -> float | None:
    """Return when the sync of the standby's valid replica began; None: there is no such replica. `events`: the history
    of one guest on its owner.
    """
    began, complete, vm_lost = 0.0, False, False
    for event in events:
        if event.role == "primary" and event.state in COLO_STATES:
            vm_lost = event.state == "vm-lost" or (vm_lost and event.before != "vm-lost")
        elif event.role == "primary" and event.state == PrimaryState.PROTECTED:
            complete = True
        elif event.state in (PrimaryState.DISCONNECTED, PrimaryState.HANDED_OVER):
            pass  # the output is blocked, so a complete replica stays valid
        elif event.role == "primary" or event.state.startswith("term "):
            began, complete, vm_lost = event.time, False, False
    return began if complete and not vm_lost else None


def cause_of(boot: Event, last: Event, crashes: Sequence[Crash], outages: Sequence[Outage]) -> BootCause | None:
    """Return why a boot was unavoidable; None: it was not. `last`: the last evidence that the guest had its previous
    memory. `crashes`: of the guest's owners; without a standby if the owner's removal of it has taken effect.
    """

    def has_lost(host: str, loss: Loss, since: float) -> bool:
        return any(each.host == host and each.loss is loss and since < each.began < boot.time for each in outages)

    def was_unreachable(hosts: set[str], since: float) -> bool:
        cuts = (each for each in outages if each.loss is Loss.CONTACT and each.host in hosts)
        return _duration(cuts, since, boot.time) >= UNREACHABLE_FOR

    crashes = [each for each in crashes if last.time < each.time < boot.time]
    if not crashes:
        lost_replica = has_lost(boot.host, Loss.POWER, last.time) or has_lost(boot.host, Loss.SECONDARY, last.time)
        lost_owner = has_lost(last.host, Loss.POWER, last.time) or was_unreachable({last.host, boot.host}, last.time)
        return BootCause.TAKEOVER if lost_replica and lost_owner and boot.host != last.host else None
    crash = max(crashes, key=lambda each: each.term)  # any other host had an obsolete domain
    if crash.standby is None:
        return BootCause.ALONE
    if crash.replica_since is None:
        return BootCause.NO_REPLICA
    if has_lost(crash.standby, Loss.POWER, crash.replica_since):
        return BootCause.BOTH_OFF
    if has_lost(crash.standby, Loss.SECONDARY, crash.replica_since):
        return BootCause.SECONDARY_KILLED
    is_unreachable = boot.host == crash.host and was_unreachable({crash.standby}, crash.time)
    return BootCause.UNREACHABLE if is_unreachable else None


def _duration(outages: Iterable[Outage], start: float, end: float) -> float:
    """Return the s between two times in which any of the outages was in effect."""
    total = 0.0
    for each in sorted(outages, key=lambda each: each.began):
        if (stop := min(each.ended, end)) > (begin := max(each.began, start)):
            total, start = total + stop - begin, stop
    return total
