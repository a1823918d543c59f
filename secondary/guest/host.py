"""The interfaces through which a guest's driver uses the daemon: the host's resources, and the table of guests."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.fitness_monitor import EvidenceSource
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.sync_queue import SyncQueue
from checkpointd.ha.fencing.base import Fence
from checkpointd.ha.ownership import Lineage
from checkpointd.hypervisor.base import Hypervisor
from checkpointd.secondary.colo.time_shares import TimeShares
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.admission import LocalDomains
from checkpointd.secondary.guest.agent_contact import AgentContact
from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.secondary.guest.record_writer import RecordWriter
from checkpointd.secondary.receive.budget import ReceiveBuffer
from checkpointd.secondary.replica.retention import Retentions
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.problem import Problem
from checkpointd.wire.server import ReplicationServer


@dataclass(frozen=True, slots=True)
class Host:
    """The resources that the drivers of all guests share."""

    options: SecondaryOptions
    timeouts: PeerTimeouts
    hypervisor: Hypervisor
    domains: LocalDomains
    readiness: ReadinessCheck
    retentions: Retentions
    agent: AgentContact
    records: RecordWriter
    state_directory: EvidenceSource
    server: ReplicationServer
    buffer: ReceiveBuffer
    shares: TimeShares
    syncs: SyncQueue
    make_fence: Callable[[DomainInfo, str], Fence]  # (guest, primary's address)
    identity: HostIdentity  # of this process
    clock: Clock


class Guests(Protocol):
    """The methods of the secondary's table of all guests that one guest's driver may call, on the server thread."""

    def isolating(self, uuid: str) -> AbstractContextManager[None]: ...
    def publish(self, uuid: str) -> None: ...
    def report_change(self, change: StateChange) -> None: ...
    def neighbours(self, uuid: str, host: HostIdentity) -> list[PeerLiveness]: ...
    def serves_others(self, uuid: str) -> bool: ...
    def check_vm_memory(self) -> str | None: ...


@dataclass(frozen=True, slots=True)
class ReplicaFacts:
    """The facts about a guest's existing replica and session that the reply to `checkpointd check` depends on."""

    protected_from: str = ""  # the location of another domain with the guest's UUID that has the session, if any
    lineage: Lineage | None = None  # of the memory replica
    disks: GuestDisks | None = None
    problem: Problem | None = None  # why a failover from the replica is likely to fail
