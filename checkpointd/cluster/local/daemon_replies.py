"""Queries this host's daemons, and translates their statuses into the agent's reports."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from checkpointd.cluster.reports import EngineReport, EngineState, ReplicaReport, ReplicaState
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.states import CLAIMABLE, PrimaryState, SecondaryState
from checkpointd.daemon.status import GuestStatus, LearnerStatus, PrimaryStatus, ReplicaStatus, SecondaryStatus
from checkpointd.daemon.units import parse_size
from checkpointd.ha import requests
from checkpointd.util import codec
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import is_stopped

STATUS_TIMEOUT: Final = 0.5  # s that a report waits for the daemons; each normally replies within milliseconds

_LEVELS: Final = {PrimaryState.MIRRORED: EngineState.MIRRORED, PrimaryState.PROTECTED: EngineState.PROTECTED}
REPLICA_STATES: Final = {
    SecondaryState.SYNCING: ReplicaState.SYNCING,
    SecondaryState.STANDBY: ReplicaState.STANDBY,
    SecondaryState.ENGINE_LOST: ReplicaState.STANDBY,
    SecondaryState.PEER_LOST: ReplicaState.PEER_LOST,
    SecondaryState.CLAIMING: ReplicaState.CLAIMING,
    SecondaryState.CLAIMED: ReplicaState.CLAIMED,
    SecondaryState.PROMOTING: ReplicaState.PROMOTING,
    SecondaryState.FAILED: ReplicaState.FAILED,
}
_Report = TypeVar("_Report", EngineReport, ReplicaReport)


@dataclass(slots=True, kw_only=True)
class DaemonReplies:
    """The replies of this host's daemons."""

    primaries: dict[str, PrimaryStatus | None]  # by UUID; None: it exists, and does not respond
    is_secondary_unresponsive: bool
    secondary_ready: bool = False
    entries: dict[str, DaemonEntry] = field(default_factory=dict)  # of the primaries, by UUID
    state_problem: Problem | None = None
    replicas: dict[str, ReplicaStatus] = field(default_factory=dict)  # by UUID
    retained: Mapping[str, int] = field(default_factory=dict)  # see SecondaryStatus.retained_bytes

    def engine(self, uuid: str) -> EngineReport | None:
        if (status := self.primaries.get(uuid)) is None:
            return EngineReport(state=EngineState.UNRESPONSIVE) if uuid in self.primaries else None
        if status.state is PrimaryState.HANDED_OVER:
            state = EngineState.HANDED_OVER
        elif status.peer_lost:
            state = EngineState.PEER_LOST
        else:
            state = _LEVELS.get(status.state, EngineState.SYNCING)
        report = EngineReport(
            state=state,
            unfit=bool(status.fitness.fault) or status.awaits_yield,
            awaits_storage=status.awaits_storage,
            standby_slow=status.standby_slow,
            backs_off=status.backs_off,
            device_model_needs_renewal=status.device_model_needs_renewal,
            remaining_bytes=status.sync.remaining_bytes if status.sync else 0,
            sync_rate=parse_size(rate) if (rate := status.options.in_effect.get("sync-rate")) else None,
            options=status.options.overrides,
            term=status.term,
            mode=status.mode,
            memory_problem=status.memory_problem,
            memory_refusal=status.memory_refusal,
            memory_obstacle=status.memory_obstacle,
        )
        return _with_evidence(report, status)

    def replica(self, uuid: str) -> ReplicaReport | None:
        status = self.replicas.get(uuid)
        if status and status.reason and status.reason.code == "replica-quarantined":
            return ReplicaReport(state=ReplicaState.UNRESPONSIVE)
        if status is None or status.state not in REPLICA_STATES:
            return None
        report = ReplicaReport(
            state=REPLICA_STATES[status.state], term=status.term, handover=status.handover, not_ready=status.not_ready
        )
        return _with_evidence(report, status)

    @property
    def memory_balance(self) -> int:
        """The bytes to add to the host's free memory: retained memory can be freed, and a guest without a checkpoint
        here needs the rest of its memory for its sync or its boot.
        """
        waiting = (each for each in self.replicas.values() if each.state in (SecondaryState.SYNCING, *CLAIMABLE))
        mirrored = (each for each in waiting if each.copy_to_promote in (None, "disks"))
        return sum(self.retained.values()) - sum(max(0, each.reserved_bytes - each.replica_bytes) for each in mirrored)

    def learner(self, uuid: str) -> LearnerStatus | None:
        status = self.primaries.get(uuid)
        return status.learner if status else None

    def disk_bytes(self, uuid: str) -> int | None:
        status = self.primaries.get(uuid)
        return status.disks.bytes if status and status.disks else None


def _with_evidence(report: _Report, status: GuestStatus) -> _Report:
    state, problem = status.verdict
    return replace(
        report, guest_state=state, problem=problem, peer_connected=status.peer_connected, fitness=status.fitness
    )


def status_of(
    entry: DaemonEntry, poll: requests.AgentPoll, timeout_factor: float
) -> PrimaryStatus | SecondaryStatus | None:
    """Query a daemon. None: it does not respond."""
    with suppress(CheckpointdError, codec.CodecError):
        if not is_stopped(entry.pid):
            if entry.role == "primary":
                return codec.decode(PrimaryStatus, send_command(entry, requests.Status(), timeout_factor), lenient=True)
            return codec.decode(SecondaryStatus, send_command(entry, poll, timeout_factor), lenient=True)
    return None
