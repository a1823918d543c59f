"""Both links over real loopback sockets: a secondary that records what it receives, a network that can be cut or
frozen, and primaries with or without a trusted key.

Every wait is for a condition, with a timeout that only a failure reaches.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.frames import BulkFrames, FrameError, Header, Kind
from checkpointd.wire.keys import KeyPair, KeyStore
from checkpointd.wire.messages import FromSecondary, Heartbeat, HeartbeatAck, Hello, HelloAck, Message, Refused
from checkpointd.wire.server import Peer, ReplicationServer
from checkpointd.wire.sockets import CONTROL, Context, Endpoint, Traffic, dealer, new_context
from tests.support.harness.clock import ON_REQUEST_NS, SkippingClock
from tests.support.oracles.leaks import nothing_leaks
from tests.support.rigs.bulk import BlockingLink

LIMIT_S = 60.0  # for any wait; none comes near it
BEAT_S = 0.02
SESSION, TERM = 7, 1
HOST = HostIdentity("boot", 1, 1)
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "g", 100, 100, "embedded", HOST)
HELLO = Hello(SESSION, TERM, INFO, 10**8, bytes(32), b"static", 1, resume=False)
MIB = 1 << 20


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


class Secondary:
    """A server that answers HELLO and heartbeats, and records what it receives."""

    def __init__(self, context: Context, keys: KeyStore) -> None:
        self.control: list[tuple[Peer, Header, Message]] = []
        self.bulk: list[tuple[Peer, Header, memoryview]] = []
        self.errors: list[tuple[Peer, FrameError]] = []
        self.fatal: list[BaseException] = []
        self.before_bulk: Callable[[], None] = lambda: None
        self.order: list[str] = []
        self.ticks = 0
        self.server = ReplicationServer(
            context,
            ["127.0.0.1"],
            0,
            0,
            keys,
            on_control=self.on_control,
            on_bulk=self.on_bulk,
            on_error=lambda peer, error: self.errors.append((peer, error)),
            on_tick=self.on_tick,
            tick_s=0.02,
        )
        self._thread = threading.Thread(target=self._run, name="server", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        try:
            self.server.run()
        except Exception as error:  # noqa: BLE001 - forwarded to the test
            self.fatal.append(error)

    def close(self) -> None:
        self.server.stop()
        if self._thread.ident is not None:
            self._thread.join()
        self.server.close()

    def on_tick(self) -> None:
        self.ticks += 1

    def on_control(self, peer: Peer, header: Header, message: Message) -> None:
        self.control.append((peer, header, message))
        self.order.append("control")
        mark = {"session": header.session, "term": header.term}
        if isinstance(message, Hello):
            welcome = HelloAck(header.session, header.term, 0, None, False, 1 << 30, HOST)
            self.server.send(peer, welcome, **mark)
        elif isinstance(message, Heartbeat):
            self.server.send(peer, HeartbeatAck(message.count, message.sent_ns, None), **mark)

    def on_bulk(self, peer: Peer, frames: BulkFrames) -> None:
        for header, payload in frames:
            self.before_bulk()
            self.order.append("bulk")
            self.bulk.append((peer, header, memoryview(payload)))

    def beats(self, session: int = SESSION) -> list[Heartbeat]:
        return [m for _, h, m in list(self.control) if isinstance(m, Heartbeat) and h.session == session]

    def hellos(self) -> list[Hello]:
        return [m for _, _, m in list(self.control) if isinstance(m, Hello)]

    def on_its_thread(self, call: Callable[[], Any]) -> Any:
        """Return the result of `call` on the server thread, where the sockets may be used."""
        done = threading.Event()
        result: list[Any] = []

        def run() -> None:
            result.append(call())
            done.set()

        self.server.post(run)
        assert done.wait(LIMIT_S)
        return result[0]


class Proxy:
    """A network that can be cut (connections break, new ones are refused), frozen (no data flows) or slowed."""

    def __init__(self, port: int) -> None:
        self._target = ("127.0.0.1", port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.delay_s = 0.0  # one way, of all that is sent
        self._open: set[socket.socket] = set()
        self._lock = threading.Lock()
        self._connected = threading.Event()
        self._flowing = threading.Event()
        self._connected.set()
        self._flowing.set()
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            with self._lock:
                if not self._connected.is_set():
                    near.close()
                    continue
                far = socket.create_connection(self._target)
                self._open |= {near, far}
            for source, sink in ((near, far), (far, near)):
                thread = threading.Thread(target=self._pump, args=(source, sink), daemon=True)
                self._threads.append(thread)
                thread.start()

    def _pump(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                self._flowing.wait()
                time.sleep(self.delay_s)
                sink.sendall(data)
        for end in (source, sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        with self._lock:
            self._connected.clear()
            for end in self._open:
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def freeze(self) -> None:
        self._flowing.clear()

    def heal(self) -> None:
        self._connected.set()
        self._flowing.set()

    def close(self) -> None:
        self.heal()
        self.cut()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for thread in self._threads:
            thread.join(LIMIT_S)
        for end in self._open:
            end.close()


class Rig:
    """One secondary, and any number of clients. Closing `stack` closes them all."""

    def __init__(self, directory: Path) -> None:
        self.stack = ExitStack()
        self.primary_keys, self.secondary_keys = KeyStore(directory / "alpha"), KeyStore(directory / "beta")
        self.secondary_keys.trust("alpha", self.primary_keys.own().public)
        self.context = new_context()
        self.peers = new_context()
        self.stack.callback(self.context.term)
        self.stack.callback(self.peers.term)
        self.secondary = Secondary(self.context, self.secondary_keys)
        self.stack.callback(self.secondary.close)
        self.endpoint = Endpoint(
            "127.0.0.1",
            self.secondary_keys.own().public,
            self.secondary.server.control_port,
            self.secondary.server.bulk_port,
        )
        self.delivered: list[Message] = []
        self.errors: list[FrameError] = []
        self.fatal: list[BaseException] = []
        self.rtts: list[int] = []
        self.clock = SkippingClock()  # of the control links

    def link(self, endpoint: Endpoint | None = None, **other: Any) -> ControlLink:
        link = ControlLink(
            self.peers,
            endpoint or self.endpoint,
            other.pop("keys", self.primary_keys.own()),
            heartbeat_s=BEAT_S,
            deliver=other.pop("deliver", self.delivered.append),
            on_error=self.errors.append,
            on_fatal=self.fatal.append,
            on_rtt=self.rtts.append,
            clock=self.clock,
        )
        self.stack.callback(link.close)
        link.start()
        return link

    def bulk(self, endpoint: Endpoint | None = None) -> BlockingLink:
        link = BlockingLink(self.peers, endpoint or self.endpoint, self.primary_keys.own())
        self.stack.callback(link.close)
        return link

    def proxied(self) -> tuple[Endpoint, Proxy, Proxy]:
        control, bulk = Proxy(self.endpoint.control_port), Proxy(self.endpoint.bulk_port)
        self.stack.callback(control.close)
        self.stack.callback(bulk.close)
        return (Endpoint("127.0.0.1", self.endpoint.key, control.port, bulk.port), control, bulk)

    def raw(self, keys: KeyPair | None = None, traffic: Traffic = CONTROL) -> Any:
        """Return a bare socket, to send what the real links never would."""
        bare = dealer(self.peers, self.endpoint, keys or self.primary_keys.own(), traffic)
        self.stack.callback(bare.close)
        return bare

    def monitor(self, bare: Any, events: int) -> Any:
        """A monitor of a bare socket's connection. Wait for its events by poll()."""
        monitor = bare.get_monitor_socket(events)
        self.stack.callback(monitor.close)
        self.stack.callback(bare.disable_monitor)
        return monitor


