"""The level `mirrored` and --mode disks in a cluster: reports, the reconciler, placement and the summary."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.cluster.local.daemon_replies import DaemonReplies
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, limits, replacement
from checkpointd.cluster.machine.placement import Placement
from checkpointd.cluster.machine.rules.reconciler import Reconciler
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
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, GuestSummary, summarize
from checkpointd.daemon.states import GuestState, SecondaryState
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import Drain, GuestSpec, Shutdown
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import codec
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import EndReason
from checkpointd.util.fitness import FIT
from checkpointd.util.problem import Problem
from tests.support.fakes.etcd_members import ELSEWHERE
from tests.unit.cluster.machine.test_reconciler import (
    ALONE,
    GIB,
    PAIRED,
    SPEC,
    UUID,
    WON,
    A,
    B,
    C,
    drained,
    first_action,
    view,
    with_peer,
)

DISKS = {"mode": "disks"}
REMUS_SPEC = replace(SPEC, info=replace(SPEC.info, disks={"xvda": 1 << 30}))
DISKS_SPEC = replace(REMUS_SPEC, options=DISKS)
MIRRORED = EngineReport(state=EngineState.MIRRORED, term=5, guest_state=GuestState.MIRRORED, fitness=FIT)
AT_LEVEL = replace(MIRRORED, mode="disks", options=DISKS)
RAISED = replace(MIRRORED, options={"mode": "remus"})
MIRROR = ReplicaReport(state=ReplicaState.STANDBY, term=5, guest_state=GuestState.MIRRORED, fitness=FIT)
NO_CPU = Problem("cpu-features-missing", "A CPU feature is missing.")
PV = replace(AT_LEVEL, memory_problem=Problem("unknown-guest-type", "It is a PV guest."))
REBOOTING = replace(DISKS_SPEC, shutdown=Shutdown.RESTART, move_to=B.id)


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


def test_switchover_fails_once_the_standby_has_refused_the_memory_for_a_while() -> None:
    spec, reconciler = replace(DISKS_SPEC, move_to=B.id), Reconciler()
    current = mirrored(spec, replace(RAISED, memory_refusal=NO_CPU, memory_obstacle=NO_CPU))
    assert first_action(current, reconciler) == (a.UpdateSpec(UUID, spec, DISKS_SPEC), limits.PEER_GRACE)
    assert NO_CPU.message in str(reconciler.problem(UUID))


# -------------------------------------------------------------------- a move by a reboot


def test_guest_whose_memory_cannot_be_replicated_is_shut_down_for_a_switchover() -> None:
    spec = replace(DISKS_SPEC, move_to=B.id)
    assert first_action(mirrored(spec, PV)) == (a.UpdateSpec(UUID, spec, REBOOTING), 0)
    assert first_action(mirrored(REBOOTING, PV)) == (a.ShutDownGuest(UUID), 0)


def test_drain_reboots_a_guest_only_in_its_turn() -> None:
    spec = replace(DISKS_SPEC, drained_from=A.id)
    turn = replace(spec, move_term=5)
    assert first_action(drained(mirrored(spec, PV), A))[0] == a.UpdateSpec(UUID, spec, turn)
    expected = replace(turn, shutdown=Shutdown.RESTART, move_to=B.id)
    assert first_action(drained(mirrored(turn, PV), A))[0] == a.UpdateSpec(UUID, turn, expected)


def test_only_a_guest_in_mode_disks_reboots_for_another_cpu() -> None:
    ours, older = (CpuPolicy((features,), (1,), (1,), vendor=1) for features in (3, 1))
    info = REMUS_SPEC.info.requiring(ours, None)

    def reboots(spec: GuestSpec, cpu: object) -> bool:
        return lifecycle.reboot_reason(replace(spec, info=info), MIRRORED, HostReport(cpu=str(cpu))) is not None

    assert [reboots(DISKS_SPEC, cpu) for cpu in (ours, "", older, replace(ours, vendor=2))] == [0, 0, 1, 1]
    assert not reboots(REMUS_SPEC, older)


def test_refused_memory_reboots_the_guest_only_if_its_host_shuts_down() -> None:
    spec = replace(DISKS_SPEC, drained_from=A.id, move_term=5)
    current, reconciler = mirrored(spec, replace(RAISED, memory_refusal=NO_CPU, memory_obstacle=NO_CPU)), Reconciler()
    assert [reconciler.step(drained(current, A), now * SECOND) for now in (0, 3600)] == [[], []]
    expected = a.UpdateSpec(UUID, spec, replace(spec, shutdown=Shutdown.RESTART, move_to=B.id))
    assert first_action(drained(current, A, Drain.SHUTDOWN)) == (expected, limits.PEER_GRACE)


@pytest.mark.parametrize(("up_to_date", "limit"), [(True, limits.PROCESS_LIMIT), (False, limits.PEER_GRACE)])
def test_owner_boots_the_guest_itself_only_if_the_standby_does_not_claim_it(*, up_to_date: bool, limit: int) -> None:
    spec = replace(REBOOTING, ended=EndReason.POWEROFF)
    current = view(PAIRED, spec, domain=DomainState.ABSENT, end=EndReason.POWEROFF)
    assert first_action(with_peer(current, B, up_to_date=up_to_date)) == (a.StoreIntent(UUID, 6), limit)


def test_standby_claims_the_guest_once_its_owner_has_sent_the_last_writes() -> None:
    def standby(spec: GuestSpec = REBOOTING, intent: int = 0, **owner: Any) -> a.View:
        current = view(PAIRED, spec, host=B, intent=intent, up_to_date=True)
        return with_peer(current, A, **{"stored": StoredRecord(A.id, PAIRED), "permitted": True, **owner})

    for early in (standby(domain=DomainState.RUNNING), standby(engine=PV), standby(replace(REBOOTING, move_to=None))):
        assert Reconciler().step(early, 0) == []
    assert first_action(standby()) == (a.ClaimWithoutMemory(UUID, 5, REBOOTING, 0), 0)
    assert first_action(standby(intent=6))[0] == a.CompareAndSwap(UUID, PAIRED, replace(WON, cause=Cause.SWITCHOVER))


def test_new_owner_clears_both_requests_without_reporting_a_failure() -> None:
    record, reconciler, spec = TermRecord(7, B.id, None, Cause.BOOT), Reconciler(), REBOOTING
    while isinstance(
        action := first_action(view(record, spec, host=B, domain=DomainState.ABSENT), reconciler)[0], a.UpdateSpec
    ):
        spec = action.new
    assert (action, reconciler.problem(UUID)) == (a.BootGuest(UUID, DISKS_SPEC), None)
    reconciler.step(view(record, spec, host=B), 0)
    assert "switchover" not in str(reconciler.problem(UUID))


# -------------------------------------------------------------------- failover


@pytest.mark.parametrize("end", [None, EndReason.DESTROYED])
def test_agent_boots_the_guest_after_the_secondary_has_failed_to(end: EndReason | None) -> None:
    failed = ReplicaReport(state=ReplicaState.FAILED, term=6)
    current = view(WON, DISKS_SPEC, host=B, intent=7, domain=DomainState.ABSENT, end=end, replica=failed)
    assert first_action(current) == (a.CompareAndSwap(UUID, WON, WON.next(B.id, None, Cause.BOOT)), 0)


# -------------------------------------------------------------------- placement


@pytest.mark.parametrize(
    ("state", "copy", "allocated", "reserved"),
    [
        (SecondaryState.SYNCING, None, 0, GIB),
        (SecondaryState.STANDBY, "disks", 0, GIB),
        (SecondaryState.STANDBY, "disks", GIB // 4, 3 * GIB // 4),
        (SecondaryState.STANDBY, "checkpoint", GIB, 0),
        (SecondaryState.ACTIVE, None, 0, 0),
    ],
)
def test_standby_reserves_the_memory_that_it_has_not_allocated(
    state: SecondaryState, copy: str | None, allocated: int, reserved: int
) -> None:
    status = ReplicaStatus(
        uuid=UUID, state=state, since=0, copy_to_promote=copy, reserved_bytes=GIB, replica_bytes=allocated
    )
    assert (
        DaemonReplies(primaries={}, is_secondary_unresponsive=False, replicas={UUID: status}).memory_balance
        == -reserved
    )


def test_placement_reserves_the_memory_only_until_the_standby_does() -> None:
    current = mirrored(DISKS_SPEC, AT_LEVEL)
    assert Placement(current).free_memory(B.id) == current.peers[B.id].free_memory
    assert Placement(with_peer(current, B)).free_memory(B.id) == current.peers[B.id].free_memory - GIB


def alone(spec: GuestSpec, *mirroring: str) -> a.View:
    current = view(ALONE, spec)
    return replace(current, peers={id_: replace(it, mirrors=id_ in mirroring) for id_, it in current.peers.items()})


def test_host_of_an_earlier_release_is_no_candidate_in_mode_disks() -> None:
    assert Placement(alone(DISKS_SPEC, C.id)).candidates(UUID) == [C]
    assert Placement(alone(REMUS_SPEC, C.id)).candidates(UUID) == [B, C]


def test_guest_that_no_host_can_resume_is_at_least_mirrored() -> None:
    reconciler, current, now = Reconciler(), alone(REMUS_SPEC, B.id, C.id), 0
    for host in (B, C):
        action, now = first_action(current, reconciler, now)
        assert action == a.PrepareStandby(UUID, REMUS_SPEC, host)
        reconciler.completed(action, NO_CPU, now)
    action, now = first_action(current, reconciler, now)
    assert action == a.PrepareStandby(UUID, DISKS_SPEC, B)
    reconciler.completed(action, None, now)
    assert reconciler.step(current, now) == [a.StoreIntent(UUID, 6)]


# -------------------------------------------------------------------- the summary


def summary_of(spec: GuestSpec, engine: EngineReport) -> GuestSummary:
    current = mirrored(spec, engine)
    reports = {id_: replace(it, etcd_members=ELSEWHERE) for id_, it in {**current.peers, A.id: current.local}.items()}
    return summarize(current.cluster, reports, EtcdSummary(quorum=True)).guests[0]


@pytest.mark.parametrize(
    ("spec", "engine", "is_safe"),
    [
        (DISKS_SPEC, AT_LEVEL, True),
        (DISKS_SPEC, RAISED, True),
        (REMUS_SPEC, replace(AT_LEVEL, options={}), True),  # the mode is from the host's configuration file
        (REMUS_SPEC, MIRRORED, False),
    ],
)
def test_mirrored_guest_is_safe_only_at_its_chosen_level(
    spec: GuestSpec, engine: EngineReport, *, is_safe: bool
) -> None:
    guest = summary_of(spec, engine)
    assert (guest.state, guest.is_safe, guest.can_move) == (GuestState.MIRRORED, is_safe, True)


@pytest.mark.parametrize(("problem", "expected"), [(Problem("memory-sync", "It is synced."), True), (NO_CPU, False)])
def test_command_keeps_waiting_only_while_the_memory_is_synced(problem: Problem, *, expected: bool) -> None:
    assert summary_of(REMUS_SPEC, replace(MIRRORED, problem=problem)).is_progressing is expected


def test_shutdown_for_a_move_counts_as_progress() -> None:
    assert summary_of(REBOOTING, PV).is_progressing


@pytest.mark.parametrize(("spec", "value"), [(DISKS_SPEC, 1.0), (REMUS_SPEC, 0.0)])
def test_metrics_keep_the_chosen_level_during_a_switchover(spec: GuestSpec, value: float) -> None:
    guests, metrics = (summary_of(spec, RAISED),), AgentMetrics()
    summary = ClusterSummary(etcd=EtcdSummary(quorum=True), frozen=None, hosts=(), guests=guests, left={})
    metrics.follow_cluster(lambda: summary, dict)
    (sample,) = (line for line in metrics.text().split("\n") if line.startswith("checkpointd_cluster_guest_disks_mode"))
    assert sample.endswith(f" {value}")
