"""Unauthenticated connections to each ZeroMQ port, in a private network namespace (docs/design/floods.md)."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.cluster.rpc import RpcServer
from checkpointd.wire import listener, rate_limit, sockets
from checkpointd.wire.keys import KeyPair, KeyStore
from checkpointd.wire.server import ReplicationServer
from tests.support import ROOT
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.network import Host, skip_reason

GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE").ljust(64, b"\0")
# The prefix of a machine's address, and where the server listens. The tests connect to its last address.
NETWORKS = {
    "ipv4": ("127.0.1.", ["127.0.2.1", "127.0.1.1"]),
    "ipv6": ("fd00::", ["127.0.2.1", "fd00::1"]),
    "mapped": ("127.0.1.", ["::"]),
}
SERVER, REGISTERED, UNREGISTERED, JOINING, ATTACKER, LATE = range(1, 7)


class Port:
    """One port of a real server, whose rate limit has a stopped clock, and whose handshakes do not time out."""

    def __init__(self, stack: ExitStack, directory: Path, kind: str, network: str) -> None:
        self.stack, self.failed, self.clock = stack, Mock(), Mock(monotonic=lambda: 0.0)
        self.prefix, addresses = NETWORKS[network]
        self.store, self.peer = KeyStore(directory), KeyPair(*zmq.curve_keypair())
        self.context = stack.enter_context(sockets.new_context())
        self.agent = None
        if kind == "agent":
            self.agent = stack.enter_context(RpcServer({}, self.store.own(), on_fatal=self.failed))
            self.agent.listen(addresses, 0)
            self.number, self.authenticator = self.agent.port, self.agent._authenticator
        else:
            callbacks = dict.fromkeys(("on_control", "on_bulk", "on_error", "on_tick"), self.failed)
            server = ReplicationServer(self.context, addresses, 0, 0, self.store, tick_s=1, **callbacks)
            stack.enter_context(closing(server))
            self.number, self.authenticator = getattr(server, f"{kind}_port"), server.authenticator
            self.authenticator.on_fatal = self.failed
        self.register(REGISTERED)

    def address(self, machine: int) -> str:
        return f"{self.prefix}{machine}"

    def register(self, *machines: int) -> None:
        addresses = list(map(self.address, machines))
        self.store.set_cluster_keys(dict.fromkeys(addresses, self.peer.public))
        if self.agent:
            self.agent.set_hosts([Mock(key=self.peer.public.decode(), addresses=[each]) for each in addresses])

    def connect(self, machine: int, timeout: float = TIMEOUT) -> socket.socket:
        target, source = (self.address(SERVER), self.number), (self.address(machine), 0)
        return self.stack.enter_context(socket.create_connection(target, timeout, source))

    def authenticate(self, machine: int) -> sockets.Socket:
        """Complete a handshake. Return a monitor that becomes readable if the connection ends."""
        dealer = self.stack.enter_context(self.context.socket(zmq.DEALER))
        dealer.curve_publickey, dealer.curve_secretkey = self.peer.public, self.peer.secret
        dealer.curve_serverkey, dealer.ipv6 = self.store.own().public, ":" in self.prefix
        monitor = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
        self.stack.callback(monitor.close)
        self.stack.callback(dealer.disable_monitor)
        source, target = (sockets.bracketed(self.address(each)) for each in (machine, SERVER))
        dealer.connect(f"tcp://{source}:0;{target}:{self.number}")
        assert monitor.poll(round(TIMEOUT * 1000))
        assert sockets.next_event(monitor) == zmq.EVENT_HANDSHAKE_SUCCEEDED
        return monitor


@pytest.fixture(params=list(product(("control", "bulk", "agent"), NETWORKS)), ids="-".join)
def port(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    monkeypatch.setattr(sockets, "HANDSHAKE_MS", round(4000 * TIMEOUT))
    skip_if(skip_reason())
    with Host() as host, host.entered(), ExitStack() as stack:
        host.ip("route add local fd00::/64 dev lo")
        Path("/proc/sys/net/ipv6/ip_nonlocal_bind").write_text("1", encoding="ascii")
        made = Port(stack, tmp_path, *request.param)
        monkeypatch.setattr(rate_limit, "time", made.clock)
        yield made
    made.failed.assert_not_called()


def is_open(connection: socket.socket) -> bool:
    return connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 1) == b"\1"  # TCP_ESTABLISHED


@pytest.mark.representative
def test_idle_connections_are_bounded_and_spare_peers(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "SWEEP", 4 * TIMEOUT)  # so the peer is still listed when the limit is reached
    established, slow = port.authenticate(REGISTERED), port.connect(LATE)
    unknown = [port.connect(ATTACKER) for _ in range(listener.UNKNOWN_MAX + 20)]
    until(lambda: sum(map(is_open, unknown)) < listener.UNKNOWN_MAX, "the limit of unknown addresses")
    known = [port.connect(REGISTERED) for _ in range(listener.KNOWN_MAX + 20)]
    until(lambda: sum(map(is_open, known)) <= listener.KNOWN_MAX, "the limit of known addresses")
    port.authenticate(REGISTERED)
    port.authenticate(UNREGISTERED)
    assert is_open(slow)
    assert not established.poll(0)


def test_large_handshake_is_ended(port: Port) -> None:
    port.authenticate(REGISTERED)
    connections = []
    for machine, (announced, sent) in product((ATTACKER, REGISTERED), ((200_000, 5000), (2 << 20, 0))):
        connections.append(port.connect(machine))
        with suppress(ConnectionError):
            connections[-1].sendall(GREETING + b"\x06" + announced.to_bytes(8) + bytes(sent))
    until(lambda: not any(map(is_open, connections)), "the end of the connections")


@pytest.mark.representative
def test_flood_is_dropped_and_peers_connect(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    established = port.authenticate(UNREGISTERED)
    for _ in range(rate_limit.UNKNOWN_RATE + 1):
        port.connect(ATTACKER)
    until(lambda: f"most from {port.address(ATTACKER)}." in caplog.text, "the warning")
    with pytest.raises(TimeoutError):
        port.connect(LATE, 0.02)
    port.authenticate(REGISTERED)
    port.authenticate(UNREGISTERED)
    port.register(REGISTERED, JOINING)
    wait_admitted(port, JOINING)

    port.clock.monotonic = lambda: 2.0
    wait_admitted(port, LATE)
    with pytest.raises(TimeoutError):
        port.connect(ATTACKER, 0.02)
    port.clock.monotonic = lambda: 2 * rate_limit.BLOCK_MAX
    wait_admitted(port, ATTACKER)
    assert caplog.text.count("too many connections") == 1
    assert not established.poll(0)

    port.register()
    port.authenticator.reload()
    until(lambda: port.authenticator.addresses == rate_limit.LOOPBACK, "the removal of the key's addresses")


def wait_admitted(port: Port, machine: int) -> None:
    """Retry sooner than TCP would."""

    def connects() -> bool:
        with suppress(TimeoutError):
            return bool(port.connect(machine, 0.02))
        return False

    until(connects, f"a connection from {port.address(machine)}")


def test_every_listening_socket_is_limited_or_local() -> None:
    listens = re.compile(r"(?<!_server)(?<!protocol)\.listen\(|\.bind\(f?\"tcp|create_server|start_server|PServer\b")
    files = (path for package in ("checkpointd", "primary", "secondary") for path in (ROOT / package).rglob("*.py"))
    texts = {path: text for path in files if listens.search(text := path.read_text("utf-8"))}
    assert {path.name for path, text in texts.items() if "AF_UNIX" not in text} == {"listener.py", "http.py"}
