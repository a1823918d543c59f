"""Chooses the arbiter of a guest in the secondary."""

from __future__ import annotations

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import StandbyArbiter
from checkpointd.ha.standby.cluster import ClusterStandbyArbiter
from checkpointd.ha.standby.pair import PairStandbyArbiter
from checkpointd.util.domain_info import ArbiterKind


def arbiter_of(record: Ownership) -> type[StandbyArbiter]:
    """Return the class of the arbiter that the guest's record names."""
    return ClusterStandbyArbiter if record.arbiter is ArbiterKind.CLUSTER else PairStandbyArbiter


def may_become_up_to_date(record: Ownership) -> bool:
    """Return whether this host is a cluster's standby, and so may record at any time that its disks are up to date.

    That means that they have every confirmed write, and that the guest may boot from them.
    """
    return record.is_standby and arbiter_of(record).boots_from_disks
