"""The record in etcd that names a guest's owner and standby, and one host's durable copy of it. Pure.

Each change of the record is a compare-and-swap that raises the term by one. No lease and no clock is involved: a
standby that stops acknowledging has blocked the owner's output, so it only has to be impossible that the owner unblocks
its output *and* the standby starts the guest. Each needs a compare-and-swap from the same record, and only one of them
succeeds.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import TypeAlias

from checkpointd.util.codec import serializable

HostId: TypeAlias = str  # see host_id()


def host_id(public_key: str) -> HostId:
    """Return the ID of the host with this CURVE key (Z85). A reinstalled host has a new key, and so is a new host."""
    return hashlib.sha256(public_key.encode()).hexdigest()[:16]


class Cause(StrEnum):
    """Why a term has begun. (A, B) is a record with the owner A and the standby B."""

    PROTECT = "protect"  # `checkpointd protect` has added the guest to the cluster: (A, none)
    STANDBY = "standby"  # the owner has chosen another standby, or none: (A, x) to (A, y)
    BOOT = "boot"  # the owner boots the guest from its disks: (A, x) to (A, none)
    FAILOVER = "failover"  # the standby has lost contact with the owner: (A, B) to (B, none)
    SWITCHOVER = "switchover"  # the owner has handed the guest over: (A, B) to (B, none)
    RELINQUISH = "relinquish"  # the new owner could not start the guest, and has never run it: (B, none) to (A, none)
    FORCED = "forced"  # an operator's override


@serializable
@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """Which host may run a guest in one term, and which may fail over."""

    term: int
    owner: HostId
    standby: HostId | None
    cause: Cause
    previous: HostId | None = None  # after a failover or switchover: the former owner, to which it can be relinquished

    def next(self, owner: HostId, standby: HostId | None, cause: Cause) -> ClusterRecord:
        """Return a successor of this record."""
        return ClusterRecord(self.term + 1, owner, standby, cause)


@serializable
@dataclass(frozen=True, slots=True)
class StoredRecord:
    """The part of a host's ownership record (ownership.py) that exists only for a guest of the cluster."""

    host: HostId  # this host
    record: ClusterRecord  # the last one that this host has adopted
    # The highest term for which this host may have sent a compare-and-swap. Stored before it is sent, because one that
    # has timed out can still be applied. On the standby, a term above `record.term` is its *claim*: the secondary then
    # sends no ack and no other reply to the owner, until a later record is adopted.
    intent: int = 0

    @property
    def is_owner(self) -> bool:
        return self.record.owner == self.host

    @property
    def is_standby(self) -> bool:
        return self.record.standby == self.host

    @property
    def has_claim(self) -> bool:
        return self.is_standby and self.intent > self.record.term
