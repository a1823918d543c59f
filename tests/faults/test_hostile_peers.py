"""Unauthenticated peers on every port of the daemons, and authenticated peers that send garbage."""

from __future__ import annotations

import logging
import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import zmq

from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import Header, Kind
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import BULK, CONTROL, Endpoint, dealer, new_context
from deploy.demos.rig import Daemon, Rig
from tests.support.harness.clock import NEVER_NS, ON_REQUEST_NS
from tests.support.harness.processes import until
from tests.support.oracles.leaks import nothing_leaks
from tests.support.oracles.resources import get, metrics_of, resource_usage, status_of, url_of
from tests.support.rigs.daemon_clocks import ClockedRig
from tests.support.rigs.pair import Pair

log = logging.getLogger(__name__)

SEED = 1406
HALF_OPEN = 300  # concurrent connections per port
ROUNDS = 100  # connections that send garbage and close
QUIET_EPOCHS = 60  # epochs over which the mean pause is measured
GROWTH_MAX_KIB = 16 << 10  # allowed memory growth per process, because allocators retain some
TCP_TIMEOUT = 60.0  # s
# A ZMTP greeting: signature, version, and the NULL mechanism, which the secondary rejects.
GREETING = b"\xff" + bytes(7) + b"\x01\x7f\x03\x01NULL".ljust(24, b"\0") + bytes(32)


# -------------------------------------------------------------------- unauthenticated peers


class Protected:
    """A guest that is protected by real daemon processes, and their baseline resource usage."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        rig.guest_is_up(rig.guest(4, "--memory", "8MiB", "--program", "dirty:200@20"))
        self.secondary = rig.secondary().ready()
        self.primary = rig.primary(4, "--interval", "20ms")
        self.primary.state("protected")
        # After these epochs both daemons have allocated everything that they need.
        self.quiet = self.epochs(QUIET_EPOCHS)
        self.before = {daemon.name: resource_usage(daemon.pid) for daemon in self.daemons}
        self.notifications = self.primary.catch_up()

    @property
    def daemons(self) -> tuple[Daemon, Daemon]:
        return self.primary, self.secondary

    def metrics(self) -> dict[str, float]:
        return metrics_of(url_of(self.rig, self.primary))

    def epochs(self, count: int) -> float:
        """Return the mean pause in s over the next `count` epochs."""
        before = self.metrics()
        name = "checkpointd_epoch_pause_seconds"
        until(lambda: self.metrics()[f"{name}_count"] >= before[f"{name}_count"] + count, "epochs")
        after = self.metrics()
        return (after[f"{name}_sum"] - before[f"{name}_sum"]) / (after[f"{name}_count"] - before[f"{name}_count"])

    def assert_unaffected(self) -> None:
        """Check that no epoch failed, the session is unchanged, and no resources leaked."""
        metrics = self.metrics()
        for result in ("failed", "abandoned"):
            assert metrics[f'checkpointd_epochs_total{{result="{result}"}}'] == 0, result
        self.primary.catch_up()
        assert self.primary.notifications[self.notifications :] == []  # it never left "protected"
        (domain,) = status_of(self.rig, self.secondary)["domains"]
        assert domain["state"] == "standby"
        assert domain["alarm"] is None
        for daemon in self.daemons:
            self._assert_no_leak(daemon)

    def _assert_no_leak(self, daemon: Daemon) -> None:
        before = self.before[daemon.name]

        def is_back_to_baseline() -> bool:
            """A connection's thread exits after its descriptor is closed."""
            now = resource_usage(daemon.pid)
            return now.descriptors <= before.descriptors and now.threads <= before.threads

        until(is_back_to_baseline, f"the descriptors and threads of {daemon.name} back at {before}")
        after = resource_usage(daemon.pid)
        assert after.anonymous_kib - before.anonymous_kib <= GROWTH_MAX_KIB, (before, after)


@pytest.fixture
def protected(tmp_path: Path) -> Iterator[Protected]:
    with nothing_leaks(), ClockedRig(tmp_path) as rig:
        yield Protected(rig)


