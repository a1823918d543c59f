"""Each wait begins with its own cause, and a fault that comes and goes does not restart it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.rules.reconciler import Reconciler
from checkpointd.cluster.reports import CopyReport, CopyState, ReplicaReport, StoredRecord
from checkpointd.cluster.reports import DomainState as Domain
from checkpointd.cluster.reports import EngineState as Engine
from checkpointd.cluster.reports import ReplicaState as Replica
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import Desired, Shutdown
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import EndReason
from checkpointd.util.fitness import FIT, Evidence
from tests.unit.cluster.machine.test_reconciler import (
    IDLE,
    PAIRED,
    REFUSAL,
    SPEC,
    UNFIT,
    UUID,
    WON,
    A,
    B,
    C,
    engine,
    view,
    with_peer,
    with_replica,
)

HORIZON = 1300  # s; more than twice the longest wait
NO_STORAGE = replace(FIT, storage=Evidence.of(REFUSAL))
HUNG = ReplicaReport(state=Replica.UNRESPONSIVE)
REMOVAL = a.StoreIntent(UUID, 6)
STOPPED = TermRecord(5, A.id, B.id, Cause.STOP, generation="g")
STOPPED_SPEC = replace(SPEC, desired=Desired.STOPPED, ended=EndReason.POWEROFF)
INTACT, MISSING = (CopyReport(state, "g") for state in (CopyState.INTACT, CopyState.UNAVAILABLE))


def first_action(view_at: Callable[[int], a.View], cancelled: a.View | None = None, *skipped: type):
    """Step once a second, and return the first action and its second, or None. The view is `cancelled` after a
    CancelPromotion. That action and those of the `skipped` types succeed, and are not returned.
    """
    reconciler = Reconciler()
    for second in range(HORIZON):
        current, now = view_at(second), second * SECOND
        reconciler.read_completed(now, now, quorum=current.quorum)
        for action in reconciler.step(current, now):
            if not isinstance(action, (a.CancelPromotion, *skipped)):
                return action, second
            reconciler.completed(action, None, now)
            if cancelled:
                view_at = lambda _: cancelled  # noqa: E731
    return None


def promoting(state: Replica | None, fitness=FIT, **former: object) -> a.View:
    """The view of a new owner, whose former owner can take the guest back unless `former` overrides that."""
    replica = state and ReplicaReport(state=state, term=6, fitness=fitness)
    local = {"never_ran": True, "base_generation": "g", "volumes_work": state is not Replica.PROMOTING or None}
    current = view(WON, host=B, intent=7, domain=Domain.ABSENT, replica=replica, **local)
    sound = {"stored": StoredRecord(A.id, WON), "volumes_work": True, "base_generation": "g"}
    return with_peer(current, A, **sound | former)


@pytest.mark.parametrize(
    "view_at",
    [
        pytest.param(lambda t: promoting(Replica.FAILED, NO_STORAGE if t < 2 else FIT), id="short error"),
        pytest.param(lambda _: promoting(Replica.FAILED, NO_STORAGE, domain=Domain.PAUSED), id="domain is lost"),
    ],
)
def test_cancelled_promotion_awaits_no_retry(view_at) -> None:
    action, second = first_action(view_at, promoting(None))
    assert (action.new.cause, second < 15) == (Cause.RELINQUISH, True)


def test_secondary_can_retry_when_the_storage_of_both_hosts_returns() -> None:
    def view_at(second: int) -> a.View:
        if second > 100:
            return promoting(Replica.PROMOTING)
        return promoting(Replica.FAILED, NO_STORAGE, volumes_work=second == 100, storage_suspect=second < 100)

    assert first_action(view_at, promoting(None))[1] > 300


def test_former_owner_whose_engine_has_only_just_hung_is_awaited() -> None:
    reconciler = Reconciler()
    former = {"stored": StoredRecord(A.id, PAIRED), "domain": Domain.PAUSED, "volumes_work": None}
    assert reconciler.step(promoting(Replica.PROMOTING, engine=engine(Engine.HANDED_OVER), **former), 0) == []
    reconciler.completed(a.CancelPromotion(UUID), None, 0)
    assert reconciler.step(promoting(None, engine=engine(Engine.UNRESPONSIVE), **former), 40 * SECOND) == []


def test_standby_has_time_to_claim_after_a_long_stall_that_has_ended_in_io_errors() -> None:
    def view_at(second: int) -> a.View:
        suspect = replace(engine(Engine.PEER_LOST), awaits_storage=True, fitness=NO_STORAGE if second < 400 else FIT)
        return with_peer(view(PAIRED, engine=suspect, output_blocked=True), B, up_to_date=True)

    assert first_action(view_at) == (REMOVAL, 700)


def test_guest_that_has_ended_after_io_errors_does_not_boot_while_its_standby_is_up_to_date() -> None:
    current = with_peer(view(PAIRED, domain=Domain.ENDED, volumes_work=True, storage_suspect=True), B, up_to_date=True)
    assert first_action(lambda _: current) is None


def test_standby_that_returns_with_the_owners_storage_has_time_to_take_over() -> None:
    def view_at(second: int) -> a.View:
        works = second >= 400
        current = view(PAIRED, domain=Domain.ABSENT, permitted=False, storage_suspect=not works, volumes_work=works)
        return with_replica(current) if second >= 399 else replace(current, peers={})

    assert first_action(view_at) == (REMOVAL, 700)


def test_slow_reboot_does_not_count_against_the_standby() -> None:
    def view_at(second: int) -> a.View:
        domain = Domain.ENDED if second < 12 else Domain.UNKNOWN if second < 15 else Domain.RUNNING
        return with_peer(view(PAIRED, domain=domain, end=EndReason.REBOOT), B, stored=StoredRecord(B.id, PAIRED))

    assert first_action(view_at, None, a.CompleteShutdown) == (a.StartEngine(UUID, SPEC), 15)


def test_hung_engine_without_a_domain_is_stopped_without_quorum() -> None:
    current = replace(view(PAIRED, domain=Domain.ABSENT, engine=engine(Engine.UNRESPONSIVE)), quorum=False)
    assert first_action(lambda _: current) == (a.StopEngine(UUID), 60)


def test_shutdown_does_not_time_out_before_it_was_requested() -> None:
    def view_at(second: int) -> a.View:
        state = replace(engine(Engine.PEER_LOST), awaits_storage=True) if second < 700 else engine(Engine.PROTECTED)
        return with_replica(view(PAIRED, replace(SPEC, shutdown=Shutdown.STOP), engine=state))

    assert first_action(view_at) == (a.ShutDownGuest(UUID), 700)


def test_obstacle_from_before_a_switchover_was_requested_does_not_fail_it_at_once() -> None:
    def view_at(second: int) -> a.View:
        state = replace(engine(Engine.MIRRORED), memory_obstacle=REFUSAL) if second < 23 else engine(Engine.PROTECTED)
        return with_replica(view(PAIRED, replace(SPEC, move_to=B.id if second >= 20 else None), engine=state))

    assert first_action(view_at) == (a.StartSwitchover(UUID), 23)


def without_peer(current: a.View) -> a.View:
    return replace(current, peers={C.id: IDLE})


def handed_over(state: Engine) -> a.View:
    return with_replica(view(PAIRED, domain=Domain.PAUSED, held=True, output_blocked=True, engine=engine(state)))


def stopping(domain: Domain) -> a.View:
    spec = replace(SPEC, shutdown=Shutdown.STOP)
    return with_replica(view(PAIRED, spec, domain=domain, engine=engine(Engine.PROTECTED)))


OWNER_OFF = without_peer(view(PAIRED, host=B, up_to_date=True))
OWNER_LOST = without_peer(view(PAIRED, host=B, replica=ReplicaReport(state=Replica.PEER_LOST, term=5)))
SYNCING = view(PAIRED, engine=engine(Engine.SYNCING))
NO_SECOND_COPY = with_peer(
    view(STOPPED, STOPPED_SPEC, domain=Domain.ABSENT, copy=INTACT), B, stored=StoredRecord(B.id, STOPPED), copy=MISSING
)
ONLY_COPY = with_peer(
    view(STOPPED, STOPPED_SPEC, host=B, copy=INTACT), A, stored=StoredRecord(A.id, STOPPED), copy=MISSING
)
ONLY_COPY = replace(ONLY_COPY, cluster=replace(ONLY_COPY.cluster, heartbeats=(A.id,)))
# The usual view and its seconds, and the view in between and its seconds.
FLAPS = {
    "own secondary misses polls": (OWNER_OFF, 8, without_peer(view(PAIRED, host=B, up_to_date=True, replica=HUNG)), 1),
    "engine misses polls": (handed_over(Engine.HANDED_OVER), 8, handed_over(Engine.UNRESPONSIVE), 1),
    "standby's secondary misses polls": (SYNCING, 49, with_peer(SYNCING, B, replica=HUNG), 1),
    "hypervisor misses polls": (stopping(Domain.RUNNING), 499, stopping(Domain.UNKNOWN), 1),
    "link to a standby without volumes": (NO_SECOND_COPY, 24, without_peer(NO_SECOND_COPY), 1),
    "link to an owner without volumes": (ONLY_COPY, 499, without_peer(ONLY_COPY), 1),
    "etcd during a failover": (OWNER_LOST, 2, replace(OWNER_LOST, quorum=False), 5),
    "etcd with an unfit standby": (UNFIT["not ready"], 9, replace(UNFIT["not ready"], quorum=False), 21),
}


@pytest.mark.parametrize("name", FLAPS)
def test_wait_ends_although_its_evidence_comes_and_goes(name: str) -> None:
    usual, up, between, down = FLAPS[name]
    expected, _ = first_action(lambda _: usual, None, a.ShutDownGuest)
    found = first_action(lambda t: between if t % (up + down) < down else usual, None, a.ShutDownGuest)
    assert found is not None
    assert found[0] == expected
