"""The primary's control link: a thread that sends heartbeats and requests, and receives their replies."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING

import zmq

from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import BUG_HINT, WireError
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.util.problem import Problem
from checkpointd.util.wake import Wake
from checkpointd.wire import connect_errors
from checkpointd.wire.frames import FrameError
from checkpointd.wire.links import Connection, LinkGroup
from checkpointd.wire.messages import FromPrimary, Hello, Message, encode
from checkpointd.wire.session import ControlSession, LoopProgress
from checkpointd.wire.sockets import BULK, CONTROL, Context, Endpoint, Traffic

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

log = logging.getLogger(__name__)


class ControlLink:
    """The primary's control connection. Its thread sends heartbeats and receives the secondary's replies, and does
    nothing that could block (invariant 9).

    The callbacks run on that thread. `deliver` receives each message of this session, and must not block. `on_error`
    receives the first malformed message of each connection, which is dropped. `on_fatal` receives any other error; the
    thread has then ended, and the daemon must exit. `on_rtt` receives the round trip of each heartbeat, in ns.

    `fitness` and `storage_responds` supply the heartbeat's fields of those names, and `awaits_storage` that of HELLO.
    They are callbacks because the epoch loop may be blocked.

    If the secondary has several addresses, the thread also probes both ports on each, every `probe_s`. The session uses
    one address at a time, and treats a change of the address as a reconnect.
    """

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        keys: KeyPair,
        *,
        heartbeat_s: float,
        deliver: Callable[[Message], None],
        on_error: Callable[[FrameError], None],
        on_fatal: Callable[[BaseException], None],
        on_rtt: Callable[[int], None] | None = None,
        fitness: Callable[[], Fitness] = lambda: NO_EVIDENCE,
        storage_responds: Callable[[], bool] = lambda: False,
        awaits_storage: Callable[[], bool] = lambda: False,
        probe_s: float = 0.1,
        clock: Callable[[], int] = MONOTONIC,
    ) -> None:
        def connections(traffic: Traffic) -> list[Connection]:
            return [Connection(context, link, keys, traffic, self._poller, clock) for link in endpoint.links]

        self._endpoint = endpoint
        self._poller = zmq.Poller()
        self._control = LinkGroup("control", connections(CONTROL))
        self._bulk = LinkGroup("bulk", connections(BULK))  # only for probes
        self._groups = [self._control, self._bulk] if endpoint.fallbacks else [self._control]
        self._connections = [each for group in self._groups for each in group.connections]
        self._in_use: tuple[Connection, int] | None = None  # the session's connection, and its count of handshakes
        self._probe_ns = round(probe_s * 1e9)
        self._probe_at = clock() if endpoint.fallbacks else None
        self._deliver = deliver
        self._on_error = on_error
        self._on_fatal = on_fatal
        self._on_rtt = on_rtt
        self._clock = clock
        self._heartbeat_ns = round(heartbeat_s * 1e9)
        self._session = ControlSession(self._heartbeat_ns, fitness, storage_responds, awaits_storage)
        self._progress = LoopProgress()
        self._queue: deque[tuple[FromPrimary, Hello]] = deque()  # for the thread to send, each with its session
        self._hello: Hello | None = None  # the last one passed to hello(); the thread may not have sent it yet
        self._wake = Wake()
        self._closing = False
        self._error_reported = False  # on_error was called for this connection
        self.last_received_ns: int | None = None  # time of the last message of this session, by the link's clock
        self.problem: Problem | None = connect_errors.connecting(endpoint)  # why there is no connection
        # When the last connection that delivered a message ended, by the link's clock; None: it is still open.
        self.lost_ns: int | None = None
        self.bad_frames = 0
        self._thread = threading.Thread(target=self._run, name="control-link", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def hello(self, hello: Hello) -> None:
        """Open a session: send HELLO now, and after each reconnect, until it is answered. Thread-safe. Raises
        FrameError if a field is out of bounds.
        """
        encode(hello, session=hello.session, term=hello.term)
        self._hello = hello
        self._queue.append((hello, hello))
        self._wake.set()

    def send(self, message: FromPrimary) -> bool:
        """Send a message once, as soon as there is a connection. Thread-safe.

        A message that is lost with a connection is not repeated, so a caller that needs a reply must retry. Returns
        False and drops the message if the queue is full. Raises FrameError if a field is out of bounds.
        """
        if self._hello is None:
            raise WireError(f"Internal error: {type(message).__name__} before any session. {BUG_HINT}")
        encode(message, session=self._hello.session, term=self._hello.term)
        if len(self._queue) >= CONTROL.waiting:
            return False
        self._queue.append((message, self._hello))
        self._wake.set()
        return True

    def set_peer_timeout(self, timeout_ns: int) -> None:
        """Pass the primary's --peer-timeout to the link. The link sends heartbeats less often while replies are late,
        but keeps their period well below this timeout. Thread-safe.
        """
        self._session.peer_timeout_ns = timeout_ns

    def set_periods(self, heartbeat_s: float, probe_s: float) -> None:
        """Set the seconds between two heartbeats, and between two probes of the secondary's links. Thread-safe."""
        self._heartbeat_ns, self._probe_ns = round(heartbeat_s * 1e9), round(probe_s * 1e9)
        self._wake.set()

    def progress(self, epoch: int, phase: int, count: int, ready_until_ns: int = 0) -> None:
        """Set what the next heartbeats report about the epoch loop: its `epoch`, its state (`phase`), and a `count`
        that grows while it runs. Until the time `ready_until_ns`, they also report that checkpoints complete and output
        is released, for the secondary's status. Thread-safe.
        """
        self._progress = LoopProgress(epoch, phase, count, ready_until_ns)

    @property
    def connected(self) -> bool:
        return self._session.connected

    @property
    def peer_address(self) -> str:
        """The IP address that identifies the secondary's host, whichever link is in use."""
        return self._endpoint.host

    @property
    def bulk_address(self) -> str:
        """The IP address at which to reach the bulk port now."""
        return self._bulk.active.endpoint.host

    def has_failed(self, address: str) -> bool:
        """Return whether the link to `address` has failed: a port of the secondary answers probes at another address,
        but not reliably at this one. Thread-safe.
        """
        return any(address in group.failed for group in self._groups)

    def is_bulk_stable(self, address: str) -> bool:
        """Return whether probes show that the bulk port has replied at this address for some time. Thread-safe."""
        return self._bulk.is_stable(address)

    def is_active(self, address: str) -> bool:
        """Return whether this address is selected for one of the secondary's ports. Thread-safe."""
        return any(address == group.active.endpoint.host for group in self._groups)

    @property
    def version(self) -> int | None:
        """The protocol version in which the secondary has last accepted a session; None: it never has."""
        return self._session.accepted_version

    @property
    def round_trip_ns(self) -> int:
        """The shortest round trip to the secondary on this connection; 0: not known yet."""
        return self._session.round_trip_ns

    @property
    def delay_ns(self) -> int:
        """The time by which recent round trips of heartbeats have exceeded the shortest one."""
        return self._session.delay_ns

    @property
    def session(self) -> int:
        """The ID of the current session. The link's thread changes it some time after hello(), so the value is reliable
        only in the `deliver` callback, which runs on that thread.
        """
        return self._session.session_and_term[0]

    @property
    def dropped(self) -> int:
        """How many messages of another session or term were dropped unread."""
        return self._session.dropped

    def close(self) -> None:
        """Stop the thread and close the connection. Idempotent."""
        self._closing = True
        self._wake.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._wake.close()

    def _run(self) -> None:
        try:
            self._serve()
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            self._on_fatal(error)

    def _serve(self) -> None:
        self._poller.register(self._wake.fd, zmq.POLLIN)
        with ExitStack() as stack:  # always close the sockets, because terminating their context waits for them
            for connection in self._connections:
                stack.callback(connection.close)
                connection.open()
            while not self._closing:
                if self._wake.fd in dict(self._poller.poll(self._wait_ms())):
                    self._wake.clear()
                self._serve_once()

    def _serve_once(self) -> None:
        self._session.set_heartbeat(self._heartbeat_ns, self._clock())
        for connection in self._connections:
            connection.watch()
        self._follow_connection()
        for group in self._groups:
            self._receive(group)
        if self._probe_at is not None and self._clock() >= self._probe_at:
            for group in self._groups:
                group.next_round()
            self._session.link_down = any(group.failed for group in self._groups)
            self._probe_at = self._clock() + self._probe_ns
            self._follow_connection()
        self._send_due()
        self._send_queue()
        if self._session.timed_out(self._clock()):
            self._control.active.open(connect_errors.unresponsive(self._control.active.endpoint))
            self._session.abandon_connection()
            self._follow_connection()

    def _follow_connection(self) -> None:
        """Notify the session state and the log if the active control connection was established, lost or replaced."""
        active = self._control.active
        if active.problem is None and self._in_use != (active, active.handshakes):
            log.info("connected to %s", active.endpoint)
            self.problem, self._error_reported, self._in_use = None, False, (active, active.handshakes)
            self._session.connect(self._clock())
        elif active.problem and active.problem != self.problem:
            log.warning("%s", active.problem)
            self.problem = active.problem
            self._session.disconnect()
            if self.lost_ns is None and self._in_use:  # otherwise nothing was received since the last disconnection
                self.lost_ns = self._clock()

    def _wait_ms(self) -> int | None:
        now = self._clock()
        deadlines = [each.reopen_at for each in self._connections] + [self._probe_at]
        waits = [max(0, deadline - now) for deadline in deadlines if deadline is not None]
        if (session_wait := self._session.wait_ns(now)) is not None:
            waits.append(session_wait)
        return math.ceil(min(waits) / 1e6) if waits else None  # rounded down, the thread would spin

    def _receive(self, group: LinkGroup) -> None:
        for frames in group.receive():
            now = self._clock()
            try:
                message = self._session.received([frame.bytes for frame in frames], now)
            except FrameError as error:
                self.bad_frames += 1
                if not self._error_reported:
                    self._error_reported = True
                    log.warning("Rejected a message from %s. %s", self._endpoint, error)
                    self._on_error(error)
                continue
            if message is None:
                continue
            self.last_received_ns, self.lost_ns = now, None
            if self._session.rtt_ns is not None and self._on_rtt is not None:
                self._on_rtt(self._session.rtt_ns)
                self._session.rtt_ns = None
            self._deliver(message)

    def _send_due(self) -> None:
        while (message := self._session.due(now := self._clock(), self._progress)) is not None:
            session, term = self._session.session_and_term
            if self._control.active.send(encode(message, session=session, term=term, version=self._session.version)):
                self._session.sent(message, now)
            else:
                self._session.blocked(message, now)

    def _send_queue(self) -> None:
        while self._queue:
            message, hello = self._queue[0]
            if message is hello:
                self._session.open(hello, self._clock())
                self._send_due()
            elif not self._session.connected or not self._control.active.send(
                encode(message, session=hello.session, term=hello.term, version=self._session.version)
            ):
                return
            self._queue.popleft()
