"""A pair in two network namespaces with two cables, which fail or are slow. No failure timeout expires, so only a
change of the link can restore replication.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.status import Health, LocalFacts, status_of
from checkpointd.daemon.control import send_command
from checkpointd.daemon.states import GuestState
from checkpointd.ha import requests, start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.primary.machine.window import SLOW_START_BYTES
from checkpointd.primary.send import sender
from checkpointd.util.proc import is_stopped
from checkpointd.wire.keys import KeyStore
from deploy.demos.kv import KvClient, UdpTransport
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.daemon_clocks import ClockedRig, reported
from tests.support.rigs.network import Host, skip_reason

ADDRESSES = ("10.0.0.2", "10.0.1.2")  # of the secondary, on link0 and link1
NOWHERE = "lladdr 02:00:00:00:ff:ff nud permanent"
# The host, and the arguments of `ip` that begin and end each fault of link {n}.
FAULTS = {
    "carrier": ("b", "link set link{n} down", "link set link{n} up"),
    "requests lost": ("a", "neigh replace 10.0.{n}.2 dev link{n} " + NOWHERE, "neigh del 10.0.{n}.2 dev link{n}"),
    "replies lost": ("b", "neigh replace 10.0.{n}.1 dev link{n} " + NOWHERE, "neigh del 10.0.{n}.1 dev link{n}"),
    "address absent": ("b", "address del 10.0.{n}.2/24 dev link{n}", "address add 10.0.{n}.2/24 dev link{n}"),
    "control port": ("a", "rule add pref 9 to 10.0.{n}.2 dport {control} blackhole", "rule del pref 9"),
    "bulk port": ("a", "rule add pref 9 to 10.0.{n}.2 dport {bulk} blackhole", "rule del pref 9"),
}


class Site:
    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.hosts = {name: stack.enter_context(Host()) for name in "ab"}
        for n in range(2):
            self.hosts["a"].ip(f"link add link{n} type veth peer name link{n} netns {self.hosts['b'].path}")
            for number, host in enumerate(self.hosts.values(), 1):
                host.ip(f"address add 10.0.{n}.{number}/24 dev link{n}")
                host.ip(f"link set link{n} up")
        self.rig = stack.enter_context(ClockedRig(directory))
        keys = KeyStore(directory / "state" / "keys")
        keys.trust("b", keys.own().public)
        with self.hosts["a"].entered():
            self.rig.guest_is_up(self.rig.guest(4, "--listen=127.0.0.1:47004", "--memory=4MiB", "--disk=1MiB"))
            transport = stack.enter_context(closing(UdpTransport("127.0.0.1:47004")))
        self.client = KvClient(transport, "client", timeout=TIMEOUT)

    def start(self, *options: str, faults: str = "", links: int = 2) -> None:
        addresses, ports = ",".join(ADDRESSES[:links]), self.rig.ports
        with self.hosts["b"].entered():
            self.secondary = self.rig.secondary("--listen", addresses).ready()
        with self.hosts["a"].entered():
            secondary = f"--secondary={addresses}:{ports['control']}:{ports['bulk']}"
            self.primary = self.rig.primary(4, secondary, "--heartbeat=20ms", *options, faults=faults)

    @contextmanager
    def fault(self, name: str, link: int) -> Iterator[None]:
        host, begin, end = FAULTS[name]
        self.hosts[host].ip(begin.format(n=link, **self.rig.ports))
        yield
        self.hosts[host].ip(end.format(n=link))

    def wait(self, condition: Callable[[dict[str, Any]], object], what: str) -> None:
        until(lambda: (status := self.rig.status("primary")) and condition(status), what)

    def wait_links(self, field: str, *values: bool) -> None:
        self.wait(lambda status: tuple(link[field] for link in status["links"]) == values, f"{field} = {values}")

    def write(self) -> None:
        self.client.set("key", "value")
        self.client.save("key")

    def health(self) -> Health:
        return status_of(LocalFacts.read("a", self.rig.run_dir, self.rig.directory / "state"), None).health

    def check_one_session(self) -> None:
        log = self.primary.log.read_text()
        assert (log.count("connecting -> syncing"), log.count("-> disconnected")) == (1, 0), log
        assert not reported(self.secondary, "peer-lost", "invalidated")
        assert self.rig.status("primary")["term"] == 1


@pytest.fixture
def site(short_tmp_path: Path) -> Iterator[Site]:
    if why := skip_reason():
        pytest.skip(why)
    with ExitStack() as stack:
        yield Site(stack, short_tmp_path)


@pytest.mark.parametrize(
    "fault", [pytest.param(name, marks=() if name == "requests lost" else pytest.mark.slow) for name in FAULTS]
)
def test_failed_link_is_replaced_within_the_session(site: Site, fault: str) -> None:
    site.start()
    site.primary.state("protected")
    with site.fault(fault, 0):
        site.write()
        site.wait_links("up", False, True)
    site.wait_links("active", True, False)
    site.write()
    site.check_one_session()


@pytest.mark.slow
def test_failed_idle_link_is_reported_by_both_roles(site: Site) -> None:
    site.start()
    site.primary.state("protected")
    with site.fault("replies lost", 1):
        site.wait_links("up", True, False)
        until(lambda: site.rig.status("secondary")["domains"][0]["link_down"], "the secondary's report")
        assert site.health() is Health.DEGRADED
        metrics = send_command(site.rig.entries("primary")[0], requests.Metrics()).splitlines()
        assert [line[-3:] for line in metrics if line.startswith("checkpointd_link_up{")] == ["1.0", "0.0"]
    until(lambda: site.health() is Health.HEALTHY, "the end of the degradation")


@pytest.mark.slow
def test_link_failure_within_a_part_continues_the_full_sync(site: Site) -> None:
    site.start(faults="send.done>send.end=stop")
    until(lambda: is_stopped(site.primary.pid), "the failpoint")
    with site.fault("requests lost", 0):
        site.primary.process.send_signal(signal.SIGCONT)
        site.primary.state("protected")
        site.write()
    site.check_one_session()


@pytest.mark.slow
@pytest.mark.expiring("ha.start_gate.CONNECT_TIMEOUT", after=10)
def test_daemons_and_start_gate_work_without_the_preferred_address(site: Site) -> None:
    with site.fault("address absent", 0):
        site.start()
        site.secondary.state("standby")
        uuid = site.rig.status("primary")["uuid"]
        (records,) = (
            each for each in OwnershipStore.all_in(site.rig.directory / "state") if each.load(uuid).replicated
        )
        with site.hosts["a"].entered():
            objection = start_gate.query_peer(records, records.load(uuid), {})
        assert objection is not None
        assert objection.code == "replica"
    site.wait_links("active", True, False)
    site.write()


@pytest.mark.slow
def test_colo_compares_output_while_links_fail_in_turn(site: Site) -> None:
    def compared() -> int:
        site.write()
        return int(site.rig.status("primary")["colo"]["released_by_comparison"])

    def wait_for_comparison() -> None:
        before = compared()
        until(lambda: compared() > before, "an output ack")

    site.start("--mode=colo")
    site.primary.state("protected")
    wait_for_comparison()
    for link in (0, 1, 0):
        site.wait_links("up", True, True)
        with site.fault("requests lost", link):
            site.wait_links("active", link == 1, link == 0)
            wait_for_comparison()
    site.check_one_session()


def start_on_slow_link(site: Site, rate: str, load: str, *options: str) -> None:
    """Fill 96 pages with data that does not compress, set the guest's load, and start the daemons."""
    first = site.client.request("load", "96@640").step
    until(lambda: site.client.request("ping").step > first + 96 * 64, "a write to each of their cache lines")
    site.client.request("load", load)
    site.hosts["a"].tc(f"qdisc add dev link0 root tbf rate {rate} burst 4kb limit 1mb")
    with site.hosts["b"].entered():  # TCP's small window keeps that queue short, and so no packet is lost
        Path("/proc/sys/net/ipv4/tcp_rmem").write_text("4096 16384 16384")
    site.start(*options, links=1)


