"""The dashboard in Chromium, with a real Prometheus, through the outages of a cluster and of a pair.

Each step leaves a screenshot in .state/dashboard. The README's picture is a copy of cluster-recovered.png.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.kv import KvLoad, UdpTransport
from tests.support import ROOT
from tests.support.harness.processes import until
from tests.support.rigs.browser import Browser
from tests.support.rigs.prometheus import Prometheus, ScrapedPair

pytestmark = pytest.mark.campaign

SCREENSHOTS = ROOT / ".state" / "dashboard"
SCRAPE = 5  # s, as in the guide
ALERT_WITHIN = 30  # s
STEP_TIMEOUT = 180  # s
# s of service before the failover, and until the picture. Together they fill the graphs, which show five minutes.
BEFORE, AFTER = 160, 160
OUTAGE = 60  # s for which the lost host stays off
SIZE = 1200, 893  # px; the first screen and the first line of graphs
WORKLOADS = {"db": "kv:400@4", "mail": "kv:60@4", "web": "kv:160@4"}
SAFE = ["Yes: all guests are protected", "green"]
NO_DATA = ["No data from any host", "red"]
READ_SCREEN = """
const panel = title => [...document.querySelectorAll("section")]
  .find(each => each.querySelector("h2 span").textContent === title);
const colour = element => element?.style.background.slice("var(--".length, -1);
const rows = title => [...panel(title)?.querySelectorAll("tbody tr") ?? []]
  .filter(row => row.getBoundingClientRect().bottom < innerHeight)
  .map(row => [...[...row.cells].map(cell => cell.innerText), colour(row.querySelector(".filled"))]);
const answer = panel("Is everything safe?");
return [[answer?.lastChild.innerText, colour(answer)], rows("Guests"), rows("Hosts"), rows("Alerts")];
"""
# Scrolls to the first panel that has shown no number, table row, line or band yet. Returns the titles of all such.
EMPTY_PANELS = """
document.querySelectorAll("details").forEach(row => row.open = true);
const empty = [...document.querySelectorAll("section")]
  .filter(each => !each.querySelector(".stats div b, .filled .stats b, tbody tr, svg path[fill=none][d*=L], svg rect")
    || /no data/i.test(each.querySelector(".stats")?.innerText));
