"""One incident sends one page: the rules and the routing of deploy/prometheus together, without waiting.

promtool evaluates the rules, and a real Alertmanager groups and inhibits the alerts. Only its timers are modelled here.
tests/campaign/test_dashboard.py has the real ones.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.examples.incidents import INCIDENTS, SCRAPE, Incident
from tests.support.rigs.alertmanager import CONFIG, PAGE, Alertmanager, Labels, title
from tests.support.rigs.prometheus import RULES, program

# The others are `slow`.
QUICK = (
    "three hosts: the lost host had an etcd member",
    "three hosts: another guest loses its protection meanwhile",
    "three hosts: a switchover",
    "two hosts: the owner is lost, and returns",
    "pair: the standby is lost, and returns",
)


def timer(name: str) -> int:
    """Return a setting of the route for pages, in s."""
    found = re.search(rf"receiver: {PAGE}\n.*? {name}: (\d+)([sm])", CONFIG.read_text(), re.DOTALL)
    assert found
    return int(found[1]) * {"s": 1, "m": 60}[found[2]]


def firing_alerts(incident: Incident, directory: Path) -> dict[int, set[Labels]]:
    """Return the alerts by time in s. promtool prints results only if they are unexpected, so none is expected."""
    queries = [
        {"expr": 'time() * ALERTS{alertstate="firing"}', "eval_time": f"{at}s"}
        for at in range(0, incident.seconds, SCRAPE)
    ]
    test = {"interval": f"{SCRAPE}s", "input_series": incident.input_series(), "promql_expr_test": queries}
    file = directory / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{SCRAPE}s", "tests": [test]}))
    done = subprocess.run([program("promtool"), "test", "rules", str(file)], capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert "err:" not in output, output  # a rule cannot be evaluated
    firing: dict[int, set[Labels]] = defaultdict(set)
    for labels, at in re.findall(r"{(alertname=.*?)} ([\d.]+E\+\d+)", output):
        firing[round(float(at))].add(frozenset(re.findall(r'(\w+)="(.*?)"', labels)))
    assert firing or not done.returncode, output
    return firing


def pages(firing: dict[int, set[Labels]], seconds: int, alertmanager: Alertmanager) -> list[set[str]]:
    """Return the notifications. A group is flushed after group_wait, and then every group_interval. A flush sends the
    group if it has an alert that was not in its last notification.
    """
    sent: list[set[str]] = []
    groups: dict[Labels, set[Labels]] = {}
    due: dict[Labels, int] = {}
    notified: dict[Labels, set[Labels]] = {}
    for now in range(0, seconds, SCRAPE):
        if firing[now] != firing[now - SCRAPE]:
            groups = alertmanager.route(firing[now])
        due = {group: due.get(group, now + timer("group_wait")) for group in groups}
        notified = {group: notified.get(group, set()) for group in groups}
        for group, alerts in groups.items():
            if now >= due[group]:
                due[group] += timer("group_interval")
                if not alerts <= notified[group]:
                    notified[group] = alerts
                    sent.append(set(map(title, alerts)))
    assert all(notified.values()), "the incident ends before a page that is due"
    return sent


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in INCIDENTS]
)
def test_incident_sends_exactly_its_pages(name: str, tmp_path: Path) -> None:
    incident = INCIDENTS[name]
    firing = firing_alerts(incident, tmp_path)
    with Alertmanager(tmp_path / "alertmanager") as alertmanager:
        assert pages(firing, incident.seconds, alertmanager) == incident.pages
    assert incident.warnings <= {title(alert) for alerts in firing.values() for alert in alerts}


def test_shipped_configuration_is_valid() -> None:
    done = subprocess.run([program("amtool"), "check-config", str(CONFIG)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_alerts_are_few() -> None:
    severities = re.findall(r"labels: {severity: (\w+)", RULES.read_text())
    assert len(severities) == RULES.read_text().count("- alert: ") <= 27
    assert severities.count("critical") <= 8
