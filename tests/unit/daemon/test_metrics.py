from __future__ import annotations

import re
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from checkpointd.daemon.metrics import FAILOVER_REASONS, PrimaryMetrics, ReplicaMetrics, SecondaryMetrics
from checkpointd.daemon.states import GUEST_STATES
from checkpointd.daemon.status import (
    Bottleneck,
    LightEpochStatus,
    PrimaryStatus,
    ReplicaStatus,
    SyncStatus,
    ThrottleCause,
    ThrottleStatus,
)
from checkpointd.daemon.status_snapshot import NOT_EXPECTED
from checkpointd.devices.net.base import OutputStats
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util.fitness import NO_EVIDENCE
from tests.support import ROOT
from tests.support.examples.status import READY_PRIMARY, READY_REPLICA
from tests.support.fakes.driver import publish

STATES = (PrimaryState.CONNECTING, PrimaryState.PROTECTED)
UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
WHOSE = re.compile(r'(?:role|domain|uuid)="[^"]*",?')
# Timestamp gauges, which appear only after their event.
MOMENTS = {"last_committed", "protected", "unprotected"}


def values(registry: CollectorRegistry) -> dict[str, float]:
    """Return every sample of a scrape, keyed by name and labels, without the identifying labels."""
    found = {}
    for line in generate_latest(registry).decode().splitlines():
        if not line.startswith("#"):
            name, value = line.rsplit(" ", 1)
            found[WHOSE.sub("", name).replace(",}", "}").replace("{}", "")] = float(value)
    return found


def lasting(registry: CollectorRegistry) -> set[str]:
    """Return the series other than timestamp gauges, and the one whose labels are the guest's state."""
    names = {name for name in values(registry) if not name.startswith("checkpointd_guest_state")}
    return names - {f"checkpointd_{name}_timestamp_seconds" for name in MOMENTS}


def outcome(**fields: int) -> Any:
    """Return a fake CaptureResult with the fields that metrics read; 0 unless given."""
    names = "suspend harvest stage context audit devices output resume pause"
    empty = {f"{name}_ns": 0 for name in names.split()}
    counts = dict.fromkeys(("status", "dirty", "written"), 0)
    return SimpleNamespace(**{**empty, **counts, **fields})


@pytest.fixture
def primary() -> PrimaryMetrics:
    return PrimaryMetrics("kv", UUID, STATES)


@pytest.mark.parametrize(
    ("sync", "seconds"),
    [
        (None, None),
        (SyncStatus(remaining_bytes=1), None),
        (SyncStatus(remaining_bytes=1, stalled_ns=3 * 10**9), 3),
        (SyncStatus(remaining_bytes=1, ahead_on_standby=1), 0),
    ],
)
def test_sync_stalled_seconds_is_exported_only_with_progress_or_a_place_in_the_queue(
    primary: PrimaryMetrics, sync: SyncStatus | None, seconds: int | None
) -> None:
    publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState.SYNCING, since=1, sync=sync))
    assert values(primary.registry).get("checkpointd_sync_stalled_seconds") == seconds


def test_primary_exports_every_series_from_the_start(primary: PrimaryMetrics) -> None:
    before = lasting(primary.registry)
    primary.paused(outcome(status=1, pause_ns=1, suspend_ns=1, dirty=3))
    primary.precopy_iteration()
    primary.failed()
    primary.abandoned()
    primary.acked(1)
    primary.committed(1)
    primary.sent(1)
    primary.alarm()
    publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=1))
    primary.heartbeat_rtt(1)
    assert lasting(primary.registry) == before


def test_secondary_exports_every_series_from_the_start() -> None:
    metrics = SecondaryMetrics(STATES)
    standby = metrics.domain(UUID)
    before = lasting(metrics.registry)
    for reason in FAILOVER_REASONS:
        standby.failover(reason)
    standby.fence_attempt(True)
    standby.fence_attempt(False)
    standby.committed(5_000_000)
    standby.discarded()
    standby.audited(16, 1)
    publish(standby, ReplicaStatus(uuid=UUID, state=SecondaryState.STANDBY, since=1))
    metrics.auth_failures(3)
    metrics.bad_frame()
    assert lasting(metrics.registry) == before


