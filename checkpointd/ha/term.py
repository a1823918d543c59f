"""The record that names a guest's owner and standby in one term. Pure.

An *arbiter* decides the next record, and each host adopts it into its ownership record (ownership.py). No lease and no
clock is involved: a standby that stops acknowledging has blocked the owner's output, so it only has to be impossible
that the owner unblocks its output *and* the standby starts the guest. In a cluster, each needs a compare-and-swap in
etcd from the same record, and only one succeeds. In a pair, the proof is a fence or a handover.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, TypeAlias

from checkpointd.util.codec import serializable

# In a cluster, a host_id(). The record of a pair never leaves its host, and names the other one by its address, as a
# fence does. A key would not do there: it can be replaced or missing, and on loopback both roles have the same one.
HostId: TypeAlias = str
THIS_HOST: Final[HostId] = "this host"  # until the guest joins a cluster
UNKNOWN_HOST: Final[HostId] = "another host"  # a peer that has not connected yet


def host_id(public_key: str) -> HostId:
    """Return the ID of the host with this CURVE key (Z85). A reinstalled host has a new key, and so is a new host."""
    return hashlib.sha256(public_key.encode()).hexdigest()[:16]


class Cause(StrEnum):
    """Why a term has begun. (A, B) is a record with the owner A and the standby B."""

    PROTECT = "protect"  # the guest is protected for the first time, or was added to the cluster
    STANDBY = "standby"  # the owner has chosen another standby, or none: (A, x) to (A, y)
    BOOT = "boot"  # the owner boots the guest from its disks: (A, x) to (A, none)
    FAILOVER = "failover"  # the standby has lost contact with the owner: (A, B) to (B, none)
    SWITCHOVER = "switchover"  # the owner has handed the guest over: (A, B) to (B, none)
    RELINQUISH = "relinquish"  # the new owner could not start the guest, and has never run it: (B, none) to (A, none)
    STOP = "stop"  # the guest is off, and no host may boot it: (A, x) to (A, y), or (A, B) to (B, A)
    FORCED = "forced"  # an operator's override


# The causes of terms that begin without a domain. In them only the start gate begins a generation (ownership.py).
BEFORE_BOOT: Final = (Cause.BOOT, Cause.STOP)
PROMOTIONS: Final = (Cause.FAILOVER, Cause.SWITCHOVER)  # those of terms in which the standby has become the owner


@serializable
@dataclass(frozen=True, slots=True)
class TermRecord:
    """Which host may run a guest in one term, and which may fail over."""

    term: int
    owner: HostId
    standby: HostId | None
    cause: Cause
    # The former owner, to which the guest can be relinquished: in the term of a failover or switchover, and in each
    # later one without a standby that begins before the guest has run on the new owner.
    previous: HostId | None = None
    # In those later terms, the last generation of `previous`. Otherwise, if the guest is stopped, the generation of
    # which the hosts in this record have all writes (ownership.py).
    generation: str = ""

    @property
    def is_stopped(self) -> bool:
        """Whether the guest is stopped, so that a boot needs a new term. The standby then has only the final disks."""
        return self.cause is Cause.STOP

    def next(self, owner: HostId, standby: HostId | None, cause: Cause) -> TermRecord:
        """Return the record of the next term, with this owner, standby and cause."""
        return TermRecord(self.term + 1, owner, standby, cause)
