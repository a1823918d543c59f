"""The primary's persistent connections to one port of the secondary, one for each address (docs/design/links.md)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.problem import Problem
from checkpointd.wire import connect_errors
from checkpointd.wire.link_selector import LinkSelector
from checkpointd.wire.sockets import (
    CLIENT_HANDSHAKE_MS,
    CONNECT_MS,
    PADDED_PROBE,
    PROBE,
    Context,
    Endpoint,
    Traffic,
    is_readable,
    monitored_dealer,
    next_event,
    receive_message,
    send_message,
)

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

log = logging.getLogger(__name__)

_RECEIVE_BATCH: Final = 64  # messages that are received before the heartbeat timer is checked again
_PAD_EVERY: Final = 5  # probes; a link that drops only large packets is detected up to this many rounds later

# libzmq reconnects after a lost connection, but not after a denied key or data that is not ZMTP. An operator may trust
# this host's key at any time, so the socket is then replaced after DENIED_REOPEN_MS. As a last resort it is replaced
# after REOPEN_MS without a connection, which is longer than one attempt can take.
_FINAL_EVENTS: Final = (zmq.EVENT_HANDSHAKE_FAILED_AUTH, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
DENIED_REOPEN_MS: Final = 1000
REOPEN_MS: Final = CONNECT_MS + CLIENT_HANDSHAKE_MS + 1000


class Connection:
    """A socket that stays connected to one address and port, from open() to close(). Only one thread may use it."""

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        keys: KeyPair,
        traffic: Traffic,
        poller: zmq.Poller,
        clock: Callable[[], int],
    ) -> None:
        """Prepare a connection to `endpoint`. open() creates its sockets, and registers them with `poller`."""
        self.endpoint = endpoint
        self.problem: Problem | None = connect_errors.connecting(endpoint)  # why it is not connected
        self.handshakes = 0  # the number completed so far, which identifies the current TCP connection
        self.reopen_at: int | None = None  # when to replace the socket, in ns; None: it is connected
        self._context, self._keys, self._traffic = context, keys, traffic
        self._poller, self._clock = poller, clock
        self._diagnoser = connect_errors.ConnectDiagnoser(endpoint)
        self._handshake_failed = False  # `problem` describes a failed handshake
        self._probes = 0  # sent since the last handshake
        self._stack = ExitStack()

    def open(self, problem: Problem | None = None) -> None:
        """Create the socket, and start to connect. Raises WireError.

        An earlier socket is closed, and its unread messages are lost. `problem` is the reason for replacing it.
        """
        self.close()
        self.problem = problem or self.problem or connect_errors.connecting(self.endpoint)
        self._socket, self._monitor = self._stack.enter_context(
            monitored_dealer(self._context, self.endpoint, self._keys, connect_errors.EVENTS, self._traffic)
        )
        for source in (self._socket, self._monitor):
            self._poller.register(source, zmq.POLLIN)
            self._stack.callback(self._poller.unregister, source)
        self._diagnoser.start(self._clock())
        self._reopen_in(REOPEN_MS)

    def close(self) -> None:
        self._stack.close()

    def watch(self) -> None:
        """Update `problem` from the socket's connection events. Replace a socket that stays unconnected too long."""
        while is_readable(self._monitor):
            event = next_event(self._monitor)
            problem = self._diagnoser.diagnose(event, self._clock())
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.problem, self.reopen_at, self._probes = None, None, 0
                self.handshakes += 1
            elif event == zmq.EVENT_CONNECT_RETRIED:
                # This event is the least specific, and must not hide why the last handshake failed.
                if not self._handshake_failed:
                    self.problem = problem
            elif problem and (self.problem is None or event != zmq.EVENT_DISCONNECTED):
                self._handshake_failed = event != zmq.EVENT_DISCONNECTED
                self.problem = problem
                if event in _FINAL_EVENTS:
                    self._reopen_in(DENIED_REOPEN_MS)
                elif self.reopen_at is None:
                    self._reopen_in(REOPEN_MS)
        if self.reopen_at is not None and self._clock() >= self.reopen_at:
            self.open()

    def send(self, parts: list[bytes]) -> bool:
        """Send a message without waiting. Returns False if there is no connection, or its queue is full."""
        try:
            send_message(self._socket, parts)
        except zmq.Again:
            return False
        return True

    def probe(self) -> None:
        self._probes += self.send([PROBE] if self._probes % _PAD_EVERY else PADDED_PROBE)

    def receive(self) -> Iterator[list[zmq.Frame]]:
        """Yield the received messages without blocking, at most _RECEIVE_BATCH per call."""
        for _ in range(_RECEIVE_BATCH):
            if not is_readable(self._socket):
                return
            yield receive_message(self._socket)

    def _reopen_in(self, milliseconds: int) -> None:
        self.reopen_at = self._clock() + milliseconds * 1_000_000


class LinkGroup:
    """The connections to one port of the secondary, one for each address, of which one is `active`. Other threads may
    read `active` and `failed`.
    """

    def __init__(self, name: str, connections: list[Connection]) -> None:
        """`name` identifies the port in log messages: "control" or "bulk"."""
        self.connections = connections
        self.active = connections[0]
        self.failed: frozenset[str] = frozenset()  # addresses
        self._name = name
        self._selector = LinkSelector(len(connections))

    def is_stable(self, address: str) -> bool:
        """Return whether the link to this address has worked for some time. Thread-safe."""
        return any(
            each.endpoint.host == address and self._selector.is_stable(n) for n, each in enumerate(self.connections)
        )

    def receive(self) -> Iterator[list[zmq.Frame]]:
        """Read all connections, and yield the messages of the active one, except replies to probes."""
        for number, connection in enumerate(self.connections):
            for frames in connection.receive():
                self._selector.received(number)
                if connection is self.active and frames[0].bytes != PROBE:
                    yield frames

    def next_round(self) -> None:
        """Select the active connection by which ones have replied since the last call, then send a probe on each."""
        obsolete = {self.connections[number] for number in self._selector.end_round()}
        self._update_failed()
        if (selected := self.connections[self._selector.active]) is not self.active:
            log.info("The %s connection now uses %s.", self._name, selected.endpoint.host)
            obsolete.add(self.active)
            self.active = selected
        for connection in self.connections:
            # A new socket has no late replies, and does not wait for TCP's retransmission back-off.
            if connection in obsolete and connection.problem is None:
                connection.open()
            connection.probe()

    def _update_failed(self) -> None:
        failed = frozenset(
            each.endpoint.host for number, each in enumerate(self.connections) if self._selector.has_failed(number)
        )
        for address in failed - self.failed:
            log.warning(
                "The secondary's %s port is unreachable at %s, or loses packets. Replication continues over another "
                "link. Check that link's cable, switch and firewall.",
                self._name,
                address,
            )
        for address in self.failed - failed:
            log.info("The secondary's %s port is reachable again at %s.", self._name, address)
        self.failed = failed
