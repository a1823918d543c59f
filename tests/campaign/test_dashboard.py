"""The dashboard's queries and the pages, with real daemons, and Debian's Prometheus and Alertmanager."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterRig, wait_ready
from deploy.demos.kv import KvLoad, UdpTransport
from deploy.demos.rig import Rig
from tests.campaign.runs import Run
from tests.support.harness.clock import IN_REAL_TIME
from tests.support.harness.processes import until
from tests.support.rigs.alertmanager import WARNING, Alertmanager, title
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.prometheus import DEPLOY, Prometheus, ScrapedPair

DASHBOARD = json.loads((DEPLOY / "grafana" / "checkpointd.json").read_text())
SCRAPE = 5  # s
GUESTS = ("db", "mail", "web")
THINK = 0.02  # s between a reply and the client's next request
QUIET = 140  # s in which a condition would send a page: two scrapes, an evaluation, `for` and group_interval
PATIENCE = 600  # s for a step; a limited sync takes minutes
EMPTY_WHEN_HEALTHY = {"Alerts", "Failover duration", "Last drill"}


def empty_panels(prometheus: Prometheus) -> set[str]:
    """Return the titles of the panels that have a query without results."""
    variables = {"$__rate_interval": f"{4 * SCRAPE}s", "$__range": "1h", "$host": ".*", "$guest": ".*"}

    def data(expression: str) -> object:
        for name, value in variables.items():
            expression = expression.replace(name, value)
        assert "$" not in expression
        return prometheus.query(expression)

    panels = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]  # a row has those of COLO
    return {panel["title"] for panel in panels if not all(data(target["expr"]) for target in panel["targets"])}


@pytest.mark.slow
def test_dashboard_of_pair_has_data_and_follows_reboot_and_failover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", IN_REAL_TIME)
    with ExitStack() as stack:
        hosts = stack.enter_context(ScrapedPair(tmp_path, GUESTS[:2], scrape=SCRAPE))
        prometheus = hosts.prometheus
        for seed, address in enumerate(hosts.addresses.values()):
            load = KvLoad(stack.enter_context(closing(UdpTransport(address))), seed=seed, pause=THINK)
            stack.callback(load.stop)
            load.start()

        served = prometheus.get("consoles/checkpointd.json")
        assert json.loads(served) == DASHBOARD  # Prometheus renders it as a template, which must not change it
        assert "</html>" in prometheus.get("consoles/checkpointd.html")
        until(lambda: empty_panels(prometheus) <= EMPTY_WHEN_HEALTHY, "data in every panel")
        _reboot(hosts, GUESTS[0])
        until(lambda: len(prometheus.query("checkpointd:guest_state == 7")) == 2, "protected guests")

        hosts.a.power_off()
        until(lambda: "CheckpointdFailover" in prometheus.firing(), "the failover alert")
        assert "has failed over to b" in prometheus.firing()["CheckpointdFailover"]["annotations"]["summary"]
        until(lambda: len(prometheus.query('checkpointd:guest_summary{host="b"} == 5')) == 2, "unprotected guests")


def _reboot(hosts: ScrapedPair, guest: str) -> None:
    """Reboot the guest, and check that it keeps its Prometheus series despite the new domid and engine."""

    def protected() -> dict[frozenset[tuple[str, str]], float]:
        found = hosts.prometheus.query('checkpointd_protected_timestamp_seconds{role="primary"}')
        return {frozenset(one["metric"].items()): float(one["value"][1]) for one in found}

    before = protected()
    (series,) = (labels for labels in before if ("domain", guest) in labels)
    with closing(UdpTransport(hosts.addresses[guest])) as transport:
        transport.send(b"operator 1 reboot")  # sent once: a retransmission would reboot the guest again
    until(lambda: protected().get(series, 0) > before[series], "protection after the reboot")
    assert protected().keys() == before.keys()


class Observer:
    """The monitoring of one round. `counts` is its line of the report."""

    def __init__(self, prometheus: Prometheus, alertmanager: Alertmanager, counts: dict[str, int]) -> None:
        self.prometheus, self.alertmanager, self.counts = prometheus, alertmanager, counts

    def wait_for(self, query: str) -> None:
        """Wait until the query has a result for each guest."""
        deadline = time.monotonic() + PATIENCE
        while len(self.prometheus.query(query)) != len(GUESTS):
            assert time.monotonic() < deadline, (query, self.prometheus.query("checkpointd:guest_summary"))
            time.sleep(1)

    def wait_protected(self, host: str, standby: str) -> None:
        self.wait_for(f'checkpointd:guest_summary{{host="{host}",standby="{standby}"}} == 7')

    def require_pages(self, *pages: set[str]) -> None:
        """Wait for any page that is on its way. Then compare all pages of this round."""
        time.sleep(QUIET)
        assert [page.titles for page in self.alertmanager.pages] == list(pages)
        self.counts["pages"] = len(pages)
        assert not self.prometheus.query("ALERTS{alertname='CheckpointdStatusWarning'}")
        assert not re.findall(
            ".*(?:Evaluating rule failed|Expanding alert template failed).*", self.prometheus.log.read_text()
        )

    @contextmanager
    def losing(self, host: Rig) -> Iterator[None]:
        """Power the host off. It must send one page, up to the end of the block, and a warning of the failovers."""
        host.power_off()
        lost = time.monotonic()
        yield
        self.require_pages({f"HostDown {host.name}"})
        self.counts["seconds until the page"] = round(self.alertmanager.pages[0].time - lost)
        warned = {name for each in self.alertmanager.notifications if each.receiver == WARNING for name in each.titles}
        assert warned >= {f"Failover {guest}" for guest in GUESTS}


@contextmanager
def cluster(directory: Path, names: Sequence[str], counts: dict[str, int]) -> Iterator[tuple[ClusterRig, Observer]]:
    """Run GUESTS on alpha, with the standby beta. A sync to any third host takes two minutes."""
    with ClusterRig(directory, names, members=1) as rig, Alertmanager(directory / "alertmanager") as alertmanager:
        alpha, _, *others = rig.hosts.values()
        for host in others:
            host.power_off()
            host.environment["CHECKPOINTD_SYNC_RATE"] = "1MiB"
            host.power_on()
        wait_ready(*rig.hosts.values())
        size = "40MiB" if others else "1MiB"
        for name in GUESTS:
            alpha.create_guest(name, "--memory", "8MiB", "--disk", size, "--disk-data", size)
            alpha.run("protect", name, "--standby", "beta")
        targets = {name: host.metrics for name, host in rig.hosts.items()}
        with Prometheus(directory / "prometheus", targets, SCRAPE, alertmanager.address) as prometheus:
            observer = Observer(prometheus, alertmanager, counts)
            observer.wait_protected("alpha", "beta")
            yield rig, observer


def three_hosts(directory: Path, counts: dict[str, int]) -> None:
    """Three hosts: switchovers, then the loss of a host, a slow sync and its return"""
    with cluster(directory, ("alpha", "beta", "gamma"), counts) as (rig, observer):
        alpha, beta, _ = rig.hosts.values()
        for name in GUESTS:
            alpha.run("switchover", name)
        observer.wait_protected("beta", "alpha")
        observer.require_pages()
        with observer.losing(beta):
            observer.wait_protected("alpha", "gamma")
            beta.power_on()
        pending = observer.prometheus.query('last_over_time(ALERTS{alertstate="firing"}[1h])')
        assert any(title(each["metric"]).startswith("ProtectionPending") for each in pending)


def two_hosts(directory: Path, counts: dict[str, int]) -> None:
    """Two hosts: a drain and a reboot, then the loss of a host, its return and the resync"""
    with cluster(directory, ("alpha", "beta"), counts) as (rig, observer):
        alpha, beta = rig.hosts.values()
        beta.run("drain", "alpha")
        alpha.power_off()
        observer.require_pages()
        alpha.power_on()
        beta.run("undrain", "alpha")
        observer.wait_protected("beta", "alpha")
        with observer.losing(beta):
            time.sleep(QUIET)
            beta.power_on()
            observer.wait_protected("alpha", "beta")


@contextmanager
def pair(directory: Path, counts: dict[str, int]) -> Iterator[tuple[ScrapedPair, Observer]]:
    with (
        Alertmanager(directory / "alertmanager") as alertmanager,
        ScrapedPair(directory, GUESTS, scrape=SCRAPE, alertmanager=alertmanager.address) as hosts,
    ):
        observer = Observer(hosts.prometheus, alertmanager, counts)
        observer.wait_protected("a", "b")
        yield hosts, observer


def pair_failover(directory: Path, counts: dict[str, int]) -> None:
    """A pair: the loss of a host"""
    with pair(directory, counts) as (hosts, observer), observer.losing(hosts.a):
        observer.wait_for('checkpointd:guest_summary{host="b"} == 5')


def pair_switchover(directory: Path, counts: dict[str, int]) -> None:
    """A pair: switchovers"""
    with pair(directory, counts) as (hosts, observer):
        for name in GUESTS:
            hosts.a.run("switchover", name)
        observer.wait_for('checkpointd:guest_summary{host="b"} == 5')
        observer.require_pages()


ROUNDS: Sequence[Callable[[Path, dict[str, int]], None]] = (three_hosts, two_hosts, pair_failover, pair_switchover)


@pytest.mark.campaign
def test_lost_host_with_three_guests_sends_one_page_and_planned_work_sends_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", IN_REAL_TIME)  # the other rounds must not cause a failover
    monkeypatch.setenv("CHECKPOINTD_ACK_TIMEOUT", "1m")
    monkeypatch.setenv("CHECKPOINTD_INTERVAL", "1s")  # saves CPU time
    with Run("dashboard") as run, ThreadPoolExecutor(len(ROUNDS)) as pool:  # the rounds mostly wait

        def play(number: int) -> None:
            name = str(ROUNDS[number].__doc__)
            if run.options.only in name:
                (directory := tmp_path / str(number)).mkdir()
                with run.round(name):
                    ROUNDS[number](directory, run.counts[name])

        list(pool.map(play, range(len(ROUNDS))))
