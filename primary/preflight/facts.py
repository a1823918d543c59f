"""The inputs of the preflight checks: plain values, so that the checks can be tested without a host."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.hypervisor.base import Capacity
from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.util.check_result import CheckResult
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import CheckReply


@dataclass(frozen=True, slots=True)
class PeerFacts:
    """The secondary's reply to a CheckRequest, and what was measured while querying it."""

    reply: CheckReply
    clock_ahead_ns: int  # how far its wall clock is ahead of ours
    bulk_problem: Problem | None = None
    shared_link: Problem | None = None  # this host's guests share the replication link
    link_problems: tuple[Problem, ...] = ()  # of its other addresses


@dataclass(frozen=True, slots=True)
class PrimaryConfig:
    """The options of `checkpointd primary` that the checks depend on. Sizes are in bytes."""

    buffer_memory: int | None  # None: the default
    mapping_budget: int | None  # None: the default
    secondary: str  # its address; "": the cluster has not chosen one
    has_peer_fence: bool = False
    peer_fence_problem: Problem | None = None  # why fencing the secondary's host would fail
    colo: bool = False  # --mode colo
    mode: str | None = None  # --mode, or else that of the guest's running primary
    host_memory: int = 0  # on which the default sizes depend


@dataclass(frozen=True, slots=True)
class Facts:
    """All inputs of one preflight. An unavailable fact is replaced by its error, which `primary` would also raise."""

    config: PrimaryConfig
    release: str  # of checkpointd
    host: tuple[CheckResult, ...] = ()  # the backend's checks of this host
    native_error: CheckpointdError | None = None
    domain: DomainFacts | CheckpointdError | None = None  # None: the hypervisor is unavailable
    colo_problem: Problem | None = None  # why the guest cannot have a secondary VM
    host_only: Problem | None = None  # the guest has a routed vif, or a bridge without an uplink on this host
    capacity: Capacity | CheckpointdError | None = None  # of this host
    keys_error: CheckpointdError | None = None
    peer: PeerFacts | CheckpointdError | None = None  # None: the secondary was not queried
    needs_fence: bool = True  # the guest's arbiter needs a fence for a failover
    no_secondary: Problem | None = None  # why there is no reply, if that is no error
