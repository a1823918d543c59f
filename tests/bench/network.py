"""Measures TCP latency and throughput between a client and a guest whose output is buffered.

Guest, host and client are network namespaces (tests/support/rigs/network.py). The output is held and released as for a
real guest, by the real scheduler. No guest is paused and no memory is copied: a checkpoint is a delay of 12 ms, plus
the time to send the memory that its traffic would have dirtied.
"""

from __future__ import annotations

import os
import random
import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.hypervisor.embedded.lib import ffi
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven, Scheduler
from tests.bench.engine import BenchError
from tests.bench.results import Measurement, Spread
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs.network import GUEST, Network

TEXT = "TCP latency and throughput while output is buffered"

MS: Final = 1_000_000
PACES: Final[dict[str, IntervalPolicy | None]] = {
    "unbuffered": None,
    "default": OutputDriven(),
    "25 ms": Fixed(25 * MS),
    "100 ms": Fixed(100 * MS),
}
# (paces, requests of each kind, seconds of each bulk transfer)
SIZES = {Size.SMALL: (("default",), 2, 0.2), Size.FULL: (tuple(PACES), 20, 8.0)}
# ns of a checkpoint: the pause, the time until the ack, and the engine's CPU time. A server at three times the lab's
# speed is assumed.
PAUSE, ACK, ENGINE_CPU = 3 * MS, 9 * MS, 6 * MS
LINK_RATE = 0.3  # bytes per ns, of one CURVE connection (docs/reports/performance.md#sending)
LIMIT = 256 << 20  # bytes; more than any of this sends in an interval
MIB = 1 << 20
ROUTE = "route change 10.0.0.0/24 dev eth0"  # the guest's, to the client
# The most that a connection may buffer, for tcp_wmem and tcp_rmem. Linux has the first by default.
USUAL, LARGE = 4 * MIB, 64 * MIB
# The ports of two servers, by the congestion control with which they send. By default Linux has the first.
CUBIC, BBR = 80, 81

# Answers each request, a number, with so many bytes. The congestion control is set before there is any connection: one
# that was opened with BBR continues to pace its output.
SERVER = """
import socket, socketserver, threading
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            for line in self.rfile:
                left = int(line)
                while left:
                    left -= self.request.send(bytes(min(left, 1 << 20)))
        except ConnectionError:
            pass
servers = [Server(("", port), Handler, bind_and_activate=False) for port in (80, 81)]
for server, control in zip(servers, (b"cubic", b"bbr")):
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, control)
    server.server_bind()
    server.server_activate()
    threading.Thread(target=server.serve_forever).start()
print("ready", flush=True)
"""


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    names, requests, seconds = SIZES[size]
    with ExitStack() as stack:
        net = stack.enter_context(namespaces())
        stack.enter_context(_server(net))
        for name in names:
            with held(net, PACES[name]):
                for what, unit, measured in _measure(net, requests, seconds):
                    yield Measurement(f"{name}: {what}", unit, Spread.of(measured))


def namespaces() -> Network:
    """Return a new guest, host and client with Linux's default TCP buffers. Raises BenchError."""
    try:
        net = Network()
    except OSError as error:
        raise BenchError(f"network namespaces cannot be made, which needs root: {error.strerror}") from error
    _buffer(net, USUAL)
    return net


