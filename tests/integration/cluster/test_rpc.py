"""Requests between agents, over real CURVE connections."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from socket import create_server
from typing import Any, cast

import pytest
import zmq

from checkpointd.cluster import rpc
from checkpointd.cluster.reports import HostReport
from checkpointd.cluster.rpc import RpcClient, RpcServer
from checkpointd.daemon.dispatch import Handlers, Request
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.util import codec
from checkpointd.util.errors import ClusterError, NoSuchDomainError, UsageError
from checkpointd.wire import sockets
from checkpointd.wire.keys import KeyPair
from tests.support.harness.processes import until

LONG = 120.0  # s; a timeout that no test waits for


@dataclass(frozen=True)
class Echo(Request[int | Host]):
    value: int | Host


@dataclass(frozen=True)
class Slow(Request[str]):
    pass


@dataclass(frozen=True)
class Missing(Request[str]):
    pass


@dataclass(frozen=True)
class Bug(Request[str]):
    pass


@dataclass(frozen=True)
class Huge(Request[str]):
    pass


@dataclass(frozen=True)
class Mistyped(Request[str]):
    pass


def host_of(name: str, keys: KeyPair, port: int = 1) -> Host:
    return Host(name=name, key=keys.public.decode(), address="127.0.0.1", agent_port=port, control_port=1, bulk_port=1)


class Rig:
    """A client on alpha, and a server on beta."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.alpha_keys, self.beta_keys = KeyPair(*zmq.curve_keypair()), KeyPair(*zmq.curve_keypair())
        self.entered, self.release = threading.Semaphore(0), threading.Event()
        self.fatal: list[BaseException] = []
        self.client = stack.enter_context(RpcClient(self.alpha_keys))
        self.serve(0)
        stack.callback(self.release.set)

    def serve(self, port: int) -> None:
        def slow() -> str:
            self.entered.release()
            self.release.wait()
            return "slow"

        def missing() -> None:
            raise NoSuchDomainError("There is no domain web.")

        handlers: Handlers = {
            Mistyped: lambda: 7,
            requests.Report: lambda known: {"version": "9", "added_later": 1},
            Echo: lambda value: value,
            Slow: slow,
            Missing: missing,
            Bug: lambda: 1 // 0,
            Huge: lambda: "x" * rpc.MESSAGE_MAX,
        }
        server = RpcServer(handlers, self.beta_keys, fast={requests.Report}, on_fatal=self.fatal.append)
        self.server = self.stack.enter_context(server)
        server.listen(["127.0.0.1"], port)
        server.set_hosts([host_of("alpha", self.alpha_keys)])
        self.beta = host_of("beta", self.beta_keys, server.port)

    def call(self, request: Request[Any]) -> Any:
        return self.client.call(self.beta, request, LONG)


@pytest.fixture
def rig() -> Iterator[Rig]:
    with ExitStack() as stack:
        made = Rig(stack)
        yield made
    assert made.fatal == []


def test_call_encodes_arguments_and_decodes_the_reply(rig: Rig) -> None:
    assert rig.call(Echo(rig.beta)) == rig.beta


def test_call_failures_keep_their_class(rig: Rig) -> None:
    for request, kind, text in (
        (Missing(), NoSuchDomainError, "no domain web"),
        (requests.Wake(), UsageError, "Unknown request 'Wake'"),
        (Mistyped(), ClusterError, "malformed reply"),
        (Echo(cast("int", "text")), UsageError, "Invalid arguments"),
        (Bug(), ClusterError, "internal error"),
        (Huge(), ClusterError, "exceeds 16 MiB"),
        (requests.Report("x" * rpc.REQUEST_MAX), ClusterError, "no request above 1 MiB"),
    ):
        with pytest.raises(kind, match=text):
            rig.call(request)


def test_server_removed_host_is_refused_on_old_and_new_connections(rig: Rig) -> None:
    assert rig.call(Echo(1)) == 1
    rig.server.set_hosts([])
    with pytest.raises(ClusterError, match="no longer in the cluster"):
        rig.call(Echo(1))
    rig.client.disconnect(rig.beta)
    with pytest.raises(ClusterError, match="denies this host's key"):
        rig.call(Echo(1))
    with RpcClient(rig.beta_keys) as local:
        assert local.call(rig.beta, Echo(2), LONG) == 2
    rig.server.set_hosts([host_of("alpha", rig.alpha_keys)])
    assert rig.call(Echo(3)) == 3


def test_server_exhausted_slow_handlers_do_not_block_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "CALLS_MAX", 2)
    with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        rig = Rig(stack)
        calls = [pool.submit(rig.call, Slow()) for _ in range(2)]
        assert all(rig.entered.acquire(timeout=LONG) for _ in calls)
        with pytest.raises(ClusterError, match="too many"):
            rig.call(Slow())
        assert rpc.fetch_reports(rig.client, [rig.beta], LONG) == {rig.beta.id: HostReport(version="9")}
        rig.release.set()
        assert [call.result() for call in calls] == ["slow", "slow"]


def test_call_late_reply_is_not_returned_to_next_call(rig: Rig) -> None:
    rig.call(requests.Report())
    with pytest.raises(ClusterError, match="has not replied"):
        rig.client.call(rig.beta, Slow(), timeout=0.05)
    rig.release.set()
    assert [rig.call(Echo(number)) for number in range(20)] == list(range(20))


def test_call_after_server_restart_succeeds(rig: Rig) -> None:
    rig.call(requests.Report())
    rig.server.close()
    with pytest.raises(ClusterError, match=r"The agent of beta \(127\.0\.0\.1:"):
        rig.call(requests.Report())
    rig.serve(rig.beta.agent_port)
    assert rig.call(Echo(1)) == 1


def test_call_all_hung_host_does_not_delay_others_and_close_ends_it(rig: Rig) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung, ThreadPoolExecutor(1) as pool:
        gamma = host_of("gamma", KeyPair(*zmq.curve_keypair()), hung.getsockname()[1])
        invalid = replace(gamma, key="short")
        call = pool.submit(rig.client.call_all, [gamma, invalid, rig.beta], Slow(), timeout=LONG)
        assert rig.entered.acquire(timeout=LONG)
        rig.client.close()
        until(call.done, "the end of the call")
    assert [type(result) for result in call.result().values()] == [ClusterError] * 3
    with pytest.raises(ClusterError):
        rig.call(requests.Report())


def test_server_malformed_request_gets_usage_error(rig: Rig) -> None:
    endpoint = sockets.Endpoint("127.0.0.1", rig.beta_keys.public, rig.beta.agent_port)
    with sockets.new_context() as context, sockets.dealer(context, endpoint, rig.alpha_keys) as dealer:
        for message in (b"", b"\xff", b"[]", b"7", b"{}", b'{"request":"Echo","arguments":3}', b"[" * 10000):
            dealer.send(message)
            assert codec.parse(dealer.recv())["code"] == "usage-error"


def test_call_with_several_addresses_runs_once_over_a_working_link(rig: Rig) -> None:
    port = rig.server.port
    rig.beta = replace(rig.beta, address="127.0.0.4", fallbacks=("127.0.0.1", "127.0.0.2", "127.0.0.3"))
    rig.release.set()
    with create_server(("127.0.0.4", port)):  # accepts connections, and never replies
        for addresses in (["127.0.0.1", "127.0.0.2"], ["203.0.113.77", "127.0.0.3"]):
            rig.server.listen(addresses, port)
            for number in range(5):
                assert (rig.call(Slow()), rig.call(Echo(number))) == ("slow", number)
                assert [rig.entered.acquire(blocking=False) for _ in range(2)] == [True, False]
