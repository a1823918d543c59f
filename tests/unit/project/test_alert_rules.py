"""When the alerts of deploy/prometheus fire and when they do not: promtool evaluates them on stories made up here."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from tests.support.rigs.prometheus import DEPLOY, program

RULES = DEPLOY / "prometheus" / "alerts.yml"
EVERY = 30  # s between two samples, and between two evaluations
ENGINE = {"role": "primary", "instance": "a", "domain": "shop", "uuid": "1"}
STANDBY = {"role": "secondary", "instance": "b", "domain": "shop", "uuid": "1"}

Value = float | None  # None: no sample
Story = dict[str, "str"]


def series(name: str, labels: dict[str, str], *spans: tuple[float, Value | Callable[[float], Value]]) -> Story:
    """A series of values: for so many minutes the same value, or the result of a function of the time (s)."""
    values: list[Value] = []
    for minutes, value in spans:
        for _ in range(int(minutes * 60 / EVERY)):
            values.append(value(len(values) * EVERY) if callable(value) else value)
    text = " ".join("stale" if value is None else f"{value}" for value in values)
    selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
    return {f"checkpointd_{name}{{{selector}}}" if name != "up" else f"up{{{selector}}}": text}


def states(labels: dict[str, str], *spans: tuple[float, str]) -> Story:
    """The series that tell the state of one side, and since when its guest is protected or not."""
    story: Story = {}
    known = PrimaryState if labels["role"] == "primary" else SecondaryState
    for state in map(str, known):
        each = [(minutes, float(now == state) if now else None) for minutes, now in spans]
        story |= series("state", {**labels, "checkpointd_state": state}, *each)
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
        story |= series(f"{name}_timestamp_seconds", labels, *moments)
    return story


def counted(name: str, labels: dict[str, str], before: float, then: float, after: float, most: float = 1) -> Story:
    """A counter that is 0, grows to `most` within `then` minutes, and stays."""
    rise = (then, lambda now: (now - before * 60 + EVERY) / then / 60 * most)
    return series(name, labels, (before, 0), rise, (after, most))


def held_for_long(minutes: float, limit: float = 5) -> Story:
    """The limit for output that waits. Without it no wait is too long."""
    return series("output_max_delay_seconds", ENGINE, (minutes, limit))


def healthy(minutes: float) -> Story:
    committed = series("last_committed_timestamp_seconds", STANDBY, (minutes, lambda now: now))
    waits = series("output_waiting_seconds", ENGINE, (minutes, 0.15))
    interval = series("interval_seconds", ENGINE, (minutes, 0.1)) | held_for_long(minutes)
    up = series("up", {"job": "checkpointd", "instance": "a"}, (minutes, 1))
    ready = series("ready", STANDBY, (minutes, 1))
    answers = series("daemon_up", {"role": "primary", "id": "4", "instance": "a"}, (minutes, 1))
    both = states(ENGINE, (minutes, "protected")) | states(STANDBY, (minutes, "standby"))
    return committed | waits | interval | up | ready | answers | both


def pauses(minutes: float, after: float) -> Story:
    """Metrics of an epoch a second, each with a pause between 50 and 100 ms, until the engine is gone."""
    name, ends = "epoch_pause_seconds_bucket", (after, None)
    short = series(name, {**ENGINE, "le": "0.05"}, (minutes, 0), ends)
    long = series(name, {**ENGINE, "le": "0.1"}, (minutes, lambda now: now), ends)
    return short | long | series(name, {**ENGINE, "le": "+Inf"}, (minutes, lambda now: now), ends)


# What happens, and which alerts fire after so many minutes. After a failover that goes as it should: the guest is
# not protected, which is true, and its host does not answer, which is true, too.
STORIES: dict[str, tuple[Story, dict[float, set[str]]]] = {
    "all is well": (healthy(20) | pauses(0, 20), {minute: set() for minute in range(20)}),
    "a failover": (
        states(ENGINE, (5, "protected"), (15, ""))
        | states(STANDBY, (5, "standby"), (15, "active"))
        | series("last_committed_timestamp_seconds", ENGINE, (5, lambda now: now), (15, None))
        | series("last_committed_timestamp_seconds", STANDBY, (5, lambda now: now), (15, 299))
        | series("output_waiting_seconds", ENGINE, (5, 0.15), (15, None))
        | series("interval_seconds", ENGINE, (5, 0.1), (15, None))
        | series("ready", STANDBY, (20, 1))
        | series("failovers_total", {**STANDBY, "reason": "peer-timeout"}, (5, 0), (15, 1))
        | series("up", {"job": "checkpointd", "instance": "a"}, (5, 1), (15, 0))
        | series("up", {"job": "checkpointd", "instance": "b"}, (20, 1))
        | pauses(5, 15),
        {4.5: set(), 5: {"Failover"}}
        | {minute: {"Failover", "Unprotected"} for minute in (6.5, 7, 8, 9)}
        | {minute: {"Failover", "Unprotected", "HostNotSeen"} for minute in range(10, 16)},
    ),
    "a split brain, until one copy is discarded": (
        series("split_brain", STANDBY, (5, 0), (10, 1), (5, 0)),
        {4: set(), 5: {"SplitBrain"}, 14: {"SplitBrain"}, 15: set()},
    ),
    "the undo log overflows, until the resync completes": (
        series("disks_undo_log_overflowed", STANDBY, (5, 0), (10, 1), (5, 0)),
        {4: set(), 5: {"UndoLogOverflowed"}, 14: {"UndoLogOverflowed"}, 15: set()},
    ),
    "protected again from its standby": (
        states(STANDBY, (5, "standby"), (15, "active"))
        | states({**ENGINE, "instance": "b"}, (8, ""), (1, "syncing"), (11, "protected"))
        | states({**STANDBY, "instance": "c"}, (8, ""), (1, "syncing"), (11, "standby")),
        {7: {"Unprotected"}, 8.5: {"Unprotected"}, 9: set(), 15: set()},
    ),
    "the guest has ended where it was taken over": (
        states(STANDBY, (5, "standby"), (5, "active"), (10, "ended")),
        {9: {"Unprotected"}, 10: set(), 19: set()},
    ),
    "the standby is lost, and comes back": (
        states(ENGINE, (5, "protected"), (5, "disconnected"), (10, "protected"))
        | series("interval_seconds", ENGINE, (20, 0.1))
        | held_for_long(20)
        | series("output_waiting_seconds", ENGINE, (5, 0.1), (5, lambda now: now - 299), (10, 0.1)),
        {4: set(), 5.5: {"OutputWaits"}, 6.5: {"OutputWaits", "Unprotected"}, 10: set(), 15: set()},
    ),
    "output waits for a long interval, as it must": (
        series("interval_seconds", ENGINE, (5, 10))
        | held_for_long(5)
        | series("output_waiting_seconds", ENGINE, (5, 12)),
        {4: set()},
    ),
    "output waits, and its limit is soon reached": (
        series("interval_seconds", ENGINE, (5, 0.1))
        | held_for_long(5, 30)
        | series("output_waiting_seconds", ENGINE, (4, 30), (1, 40)),
        {3: set(), 4.5: {"OutputWaits"}},
    ),
    "the engine died, and nobody starts it again": (
        states(ENGINE, (5, "protected"), (5, "")) | states(STANDBY, (5, "standby"), (5, "engine-lost")),
        {5.5: set(), 7: {"Unprotected"}},
    ),
    "engine and standby died, and answers wait": (
        states(ENGINE, (5, "protected"), (10, ""))
        | series("output_blocked", {**ENGINE, "role": "exporter"}, (5, None), (10, 1)),
        {5.5: set(), 7: {"OutputLeftShut"}},
    ),
    "an engine is restarted, and cannot reach its standby": (
        states(ENGINE, (5, "protected"), (0.5, ""), (9.5, "connecting"))
        | series("output_blocked", {**ENGINE, "role": "exporter"}, (5, None), (10, 1)),
        {7: {"Unprotected"}},
    ),
    "the fence fails until somebody mends it": (
        states(STANDBY, (5, "standby"), *[(0.5, "fencing"), (0.5, "failed")] * 3, (12, "active"))
        | counted("fence_attempts_total", {**STANDBY, "result": "failed"}, 5, 3, 12, 180),
        {4: set()}
        | {minute: {"FenceFailed", "NotActivated", "Unprotected"} for minute in (6.5, 7, 7.5)}
        | {minute: {"Unprotected"} for minute in (8, 8.5, 15)},
    ),
    "a standby that could not go on": (
        healthy(10) | series("ready", STANDBY, (5, 1), (5, 0)),
        {4: set(), 7: {"StandbyNotReady"}},
    ),
    "nothing is committed, though both sides are well": (
        healthy(10) | series("last_committed_timestamp_seconds", STANDBY, (5, lambda now: now), (5, 300)),
        {5: set(), 7: {"NotCommitting"}},
    ),
    "protection is stopped": (
        states(ENGINE, (5, "protected"), (75, "")) | states(STANDBY, (5, "standby"), (75, "invalidated")),
        {6: set(), 8: {"ProtectionEnded"}, 60: {"ProtectionEnded"}, 70: set()},
    ),
    "another standby takes its place": (
        states(ENGINE, (5, "protected"), (1, "syncing"), (9, "protected"))
        | states(STANDBY, (5, "standby"), (10, "invalidated"))
        | states({**STANDBY, "instance": "c"}, (5, ""), (1, "syncing"), (9, "standby")),
        {8: set(), 14: set()},
    ),
    "missed dirt": (counted("audit_mismatches_total", STANDBY, 5, 1, 64), {4: set(), 7: {"AuditMismatch"}, 69: set()}),
    "a disk of a host fails slowly": (
        series("disk_damaged_regions", ENGINE, (5, 0), (5, 1)),
        {4: set(), 6: {"DiskDiffers"}},
    ),
    "storage hangs, and recovers": (
        series("storage_stalled_seconds", STANDBY, (5, 0), (5, 20), (5, 0)),
        {4: set(), 6: {"StorageStalled"}, 11: set()},
    ),
    "more output than the buffer holds": (
        counted("output_dropped_packets_total", ENGINE, 5, 1, 14, 50),
        {4: set(), 7: {"OutputDropped"}, 15: set()},
    ),
    "long pauses, until the engine is gone": (
        pauses(15, 5) | series("interval_seconds", ENGINE, (15, 1), (5, None)),
        {4: set(), 10: {"PauseLong"}, 14: {"PauseLong"}, 15: set(), 17: set()},
    ),
    "a daemon hangs": (
        healthy(10) | series("daemon_up", {"role": "primary", "id": "4", "instance": "a"}, (5, 1), (5, 0)),
        {5: set(), 7: {"DaemonStuck"}},
    ),
}


def case(name: str) -> dict[str, Any]:
    story, expected = STORIES[name]
    return {
        "name": name,
        "interval": f"{EVERY}s",
        "input_series": [{"series": series, "values": values} for series, values in story.items()],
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


def promtool(*arguments: str) -> None:
    done = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", STORIES)
def test_alerts_fire_when_they_are_true(name: str, tmp_path: Path) -> None:
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{EVERY}s", "tests": [case(name)]}))
    promtool("test", "rules", str(file))


def test_each_alert_has_a_story_in_which_it_fires() -> None:
    promtool("check", "rules", str(RULES))
    named = set(re.findall(r"- alert: Checkpointd(\w+)", RULES.read_text()))
    assert named == set().union(*(alerts for _, expected in STORIES.values() for alerts in expected.values()))
