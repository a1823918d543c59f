from __future__ import annotations

import re
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from checkpointd.daemon.metrics import (
    FAILOVER_REASONS,
    NOT_EXPECTED,
    PROTECTED,
    PrimaryMetrics,
    ReplicaMetrics,
    SecondaryMetrics,
)
from checkpointd.net.base import OutputStats
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from tests.support import ROOT

STATES = ("connecting", "protected")
UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
WHOSE = re.compile(r'(?:role|domain|uuid)="[^"]*",?')
# Moments: each is shown once it has come.
MOMENTS = {"last_committed", "protected", "unprotected"}


def values(registry: CollectorRegistry) -> dict[str, float]:
    """Every sample as a scrape shows it, by its name and the labels that do not only say whose it is."""
    found = {}
    for line in generate_latest(registry).decode().splitlines():
        if not line.startswith("#"):
            name, value = line.rsplit(" ", 1)
            found[WHOSE.sub("", name).replace(",}", "}").replace("{}", "")] = float(value)
    return found


def lasting(registry: CollectorRegistry) -> set[str]:
    """The metrics without those that tell a moment."""
    return set(values(registry)) - {f"checkpointd_{name}_timestamp_seconds" for name in MOMENTS}


def outcome(**fields: int) -> Any:
    """A native Outcome: the fields that metrics read, all 0 but those given."""
    names = "suspend harvest stage context audit devices output resume pause"
    empty = {f"{name}_ns": 0 for name in names.split()}
    counts = dict.fromkeys(("status", "pages", "zeros", "gone", "known", "dirty"), 0)
    return SimpleNamespace(**{**empty, **counts, **fields})


@pytest.fixture
def primary() -> PrimaryMetrics:
    return PrimaryMetrics("kv", UUID, STATES)


def test_every_series_is_there_from_the_start(primary: PrimaryMetrics) -> None:
    before = lasting(primary.registry)
    primary.paused(outcome(status=1, pause_ns=1, suspend_ns=1, dirty=3))
    primary.precopy_iteration(outcome(pages=1))
    primary.failed()
    primary.abandoned()
    primary.acked(1)
    primary.committed(1)
    primary.sent(1)
    primary.alarm()
    primary.state("protected")
    primary.heartbeat_rtt(1)
    assert lasting(primary.registry) == before


def test_every_series_of_a_standby_is_there_from_the_start() -> None:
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
    standby.state("protected")
    metrics.auth_failures(3)
    metrics.bad_frame()
    assert lasting(metrics.registry) == before


@pytest.mark.parametrize(
    ("side", "metrics"), [("primary", PrimaryMetrics), ("secondary", SecondaryMetrics), ("secondary", ReplicaMetrics)]
)
def test_every_series_is_set_by_somebody(side: str, metrics: type) -> None:
    """A series whose method nobody calls shows 0 for ever."""
    sources = (ROOT / "checkpointd" / "primary/main.py", *(ROOT / side).rglob("*.py"))
    text = "".join(path.read_text(encoding="utf-8") for path in sources)
    methods = {name for name in vars(metrics) if not name.startswith("_")} - {"labelled", "collect"}
    assert {name for name in methods if not re.search(rf"metrics\.{name}\b", text)} == set()


def test_a_pause_in_numbers(primary: PrimaryMetrics) -> None:
    primary.paused(outcome(pause_ns=3_000_000, stage_ns=2_000_000, dirty=70, pages=60, zeros=7, gone=1, known=2))
    found = values(primary.registry)
    assert found["checkpointd_epoch_pause_seconds_sum"] == pytest.approx(0.003)
    assert found['checkpointd_epoch_pause_seconds_bucket{le="0.0025"}'] == 0
    assert found['checkpointd_epoch_pause_seconds_bucket{le="0.005"}'] == 1
    assert found['checkpointd_epoch_phase_seconds_count{phase="stage"}'] == 1
    assert found['checkpointd_epoch_phase_seconds_count{phase="audit"}'] == 0  # did not take place
    assert found["checkpointd_dirty_pages_total"] == 70
    for kind, count in {"data": 60, "zero": 7, "unpopulated": 1, "unchanged": 2}.items():
        assert found[f'checkpointd_staged_pages_total{{kind="{kind}"}}'] == count


def test_an_epoch_too_large_is_told_apart(primary: PrimaryMetrics) -> None:
    primary.paused(outcome(status=1, pause_ns=1000))
    primary.paused(outcome(status=-110))
    found = values(primary.registry)
    assert found['checkpointd_epochs_total{result="too-large"}'] == 1
    assert found["checkpointd_epoch_pause_seconds_count"] == 1


def test_totals_kept_elsewhere_are_followed_also_when_they_begin_anew(primary: PrimaryMetrics) -> None:
    name = 'checkpointd_mappings_total{event="hits"}'
    for hits, total in ((5, 5), (9, 9), (2, 11)):  # the third engine's cache began at 0
        primary.mappings(
            SimpleNamespace(hits=hits, misses=0, evicted=0, invalidated=0, mapped_bytes=1 << 21)  # type: ignore[arg-type]  # only these are read
        )
        assert values(primary.registry)[name] == total


