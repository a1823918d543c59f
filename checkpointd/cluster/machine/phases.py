"""The phases of a guest on one host. A phase is derived in each step, and never stored. Pure."""

from __future__ import annotations

from enum import Enum, auto

from checkpointd.cluster.reports import DomainState, GuestReport, ReplicaState, StoredRecord
from checkpointd.ha.schema import Desired, GuestSpec
from checkpointd.ha.term import BEFORE_BOOT, TermRecord


class Phase(Enum):
    ADOPTING = auto()  # etcd has a later record than this host has stored
    NO_ROLE = auto()  # this host is neither the owner nor the standby
    # The standby:
    STANDBY = auto()  # its secondary has a replica, or is receiving one
    WITHOUT_REPLICA = auto()  # its disks may still be up to date
    CLAIMED = auto()  # its claim is stored, and etcd has not decided yet
    SECOND_COPY = auto()  # it has the final disks of a stopped guest
    # The owner:
    RESTORED = auto()  # its stored state may be from a backup
    PROMOTING = auto()  # its claim has won, and the guest can still be relinquished
    STARTING = auto()  # its secondary is past that point, and is about to run the guest
    STOPPED = auto()  # the term permits no boot
    STOPPED_WITH_DOMAIN = auto()  # but a domain has appeared
    LEAVING = auto()  # the guest is to leave the cluster
    RUNNING = auto()  # or it is paused
    REBOOTING = auto()  # the domain has shut down and still exists, or its state is unknown
    ENDING = auto()  # the domain is gone, and its engine is not
    DOWN = auto()  # both are gone


def phase_of(record: TermRecord, spec: GuestSpec, local: GuestReport) -> Phase:
    """Return the guest's phase on the host that reports `local`. `record` is the one that is in effect there."""
    stored = local.stored
    if stored is None or stored.record != record:
        return Phase.ADOPTING
    if stored.is_owner:
        return _owner_phase(record, spec, local)
    return _standby_phase(stored, local) if stored.is_standby else Phase.NO_ROLE


def _standby_phase(stored: StoredRecord, local: GuestReport) -> Phase:
    if stored.record.is_stopped:
        return Phase.SECOND_COPY
    if stored.has_claim:
        return Phase.CLAIMED
    return Phase.STANDBY if local.replica else Phase.WITHOUT_REPLICA


def _owner_phase(record: TermRecord, spec: GuestSpec, local: GuestReport) -> Phase:
    domain, replica = local.domain, local.replica
    if local.restored:
        return Phase.RESTORED
    if local.never_ran and record.cause not in BEFORE_BOOT:
        return Phase.PROMOTING
    if replica and replica.state is ReplicaState.PROMOTING and replica.term == record.term:
        return Phase.STARTING
    if spec.desired is Desired.UNMANAGED:
        return Phase.LEAVING
    if record.is_stopped:
        return Phase.STOPPED if domain in (DomainState.ABSENT, DomainState.UNKNOWN) else Phase.STOPPED_WITH_DOMAIN
    if domain is DomainState.ABSENT:
        return Phase.ENDING if local.engine else Phase.DOWN
    return Phase.RUNNING if domain in (DomainState.RUNNING, DomainState.PAUSED) else Phase.REBOOTING
