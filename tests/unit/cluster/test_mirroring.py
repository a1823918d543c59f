"""The level `mirrored` and --mode disks in a cluster: reports, the reconciler, placement and the summary."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import replacement
from checkpointd.cluster.machine.reconciler import Reconciler
from checkpointd.cluster.reports import EngineReport, EngineState, GuestReport, HostReport, ReplicaReport, ReplicaState
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import Drain, GuestSpec
from checkpointd.util import codec
from checkpointd.util.fitness import FIT
from checkpointd.util.problem import Problem
from tests.unit.cluster.machine.test_reconciler import PAIRED, SPEC, UUID, A, B, C, drained, first_action, view

DISKS = {"mode": "disks"}
REMUS_SPEC = replace(SPEC, info=replace(SPEC.info, disks={"xvda": 1 << 30}))
DISKS_SPEC = replace(REMUS_SPEC, options=DISKS)
MIRRORED = EngineReport(state=EngineState.MIRRORED, term=5, guest_state=GuestState.MIRRORED, fitness=FIT)
AT_LEVEL = replace(MIRRORED, mode="disks", options=DISKS)
RAISED = replace(MIRRORED, options={"mode": "remus"})
MIRROR = ReplicaReport(state=ReplicaState.STANDBY, term=5, guest_state=GuestState.MIRRORED, fitness=FIT)
NO_CPU = Problem("cpu-features-missing", "The secondary lacks a CPU feature.")


def mirrored(spec: GuestSpec, engine: EngineReport, **local: Any) -> a.View:
    """The view of the owner A, whose standby B has a mirror. C is idle."""
    current = view(PAIRED, spec, engine=engine, output_blocked=True, **local)
    peers = {id_: replace(report, mirrors=True) for id_, report in current.peers.items()}
    peers[B.id] = replace(peers[B.id], guests={UUID: GuestReport(replica=MIRROR)})
    return replace(current, peers=peers)


# -------------------------------------------------------------------- reports


def test_report_of_a_mirrored_guest_has_only_states_that_an_earlier_agent_knows() -> None:
    report = HostReport(guests={UUID: GuestReport(engine=MIRRORED, replica=MIRROR)})
    encoded = codec.encode(report)
    engine, replica = encoded["guests"][UUID]["engine"], encoded["guests"][UUID]["replica"]
    assert (engine["state"], engine["guest_state"]) == ("syncing", "syncing")
    assert (replica["state"], replica["guest_state"]) == ("standby", "syncing")
    assert codec.decode(HostReport, encoded, lenient=True) == report


@pytest.mark.parametrize("names", [7, [7], ["term"]])
def test_report_with_an_invalid_list_of_mirrored_fields_is_rejected(names: object) -> None:
    with pytest.raises(codec.CodecError):
        codec.decode(GuestReport, {"engine": {"state": "syncing", "mirrored": names}}, lenient=True)


# -------------------------------------------------------------------- the reconciler


@pytest.mark.parametrize(("spec", "engine"), [(DISKS_SPEC, AT_LEVEL), (REMUS_SPEC, MIRRORED)])
def test_mirrored_guest_needs_no_action_and_no_timer(spec: GuestSpec, engine: EngineReport) -> None:
    reconciler = Reconciler()
    assert reconciler.step(mirrored(spec, engine), 0) == []
    assert (reconciler.deadline(), reconciler.problem(UUID)) == (None, None)


@pytest.mark.parametrize(("spec", "engine"), [(DISKS_SPEC, MIRRORED), (REMUS_SPEC, AT_LEVEL)])
def test_mode_is_changed_by_a_reload(spec: GuestSpec, engine: EngineReport) -> None:
    assert first_action(mirrored(spec, engine)) == (a.ReloadEngine(UUID, spec.options), 0)


def test_drained_standby_keeps_its_mirror_until_a_learner_has_the_disks() -> None:
    reconciler, current = Reconciler(), drained(mirrored(REMUS_SPEC, MIRRORED), B)
    prepare, _ = first_action(current, reconciler)
    assert prepare == a.PrepareStandby(UUID, REMUS_SPEC, C)
    reconciler.completed(prepare, None, 0)
    assert reconciler.step(current, 0) == [a.UpdateSpec(UUID, REMUS_SPEC, replace(REMUS_SPEC, learner=C.id))]


def test_standby_that_refuses_the_memory_stays_while_no_other_host_accepts_the_guest() -> None:
    reconciler, current, now = Reconciler(), mirrored(REMUS_SPEC, replace(MIRRORED, memory_refusal=NO_CPU)), 0
    for _ in range(5):
        action, now = first_action(current, reconciler, now)
        assert (action, now >= replacement.UNFIT_LIMIT) == (a.PrepareStandby(UUID, REMUS_SPEC, C), True)
        reconciler.completed(action, NO_CPU, now)


def test_mirror_of_a_busy_guest_is_replaced_no_sooner_than_a_slow_standby() -> None:
    current = mirrored(REMUS_SPEC, replace(MIRRORED, backs_off=True))
    assert first_action(current) == (a.PrepareStandby(UUID, REMUS_SPEC, C), replacement.SLOW_LIMIT)


# -------------------------------------------------------------------- planned moves


def test_switchover_replicates_the_memory_first() -> None:
    spec = replace(DISKS_SPEC, move_to=B.id)
    assert first_action(mirrored(spec, AT_LEVEL)) == (a.ReloadEngine(UUID, {"mode": "remus"}), 0)
    reconciler = Reconciler()
    assert reconciler.step(mirrored(spec, RAISED), 0) == []
    assert reconciler.step(mirrored(spec, RAISED), 3600 * SECOND) == []
    protected = replace(RAISED, state=EngineState.PROTECTED, guest_state=GuestState.PROTECTED)
    assert reconciler.step(mirrored(spec, protected), 3600 * SECOND) == [a.StartSwitchover(UUID)]


def test_cancelled_switchover_gives_the_memory_up_again() -> None:
    assert first_action(mirrored(DISKS_SPEC, RAISED)) == (a.ReloadEngine(UUID, DISKS), 0)


def test_drain_replicates_the_memory_only_in_the_guests_turn() -> None:
    spec = replace(DISKS_SPEC, drained_from=A.id)
    turn = replace(spec, move_term=5)
    assert first_action(drained(mirrored(spec, AT_LEVEL), A)) == (a.UpdateSpec(UUID, spec, turn), 0)
    assert first_action(drained(mirrored(turn, AT_LEVEL), A)) == (a.ReloadEngine(UUID, {"mode": "remus"}), 0)
    assert Reconciler().step(drained(mirrored(turn, RAISED), A), 0) == []


def test_poweroff_shuts_the_guest_down_during_the_sync_of_its_memory() -> None:
    current = drained(mirrored(replace(DISKS_SPEC, drained_from=A.id), RAISED), A, Drain.SHUTDOWN)
    current = replace(current, local=replace(current.local, powering_off=True))
    assert first_action(current) == (a.ShutDownGuest(UUID), 0)
