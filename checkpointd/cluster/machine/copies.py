"""Assesses a host's copy of a guest from that host's report. Pure.

Several processes can report on a host's storage. The rules use only the one result that assess() derives from them.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.reports import DomainState, EngineState, GuestReport, HostReport, ReplicaState
from checkpointd.ha.term import TermRecord


class Storage(Enum):
    """The condition of the guest's volumes on a host."""

    WORKS = auto()
    UNKNOWN = auto()  # they are not being tested, or their fault would not make the standby's copy the better one
    STALLED = auto()  # they hang or fail by the test of the engine or the agent, and may recover
    FAILED = auto()  # the secondary that is starting the guest has found them failed
    DAMAGED = auto()  # they work again, but the guest may have received an I/O error

    @property
    def is_suspect(self) -> bool:
        """Whether another host may have a better copy."""
        return self in (Storage.STALLED, Storage.FAILED, Storage.DAMAGED)

    @property
    def passes_test(self) -> bool:
        return self in (Storage.WORKS, Storage.DAMAGED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """What is known about one host's copy. If that host is unreachable, all fields have their defaults."""

    is_reachable: bool = False
    report: GuestReport = NO_REPORT
    storage: Storage = Storage.UNKNOWN
    engine: EngineState | None = None
    replica: ReplicaState | None = None
    has_domain: bool = False  # one that runs, or could be resumed
    has_adopted: bool = False  # the record that is in effect, so the report is not older than that term
    may_have_replica: bool = False  # a complete one, or it has claimed the guest
    cannot_take_over: bool = False  # as the standby
    cannot_resume: bool = False  # as a former owner, after a relinquish

    @property
    def is_unresponsive(self) -> bool:
        """Whether the state of its replica is unknown, because the agent or the secondary does not respond."""
        return not self.is_reachable or self.replica is ReplicaState.UNRESPONSIVE


def assess(host: HostReport | None, uuid: str, record: TermRecord) -> Copy:
    """Return the state of the guest's copy on a host with this report; None: its agent has not replied."""
    if host is None:
        return Copy()
    report = host.guests.get(uuid, NO_REPORT)
    stored, storage = report.stored, _storage(report)
    engine = report.engine.state if report.engine else None
    replica = report.replica.state if report.replica else None
    has_adopted = stored is not None and stored.record == record
    cannot_adopt = host.state_problem is not None and not (has_adopted or host.etcd_problem)
    return Copy(
        is_reachable=True,
        report=report,
        storage=storage,
        engine=engine,
        replica=replica,
        has_domain=report.domain in (DomainState.RUNNING, DomainState.PAUSED),
        has_adopted=has_adopted,
        may_have_replica=replica not in (None, ReplicaState.SYNCING) or (stored is not None and stored.has_claim),
        cannot_take_over=not host.can_be_standby or bool(report.replica and report.replica.fitness.failure),
        cannot_resume=storage.is_suspect or cannot_adopt or engine is EngineState.UNRESPONSIVE,
    )


def _storage(report: GuestReport) -> Storage:
    """Return the finding of the engine, or else of a secondary that starts the guest, or else of the agent's test."""
    works: bool | None
    if engine := report.responsive_engine:
        works, is_suspect = engine.fitness.storage.ok, engine.awaits_storage
    elif report.never_ran and report.replica and report.replica.fitness.storage.failed:
        return Storage.FAILED
    else:
        works, is_suspect = report.volumes_work, report.storage_suspect
    if is_suspect:
        return Storage.DAMAGED if works else Storage.STALLED
    return Storage.WORKS if works else Storage.UNKNOWN
