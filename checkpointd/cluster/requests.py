"""The requests to an agent's port. This continues the table of daemon/requests.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from checkpointd.cluster.schema import ClusterState, GuestSpec, Host
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.requests import Request
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.problem import Problem

WAKE_TIMEOUT: Final = 0.5  # s; an agent that misses the wake-up polls etcd
PREPARE_TIMEOUT: Final = 60.0  # s to check a guest and create its volumes
TOOLSTACK_TIMEOUT: Final = 120.0  # s for a request that runs the toolstack or LVM


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class PairState:
    """The reply to ReadPairState."""

    term: int = 0  # the cluster's first term must be higher
    managed: bool = False  # this host has not completed an earlier `unprotect`
    obstacle: Problem | None = None  # why the cluster cannot take this host for the guest's only owner


@dataclass(frozen=True)
class Report(Request[Any]):
    """Return the HostReport as JSON values, from which its digest is computed. None: that digest is `known`."""

    known: str = ""


@dataclass(frozen=True)
class Wake(Request[None]):
    """Read etcd and the caller's report now."""

    caller: str = ""  # the ID of the agent whose report has changed; "": a command has changed etcd
    timeout = WAKE_TIMEOUT


@dataclass(frozen=True)
class DaemonStatuses(Request[dict[str, list[Any]]]):
    """Return under "daemons" the reply to Status of each daemon that responds."""


@dataclass(frozen=True)
class History(Request[list[StateChange]]):
    """Return the host's events, oldest first."""

    guest: str | None = None  # only those of this name or UUID


@dataclass(frozen=True)
class CachedState(Request[ClusterState | None]):
    """Return the agent's copy of etcd."""


@dataclass(frozen=True)
class PrepareStandby(Request[Problem | None]):
    """Check that the host can be the guest's standby, and create its volumes. Return why it cannot."""

    spec: GuestSpec
    owner: Host
    overwrite: bool = False
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class DescribeGuest(Request[DomainInfo]):
    """Describe a guest that runs on the host."""

    name: str  # or its UUID or domain ID
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class CheckColo(Request[Problem | None]):
    """Return why the host cannot protect the guest in COLO mode."""

    info: DomainInfo
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class ReadPairState(Request[PairState]):
    """Describe the host's record of a guest that is about to join the cluster."""

    uuid: str
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PurgeVolumes(Request[list[str]]):
    """Remove the volumes of the guest's replica, and return their paths."""

    uuid: str
    timeout = TOOLSTACK_TIMEOUT