@pytest.mark.slow
@pytest.mark.expiring("primary.send.sender.SEND_TIMEOUT")
def test_part_that_takes_longer_than_the_send_timeout_is_sent_once(site: Site) -> None:
    kbits = SLOW_START_BYTES * 8 / 1000 / (2 * sender.SEND_TIMEOUT)
    start_on_slow_link(site, f"{kbits:.0f}kbit", "0", "--heartbeat=1s")
    site.primary.state("protected")
    assert "Sending epoch" not in site.primary.text()
    site.check_one_session()


@pytest.mark.slow
def test_guest_that_is_too_fast_for_its_link_is_served_and_reported_with_both_rates(site: Site) -> None:
    start_on_slow_link(site, "1mbit", "384@1000", "--max-output-delay=5s")
    site.wait(lambda status: (status["reason"] or {}).get("code") == "replication-too-slow", "the verdict")
    site.write()
    until(lambda: "The guest needs about" in site.primary.text(), "the warning")
    (guest,) = status_of(LocalFacts.read("a", site.rig.run_dir, site.rig.directory / "state"), None).guests
    assert guest.state is GuestState.MIRRORED
    rates = re.search(r"needs about [\d.]+[KM]iB/s .* gets (\d+)KiB/s", str(guest.detail))
    assert rates, guest.detail
    assert 0 < int(rates[1]) < 2 * 125