def send_and_drain(port: int, data: bytes) -> None:
    """Connect, send `data`, and read until the peer closes the connection."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=TCP_TIMEOUT)
    with connection, suppress(OSError):  # the daemon may close the connection during the send
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(4096):
            pass


def junk(generator: random.Random) -> bytes:
    """Return noise, a truncated greeting, a NULL greeting followed by noise, or an HTTP request."""
    noise = generator.randbytes(generator.randrange(1, 4000))
    return generator.choice(
        [noise, GREETING[: generator.randrange(1, 64)], GREETING + noise, b"GET / HTTP/1.1\r\n\r\n"]
    )


@pytest.mark.slow
def test_unauthenticated_peers_on_replication_ports_do_not_affect_protection(protected: Protected) -> None:
    """Some peers send garbage. Hundreds stay idle, and hold their connections as long as they can."""
    generator = random.Random(SEED)
    ports = [protected.rig.ports[name] for name in ("control", "bulk")]
    beats = protected.metrics()["checkpointd_heartbeat_rtt_seconds_count"]
    with ExitStack() as stack:
        for number in range(HALF_OPEN):
            for port in ports:
                idle = socket.create_connection(("127.0.0.1", port), timeout=TCP_TIMEOUT)
                stack.enter_context(closing(idle))
                if number % 2:
                    idle.sendall(GREETING[: number % 64])
        for _ in range(ROUNDS):
            send_and_drain(generator.choice(ports), junk(generator))
        peak = resource_usage(protected.secondary.pid).descriptors
        attacked = protected.epochs(QUIET_EPOCHS)
    assert protected.metrics()["checkpointd_heartbeat_rtt_seconds_count"] > beats
    # Logged but not checked, because pauses depend on the scheduler on a busy machine.
    log.info("pauses %.2f times those before, %d descriptors at the peak", attacked / protected.quiet, peak)
    protected.assert_unaffected()


@pytest.mark.slow
def test_unauthenticated_peers_on_http_ports_do_not_affect_protection(protected: Protected) -> None:
    generator = random.Random(SEED + 1)
    urls = [url_of(protected.rig, daemon) for daemon in protected.daemons]
    ports = [int(url.rpartition(":")[2]) for url in urls]
    with ExitStack() as stack:
        for _ in range(HALF_OPEN):
            for port in ports:
                slow = socket.create_connection(("127.0.0.1", port), timeout=TCP_TIMEOUT)
                stack.enter_context(closing(slow))
                with suppress(OSError):  # the server drops its oldest connections
                    slow.sendall(b"GET /metrics HT")
        for _ in range(ROUNDS // 5):
            send_and_drain(generator.choice(ports), junk(generator))
        attacked = protected.epochs(QUIET_EPOCHS)
        for url in urls:
            assert "checkpointd_build_info" in get(f"{url}/metrics")
    log.info("pauses %.2f times those before", attacked / protected.quiet)
    protected.assert_unaffected()


# -------------------------------------------------------------------- trusted peers


def test_authenticated_peer_sending_garbage_does_not_affect_other_sessions(pair: Pair) -> None:
    """The peer uses the key of the engine that protects the guest, on separate connections."""
    generator = random.Random(SEED + 2)
    guest, secondary, engine = pair.protected("dirty:32@50")
    own = KeyStore(pair.directory / "state" / "keys")
    endpoint = Endpoint("127.0.0.1", own.own().public, *secondary.ports)
    context = new_context()
    acceptor = secondary.service._server

    def wait_bad_frames(times: int) -> None:
        while sum(acceptor.bad_frames.values()) < times:
            engine.acked_beyond(1)  # replication continues meanwhile

    try:
        for number, traffic in enumerate((CONTROL, BULK), 1):
            with closing(dealer(context, endpoint, own.own(), traffic)) as faulty:
                for _ in range(ROUNDS):
                    parts = [generator.randbytes(generator.randrange(200)) for _ in range(2)]
                    assert faulty.poll(int(TCP_TIMEOUT * 1000), zmq.POLLOUT)
                    faulty.send_multipart(parts)
                wait_bad_frames(number * ROUNDS)
    finally:
        context.term()
    engine.committed()
    assert engine.states == ["syncing", "protected"]
    assert not secondary.alarm(guest)
    assert secondary.replica(guest).equal


# The byte of a DELTAS frame to corrupt: of a word, of a pfn, or of Zstandard's magic number after compression.
CORRUPTIONS = {"digest": -1, "record": 7, "compressed": 1}


@pytest.mark.parametrize(
    "what", [pytest.param(each, marks=[pytest.mark.slow] * (each != "digest")) for each in CORRUPTIONS]
)
def test_malformed_frame_suspends_only_its_session(pair: Pair, what: str) -> None:
    """The engine's next hello resumes the suspended session. The other guest's session is not interrupted."""
    secondary = pair.secondary()
    guests = [pair.guest("dirty:32@50", domid=domid) for domid in (4, 5)]
    faulty = pair.engine(guests[0], secondary, ack_timeout=ON_REQUEST_NS, peer_timeout=NEVER_NS, compression="off")
    healthy = pair.engine(guests[1], secondary)
    for engine in (faulty, healthy):
        engine.wait("protected")
        engine.committed()
    corrupted: list[int] = []

    def corrupt(header: Header, payload: Any) -> Any:
        if header.kind is Kind.DELTAS and not corrupted:
            if what == "compressed":  # the engine would do that only if it saves enough
                payload = FrameCodec().pack(header.kind, payload)
                header = replace(header, kind=Kind.COMPRESSED, length=len(payload))
            wrong = bytearray(payload)
            wrong[CORRUPTIONS[what]] ^= 0xFF
            corrupted.append(header.epoch)
            if what != "digest":
                header = replace(header, digest=faulty.service._peer.session.key.digest(wrong))
            return header, bytes(wrong)
        return header, payload

    faulty.gate.rewrite = corrupt
    until(lambda: secondary.alarm(guests[0]), "an alarm")
    assert "suspended" in secondary.alarm(guests[0])
    (epoch,) = corrupted
    until(lambda: (head := faulty.machine._in_flight.head) and head.delivered, "the start of the ack timeout")
    faulty.clock.expire(lambda: "disconnected" in faulty.states, "the ack timeout")
    until(lambda: faulty.acked >= epoch, "the ack of the corrupted epoch")
    for guest, engine in zip(guests, (faulty, healthy), strict=True):
        engine.wait("protected")
        engine.committed()
        assert secondary.replica(guest).equal
    assert healthy.states == ["syncing", "protected"]
    assert not secondary.alarm(guests[1])
