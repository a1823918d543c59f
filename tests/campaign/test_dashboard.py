"""The dashboard and the alerts before and after a failover, with a real Prometheus that scrapes both hosts."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from deploy.demos.kv import KvLoad, UdpTransport
from tests.campaign.runs import Run
from tests.support.harness.clock import IN_REAL_TIME
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.prometheus import DEPLOY, Prometheus, ScrapedPair

DASHBOARD = json.loads((DEPLOY / "grafana" / "checkpointd.json").read_text())
SCRAPE = 5  # s
AFTER_MIN, AFTER_MAX = 95, 660  # s after the failover: each alert is due, and none has expired
GUESTS = ("shop", "mail")
CLIENTS = 2  # per guest
THINK = 0.02  # s between a reply and the client's next request
# The alerts that a failover must raise, with their deadlines in s. No other alert may fire.
EXPECTED_ALERTS = {"CheckpointdFailover": 30, "CheckpointdUnprotected": 90, "CheckpointdAgentDown": 30}
# Panels that are empty on a healthy system, and after the loss of the primaries.
THROTTLE_PANELS = {"Throttle", "Bottleneck of throttled guests"}
EMPTY_WHEN_HEALTHY = {"Alerts", "Failover duration", *THROTTLE_PANELS}
EMPTY_AFTER_FAILOVER = {
    "Buffered output",
    "Output buffer usage",
    "Checkpoint interval",
    "Checkpoint overhead",
    "Client latency",
    "Latency is limited by",
    "Replica age",
    *THROTTLE_PANELS,
}


def empty_panels(prometheus: Prometheus) -> set[str]:
    """Return the titles of the panels that have a query without results."""
    variables = {"$__rate_interval": f"{4 * SCRAPE}s", "$__range": "1h", "$host": ".*", "$guest": ".*"}

    def data(expression: str) -> object:
        for name, value in variables.items():
            expression = expression.replace(name, value)
        assert "$" not in expression
        return prometheus.query(expression)

    panels = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]  # the row has those of COLO
    return {panel["title"] for panel in panels if not all(data(target["expr"]) for target in panel["targets"])}


@pytest.mark.slow
def test_dashboard_during_failover_has_data_and_raises_only_expected_alerts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", IN_REAL_TIME)  # skipped time would raise CheckpointdSlowFailover
    watch_failover(tmp_path, 0, 0)


@pytest.mark.campaign
def test_alerts_of_a_failover_fire_in_time_and_no_other_fires(tmp_path: Path) -> None:
    with Run("dashboard") as run:
        before = round(30 * run.options.minutes)
        after = min(max(before, AFTER_MIN), AFTER_MAX)
        first = watch_failover(tmp_path, before, after)
        run.counts["Seconds observed"].update({"before the failover": before, "after it": after})
        run.counts["Seconds until each alert"].update({f"`{name}`": round(at) for name, at in first.items()})


def watch_failover(tmp_path: Path, before: int, after: int) -> dict[str, float]:
    """Check the alerts for so many s before and after a failover. Return the s from it until each alert has fired."""
    with ExitStack() as stack:
        hosts = stack.enter_context(ScrapedPair(tmp_path, GUESTS, scrape=SCRAPE))
        prometheus = hosts.prometheus
        for seed, address in enumerate([*hosts.addresses.values()] * CLIENTS):
            transport = UdpTransport(address)
            stack.callback(transport.close)
            load = KvLoad(transport, seed=seed, pause=THINK)
            stack.callback(load.stop)
            load.start()

        served = prometheus.get("consoles/checkpointd.json")
        assert json.loads(served) == DASHBOARD  # Prometheus renders it as a template, which must not change it
        assert "</html>" in prometheus.get("consoles/checkpointd.html")
        until(lambda: empty_panels(prometheus) <= EMPTY_WHEN_HEALTHY, "data in every panel")
        _reboot(hosts, GUESTS[0])
        time.sleep(before)  # no alert may fire during this time
        if not before:  # on a busy machine, the reboot may take long enough for an alert
            until(lambda: not prometheus.query('ALERTS{severity="critical"}'), "no alert")
        assert prometheus.firing() == {}

        hosts.a.power_off()
        lost = time.monotonic()
        first: dict[str, float] = {}
        until(lambda: "CheckpointdFailover" in prometheus.firing(), "the failover alert")
        while True:
            elapsed = time.monotonic() - lost
            firing = prometheus.firing()
            assert firing.keys() <= EXPECTED_ALERTS.keys(), f"unexpected alert after {elapsed:.0f} s: {firing}"
            due = {name for name, at in EXPECTED_ALERTS.items() if elapsed > at}
            assert not after or firing.keys() >= due, f"{elapsed:.0f} s"
            for name in firing:
                first.setdefault(name, elapsed)
            if elapsed > after:
                break
            time.sleep(SCRAPE)

        failover = prometheus.firing()["CheckpointdFailover"]
        assert "has failed over to b" in failover["annotations"]["summary"]
        assert failover["labels"]["domain"] in GUESTS
        until(lambda: len(prometheus.query('checkpointd:guest_summary{host="b"} == 5')) == 2, "unprotected guests")
        if after:
            assert empty_panels(prometheus) >= EMPTY_AFTER_FAILOVER
        return first


def _reboot(hosts: ScrapedPair, guest: str) -> None:
    """Reboot the guest, and check that it keeps its Prometheus series despite the new domid and engine."""

    def protected() -> dict[str, float]:
        found = hosts.prometheus.query('checkpointd_protected_timestamp_seconds{role="primary"}')
        return {f"{sorted(one['metric'].items())}": float(one["value"][1]) for one in found}

    before = protected()
    (series,) = (name for name in before if guest in name)
    with closing(UdpTransport(hosts.addresses[guest])) as transport:
        transport.send(b"operator 1 reboot")  # sent once: a retransmission would reboot the guest again
    until(lambda: protected().get(series, 0) > before[series], "protection after the reboot")
    assert protected().keys() == before.keys()
