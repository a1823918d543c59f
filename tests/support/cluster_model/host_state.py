"""What the processes of one simulated host share: its ownership record, its volume, its domain and its start gate."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.block.tracking.evidence import INTACT
from checkpointd.cluster.schema import Host
from checkpointd.ha import arbiter
from checkpointd.ha.arbiter import RefusalCode, StartAttempt
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.util.problem import Problem
from tests.support.cluster_model.simulation import UUID, Domain

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.util.domain_info import EndReason
    from tests.support.cluster_model.simulation import Data, Simulation

UNREACHABLE = Problem(RefusalCode.PEER_UNREACHABLE, "The peer is unreachable.")


class HostState:
    def __init__(self, simulation: Simulation, name: str) -> None:
        self.simulation, self.name = simulation, name
        self.member = Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3)
        self.id = self.member.id
        # On stable storage.
        self.record = Ownership(UUID)
        self.disk: Data | None = None  # None: blank, or partly overwritten
        # Lost with the power.
        self.permit = False
        self.domain: Domain | None = None
        self.end: EndReason | None = None
        # Faults.
        self.frozen: set[str] = set()
        self.start_fails = False
        self.wake_agent: Callable[[], object] = lambda: None

    def __repr__(self) -> str:
        return self.name

    @property
    def probe(self) -> VolumeProbe:
        return VolumeProbe("xvda", "/dev/vg/web", self.name, blank=not self.record.volumes, evidence=INTACT)

    def volume(self, content: VolumeContent) -> VolumeRecord:
        return VolumeRecord(self.probe.path, self.probe.identity, content, self.probe.disk)

    def update(self, new: Ownership) -> None:
        """Store the ownership record, and change the permit as ha/permits.py does."""
        owns = new.cluster is not None and new.cluster.is_owner and new.owner is not None
        is_new_term = new.cluster_term != self.record.cluster_term
        self.permit = owns and not new.is_promotion_cancelled and (self.permit or is_new_term)
        self.record = new

    def admit(self, query_peer: Callable[[], Problem | None]) -> Problem | None:
        """Return why the start gate refuses to boot the guest, as ha/start_gate.py does."""
        record, start = self.record, StartAttempt("", [self.probe])
        if refusal := arbiter.may_start(record, start, None):
            return refusal
        if record.cluster and not self.permit:
            return arbiter.no_permit(record)
        return arbiter.may_start(record, start, query_peer()) if arbiter.must_query_peer(record, start) else None

    def start_domain(self, memory: Data | None) -> Domain:
        self.simulation.require(memory is not None, f"{self} has started the guest from an incomplete copy")
        assert memory is not None
        self.simulation.require(self.domain is None, f"{self} has two domains")
        self.domain, self.end = Domain(f"{self.name}{next(self.simulation.numbers)}", memory), None
        volumes = [self.volume(VolumeContent.GUEST)]
        self.record = self.record.without_replica().started(self.domain.identity, volumes, inherit=True)
        self.simulation.log(f"{self}: the guest starts")
        return self.domain

    def boot(self) -> None:
        self.start_domain(self.disk)
        self.record = replace(self.record, secondary=None)

    def serve(self) -> None:
        """Execute a client's write if the guest runs. The guest syncs its disk before it replies."""
        domain = self.domain
        if domain and not (domain.suspended or domain.held):
            self.disk = domain.memory = (*domain.memory, next(self.simulation.numbers))
            domain.buffer.append((domain.output_epoch, domain.memory))
            if not domain.buffering:
                self.release(domain, domain.output_epoch)

    def release(self, domain: Domain, epoch: int) -> None:
        while domain.buffer and domain.buffer[0][0] <= epoch:
            self.simulation.reply(self, domain.buffer.pop(0)[1])

    def unblock(self, domain: Domain) -> None:
        domain.buffering = False
        self.release(domain, domain.output_epoch)
