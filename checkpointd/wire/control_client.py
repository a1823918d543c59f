"""The primary's control link: a thread that sends heartbeats and receives acks."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import WireError
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.util.problem import Problem
from checkpointd.util.wake import Wake
from checkpointd.wire import connect_errors
from checkpointd.wire.frames import FrameError
from checkpointd.wire.messages import FromPrimary, Hello, Message, encode
from checkpointd.wire.session import ControlSession, LoopProgress
from checkpointd.wire.sockets import (
    CLIENT_HANDSHAKE_MS,
    CONNECT_MS,
    CONTROL,
    Context,
    Endpoint,
    Socket,
    is_readable,
    monitored_dealer,
    next_event,
)

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

log = logging.getLogger(__name__)

_RECEIVE_BATCH: Final = 64  # messages that are received before the heartbeat timer is checked again

# libzmq reconnects after a lost connection, but not after a denied key or data that is not ZMTP. An operator may trust
# this host's key at any time, so the link then creates a new socket after DENIED_REOPEN_MS. As a last resort it creates
# one after REOPEN_MS without a connection, which is longer than one attempt can take.
_FINAL_EVENTS: Final = (zmq.EVENT_HANDSHAKE_FAILED_AUTH, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
DENIED_REOPEN_MS: Final = 1000
REOPEN_MS: Final = CONNECT_MS + CLIENT_HANDSHAKE_MS + 1000


class ControlLink:
    """The primary's control connection. Its thread sends heartbeats and receives the secondary's replies, and does
    nothing that could block (invariant 9).

    The callbacks run on that thread. `deliver` receives each message of this session, and must not block. `on_error`
    receives the first malformed message of each connection, which is dropped. `on_fatal` receives any other error; the
    thread has then ended, and the daemon must exit. `on_rtt` receives the round trip of each heartbeat, in ns.
    `fitness` is called for each heartbeat, so that its value is current even while the epoch loop is blocked.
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
        clock: Callable[[], int] = MONOTONIC,
    ) -> None:
        self._context = context
        self._endpoint = endpoint
        self._keys = keys
        self._deliver = deliver
        self._on_error = on_error
        self._on_fatal = on_fatal
        self._on_rtt = on_rtt
        self._clock = clock
        self._diagnoser = connect_errors.ConnectDiagnoser(endpoint)
        self._session = ControlSession(int(heartbeat_s * 1e9), fitness)
        self._progress = LoopProgress()
        self._queue: deque[tuple[FromPrimary, Hello]] = deque()  # for the thread to send, each with its session
        self._hello: Hello | None = None  # the last one passed to hello(); the thread may not have sent it yet
        self._wake = Wake()
        self._closing = False
        self._error_reported = False  # on_error was called for this connection
        self._handshake_failed = False  # there is no connection because a handshake has failed
        self.last_received_ns: int | None = None  # time of the last message of this session, by the link's clock
        self.problem: Problem | None = connect_errors.connecting(endpoint)  # why there is no connection
        # When to replace the socket by a new one, unless it connects before; None: it has connected.
        self._reopen_at: int | None = None
        # When the last connection that delivered a message ended, by the link's clock; None: it is still open.
        self.lost_ns: int | None = None
        self.peer_address = ""  # the secondary's IP address; "": nothing was received yet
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
            raise WireError(
                f"Internal error: {type(message).__name__} before any session. Report this as a bug, with the output "
                "of `checkpointd diagnose`."
            )
        encode(message, session=self._hello.session, term=self._hello.term)
        if len(self._queue) >= CONTROL.waiting:
            return False
        self._queue.append((message, self._hello))
        self._wake.set()
        return True

    def progress(self, epoch: int, phase: int, count: int) -> None:
        """Set the progress that the next heartbeats report. Thread-safe, and costs one assignment."""
        self._progress = LoopProgress(epoch, phase, count)

    @property
    def connected(self) -> bool:
        return self._session.connected

    @property
    def version(self) -> int | None:
        """The protocol version in which the secondary has last accepted a session; None: it never has."""
        return self._session.accepted_version

    @property
    def round_trip_ns(self) -> int:
        """The shortest round trip to the secondary on this connection; 0: not known yet."""
        return self._session.round_trip_ns

    @property
    def session(self) -> int:
        """The session whose messages `deliver` receives. The link's thread changes it some time after hello(), so only
        `deliver` can rely on it.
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
        while not self._closing:
            # Always close the socket, because terminating its context waits for it.
            with monitored_dealer(self._context, self._endpoint, self._keys, connect_errors.EVENTS) as (
                socket,
                monitor,
            ):
                self._serve_socket(socket, monitor)

    def _serve_socket(self, socket: Socket, monitor: Socket) -> None:
        """Send and receive on one socket, until close() is called or the socket has to be replaced by a new one."""
        self._diagnoser.start(self._clock())
        self._reopen_in(REOPEN_MS)
        poller = zmq.Poller()
        for source in (socket, monitor, self._wake.fd):
            poller.register(source, zmq.POLLIN)
        while not self._closing and not self._reopen_due():
            poller.poll(self._wait_ms())
            self._wake.clear()
            self._watch(monitor)
            self._receive(socket)
            self._send_due(socket)
            self._send_queue(socket)
            if self._session.timed_out(self._clock()):
                self._set_problem(connect_errors.unresponsive(self._endpoint))
                self._session.abandon_connection()
                self._mark_lost()
                return

    def _mark_lost(self) -> None:
        """Record the time of a disconnection, unless nothing was received since the previous one."""
        if self.lost_ns is None:
            self.lost_ns = self._clock()

    def _reopen_in(self, milliseconds: int) -> None:
        self._reopen_at = self._clock() + milliseconds * 1_000_000

    def _reopen_due(self) -> bool:
        return self._reopen_at is not None and self._clock() >= self._reopen_at

    def _wait_ms(self) -> int | None:
        now = self._clock()
        waits = [self._session.wait_ns(now)]
        if self._reopen_at is not None:
            waits.append(max(0, self._reopen_at - now))
        left = [wait for wait in waits if wait is not None]
        return math.ceil(min(left) / 1e6) if left else None  # rounded down, the thread would spin

    def _watch(self, monitor: Socket) -> None:
        """Process the monitor's events, and log each change of the connection once."""
        while is_readable(monitor):
            event = next_event(monitor)
            problem = self._diagnoser.diagnose(event, self._clock())
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                log.info("connected to %s", self._endpoint)
                self.problem, self._error_reported, self._reopen_at = None, False, None
                self._session.connect(self._clock())
            elif event == zmq.EVENT_CONNECT_RETRIED and problem:
                # This event is the least specific, and must not hide why the last handshake failed.
                if not self._handshake_failed:
                    self._set_problem(problem)
            elif problem and (self._session.connected or event != zmq.EVENT_DISCONNECTED):
                self._handshake_failed = event != zmq.EVENT_DISCONNECTED
                self._set_problem(problem)
                self._session.disconnect()
                self._mark_lost()
                if event in _FINAL_EVENTS:
                    self._reopen_in(DENIED_REOPEN_MS)
                elif self._reopen_at is None:
                    self._reopen_in(REOPEN_MS)

    def _set_problem(self, problem: Problem) -> None:
        if problem != self.problem:
            log.warning("%s", problem)
        self.problem = problem

    def _receive(self, socket: Socket) -> None:
        for _ in range(_RECEIVE_BATCH):
            if not is_readable(socket):
                return
            frames = socket.recv_multipart(zmq.NOBLOCK, copy=False)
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
            self.peer_address = str(frames[0].get("Peer-Address"))
            if self._session.rtt_ns is not None and self._on_rtt is not None:
                self._on_rtt(self._session.rtt_ns)
                self._session.rtt_ns = None
            self._deliver(message)

    def _send_due(self, socket: Socket) -> None:
        while (message := self._session.due(now := self._clock(), self._progress)) is not None:
            session, term = self._session.session_and_term
            if _sent(socket, encode(message, session=session, term=term, version=self._session.version)):
                self._session.sent(message, now)
            else:
                self._session.blocked(message, now)

    def _send_queue(self, socket: Socket) -> None:
        while self._queue:
            message, hello = self._queue[0]
            if message is hello:
                self._session.open(hello, self._clock())
                self._send_due(socket)
            elif not self._session.connected or not _sent(
                socket, encode(message, session=hello.session, term=hello.term, version=self._session.version)
            ):
                return
            self._queue.popleft()


def _sent(socket: Socket, parts: list[bytes]) -> bool:
    """Send a message without waiting. Returns False if there is no connection, or its queue is full."""
    try:
        socket.send_multipart(parts, zmq.NOBLOCK)
    except zmq.Again:
        return False
    return True