empty[0]?.scrollIntoView();
return empty.map(each => each.querySelector("h2 span").textContent);
"""


@dataclass(frozen=True)
class Screen:
    """The visible texts. The answer and each row end with their colour."""

    answer: list[str]
    guests: list[list[str]]
    hosts: list[list[str]]
    alerts: list[list[str]]

    @property
    def placement(self) -> list[list[str]]:
        """The name, state, host and standby of each guest."""
        return [row[:4] for row in self.guests]

    def alerted(self, alert: str) -> set[str]:
        """Return the guests or hosts for which the alert fires."""
        rows = (row for row in self.alerts if row[0] != "pending" and row[1] == f"Checkpointd{alert}")
        return {guest or host for _, _, guest, host, _ in rows}


@pytest.fixture
def browser(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Browser]:
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", "3s")  # the browser's load must not cause a failover
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    with Browser(tmp_path / "browser", *SIZE) as started:
        yield started


def wait_for(browser: Browser, name: str, condition: Callable[[Screen], object]) -> Screen:
    """Wait until the page, which is never reloaded, meets the condition. Save a screenshot as `name`."""
    deadline = time.monotonic() + STEP_TIMEOUT
    while True:
        is_late = time.monotonic() > deadline
        if condition(Screen(*browser.evaluate(READ_SCREEN))) or is_late:
            browser.screenshot(SCREENSHOTS / f"{name}.png")
            if condition(screen := Screen(*browser.evaluate(READ_SCREEN))):  # the page has not changed meanwhile
                return screen
            assert not is_late, screen
        time.sleep(1)


def test_dashboard_of_cluster_has_data_in_every_panel_and_follows_failover_and_total_outage(
    tmp_path: Path, browser: Browser
) -> None:
    with ExitStack() as stack:
        rig = stack.enter_context(ClusterRig(tmp_path, members=1))
        alpha, beta, gamma = rig.hosts.values()
        clients = stack.enter_context(ExitStack())

        def protect(host: ClusterHost, name: str, program: str, *options: str) -> None:
            info = host.create_guest(name, "--memory", "16MiB", "--disk", "1MiB", "--program", program)
            host.run("protect", name, *options)
            transport = clients.enter_context(closing(UdpTransport(str(info.config["address"]))))
            load = KvLoad(transport, seed=1, pause=0.2, timeout=STEP_TIMEOUT, diverging=0.05)
            clients.callback(load.stop)
            load.start()

        for (name, program), host, standby in zip(
            WORKLOADS.items(), (alpha, beta, alpha), (beta, gamma, gamma), strict=True
        ):
            protect(host, name, program, "--standby", standby.name)
        targets = {host.metrics: host.metrics for host in rig.hosts.values()}  # the names have to come from the agents
        prometheus = stack.enter_context(Prometheus(tmp_path / "prometheus", targets, SCRAPE))
        until(lambda: prometheus.query("up"), "a scrape")  # the page reads the scrape interval once
        browser.open(f"{prometheus.url}/consoles/checkpointd.html?range=5m")

        def is_protected(screen: Screen) -> bool:
            return screen.hosts == [[name, "up", "green"] for name in rig.hosts] and screen.placement == [
                [each["name"], "protected", each["host"], each["standby"]] for each in beta.cluster_status()["guests"]
            ]

        beta.run("drill", "mail")
        time.sleep(BEFORE)
        screen = wait_for(browser, "cluster-healthy", lambda now: now.answer == SAFE and is_protected(now))
        assert all(row[4].endswith("s") for row in screen.guests), "each guest has a lag"

        alpha.power_off()
        lost = time.monotonic()
        screen = wait_for(browser, "cluster-degraded", lambda now: now.alerted("HostDown") == {"alpha"})
        assert (screen.answer[1], screen.hosts[0]) == ("red", ["alpha", "no data", "red"])
        wait_for(browser, "cluster-failover", lambda now: now.alerted("Failover") == {"db", "web"})
        time.sleep(max(0, lost + OUTAGE - time.monotonic()))
        alpha.power_on()
        time.sleep(max(0, lost + AFTER - time.monotonic()))
        wait_for(browser, "cluster-recovered", lambda now: now.answer[1] == "orange" and is_protected(now))
        assert browser.evaluate('return document.querySelectorAll("path.event").length'), "the failovers are marked"

        protect(beta, "cache", "kv", "--mode", "colo")
        deadline = time.monotonic() + STEP_TIMEOUT
        while (empty := browser.evaluate(EMPTY_PANELS)) and time.monotonic() < deadline:
            time.sleep(1)
        browser.screenshot(SCREENSHOTS / "cluster-last-panels.png")
        browser.evaluate("scrollTo(0, 0)")
        assert not empty
        runbook = prometheus.get("consoles/checkpointd-runbook.html")
        links = browser.evaluate('return [...document.querySelectorAll("section a")].map(link => link.href)')
        assert any(link.endswith("#CheckpointdFailover") for link in links)
        for page, _, anchor in (link.partition("#") for link in links):
            assert page == f"{prometheus.url}/consoles/checkpointd-runbook.html"
            assert f'id="{anchor}"' in runbook
        clients.close()

        for name in ("cache", "db"):
            beta.run("unprotect", name)
        wait_for(browser, "cluster-unprotect", lambda now: {row[0] for row in now.guests} == {"mail", "web"})

        for host in rig.hosts.values():
            host.power_off()
        expected = {"CheckpointdGuestMissing", "CheckpointdHostDown"}
        until(lambda: prometheus.firing().keys() >= expected, "the alerts", ALERT_WITHIN)
        screen = wait_for(
            browser,
            "cluster-outage",
            lambda now: now.answer == NO_DATA and now.alerted("GuestMissing") == {"mail", "web"},
        )
        assert screen.hosts == [[name, "no data", "red"] for name in rig.hosts]
        assert [(row[1], row[-1]) for row in screen.guests] == [("no data", "red")] * 2


def test_first_screen_of_pair_follows_failover_and_loss_of_prometheus(tmp_path: Path, browser: Browser) -> None:
    with ScrapedPair(tmp_path, ("mail", "shop"), scrape=SCRAPE) as hosts:
        browser.open(f"{hosts.prometheus.url}/consoles/checkpointd.html?range=5m")
        protected = [[name, "protected", "a", "b"] for name in ("mail", "shop")]
        wait_for(browser, "pair-healthy", lambda now: now.answer == SAFE and now.placement == protected)

        with hosts.prometheus.frozen():
            unreachable = ["No data: Prometheus does not respond", "red"]
            wait_for(browser, "prometheus-hangs", lambda now: now.answer == unreachable and not now.guests)

        assert hosts.primaries["mail"].stop() == 0
        wait_for(browser, "pair-stopped", lambda now: now.answer == SAFE and now.placement == protected[1:])

        hosts.a.power_off()
        screen = wait_for(
            browser,
            "pair-failover",
            lambda now: now.placement == [["shop", "unprotected", "b", "none"]] and now.alerted("HostDown") == {"a"},
        )
        assert screen.answer == ["No: a guest is not protected", "red"]
        assert "mail" not in {row[2] for row in screen.alerts}