def _measure(net: Network, requests: int, seconds: float) -> Iterator[tuple[str, str, list[float]]]:
    """Measure latencies and throughputs. Yields the description, the unit, and the values."""
    few = max(requests // 4, 1)
    with _connection(net) as connection:
        ask = partial(_fetch, connection, 100)
        yield "request, one after the other", "ms", [_ms(ask) for _ in range(requests)]
        yield "request, now and then, mean", "ms", [fmean(_now_and_then(ask, requests))]
    yield "new connection and request", "ms", _now_and_then(partial(_fetch_on_new_connection, net, 100), few)
    yield "1 MiB on a new connection", "ms", _now_and_then(partial(_fetch_on_new_connection, net, MIB), few)
    net.guest.ip(f"{ROUTE} initcwnd 100")
    yield "the same with initcwnd 100", "ms", _now_and_then(partial(_fetch_on_new_connection, net, MIB), few)
    net.guest.ip(ROUTE)
    yield "throughput", "Mb/s", [_throughput(net, seconds)]
    yield "throughput, BBR instead of CUBIC", "Mb/s", [_throughput(net, seconds, BBR)]
    _buffer(net, LARGE)
    yield "throughput, buffers of 64 MiB", "Mb/s", [_throughput(net, seconds)]
    _buffer(net, USUAL)


def _now_and_then(call: Callable[[], None], times: int) -> list[float]:
    """Do something at moments that have nothing to do with the interval, and return how many ms it took each time."""
    chance, taken = random.Random(1), []
    for _ in range(times):
        time.sleep(chance.uniform(0.5, 1.0))
        taken.append(_ms(call))
    return taken


def _ms(call: Callable[[], None]) -> float:
    started = time.monotonic()
    call()
    return (time.monotonic() - started) * 1000


@contextmanager
def _server(net: Network) -> Iterator[None]:
    with net.guest.start(sys.executable, "-c", SERVER, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield
        finally:
            process.kill()


def _connection(net: Network, port: int = CUBIC) -> socket.socket:
    connection = net.client.socket_of(socket.AF_INET, socket.SOCK_STREAM)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.connect((GUEST, port))
    return connection


def _fetch(connection: socket.socket, nbytes: int) -> None:
    connection.sendall(b"%d\n" % nbytes)
    while nbytes:
        nbytes -= len(connection.recv(min(nbytes, MIB)))


def _fetch_on_new_connection(net: Network, nbytes: int) -> None:
    with _connection(net) as connection:
        _fetch(connection, nbytes)


def _throughput(net: Network, seconds: float, port: int = CUBIC) -> float:
    """Fetch for so long, and return the Mb/s of the second half, when the connection is up to speed."""
    with _connection(net, port) as connection:
        connection.sendall(b"%d\n" % (1 << 40))
        buffer = bytearray(MIB)
        nbytes, middle, end = 0, time.monotonic() + seconds / 2, time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            got = connection.recv_into(buffer)
            nbytes += got if now >= middle else 0
    return nbytes * 8 / (seconds / 2) / 1e6


def _buffer(net: Network, most: int) -> None:
    """Let connections that are made later buffer so many bytes, in guest and client."""
    for host in (net.guest, net.client):
        with host.entered():
            for name in ("tcp_wmem", "tcp_rmem"):
                (Path("/proc/sys/net/ipv4") / name).write_text(f"4096 131072 {most}")


@contextmanager
def held(net: Network, pace: IntervalPolicy | None) -> Iterator[None]:
    """Hold what the guest sends for a `with` block, and release it as an engine with this pace would. None: let it
    pass.
    """
    if pace is None:
        yield
        return
    with tempfile.TemporaryDirectory() as directory, net.dom0.entered():
        output = NetworkOutput({"vif1.0": 0}, Path(directory) / "note", LIMIT, uuid="bench", domid=1, name="bench")
        try:
            output.plug()
            epochs = _Epochs(output, pace)
            epochs.start()
            try:
                yield
            finally:
                epochs.stop()
                output.unplug()
        finally:
            output.close()


class _Epochs(threading.Thread):
    """Ends epochs of the output and releases them, as an engine does."""

    def __init__(self, output: NetworkOutput, pace: IntervalPolicy) -> None:
        super().__init__(daemon=True)
        self._output = output
        self._scheduler = Scheduler(pace, time.monotonic_ns())
        self._stopped = False

    def stop(self) -> None:
        self._stopped = True
        self.join()

    def run(self) -> None:
        table = ffi.cast("struct ck_output *", self._output.table)
        closed = ffi.new("uint64_t *")
        scheduler, traffic = self._scheduler, _traffic()
        while not self._stopped:
            now = self._poll_output()
            if now < scheduler.next_start:
                if select.select([self._output], [], [], (scheduler.next_start - now) / 1e9)[0]:
                    os.eventfd_read(self._output.fileno())
                continue
            scheduler.start(now)
            table.close(table.self, closed)
            earlier, traffic = traffic, _traffic()
            transfer, taken = int((traffic - earlier) / LINK_RATE), now + PAUSE
            time.sleep(max(0, taken + ACK + transfer - time.monotonic_ns()) / 1e9)
            scheduler.charge(ENGINE_CPU + transfer, [0])
            scheduler.taken(taken, PAUSE)
            now = self._poll_output()
            self._output.release(closed[0])
            scheduler.acked(now - taken, now)

    def _poll_output(self) -> int:
        """Report waiting output to the scheduler, and return the time in ns."""
        now = time.monotonic_ns()
        if (quiet := self._output.quiet_ns()) is not None:
            self._scheduler.output_waits(now - quiet, now)
        return now


def _traffic() -> int:
    """Return the bytes that the guest has sent and received. The thread must be in dom0's namespace."""
    counters = Path("/proc/thread-self/net/dev").read_text().partition("vif1.0:")[2].split()
    return int(counters[0]) + int(counters[8])