@pytest.mark.parametrize(
    ("side", "metrics"), [("primary", PrimaryMetrics), ("secondary", SecondaryMetrics), ("secondary", ReplicaMetrics)]
)
def test_every_metrics_method_has_a_caller(side: str, metrics: type) -> None:
    """A series whose method is never called would stay 0."""
    sources = (ROOT / "checkpointd" / "primary/main.py", *(ROOT / side).rglob("*.py"))
    text = "".join(path.read_text(encoding="utf-8") for path in sources)
    methods = {name for name in vars(metrics) if not name.startswith("_")} - {"labelled", "collect"}
    assert {name for name in methods if not re.search(rf"metrics\.{name}\b", text)} == set()


def test_pause_updates_histograms_and_counters(primary: PrimaryMetrics) -> None:
    primary.paused(outcome(pause_ns=3_000_000, stage_ns=2_000_000, dirty=70, written=68))
    found = values(primary.registry)
    assert found["checkpointd_epoch_pause_seconds_sum"] == pytest.approx(0.003)
    assert found['checkpointd_epoch_pause_seconds_bucket{le="0.0025"}'] == 0
    assert found['checkpointd_epoch_pause_seconds_bucket{le="0.005"}'] == 1
    assert found['checkpointd_epoch_phase_seconds_count{phase="stage"}'] == 1
    assert found['checkpointd_epoch_phase_seconds_count{phase="audit"}'] == 0  # did not take place
    assert found["checkpointd_epoch_dirty_pages_sum"] == 68


def test_too_large_epoch_is_counted_separately(primary: PrimaryMetrics) -> None:
    primary.paused(outcome(status=1, pause_ns=1000))
    primary.paused(outcome(status=-110))
    found = values(primary.registry)
    assert found['checkpointd_epochs_total{result="too-large"}'] == 1
    assert found["checkpointd_epoch_pause_seconds_count"] == 1


def test_external_counter_survives_a_reset(primary: PrimaryMetrics) -> None:
    name = 'checkpointd_mappings_total{event="hits"}'
    for hits, total in ((5, 5), (9, 9), (2, 11)):  # the third total is after a reset
        primary.mappings(
            SimpleNamespace(hits=hits, misses=0, evicted=0, invalidated=0, mapped_bytes=1 << 21)  # type: ignore[arg-type]  # only these are read
        )
        assert values(primary.registry)[name] == total


def test_output_statistics_are_exported(primary: PrimaryMetrics) -> None:
    primary.output(OutputStats(3, 300, 1000, 2, 40, buffering=True), {"vif4.0": 2, "vif4.1": 0})
    found = values(primary.registry)
    assert found["checkpointd_output_buffered_bytes"] == 300
    assert found['checkpointd_output_dropped_packets_total{interface="vif4.0"}'] == 2
    assert found['checkpointd_output_dropped_packets_total{interface="vif4.1"}'] == 0, "so that an increase is seen"
    assert found["checkpointd_output_buffering"] == 1


def test_lost_log_records_are_exported(primary: PrimaryMetrics) -> None:
    primary.follow_logs(lambda: 12)
    assert values(primary.registry)["checkpointd_log_records_lost"] == 12


def test_state_sets_exactly_one_sample(primary: PrimaryMetrics) -> None:
    publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=1))
    found = values(primary.registry)
    assert found['checkpointd_state{checkpointd_state="protected"}'] == 1
    assert found['checkpointd_state{checkpointd_state="connecting"}'] == 0


def test_throttle_is_exported_under_its_cause_and_bottleneck(primary: PrimaryMetrics) -> None:
    throttle = ThrottleStatus(
        share=0.6, cause=ThrottleCause.DISKS, bottleneck=Bottleneck.SECONDARY, bytes_per_s=7, at_limit=True
    )
    publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=1, throttle=throttle))
    assert {name: value for name, value in values(primary.registry).items() if "throttle" in name and value} == {
        'checkpointd_throttle_ratio{cause="disks"}': 0.6,
        'checkpointd_throttle_bytes_per_second{bottleneck="secondary"}': 7,
        "checkpointd_throttle_at_limit": 1,
    }


def test_light_epochs_are_exported_with_the_causes_of_full_ones(primary: PrimaryMetrics) -> None:
    epochs = LightEpochStatus(light=9, full={"periodic": 4, "busy": 0}, audits=3, mismatches=1)
    publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=1, light_epochs=epochs))
    assert {
        name: value for name, value in values(primary.registry).items() if re.search("(light|full)_epoch", name)
    } == {
        "checkpointd_light_epochs_total": 9,
        'checkpointd_full_epochs_total{cause="periodic"}': 4,
        'checkpointd_full_epochs_total{cause="busy"}': 0,
        "checkpointd_light_epoch_audits_total": 3,
        "checkpointd_light_epoch_mismatches_total": 1,
    }


