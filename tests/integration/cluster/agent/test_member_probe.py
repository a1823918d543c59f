"""The spare quorum of a real etcd with TLS, whose members run on alpha, beta and a witness, as in the guide."""

from __future__ import annotations

import shutil
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.cluster import certificates
from checkpointd.cluster.agent import member_probe, peer_ports
from checkpointd.cluster.etcd import Endpoint, EndpointError, Voter
from checkpointd.cluster.membership import Membership, directory_of
from checkpointd.cluster.quorum import HostMembers, spare_quorum_problem
from checkpointd.cluster.store import read_snapshot
from deploy.demos.etcd import EtcdCluster, Member
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs import etcd as rig
from tests.support.rigs import network

ALPHA, BETA, WITNESS = range(3)  # their members are m0, m1 and m2, so no name relates a member to its host
ADDRESSES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
IP_MINTTL = 21  # <linux/in.h>
REPLICATION_ADDRESS = "198.51.100.1"  # in a host's entry; no member has it


class Site:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, authority, members = directory, certificates.create_authority(), []
        switch, *self.machines = (stack.enter_context(network.Host()) for _ in range(4))
        switch.ip("link add name switch up type bridge")
        for n, (machine, address) in enumerate(zip(self.machines, ADDRESSES, strict=True)):
            switch.ip(f"link add name port{n} up master switch type veth peer name eth0 netns {machine.path}")
            machine.ip(f"addr add {address}/24 dev eth0")
            machine.ip("link set eth0 up")
            machine.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind")  # as for a floating address
            bundle = rig.write_bundle(directory_of(directory / str(n)), authority, address)
            members.append(Member(f"m{n}", address, ("nsenter", f"--net={machine.path}"), bundle, 2379, 2380))
        options = ("--election-timeout=5000", "--strict-reconfig-check=false")  # a busy machine keeps the leader
        self.etcd = stack.enter_context(EtcdCluster(directory / "etcd", members, options)).start()
        with self.machines[ALPHA].entered(), rig.client_of(self.etcd) as client:
            self._cluster_id = read_snapshot(client, None).cluster_id

    def post(self, member: int, path: str, **request: object) -> Any:
        client = Endpoint(self.etcd.urls[member], self.etcd.members[member].certificates, TIMEOUT)._client
        with self.machines[member].entered(), client.session:
            return client.post(client.get_url(path), json=request)

    def elect_alpha(self) -> None:
        statuses = [self.post(member, "/maintenance/status") for member in (ALPHA, BETA, WITNESS)]
        ids = [each["header"]["member_id"] for each in statuses]
        self.post(ids.index(statuses[ALPHA]["leader"]), "/maintenance/transfer-leadership", targetID=ids[ALPHA])

    @contextmanager
    def cut(self, port: int, side: str = "sport") -> Iterator[None]:
        """Drop the witness's packets to beta, from this port. `side`="dport": to this port."""
        rule = f"to {ADDRESSES[BETA]} {side} {port} blackhole"
        self.machines[WITNESS].ip(f"rule add {rule}")
        yield
        self.machines[WITNESS].ip(f"rule del {rule}")

    def probe(self, host: int, given: Sequence[int]) -> HostMembers:
        name, urls = ("alpha", "beta")[host], tuple(self.etcd.urls[each] for each in given)
        membership = Membership(
            state_dir=self._directory / str(host), host=name, name=name, endpoints=urls, cluster_id=self._cluster_id
        )
        with (
            self.machines[host].entered(),
            member_probe.MemberProbe(REPLICATION_ADDRESS, member_probe.TIMEOUT) as probe,
        ):
            return HostMembers(name, *probe.run(membership))

    def wait_problem(self, text: str | None, alpha: Sequence[int] = range(3), beta: Sequence[int] = range(3)) -> None:
        """Wait for a problem with this text, or for none. `alpha`, `beta`: the members whose URLs each was given."""

        def matches() -> bool:
            problem = spare_quorum_problem(self.probe(ALPHA, alpha), self.probe(BETA, beta))
            return text in str(problem) if text else problem is None

        until(matches, text or "a spare quorum")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    skip_if(network.skip_reason())
    with ExitStack() as stack:
        yield Site(tmp_path, stack)
    shutil.rmtree(tmp_path / "etcd")  # each member preallocates 128 MB


@pytest.mark.slow
def test_spare_quorum_follows_the_faults_of_the_witness(site: Site) -> None:
    site.wait_problem(None)
    site.elect_alpha()  # so that all members keep their leader below
    with site.cut(2379):
        site.wait_problem(None)  # beta writes through its own member
    assert "rejected connection" not in (site.etcd.directory / "m2.log").read_text()
    with site.cut(2380), site.cut(2380, "dport"):
        site.wait_problem("not connected to each other: m1, m2.")
    site.wait_problem(None)
    site.etcd.freeze(WITNESS)
    site.wait_problem("have no leader: m2.")
    site.etcd.thaw(WITNESS)
    site.wait_problem(None)
    site.etcd.kill(WITNESS)
    site.wait_problem("have no leader: m2.")


