"""The primary's decisions for a cluster's guest."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.ha.owner.arbiter import LaterTerm
from checkpointd.ha.owner.cluster import ClusterOwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.primary.machine import PrimaryMachine, problems
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus, NextAction
from checkpointd.primary.record import EngineRecord
from checkpointd.util.domain_info import DomainInfo, HostIdentity, identity_of
from checkpointd.util.errors import OwnershipError, UsageError
from tests.support.rigs.primary_machine import BASE, MS, kinds, protected, send_next

ARBITER = ClusterOwnerArbiter(2)
INFO = DomainInfo("6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11", 4, "web", 6, 6, "embedded", HostIdentity("boot", 1, 1))
FIRST = TermRecord(1, "a", None, Cause.PROTECT)
PAIRED = FIRST.next("a", "b", Cause.STANDBY)
STANDBY = PeerAddress("beta", 1, "key", 2)
OWNER = (
    Ownership(INFO.uuid, domain=identity_of(INFO))
    .adopted_in_cluster("a", FIRST, None)
    .adopted_in_cluster("a", PAIRED, STANDBY)
)


def exit_status(steps: list[e.Instruction]) -> ExitStatus:
    """Return the status of an exit that has no other effect, and leaves no message to the supervisor."""
    (step,) = steps
    assert isinstance(step, e.Exit)
    assert step.unanswered is None
    return step.status


def test_detach_exits_without_message_or_unplug_in_each_state() -> None:
    stopping, sending = protected(ARBITER), protected(ARBITER)
    stopping.handle(e.StopRequested(), 0)
    send_next(sending)
    for machine in (
        sending,
        stopping,
        PrimaryMachine(BASE, ARBITER, 1, 0, buffering=True, handed_over=e.SendHandover(3)),
    ):
        status = exit_status(machine.handle(e.DetachRequested(), 200 * MS))
        assert status.replicated
        assert status.next_action(stop_requested=False) is NextAction.LEAVE


@pytest.mark.parametrize("code", ["returned", "term", "active", "busy", "managed"])
def test_refusal_exits_without_pause_or_new_term(code: str) -> None:
    status = exit_status(protected(ARBITER).handle(e.RefusedReceived(code, "No.", 9), 0))
    assert (status.decision, status.replicated) == (None, True)


def test_handover_replies_are_ignored() -> None:
    machine = PrimaryMachine(BASE, ARBITER, 1, 0, buffering=True, handed_over=e.SendHandover(3))
    assert machine.handle(e.HandoverDeclined(problems.PEER_HAS_NO_REPLICA), 0) == []
    assert machine.handle(e.HandoverCompleted(), 0) == []


def test_peer_lost_lasts_from_timeout_until_reconnection() -> None:
    machine = protected(ARBITER)
    assert kinds(machine.handle(e.Tick(1), 1100 * MS)) == [e.Alarm]
    assert machine.peer_lost
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 1200 * MS)
    assert not machine.peer_lost


@pytest.mark.parametrize(("buffering", "limit_ms"), [(True, 2000), (False, 10_000)])
def test_unanswered_hello_is_peer_lost_sooner_while_output_is_blocked(buffering: bool, limit_ms: int) -> None:
    machine = PrimaryMachine(BASE, ARBITER, 1, 0, buffering=buffering)
    seen = []
    for now in (limit_ms * MS, limit_ms * MS + 1):
        machine.handle(e.Tick(), now)
        seen.append(machine.peer_lost)
    assert seen == [False, True]


def test_standby_comes_from_record_and_unsafe_options_are_refused() -> None:
    assert ARBITER.standby(OWNER, "web", unsafe=False) == STANDBY
    with pytest.raises(UsageError, match="belongs to the cluster"):
        ARBITER.standby(OWNER, "web", unsafe=True)
    moved = OWNER.adopted_in_cluster("a", PAIRED.next("b", "a", Cause.FORCED), STANDBY)
    with pytest.raises(OwnershipError, match="another host owns it"):
        ARBITER.standby(moved, "web", unsafe=False)


def test_mode_of_other_host_is_not_inherited() -> None:
    assert not Ownership(INFO.uuid, colo=True).adopted_in_cluster("a", FIRST, None).colo


def test_exit_of_earlier_term_is_not_stored(tmp_path: Path) -> None:
    records, status = OwnershipStore(tmp_path), ExitStatus(0, problems.STOPPED)
    records.update(INFO.uuid, lambda _: OWNER.protected_by(STANDBY, []))
    for earlier in (ClusterOwnerArbiter(FIRST.term), PairOwnerArbiter()):
        assert not EngineRecord(records, INFO, earlier).store_exit(tmp_path, status)
        with pytest.raises(OwnershipError, match="has changed the ownership"):
            EngineRecord(records, INFO, earlier).store_split_brain(problems.STOPPED)
    assert records.load(INFO.uuid).replicated
    assert EngineRecord(records, INFO, ARBITER).store_exit(tmp_path, status)
    assert not records.load(INFO.uuid).replicated


@pytest.mark.parametrize("in_cluster", [True, False])
def test_override_is_stored_although_record_was_restored_under_engine(tmp_path: Path, in_cluster: bool) -> None:
    records = OwnershipStore(tmp_path)
    records.update(INFO.uuid, lambda _: (OWNER if in_cluster else OWNER.left_cluster()).restored())
    record = EngineRecord(records, INFO, ARBITER if in_cluster else PairOwnerArbiter())
    assert not record.store_exit(tmp_path, ExitStatus(0, problems.STOPPED))
    assert record.store_exit(tmp_path, ExitStatus(0, problems.peer_fenced("it is off"), decision=LaterTerm(4)))
    stored = records.load(INFO.uuid)
    assert stored.term_record == TermRecord(4, stored.host, None, Cause.FORCED)
    assert not set(stored.generations) & set(OWNER.generations)
