"""Measures a failover while unauthenticated connections flood all ports of the standby. Needs root.

Everything runs on the loopback of a private network namespace. etcd is not flooded, because systemd filters its ports.
"""

from __future__ import annotations

import socket
import statistics
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path

from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import ClusterStore
from checkpointd.wire.sockets import raise_file_limit
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.bench.embedded_guest import BenchGuest
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.harness.processes import until
from tests.support.measurement.host_info import HostInfo
from tests.support.oracles.durability import DurabilityClient
from tests.support.rigs.network import Host

TEXT = "a failover during floods of the standby's ports, relative to one without; a pair and a cluster"

RUNS = {Size.SMALL: 1, Size.FULL: 3}
RETRY = 0.005  # s until a request is repeated, and so how exactly a failover is timed
STEP, PER_STEP, STEPS = 0.05, 25, 1200  # 500 connections a second to each port, for at most a minute
HELD = 8000  # connections that a flood keeps open
WARM_UP = 3.0  # s of a flood before the failure
HANDSHAKE = (b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE").ljust(64, b"\0") + b"\x06" + (1 << 18).to_bytes(8)
FLOODS = {  # what each connection sends, and from how many addresses; 0: from the peer's
    "idle connections": (b"", 1),
    "idle connections from the peer's address": (b"", 0),
    "large handshakes from 60,000 addresses": (HANDSHAKE + bytes((1 << 18) - 1), 60_000),
    "scrapes from 60,000 addresses": (b"GET /metrics HTTP/1.0\r\n\r\n", 60_000),
}


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    raise_file_limit()
    floods = ["", *FLOODS] * RUNS[size]
    for name, failovers in (("pair", in_pair), ("cluster", in_cluster)):
        with Host() as namespace, namespace.entered():
            taken = list(zip(floods, failovers(floods), strict=True))
        usual = sorted(seconds for flood, seconds in taken if not flood)
        for what in FLOODS:
            ours = sorted(seconds for flood, seconds in taken if flood == what)
            ratio = Spread.of([each / statistics.median(usual) for each in ours])
            yield Measurement(f"{name}: {what}", "s", Spread.of(ours), "no flood", Spread.of(usual), ratio, Goal(2))


def in_pair(floods: list[str]) -> Iterator[float]:
    for flood in floods:
        with BenchGuest("kv", "16MiB") as guest:
            guest.protect("25ms", secondary=("--peer-timeout", "1s"))
            client = guest.client(retry=RETRY)
            with flooding(flood, list(guest.rig.ports.values())):
                began = time.monotonic()
                guest.process.kill()
                guest.engine.kill()
                client.request("ping")
                yield time.monotonic() - began


def in_cluster(floods: list[str]) -> Iterator[float]:
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("a", "b"), members=1) as rig:
        first = rig.hosts["a"]
        address, _, port = str(
            first.create_guest("web", "--memory", "16MiB", "--disk", "8MiB").config["address"]
        ).rpartition(":")
        first.run("protect", "web")
        with DurabilityClient({"any": (address, int(port))}, retry=RETRY) as client:
            for flood in floods:
                (guest,) = first.wait_for(lambda status: status["health"] == "healthy", "health")["guests"]
                with flooding(flood, ports_of(rig.hosts[guest["standby"]])):
                    yield outage(rig.hosts[guest["host"]], client)
                rig.hosts[guest["host"]].power_on()


def outage(owner: ClusterHost, client: DurabilityClient) -> float:
    client.longest_wait = 0.0
    owner.power_off()
    saved = client.checker.saved
    until(lambda: client.checker.saved > saved + 1, "the failover")
    return client.longest_wait


def ports_of(host: ClusterHost) -> list[int]:
    with ClusterStore(Membership.require(host.state_dir)) as store:
        entry = store.read().hosts[store.membership.host]
    return [entry.agent_port, entry.control_port, entry.bulk_port, int(host.metrics.rpartition(":")[2])]


@contextmanager
def flooding(flood: str, ports: list[int]) -> Iterator[None]:
    """Run one of FLOODS; "": none."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(connect, ports, *FLOODS[flood], stop) if flood else None
        try:
            time.sleep(WARM_UP)
            yield
        finally:
            stop.set()
    if done:
        done.result()


def connect(ports: list[int], data: bytes, sources: int, stop: threading.Event) -> None:
    held: deque[socket.socket] = deque()
    began = time.monotonic()
    for step in range(STEPS):
        for n, port in product(range(step * PER_STEP, (step + 1) * PER_STEP), ports):
            held.append(connection := socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            if sources:
                connection.bind((f"127.1.{n % sources // 250}.{n % sources % 250 + 1}", 0))
            connection.connect_ex(("127.0.0.1", port))
            with suppress(OSError):  # on loopback it is established at once, unless it was dropped
                connection.send(data)
            if len(held) > HELD:
                held.popleft().close()
        if stop.wait(began + step * STEP - time.monotonic()):
            break
    for connection in held:
        connection.close()