def test_scrape_reads_one_snapshot_before_any_counter(primary: PrimaryMetrics) -> None:
    """A transition is counted, and then published, just as the snapshot is read."""
    primary.follow_snapshot(primary.switchover_failed)
    assert values(primary.registry)["checkpointd_switchover_failures_total"] == 1
    assert values(primary.registry)["checkpointd_switchover_failures_total"] == 2


def test_names_follow_prometheus_conventions(primary: PrimaryMetrics) -> None:
    secondary = SecondaryMetrics(STATES)
    secondary.domain(UUID)
    for registry in (primary.registry, secondary.registry):
        for family in registry.collect():
            if family.name.startswith("process_"):
                continue  # prometheus_client's own
            assert re.fullmatch(r"checkpointd_[a-z_]+", family.name)
            assert family.documentation.endswith("."), family.name
            units = {"histogram": ("_seconds", "_pages")}
            assert family.name.endswith(units.get(family.type, ("",))), family.name
            for sample in family.samples:
                allowed = {"resource", "phase", "result", "event", "reason", "le", "version", "checkpointd_state"}
                assert set(sample.labels) <= allowed | {
                    "role",
                    "domain",
                    "uuid",
                    "interface",
                    "by",
                    "cause",
                    "state",
                    "limit",
                    "bottleneck",
                }


def test_shared_metric_has_the_same_meaning_in_both_roles(primary: PrimaryMetrics) -> None:
    secondary = SecondaryMetrics(STATES)
    secondary.domain(UUID)
    ours = {family.name: (family.type, family.documentation) for family in primary.registry.collect()}
    shared = [family for family in secondary.registry.collect() if family.name in ours]
    assert len(shared) > 5
    assert {family.name: (family.type, family.documentation) for family in shared}.items() <= ours.items()


def test_both_roles_label_a_guest_identically() -> None:
    """The secondary may receive the guest's name later, and the name may change."""
    primary, secondary = PrimaryMetrics("kv", UUID, STATES), SecondaryMetrics(STATES)
    secondary.domain(UUID)

    def names(metrics: PrimaryMetrics | SecondaryMetrics) -> set[tuple[str, str]]:
        families = [family for family in metrics.registry.collect() if family.name == "checkpointd_state"]
        return {(s.labels["domain"], s.labels["uuid"]) for family in families for s in family.samples}

    assert names(secondary) == {(UUID, UUID)}
    secondary.name(UUID, "before")
    secondary.name(UUID, "kv")
    assert names(secondary) == names(primary) == {("kv", UUID)}


def test_every_series_has_identifying_labels(primary: PrimaryMetrics) -> None:
    """The agent can then merge the series of several daemons."""
    secondary = SecondaryMetrics(STATES)
    secondary.domain(UUID)
    for metrics, whose in ((primary, {"role", "domain", "uuid"}), (secondary, {"role"})):
        for family in metrics.registry.collect():
            assert all(set(sample.labels) >= whose for sample in family.samples), family.name


def test_every_state_is_classified() -> None:
    assert set(GUEST_STATES) == {*PrimaryState, *SecondaryState}
    assert {str(state) for state, guest in GUEST_STATES.items() if guest == "protected"} == {"protected", "standby"}
    assert set(map(str, NOT_EXPECTED)) == {"waiting", "invalidated", "ended", "stopping", "stopped"}


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize("is_chosen", [True, False])
def test_mirrored_guest_is_never_protected_and_ready_only_by_choice(role: str, is_chosen: bool) -> None:
    metrics: PrimaryMetrics | ReplicaMetrics
    if role == "primary":
        metrics, mode = PrimaryMetrics("kv", UUID, list(PrimaryState)), "disks" if is_chosen else "remus"
        publish(metrics, PrimaryStatus(uuid=UUID, state=PrimaryState.MIRRORED, since=1, mode=mode, **READY_PRIMARY))
    else:
        metrics = SecondaryMetrics(list(SecondaryState)).domain(UUID)
        status = ReplicaStatus(uuid=UUID, state=SecondaryState.STANDBY, since=1, **READY_REPLICA)
        publish(metrics, replace(status, copy_to_promote="disks", disks_only=is_chosen))
    found = values(metrics.registry)
    assert found["checkpointd_ready"] == found["checkpointd_disks_mode_enabled"] == is_chosen
    assert f'checkpointd_guest_state{{reason="{"" if is_chosen else "memory-sync"}",state="mirrored"}}' in found
    assert "checkpointd_protected_timestamp_seconds" not in found
    assert ("checkpointd_unprotected_timestamp_seconds" in found) is not is_chosen