@pytest.mark.slow
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_peer_whose_own_connection_stalls_is_not_reachable(tmp_path: Path, family: socket.AddressFamily) -> None:
    skip_if(network.skip_reason())
    with (
        network.Host() as host,
        host.entered(),
        socket.create_server(("", 2380), family=family, dualstack_ipv6=family is socket.AF_INET6) as own,
        socket.create_server(("127.0.0.2", 2390)),
        socket.create_connection(("127.0.0.1", 2380), source_address=("127.0.0.2", 0)) as peer,
        own.accept()[0] as stream,
    ):
        assert peer_ports.stalled_addresses(["http://own:2380"]) == set()
        assert peer_ports.is_reachable("http://127.0.0.2:2390", (), tmp_path, TIMEOUT)
        assert not peer_ports.is_reachable("http://127.0.0.2:2391", (), tmp_path, TIMEOUT)
        peer.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)  # drops all packets to this socket
        stream.send(b"heartbeat")
        until(lambda: peer_ports.stalled_addresses(["http://own:2380"]) == {"127.0.0.2"}, "the retransmissions")
        assert not peer_ports.is_reachable("http://127.0.0.2:2390", {"127.0.0.2"}, tmp_path, TIMEOUT)


@pytest.mark.slow
def test_spare_quorum_follows_the_given_urls_and_the_voting_members(site: Site) -> None:
    site.wait_problem(None, alpha=[ALPHA], beta=[BETA])
    site.wait_problem("whose URLs it was not given: m1, m2.", beta=[ALPHA])
    site.post(ALPHA, "/cluster/member/add", peerURLs=["https://192.0.2.4:2380"], isLearner=True)
    site.wait_problem(None)
    site.post(ALPHA, "/cluster/member/add", peerURLs=[f"https://{ADDRESSES[BETA]}:2390"])
    site.wait_problem("have no leader: https://192.0.2.2:2390.")


@pytest.mark.slow
def test_route_to_the_witness_through_the_other_host_is_no_spare_quorum(site: Site) -> None:
    for machine in site.machines:
        machine.run("sh", "-c", "echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects")
    site.machines[ALPHA].run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    site.wait_problem(None)
    site.machines[BETA].ip(f"route add {ADDRESSES[WITNESS]} via {ADDRESSES[ALPHA]}")
    site.wait_problem("beta reaches only through alpha: m2.")


def test_members_that_do_not_reply_cost_one_timeout_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a minority that is down would make the evidence expire between two probes."""
    urls = tuple(f"https://{address}:2379" for address in ADDRESSES)
    all_pending = threading.Barrier(len(urls))

    def transaction(*_: object) -> None:
        all_pending.wait(TIMEOUT)
        raise EndpointError("etcd-unreachable", "no reply")

    monkeypatch.setattr(Endpoint, "transaction", transaction)
    with member_probe.MemberProbe(REPLICATION_ADDRESS, TIMEOUT) as probe:
        probe.run(Membership(state_dir=tmp_path, host="a", name="a", endpoints=urls, cluster_id="1"))
    assert not all_pending.broken


@pytest.mark.parametrize(
    ("advertised", "replied_at", "expected"),
    [
        ("here", None, True),
        ("elsewhere", "elsewhere", False),
        ("elsewhere", "here", False),  # through a proxy on this host
        ("here", "elsewhere", True),
        ("unresolvable", None, None),
        ("unresolvable", "elsewhere", None),  # its peers cannot reach it without a name server
        ("localhost", "here", True),
        ("127.0.0.1", "elsewhere", False),
    ],
)
def test_member_is_located_by_its_addresses(advertised: str, replied_at: str | None, expected: bool | None) -> None:
    names = {"here": "203.0.113.1", "elsewhere": "203.0.113.77"}
    advertised = names.get(advertised, advertised)
    urls = [f"https://{names[replied_at]}:2379"] if replied_at else []
    with socket.socket() as peer_port:
        peer_port.bind(("127.0.0.1", 0))
        voter = Voter("m", [f"https://{advertised}:{peer_port.getsockname()[1]}"], ())
        assert member_probe._runs_here(voter, urls, {names["here"]}) is expected
        peer_port.listen()  # as a member behind NAT does
        assert member_probe._runs_here(voter, urls, {names["here"]}) is (replied_at == "here" or expected)
