"""Finds the faults that have made the boot of a cluster's guest unavoidable. Pure; times are Unix times.

One failure must never cost a protected guest its memory. So a boot needs the loss of the running guest, and a second
reason for which no replica could take its place. That the owner has dropped a replica is no such reason by itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from checkpointd.cluster.machine.limits import PEER_GRACE
from checkpointd.daemon.history import COLO_STATES, StateChange
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.units import SECOND

# s of faults that can keep a standby from replying for PEER_GRACE. Connections and processes need the rest to recover.
UNREACHABLE_FOR = PEER_GRACE / SECOND / 2
CLIENT_WAIT = 0.5  # s for which a request must have waited before its owner may drop the replica; five epochs


class BootCause(StrEnum):
    ALONE = "the owner had no standby"
    NO_REPLICA = "the replica was incomplete or invalidated"
    CLIENT_WAITED = "the replica was invalidated for a waiting client"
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


class Replica(NamedTuple):
    """The last complete replica in an owner's history."""

    since: float  # the start of its sync
    until: float = math.inf  # it lacks the effect of any request that was sent after this, and was answered
    dropped: float = math.inf  # when the owner began to invalidate it, or began another term


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """The power failure of a host that owns a guest, and has a domain of it."""

    time: float
    host: str
    term: int
    standby: str | None
    replica: Replica | None

    @property
    def is_protected(self) -> bool:
        return is_valid(self.replica)


class Event(NamedTuple):
    """A boot of the guest, or a request that it has answered."""

    time: float  # of a request: when it was first sent
    host: str


def last_replica(events: Iterable[StateChange]) -> Replica | None:
    """Return None if no sync has completed. `events`: the history of one guest on its owner."""
    began, replica, vm_lost = 0.0, None, False
    for event in events:
        is_primary = event.role == "primary"
        if is_primary and event.state in COLO_STATES:
            vm_lost = event.state == "vm-lost" or (vm_lost and event.before != "vm-lost")
        elif is_primary and event.state == PrimaryState.PROTECTED:
            replica = Replica(began)
        elif event.state in (PrimaryState.DISCONNECTED, PrimaryState.HANDED_OVER):
            pass  # the output is blocked, so a complete replica stays valid
        elif is_primary or event.state.startswith("term "):
            if replica:
                keeps = event.state in (PrimaryState.CONNECTING, PrimaryState.SYNCING)
                until = min(replica.until, replica.since if vm_lost else event.time)
                replica = Replica(replica.since, until, min(replica.dropped, math.inf if keeps else event.time))
            began, vm_lost = event.time, False
    # In COLO mode, output leaves without a checkpoint. Only the secondary VM had its effect.
    return replica._replace(until=replica.since) if replica and vm_lost else replica


def is_valid(replica: Replica | None) -> bool:
    """Return whether the history alone shows that no output has left without this replica."""
    return replica is not None and replica.until == math.inf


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
    if (replica := crash.replica) is None or last.time > replica.until:  # the guest has replied without a replica
        return BootCause.NO_REPLICA if crash.standby else BootCause.ALONE
    dropped = replica.dropped if crash.standby else min(replica.dropped, crash.time)
    if last.time + CLIENT_WAIT <= dropped <= crash.time:  # the client sends each request after the last reply
        return BootCause.CLIENT_WAITED
    if crash.standby is None:
        return None
    if has_lost(crash.standby, Loss.POWER, replica.since):
        return BootCause.BOTH_OFF
    if has_lost(crash.standby, Loss.SECONDARY, replica.since):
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
