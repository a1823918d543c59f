"""Evaluates the alert rules of deploy/prometheus with promtool, on synthetic scenarios."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from checkpointd.daemon.states import GUEST_STATES, INACTIVE_STATES, GuestState, PrimaryState, SecondaryState
from tests.support.examples.outages import OUTAGES
from tests.support.rigs.prometheus import RULES, promtool

EVERY = 30  # s between two samples, and between two evaluations
PRIMARY = {"role": "primary", "instance": "a", "domain": "shop", "uuid": "1"}
SECONDARY = {"role": "secondary", "instance": "b", "domain": "shop", "uuid": "1"}

Value = float | None  # None: no sample
Samples = dict[str, str]  # values by series, in promtool's notation


def series(name: str, labels: dict[str, str], *spans: tuple[float, Value | Callable[[float], Value]]) -> Samples:
    """Build a series. Each span has a length in minutes, and a constant or a function of the time in seconds."""
    values: list[Value] = []
    for minutes, value in spans:
        for _ in range(int(minutes * 60 / EVERY)):
            values.append(value(len(values) * EVERY) if callable(value) else value)
    text = " ".join("stale" if value is None else f"{value}" for value in values)
    selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
    return {f"checkpointd_{name}{{{selector}}}" if name != "up" else f"up{{{selector}}}": text}


def states(labels: dict[str, str], *spans: tuple[float, str]) -> Samples:
    """Build the state series of one role, its verdict, and its protected and unprotected timestamps."""
    samples: Samples = {}
    known = PrimaryState if labels["role"] == "primary" else SecondaryState
    for state in map(str, known):
        each = [(minutes, float(now == state) if now else None) for minutes, now in spans]
        samples |= series("state", {**labels, "checkpointd_state": state}, *each)
    verdicts = {str(each): GUEST_STATES[each] for each in known if each not in INACTIVE_STATES}
    verdicts["ended"] = GuestState.STOPPED
    for verdict in GuestState:
        reported = [(minutes, 1 if verdicts.get(now) is verdict else None) for minutes, now in spans]
        samples |= series("guest_state", {**labels, "state": verdict}, *reported)
    good, idle = {"protected", "standby"}, {"", "invalidated", "ended"}
    for name, wanted in (("protected", True), ("unprotected", False)):
        moments: list[tuple[float, Value]] = []
        since, before, now = 0.0, None, 0.0
        for minutes, state in spans:
            kind = None if state in idle else state in good
            if kind is not before:
                since = now
            moments.append((minutes, since if kind is wanted else None))
            before, now = kind, now + minutes * 60
        samples |= series(f"{name}_timestamp_seconds", labels, *moments)
    return samples


def counter(name: str, labels: dict[str, str], before: float, then: float, after: float, most: float = 1) -> Samples:
    """Build a counter that rises from 0 to `most` within `then` minutes, and stays there."""
    rise = (then, lambda now: (now - before * 60 + EVERY) / then / 60 * most)
    return series(name, labels, (before, 0), rise, (after, most))


def max_output_delay(minutes: float, limit: float = 5) -> Samples:
    """Build the series of --max-output-delay. The alert on delayed output cannot fire without it."""
    return series("output_max_delay_seconds", PRIMARY, (minutes, limit))


def healthy(minutes: float) -> Samples:
    committed = series("last_committed_timestamp_seconds", SECONDARY, (minutes, lambda now: now))
    waits = series("output_waiting_seconds", PRIMARY, (minutes, 0.15))
    interval = series("interval_seconds", PRIMARY, (minutes, 0.1)) | max_output_delay(minutes)
    up = series("up", {"job": "checkpointd", "instance": "a"}, (minutes, 1))
    daemon_up = series("daemon_up", {"role": "primary", "id": "4", "instance": "a"}, (minutes, 1))
    both = states(PRIMARY, (minutes, "protected")) | states(SECONDARY, (minutes, "standby"))
    return committed | waits | interval | up | daemon_up | both


def pauses(minutes: float, after: float) -> Samples:
    """Build the metrics of one epoch per second, each with a pause of 50 to 100 ms, until the primary exits."""
    name, ends = "epoch_pause_seconds_bucket", (after, None)
    short = series(name, {**PRIMARY, "le": "0.05"}, (minutes, 0), ends)
    long = series(name, {**PRIMARY, "le": "0.1"}, (minutes, lambda now: now), ends)
    return short | long | series(name, {**PRIMARY, "le": "+Inf"}, (minutes, lambda now: now), ends)


def guest_states(agent: str, *spans: tuple[float, str]) -> Samples:
    """Build the state of the cluster's guest, as one agent reports it."""
    samples: Samples = {}
    placed = {"host": "a", "standby": "b"}
    for state in map(str, GuestState):
        each = [(minutes, float(now == state) if now else None) for minutes, now in spans]
        samples |= series(
            "cluster_guest_state", {**PRIMARY, "role": "agent", "instance": agent, "state": state} | placed, *each
        )
    return samples