@contextmanager
def wire_rig(directory: Path) -> Iterator[Rig]:
    """Yield a rig with a running secondary. Fails if it leaks a resource."""
    with nothing_leaks(), patch("checkpointd.wire.session.REPLY_TIMEOUT_NS", ON_REQUEST_NS):
        threads = set(threading.enumerate())
        with ExitStack() as stack:
            made = Rig(directory)
            stack.enter_context(made.stack)
            made.secondary.start()
            yield made
        assert set(threading.enumerate()) <= threads  # no wait is needed: close() joins its thread


def pages(sequence: int, epoch: int = 1, length: int = MIB) -> Header:
    return Header(Kind.PAGES, SESSION, TERM, epoch, 0, sequence, length=length)


def received(rig: Rig, kind: type[Message], session: int = SESSION) -> list[Any]:
    """Return the messages of this kind that the secondary has received in a session."""
    return [m for _, h, m in list(rig.secondary.control) if isinstance(m, kind) and h.session == session]


def answer(rig: Rig, kind: type[Message], reply: FromSecondary) -> None:
    """From now on, answer each message of this kind with `reply`."""
    remember = rig.secondary.on_control

    def on_control(peer: Any, header: Any, message: Message) -> None:
        remember(peer, header, message)
        if isinstance(message, kind):
            term = reply.term if isinstance(reply, Refused) else header.term
            rig.secondary.server.send(peer, reply, session=header.session, term=term)

    rig.secondary.server._on_control = on_control