def test_standby_is_protected_since_its_first_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = SecondaryMetrics(list(SecondaryState)).domain(UUID)
    status = ReplicaStatus(uuid=UUID, state=SecondaryState.STANDBY, since=1000, **READY_REPLICA)
    publish(metrics, replace(status, copy_to_promote="disks"))
    monkeypatch.setattr("time.time", lambda: 1060.0)
    publish(metrics, replace(status, copy_to_promote="checkpoint"))
    assert values(metrics.registry)["checkpointd_protected_timestamp_seconds"] == 1060


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_state_timestamps_follow_protection(role: str) -> None:
    now = 1000.0
    primary = PrimaryMetrics("kv", UUID, list(PrimaryState))
    secondary = SecondaryMetrics(list(SecondaryState))
    metrics = primary if role == "primary" else secondary
    good, lost, worse, over = {
        "primary": ("protected", "disconnected", "connecting", "stopping"),
        "secondary": ("standby", "peer-lost", "active", "invalidated"),
    }[role]

    def state_of(state: str) -> None:
        if role == "primary":
            publish(primary, PrimaryStatus(uuid=UUID, state=PrimaryState(state), since=now, **READY_PRIMARY))
        else:
            publish(
                secondary.domain(UUID),
                ReplicaStatus(uuid=UUID, state=SecondaryState(state), since=now, **READY_REPLICA),
            )

    def since() -> tuple[float | None, float | None]:
        found = values(metrics.registry)
        names = (f"checkpointd_{what}protected_timestamp_seconds" for what in ("", "un"))
        return found.get(next(names)), found.get(next(names))

    state_of(good)
    assert since() == (1000, None)
    now = 1010
    state_of(good)
    assert since() == (1000, None)
    state_of(lost)
    now = 1020
    state_of(worse)  # still unprotected
    assert since() == (None, 1010)
    state_of(over)
    assert since() == (None, None)


def test_commit_timestamp_is_absent_before_the_first_commit() -> None:
    """With the value 0, the epoch's age would count from 1970."""
    name = "checkpointd_last_committed_timestamp_seconds"
    primary, secondary = PrimaryMetrics("kv", UUID, STATES, lambda: 7.0), SecondaryMetrics(STATES, lambda: 7.0)
    standby = secondary.domain(UUID)
    assert name not in values(primary.registry)
    assert name not in values(secondary.registry)
    primary.committed(1)
    standby.committed(1)
    assert values(primary.registry)[name] == values(secondary.registry)[name] == 7


def test_two_instances_in_one_process_are_independent() -> None:
    first, second = PrimaryMetrics("a", UUID, STATES), PrimaryMetrics("a", UUID, STATES)
    first.alarm()
    assert values(second.registry)["checkpointd_alarms_total"] == 0


def test_concurrent_counting_loses_nothing(primary: PrimaryMetrics) -> None:
    def count() -> None:
        for _ in range(500):
            primary.sent_bytes(4, 3)

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert values(primary.registry)["checkpointd_sent_bytes_total"] == 6000


def test_guest_without_a_snapshot_is_not_reported_as_ready() -> None:
    metrics = SecondaryMetrics([SecondaryState.WAITING])
    metrics.domain("guest").internal_error()
    samples = [sample for family in metrics.registry.collect() for sample in family.samples]
    assert [sample.value for sample in samples if sample.name == "checkpointd_ready"] == [0]


def test_state_timestamps_follow_missing_evidence() -> None:
    clock = Mock(return_value=0.0)
    metrics = PrimaryMetrics("kv", UUID, list(PrimaryState), clock)
    protected = PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=5, **READY_PRIMARY)

    def scrape(now: float, **changes: Any) -> list[float | None]:
        clock.return_value = now
        publish(metrics, replace(protected, **changes))
        found = values(metrics.registry)
        return [found.get(f"checkpointd_{what}protected_timestamp_seconds") for what in ("", "un")]

    assert scrape(10) == [5, None]
    assert scrape(20, standby_ready=False) == scrape(30, fitness=NO_EVIDENCE) == [None, 20]
    assert scrape(40) == scrape(45) == [40, None]
    assert scrape(50, standby_ready=False) == scrape(60, state=PrimaryState.DISCONNECTED, since=55) == [None, 50]
    assert scrape(70, since=65) == [65, None]