def host_reachable(agent: str, host: str, *spans: tuple[float, Value]) -> Samples:
    return series("cluster_host_reachable", {"instance": agent, "host": host}, *spans)


def member_healthy(agent: str, *spans: tuple[float, Value]) -> Samples:
    return series("cluster_etcd_member_healthy", {"instance": agent, "member": "https://c:2379"}, *spans)


def colo(*spans: tuple[float, Value], enabled: int = 1) -> Samples:
    """Build the series of a protected guest. Each span gives whether COLO is in effect."""
    minutes = sum(length for length, _ in spans)
    option = series("colo_enabled", PRIMARY, (minutes, enabled))
    both = states(PRIMARY, (minutes, "protected")) | states(SECONDARY, (minutes, "standby"))
    return option | series("colo_active", PRIMARY, *spans) | both


NO_STANDBY = {"GuestUnprotected", "StandbyOutdated"}

# The samples of each scenario, and the alerts that must be firing at given minutes. A successful failover also raises
# GuestUnprotected and HostDown, because the guest has no secondary and its old host is off.
SCENARIOS: dict[str, tuple[Samples, dict[float, set[str]]]] = {
    "healthy": (healthy(20) | pauses(0, 20), {minute: set() for minute in range(20)}),
    "a failover": (
        states(PRIMARY, (5, "protected"), (15, ""))
        | states(SECONDARY, (5, "standby"), (15, "active"))
        | series("last_committed_timestamp_seconds", PRIMARY, (5, lambda now: now), (15, None))
        | series("last_committed_timestamp_seconds", SECONDARY, (5, lambda now: now), (15, 299))
        | series("output_waiting_seconds", PRIMARY, (5, 0.15), (15, None))
        | series("interval_seconds", PRIMARY, (5, 0.1), (15, None))
        | series("failovers_total", {**SECONDARY, "reason": "peer-timeout"}, (5, 0), (15, 1))
        | series("up", {"job": "checkpointd", "instance": "a"}, (5, 1), (15, 0))
        | series("up", {"job": "checkpointd", "instance": "b"}, (20, 1))
        | pauses(5, 15),
        {4.5: set(), 5: {"Failover"}}
        | {minute: {"Failover", "HostDown", *NO_STANDBY} for minute in (6.5, *range(7, 16))},
    ),
    "a split brain, until one copy is discarded": (
        series("split_brain", SECONDARY, (5, 0), (10, 1), (5, 0)),
        {4: set(), 5: {"SplitBrain"}, 14: {"SplitBrain"}, 15: set()},
    ),
    "the undo log overflows, until the resync completes": (
        series("disks_undo_log_overflowed", SECONDARY, (5, 0), (10, 1), (5, 0)),
        {4: set(), 5: {"UndoLogOverflowed"}, 14: {"UndoLogOverflowed"}, 15: set()},
    ),
    "protected again after a failover": (
        states(SECONDARY, (5, "standby"), (15, "active"))
        | states({**PRIMARY, "instance": "b"}, (8, ""), (1, "syncing"), (11, "protected"))
        | states({**SECONDARY, "instance": "c"}, (8, ""), (1, "syncing"), (11, "standby")),
        {7: NO_STANDBY, 8.5: NO_STANDBY, 9: {"StandbyOutdated"}, 11: set(), 15: set()},
    ),
    "the promoted guest ends": (
        states(SECONDARY, (5, "standby"), (5, "active"), (10, "ended")),
        {9: NO_STANDBY, 10: set(), 19: set()},
    ),
    "the secondary is lost, and returns": (
        states(PRIMARY, (5, "protected"), (5, "disconnected"), (10, "protected"))
        | states(SECONDARY, (5, "standby"), (5, ""), (10, "standby"))
        | series("interval_seconds", PRIMARY, (20, 0.1))
        | max_output_delay(20)
        | series("output_waiting_seconds", PRIMARY, (5, 0.1), (5, lambda now: now - 299), (10, 0.1)),
        {4: set(), 5.5: {"GuestBlocked"}, 9.5: {"GuestBlocked"}, 10: set(), 15: set()},
    ),
    "output is buffered for one long interval": (
        healthy(5)
        | series("interval_seconds", PRIMARY, (5, 10))
        | max_output_delay(5)
        | series("output_waiting_seconds", PRIMARY, (5, 12)),
        {4: set()},
    ),
    "output delay reaches its limit, then exceeds it": (
        healthy(5) | max_output_delay(5, 30) | series("output_waiting_seconds", PRIMARY, (4, 30), (1, 40)),
        {3: set(), 4.5: {"GuestBlocked"}},
    ),
    "the engine dies and is not restarted": (
        states(PRIMARY, (5, "protected"), (5, "")) | states(SECONDARY, (5, "standby"), (5, "engine-lost")),
        {5: set(), 7: {"GuestBlocked"}},
    ),
    "both daemons die, and output is blocked": (
        states(PRIMARY, (5, "protected"), (10, ""))
        | states(SECONDARY, (5, "standby"), (10, ""))
        | series("output_blocked", {**PRIMARY, "role": "agent"}, (5, None), (10, 1)),
        {5: set(), 7: {"GuestBlocked"}},
    ),
    "an engine is restarted, and cannot reach its secondary": (
        states(PRIMARY, (5, "protected"), (0.5, ""), (9.5, "connecting"))
        | series("output_blocked", {**PRIMARY, "role": "agent"}, (5, None), (10, 1)),
        {7: NO_STANDBY},
    ),
    "the fence fails until it is repaired": (
        states(PRIMARY, (5, "protected"), (15, ""))
        | states(SECONDARY, (5, "standby"), (3, "peer-lost"), (12, "active")),
        {4: set(), 6.5: {"GuestBlocked"}, 7.5: {"GuestBlocked"}, 9: NO_STANDBY, 15: NO_STANDBY},
    ),
    "the start fails until its cause is fixed": (
        states(PRIMARY, (5, "protected"), (15, ""))
        | states(SECONDARY, (5, "standby"), *[(0.5, "promoting"), (0.5, "failed")] * 3, (12, "active")),
        {4: set(), 9: NO_STANDBY} | {minute: {"GuestBlocked"} for minute in (6.5, 7, 7.5)},
    ),
    "the secondary is not ready": (
        healthy(10)
        | series("guest_state", {**SECONDARY, "state": "protected"}, (5, 1), (5, None))
        | series("guest_state", {**SECONDARY, "state": "unprotected"}, (5, None), (5, 1)),
        {4: set(), 7: NO_STANDBY},
    ),
    "nothing is committed, although both roles are healthy": (
        healthy(10) | series("last_committed_timestamp_seconds", SECONDARY, (5, lambda now: now), (5, 300)),
        {5: set(), 7: {"GuestUnprotected"}},
    ),
    "the primary aborts": (
        states(PRIMARY, (5, "protected"), (75, "")) | states(SECONDARY, (5, "standby"), (75, "invalidated")),
        {4: set(), 6: {"GuestMissing"}, 70: {"GuestMissing"}},
    ),
    "the secondary is replaced": (
        states(PRIMARY, (5, "protected"), (1, "syncing"), (9, "protected"))
        | states(SECONDARY, (5, "standby"), (10, "invalidated"))
        | states({**SECONDARY, "instance": "c"}, (5, ""), (1, "syncing"), (9, "standby")),
        {8: set(), 14: set()},
    ),
    "an internal error in the secondary": (
        series("internal_error_timestamp_seconds", SECONDARY, (5, 0), (65, 300)),
        {4: set(), 6: {"DaemonFault"}, 69: set()},
    ),
    "missed writes": (counter("audit_mismatches_total", SECONDARY, 5, 1, 64), {4: set(), 7: {"DataAtRisk"}, 69: set()}),
    "a delta does not match the replica": (
        counter("delta_parts_rejected_total", SECONDARY, 5, 1, 64),
        {4: set(), 7: {"DataAtRisk"}, 69: set()},
    ),
    "a disk of a host fails slowly": (
        series("disk_unreadable_regions", PRIMARY, (5, 0), (5, 1)),
        {4: set(), 6: {"DataAtRisk"}},
    ),
    "the volumes differ": (series("disk_differing_regions", PRIMARY, (5, 0), (5, 1)), {4: set(), 6: {"DiskMismatch"}}),
    "storage hangs, and recovers": (
        series("storage_stalled_seconds", SECONDARY, (5, 0), (5, 20), (5, 0)),
        {4: set(), 6: {"StorageStalled"}, 11: set()},
    ),
    "more output than the buffer holds": (
        counter("output_dropped_packets_total", PRIMARY, 5, 1, 14, 50),
        {4: set(), 7: {"OutputDropped"}, 15: set()},
    ),
    "long pauses, until the engine exits": (
        pauses(15, 5) | series("interval_seconds", PRIMARY, (15, 1), (5, None)),
        {4: set(), 11: {"GuestSlow"}, 14: {"GuestSlow"}, 15: set(), 17: set()},
    ),
    "a throttle for a burst, then one with a break, until the engine exits": (
        series(
            "throttle_ratio", {**PRIMARY, "cause": "memory"}, (3, 0.9), (7, 0), (6, 0.6), (1, 0), (8, 0.6), (2, None)
        ),
        {6: set(), 11: set(), 23: {"GuestSlow"}, 25: set()},
    ),
    "a daemon hangs": (
        healthy(10) | series("daemon_up", {"role": "primary", "id": "4", "instance": "a"}, (5, 1), (5, 0)),
        {5: set(), 7: {"DaemonFault"}},
    ),
    "a fast failover, then a slow one": (
        series("failover_duration_seconds_count", SECONDARY, (2, 0), (18, 1), (20, 2))
        | series("failover_duration_seconds_sum", SECONDARY, (2, 0), (18, 3), (20, 48)),
        {4: set(), 21: {"SlowFailover"}, 37: set()},
    ),
    "cluster: one of two hosts is lost, and returns": (
        guest_states("a", (5, "protected"), (5, ""), (5, "protected"))
        | guest_states("b", (5, "protected"), (4, "unprotected"), (1, "syncing"), (5, "protected"))
        | states(SECONDARY, (5, "standby"), (10, "active"))
        | host_reachable("a", "a", (5, 1), (5, None), (5, 1))
        | host_reachable("b", "a", (5, 1), (5, 0), (5, 1)),
        {5.5: {"HostDown"}, 7: {"HostDown", *NO_STANDBY}, 9.5: {"HostDown", *NO_STANDBY}, 10: {"StandbyOutdated"}},
    ),
    "cluster: an isolated agent raises no alert for the others": (
        guest_states("a", (10, "protected"))
        | guest_states("c", (5, "protected"), (5, "blocked"))
        | host_reachable("a", "a", (10, 1))
        | host_reachable("b", "a", (10, 1))
        | host_reachable("a", "c", (10, 1))
        | host_reachable("c", "a", (5, 1), (5, 0))
        | member_healthy("a", (15, 1))
        | member_healthy("c", (1, 1), (14, 0))
        | series("host_info", {"instance": "a", "host": "a", "cluster_id": "1"}, (10, 1))
        | series("host_info", {"instance": "c", "host": "c", "cluster_id": "1"}, (10, 1))
        | series("cluster_etcd_reachable", {"instance": "a"}, (10, 1))
        | series("cluster_etcd_reachable", {"instance": "c"}, (5, 1), (5, 0)),
        {4: set(), 9: {"ClusterUnavailable"}},
    ),
    "cluster: a drained host reboots": (
        host_reachable("b", "a", (5, 1), (5, 0))
        | series("cluster_host_drained", {"instance": "b", "host": "a"}, (10, 1)),
        {9: set()},
    ),
    "cluster: blocked output raises no alert that advises --force": (
        guest_states("a", (5, "protected"), (5, "blocked"))
        | states(PRIMARY, (5, "protected"), (5, "disconnected"))
        | series("interval_seconds", PRIMARY, (10, 0.1))
        | max_output_delay(10)
        | series("output_waiting_seconds", PRIMARY, (5, 0.1), (5, lambda now: now - 299)),
        {5: set(), 6: {"GuestBlocked"}, 9: {"GuestBlocked"}},
    ),
    "cluster: a guest is shut down": (
        guest_states("a", (5, "protected"), (10, "stopped")) | states(SECONDARY, (5, "standby"), (10, "invalidated")),
        {9: set()},
    ),
    "cluster: an etcd member fails": (member_healthy("a", (1, 1), (9, 0)), {5: set(), 7: {"EtcdMemberDown"}}),
    "cluster: etcd is restored, and recovered": (
        series("cluster_frozen", {"instance": "a"}, (5, 0), (5, 1), (5, 0)),
        {4: set(), 5.5: {"ClusterUnavailable"}, 10: set()},
    ),
    "cluster: a guest crashes, and gets another standby": (
        series("cluster_guest_recent_crashes", SECONDARY, (2, 0), (10, 1), (5, 0))
        | series("guest_crashed", SECONDARY, (2, 0), (15, 1)),
        {1: set(), 3: {"GuestCrashed"}, 14: set()},
    ),
    "cluster: a stopped guest loses a copy": (
        series("cluster_stopped_guest_copies", SECONDARY, (1, 2), (12, 1), (3, 2)),
        {9: set(), 12: {"SingleCopy"}, 15: set()},
    ),
    "a drill fails, and a later one passes": (
        series("drill_failed", SECONDARY, (2, 0), (5, 1), (5, 0)),
        {1: set(), 5: {"DrillFailed"}, 10: set()},
    ),
    "a guest crashes, and is restarted": (
        series("guest_crashed", SECONDARY, (2, 0), (0.5, 1), (15, 0)),
        {1: set(), 5: {"GuestCrashed"}, 14: set()},
    ),
    "status has a warning, across a restart of the agent": (
        series(
            "status_warning", {"instance": "a", "code": "certificate-expiring"}, (7, 1), (1, None), (2, 1), (5, None)
        ),
        {4: set(), 6: {"StatusWarning"}, 7.5: {"StatusWarning"}, 9: {"StatusWarning"}, 13: set()},
    ),
    "a switchover fails": (
        counter("switchover_failures_total", PRIMARY, 5, 0.5, 20),
        {4: set(), 6: {"SwitchoverFailed"}, 22: set()},
    ),
    "colo: the secondary VM is lost, and the next checkpoint covers it": (
        series("colo_vm_lost_seconds", PRIMARY, (2, 0), (0.5, 0.02), (2, 0))
        | series("secondary_vm_lost_seconds", SECONDARY, (2, 0), (0.5, 0.02), (2, 0)),
        {2: set(), 3: set()},
    ),
    "colo: the secondary VM is lost, and no checkpoint is acknowledged": (
        healthy(6) | series("colo_vm_lost_seconds", PRIMARY, (2, 0), (2, lambda now: now - 110), (2, 0)),
        {1: set(), 3: {"GuestUnprotected"}, 4: set()},
    ),
    "colo: only the secondary reports that its secondary VM is lost": (
        healthy(5) | series("secondary_vm_lost_seconds", SECONDARY, (2, 0), (3, lambda now: now - 110)),
        {1: set(), 3: {"GuestUnprotected"}, 4: {"GuestUnprotected"}},
    ),
    "colo: one fallback, then retries that fail, then COLO again": (
        colo((20, 1), (1, 0), (19, 1), *[(4.5, 0), (0.5, 1)] * 5, (15, 1)),
        {22: set(), 50: set(), 59.5: {"GuestSlow"}, 64.5: {"GuestSlow"}, 75: set()},
    ),
    "one link fails, then both, then one between agents": (
        series("link_up", {**PRIMARY, "address": "1"}, (2, 1), (6, 0), (4, 1))
        | series("link_up", {**PRIMARY, "address": "2"}, (5, 1), (3, 0), (4, 1))
        | series("cluster_host_failed_links", {"instance": "a", "host": "a"}, (9, 0), (3, 1)),
        {1: set(), 4: {"LinkDown"}, 7: set(), 11: {"LinkDown"}},
    ),
    "colo: starts after a long sync": (
        colo((14, 0), (6, 1))
        | states(PRIMARY, (14, "syncing"), (6, "protected"))
        | states(SECONDARY, (14, "syncing"), (6, "standby"))
        | series("sync_stalled_seconds", PRIMARY, (14, 1), (6, None)),
        {13: {"ProtectionPending", "StandbyOutdated"}, 16: set(), 19: set()},
    ),
    "colo: a checkpoint every five minutes, then none": (
        colo((20, 1))
        | series("interval_seconds", PRIMARY, (20, 300))
        | series("last_committed_timestamp_seconds", PRIMARY, (20, lambda now: min(now // 300 * 300, 600))),
        {4: set(), 9: set(), 15: set(), 17: {"GuestUnprotected"}},
    ),
    "a guest in mode disks, with the pauses and the throttle of its earlier mode": (
        healthy(20)
        | pauses(20, 0)
        | series("throttle_ratio", {**PRIMARY, "cause": "memory"}, (20, 0.9))
        | series("disks_mode_enabled", PRIMARY, (20, 1))
        | states(PRIMARY, (20, "mirrored"))
        | series("guest_state", {**SECONDARY, "state": "protected"}, (20, None))
        | series("guest_state", {**SECONDARY, "state": "mirrored"}, (20, 1)),
        {4: set(), 19: set()},
    ),
    "a guest in Remus mode": (colo((20, 0), enabled=0), {19: set()}),
}


def case(name: str) -> dict[str, Any]:
    samples, expected = SCENARIOS[name]
    for host in "abc":  # scraped, unless the scenario has that series
        samples = series("up", {"job": "checkpointd", "instance": host}, (max(expected) + 1, 1)) | samples
    return {
        "name": name,
        "interval": f"{EVERY}s",
        "input_series": [{"series": series, "values": values} for series, values in samples.items()],
        "promql_expr_test": [
            {
                "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{int(minute * 60)}s",
                "exp_samples": [
                    {"labels": f'{{alertname="Checkpointd{alert}"}}', "value": 1} for alert in sorted(alerts)
                ],
            }
            for minute, alerts in expected.items()
        ],
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_alerts_in_scenario_fire_exactly_as_expected(name: str, tmp_path: Path) -> None:
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{EVERY}s", "tests": [case(name)]}))
    promtool("test", "rules", str(file))


@pytest.mark.slow
@pytest.mark.parametrize("name", OUTAGES)
def test_first_screen_and_alerts_after_outage_are_prompt_and_lasting(name: str, tmp_path: Path) -> None:
    file = tmp_path / "test.yml"
    file.write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "5s", "tests": [OUTAGES[name].case()]})
    )
    promtool("test", "rules", str(file))


def test_every_alert_fires_in_some_scenario() -> None:
    promtool("check", "rules", str(RULES))
    named = set(re.findall(r"- alert: Checkpointd(\w+)", RULES.read_text()))
    in_overview = {alert for each in OUTAGES.values() for alert, _ in each.alerts}
    assert named == in_overview.union(*(alerts for _, expected in SCENARIOS.values() for alerts in expected.values()))


def test_shipped_configuration_is_valid_with_the_rules(tmp_path: Path) -> None:
    shutil.copy(RULES, tmp_path / "checkpointd-alerts.yml")
    promtool("check", "config", str(shutil.copy(RULES.with_name("prometheus.yml"), tmp_path)))