def test_output_is_shown(primary: PrimaryMetrics) -> None:
    primary.output(OutputStats(3, 300, 1000, 2, 40, buffering=True), {"vif4.0": 2, "vif4.1": 0})
    found = values(primary.registry)
    assert found["checkpointd_output_buffered_packets"] == 3
    assert found['checkpointd_output_dropped_packets_total{interface="vif4.0"}'] == 2
    assert found['checkpointd_output_dropped_packets_total{interface="vif4.1"}'] == 0, "so that an increase is seen"
    assert found["checkpointd_output_buffering"] == 1


def test_lost_log_records_are_shown(primary: PrimaryMetrics) -> None:
    primary.follow_logs(lambda: 12)
    assert values(primary.registry)["checkpointd_log_records_lost"] == 12


def test_the_state_is_one_of_all(primary: PrimaryMetrics) -> None:
    primary.state("protected")
    found = values(primary.registry)
    assert found['checkpointd_state{checkpointd_state="protected"}'] == 1
    assert found['checkpointd_state{checkpointd_state="connecting"}'] == 0


def test_names_keep_to_the_conventions(primary: PrimaryMetrics) -> None:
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
                allowed = {"kind", "phase", "result", "event", "reason", "le", "version", "checkpointd_state"}
                assert set(sample.labels) <= allowed | {"role", "domain", "uuid", "interface"}


def test_the_same_name_means_the_same_on_both_sides(primary: PrimaryMetrics) -> None:
    secondary = SecondaryMetrics(STATES)
    secondary.domain(UUID)
    ours = {family.name: (family.type, family.documentation) for family in primary.registry.collect()}
    shared = [family for family in secondary.registry.collect() if family.name in ours]
    assert len(shared) > 5
    assert {family.name: (family.type, family.documentation) for family in shared}.items() <= ours.items()


def test_both_sides_call_a_guest_the_same() -> None:
    """A standby may learn the guest's name later, or a new one."""
    primary, secondary = PrimaryMetrics("kv", UUID, STATES), SecondaryMetrics(STATES)
    secondary.domain(UUID)

    def names(metrics: PrimaryMetrics | SecondaryMetrics) -> set[tuple[str, str]]:
        families = [family for family in metrics.registry.collect() if family.name == "checkpointd_state"]
        return {(s.labels["domain"], s.labels["uuid"]) for family in families for s in family.samples}

    assert names(secondary) == {(UUID, UUID)}
    secondary.name(UUID, "before")
    secondary.name(UUID, "kv")
    assert names(secondary) == names(primary) == {("kv", UUID)}


def test_every_series_says_whose_it_is(primary: PrimaryMetrics) -> None:
    """Series of several daemons of a host can then stand side by side."""
    secondary = SecondaryMetrics(STATES)
    secondary.domain(UUID)
    for metrics, whose in ((primary, {"role", "domain", "uuid"}), (secondary, {"role"})):
        for family in metrics.registry.collect():
            assert all(set(sample.labels) >= whose for sample in family.samples), family.name


def test_each_state_is_protection_or_not() -> None:
    """A new state has to be judged: what is in neither set counts as unprotected, and raises an alarm."""
    assert not PROTECTED & NOT_EXPECTED
    known = {str(state) for state in (*PrimaryState, *SecondaryState)}
    assert known >= PROTECTED | NOT_EXPECTED
    assert known - PROTECTED - NOT_EXPECTED == {
        *("connecting", "syncing", "holding", "unprotected"),
        *("probing", "engine-lost", "fencing", "promoting", "active", "failed", "failover-interrupted"),
    }


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_since_when_a_guest_is_protected_or_not(role: str) -> None:
    now = 1000.0
    primary = PrimaryMetrics("kv", UUID, list(PrimaryState), clock=lambda: now)
    secondary = SecondaryMetrics(list(SecondaryState), clock=lambda: now)
    metrics, state_of = {"primary": (primary, primary.state), "secondary": (secondary, secondary.domain(UUID).state)}[
        role
    ]
    good, lost, worse, over = {
        "primary": ("protected", "holding", "connecting", "retiring"),
        "secondary": ("standby", "probing", "active", "invalidated"),
    }[role]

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
    state_of(worse)  # it is unprotected all along
    assert since() == (None, 1010)
    state_of(over)
    assert since() == (None, None)


def test_an_epoch_that_never_was_has_no_time() -> None:
    """The age of such an epoch would count from 1970."""
    name = "checkpointd_last_committed_timestamp_seconds"
    primary, secondary = PrimaryMetrics("kv", UUID, STATES, lambda: 7.0), SecondaryMetrics(STATES, lambda: 7.0)
    standby = secondary.domain(UUID)
    assert name not in values(primary.registry)
    assert name not in values(secondary.registry)
    primary.committed(1)
    standby.committed(1)
    assert values(primary.registry)[name] == values(secondary.registry)[name] == 7


def test_two_daemons_in_one_process_do_not_meet() -> None:
    first, second = PrimaryMetrics("a", UUID, STATES), PrimaryMetrics("a", UUID, STATES)
    first.alarm()
    assert values(second.registry)["checkpointd_alarms_total"] == 0


def test_counting_from_many_threads_loses_nothing(primary: PrimaryMetrics) -> None:
    def count() -> None:
        for _ in range(500):
            primary.sent_bytes(4, 3)

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert values(primary.registry)["checkpointd_sent_bytes_total"] == 6000
