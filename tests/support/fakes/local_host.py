"""A stand-in for LocalHost without a hypervisor or daemons, on which every action takes effect at once."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from dataclasses import replace

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
)
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId
from checkpointd.util.problem import Problem

POLL = AgentPoll(None, 1 << 60)  # of an agent that works


class FakeLocalHost:
    """A guest runs here from the moment that it is added with this owner. A standby has a replica once it has adopted
    the record. `lost` returns the hosts whose heartbeats have timed out.
    """

    def __init__(self, host: HostId, lost: Callable[[], Collection[HostId]] = tuple) -> None:
        self.host, self.lost = host, lost
        self.guests: dict[str, GuestReport] = {}
        self.poll = POLL  # the last one
        self._lock = threading.Lock()
        self.observer = self.executor = self.daemons = self.requests = self

    def observe(self, state: ClusterState, poll: AgentPoll) -> HostReport:
        self.poll = poll
        lost = self.lost()
        with self._lock:
            guests = {uuid: _detect_loss(guest, lost) for uuid, guest in self.guests.items()}
        return HostReport(secondary_ready=True, free_memory=(1 << 40) - (len(guests) << 30), guests=guests)

    def ensure_secondary(self, *, may_restart: bool = False) -> Problem | None:
        return None

    def reload_allow_lists(self) -> None:
        pass

    def sparse_disks(self, info: object) -> dict[str, int]:
        return {}

    def prepare_standby(self, spec: GuestSpec, owner: Host, sparse: object, other_cpus: object) -> Problem | None:
        return None

    def execute(self, action: a.Action) -> Problem | None:
        with self._lock:
            self.guests[action.uuid] = self._apply(self.guests.get(action.uuid, GuestReport()), action)
        return None

    def _apply(self, guest: GuestReport, action: a.Action) -> GuestReport:
        stored = guest.stored
        match action:
            case a.Adopt(record=record) | a.Promote(record=record):
                stored = StoredRecord(self.host, record)
                replica = ReplicaReport(state=ReplicaState.STANDBY, term=record.term) if stored.is_standby else None
                starts = stored.is_owner and record.cause in (Cause.PROTECT, Cause.FAILOVER)
                domain = DomainState.RUNNING if starts else guest.domain
                return replace(guest, stored=stored, replica=replica, domain=domain, permitted=stored.is_owner)
            case a.StoreIntent(term=term) if stored:
                return replace(guest, stored=replace(stored, intent=term))
            case a.Claim(term=term) if stored:
                replica = ReplicaReport(state=ReplicaState.CLAIMED, term=term)
                return replace(guest, stored=replace(stored, intent=term + 1), replica=replica)
            case a.StartEngine() if stored:
                engine = EngineReport(state=EngineState.PROTECTED, term=stored.record.term)
                return replace(guest, engine=engine, output_blocked=True)
            case a.StopEngine():
                return replace(guest, engine=None)
            case a.UnblockOutput():
                return replace(guest, output_blocked=False)
            case a.PauseGuest():
                return replace(guest, domain=DomainState.PAUSED, held=True)
            case a.DestroyGuest():
                return replace(guest, domain=DomainState.ABSENT, held=False, output_blocked=False)
        raise AssertionError(f"{action} is not simulated")


def _detect_loss(guest: GuestReport, lost: Collection[HostId]) -> GuestReport:
    if guest.stored and guest.engine and guest.stored.record.standby in lost:
        return replace(guest, engine=replace(guest.engine, state=EngineState.PEER_LOST))
    if guest.stored and guest.replica and guest.stored.record.owner in lost and not guest.stored.has_claim:
        return replace(guest, replica=replace(guest.replica, state=ReplicaState.PEER_LOST))
    return guest
