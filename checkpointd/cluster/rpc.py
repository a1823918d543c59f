"""Requests between the hosts of a cluster: JSON over ZeroMQ CURVE, to the agent's port.

A connection carries one request at a time. Each request and each reply is one message (daemon/dispatch.py).

If a host has several addresses, a call probes all of them, and sends its request over the first that replies. A request
is never sent twice, because not all are idempotent.
"""

from __future__ import annotations

import logging
import math
import queue
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, Final

import zmq

from checkpointd.cluster.reports import HostReport
from checkpointd.daemon.dispatch import Dispatcher, Handlers, Reply, Request, decode_reply, encode, encode_error
from checkpointd.ha import requests
from checkpointd.ha.schema import Host
from checkpointd.ha.term import HostId
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, ClusterError, KeyFileError, WireError
from checkpointd.util.wake import Wake
from checkpointd.wire import sockets
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.listener import Listener
from checkpointd.wire.zap import Authenticator

log = logging.getLogger(__name__)

REQUEST_MAX: Final = 1 << 20  # bytes; a request has at most one spec, and an unauthenticated peer can send as much
MESSAGE_MAX: Final = 16 << 20  # bytes of a reply; the specs of a thousand guests take a few MiB
CALLS_MAX: Final = 64  # slow handlers that may run at a time; each takes a thread
IDLE_MAX: Final = 2  # connections kept per host: one for the poll and one for wake-ups
SOCKETS_MAX: Final = 1023  # libzmq's default; a connection with its monitor takes three

_TRAFFIC: Final = sockets.Traffic(io_threads=1, waiting=4, payload_max=MESSAGE_MAX, keepalive=(2, 3))
_REQUESTS: Final = replace(_TRAFFIC, payload_max=REQUEST_MAX)
_INTERRUPTED: Final = "was not waited for, because this process is exiting."
_FAILURES: Final = {
    zmq.EVENT_CONNECT_RETRIED: "cannot be reached. Check that the host is up, and that checkpointd.service runs there.",
    zmq.EVENT_DISCONNECTED: "has closed the connection. Check checkpointd.service there.",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "denies this host's key. Check that this host is in `checkpointd status` there.",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "does not complete the handshake. Check that this is the agent's port.",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "has aborted the handshake. If the host was reinstalled, remove and join it.",
}


# -------------------------------------------------------------------- server


class _ClusterKeys:
    """The public keys of the hosts that may call this agent, as a KeySource for the authenticator."""

    def __init__(self, keys: frozenset[bytes]) -> None:
        self.keys = keys
        self.addresses: list[str] = []

    def stamp(self) -> object:
        return self.keys, self.addresses

    def names(self) -> list[str]:
        return self.addresses

    def accepted(self, on_fault: Callable[[KeyFileError], object]) -> frozenset[bytes]:
        return self.keys

    def withdrawn(self) -> frozenset[bytes]:
        return frozenset()  # the server checks each request against `keys`


class RpcServer(Closing):
    """Serves `handlers` to this host and to the hosts given to set_hosts(), from listen() until close().

    The handlers of the requests in `fast` must not block, and run in the server's thread. Each other call runs in a
    separate thread. `on_fatal` is called if the server cannot continue.
    """

    def __init__(
        self,
        handlers: Handlers,
        keys: KeyPair,
        *,
        fast: Collection[type[Request[Any]]] = (),
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._dispatcher = Dispatcher(handlers, ClusterError)
        self._fast = fast
        self._on_fatal = on_fatal
        self._keys = keys
        self._callers = _ClusterKeys(frozenset([keys.public]))
        self._slots = threading.Semaphore(CALLS_MAX)
        self._replies: queue.Queue[tuple[bytes, bytes]] = queue.Queue()
        self._stopping = False
        self._bound: tuple[Sequence[str], int] | None = None  # the arguments of listen()
        with ExitStack() as stack:
            self._context = context = sockets.new_context()
            stack.callback(context.term)
            self._authenticator = Authenticator(context, self._callers, on_fatal=on_fatal)
            stack.callback(self._authenticator.close)
            self._wake = Wake()
            stack.callback(self._wake.close)
            self._stack = stack.pop_all()

    def listen(self, addresses: Sequence[str], port: int) -> None:
        """Listen at `addresses` and `port`, and close any earlier listener with its connections. An absent IP address
        is served once it appears. Idempotent. Raises WireError, and then listens nowhere. Not thread-safe.
        """
        if self._bound == (addresses, port):
            return
        self._stop_listening()
        self._listener = Listener(
            self._context, addresses, port, self._keys, _REQUESTS, self._authenticator, absent_ok=True
        )
        self._socket, self.port = self._listener.socket, self._listener.port
        self._bound, self._stopping = (addresses, port), False
        self._thread = threading.Thread(target=self._run, name="rpc", daemon=True)
        self._thread.start()
        log.info("The agent listens on %s, port %d.", ", ".join(addresses), self.port)

    def _stop_listening(self) -> None:
        if self._bound is None:
            return
        self._bound, self._stopping = None, True
        self._wake.set()
        self._thread.join()
        self._listener.close()

    def set_hosts(self, hosts: Collection[Host]) -> None:
        """Serve these hosts from now on. Requests of others are refused, also on established connections."""
        self._callers.keys = frozenset([self._keys.public, *(host.key.encode() for host in hosts)])
        self._callers.addresses = [address for host in hosts for address in host.addresses]

    def close(self) -> None:
        """Stop serving, without waiting for running handlers. Idempotent."""
        self._stop_listening()
        self._stack.close()

    def _run(self) -> None:
        try:
            poller = zmq.Poller()
            poller.register(self._wake.fd, zmq.POLLIN)
            poller.register(self._socket, zmq.POLLIN)
            while not self._stopping:
                ready = dict(poller.poll())
                if self._wake.fd in ready:
                    self._wake.clear()
                    while not self._replies.empty():
                        self._send(*self._replies.get())
                if self._socket in ready:
                    self._receive()
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            self._on_fatal(error)

    def _receive(self) -> None:
        first, *parts = self._socket.recv_multipart(copy=False)
        route, last = first.bytes, parts[-1]
        if parts[0].bytes == sockets.PROBE:
            self._send(route, sockets.PROBE)
            return
        try:
            if str(last.get("User-Id")).encode() not in self._callers.keys:
                raise ClusterError("The calling host is no longer in the cluster. Run `checkpointd cluster leave`.")
            request = self._dispatcher.decode(last.bytes)
            if type(request) in self._fast:
                self._send(route, self._dispatcher.execute(request))
            else:
                self._start(route, request)
        except CheckpointdError as error:
            self._send(route, encode_error(error))

    def _start(self, route: bytes, request: Request[Any]) -> None:
        def run() -> None:
            reply = self._dispatcher.execute(request)
            self._slots.release()
            self._replies.put((route, reply))
            self._wake.set()

        if self._slots.acquire(blocking=False):
            try:
                return threading.Thread(target=run, name="rpc-call", daemon=True).start()
            except RuntimeError:
                self._slots.release()
        raise ClusterError("The agent has too many unfinished requests. Check the load of its host, and retry.")

    def _send(self, route: bytes, reply: bytes) -> None:
        if len(reply) > MESSAGE_MAX:
            reply = encode_error(
                ClusterError(f"The reply exceeds {MESSAGE_MAX >> 20} MiB. Run the command on that host.")
            )
        with suppress(zmq.ZMQError):  # the caller has timed out, or does not read its replies
            self._socket.send_multipart([route, reply], zmq.NOBLOCK)


# -------------------------------------------------------------------- client


def _endpoint(host: Host) -> sockets.Endpoint:
    return sockets.Endpoint(host.address, host.key.encode(), host.agent_port, host.agent_port, host.fallbacks)


class _Connection:
    """A socket to one agent, used by one thread at a time. It is discarded after any failure, so that a late reply is
    never taken for that of the next request, and the next attempt waits for no reconnect interval.
    """

    def __init__(self, context: sockets.Context, endpoint: sockets.Endpoint, keys: KeyPair) -> None:
        self.endpoint = endpoint
        self.unsent: list[bytes] | None = None
        self.probes = 0  # that are sent and not answered, also those of earlier calls
        self.request: bytes | None = None  # to send if this link is the first to answer its probes
        self._stack = ExitStack()
        self.socket, self.monitor = self._stack.enter_context(
            sockets.monitored_dealer(context, endpoint, keys, sum(_FAILURES), _TRAFFIC)
        )

    def send(self) -> None:
        """Send the connection's pending message, if any, without blocking. During the handshake, it stays pending."""
        if self.unsent is not None:
            with suppress(zmq.Again):
                self.socket.send_multipart(self.unsent, zmq.NOBLOCK)
                self.probes += self.unsent is sockets.PADDED_PROBE
                self.unsent = None

    def close(self) -> None:
        self._stack.close()


class RpcClient(Closing):
    """Calls the agents of a cluster with this host's key. Thread-safe; calls do not wait for each other."""

    def __init__(self, keys: KeyPair, timeout_factor: int = 1) -> None:
        """Create a client that authenticates with `keys`. `timeout_factor` multiplies the timeout of each request."""
        self._factor = timeout_factor
        self._keys = keys
        self._context = sockets.new_context()
        self._context.set(zmq.MAX_SOCKETS, SOCKETS_MAX)
        self._lock = threading.Condition()
        self._idle: dict[sockets.Endpoint, list[_Connection]] = {}
        self._closed = False
        self._interrupt = Wake()  # set by close()
        self._calls = 0  # in progress

    def call(self, host: Host, request: Request[Reply], timeout: float | None = None) -> Reply:
        """Send a request to a host's agent, and return the result. Raises the handler's CheckpointdError, or
        ClusterError if the agent is unreachable or has not replied in time. `timeout`, in seconds, replaces that of the
        request.
        """
        (result,) = self.call_all([host], request, timeout).values()
        if isinstance(result, CheckpointdError):
            raise result
        return result

    def call_all(
        self, hosts: Iterable[Host], request: Request[Reply], timeout: float | None = None
    ) -> dict[HostId, Reply | CheckpointdError]:
        """Call the hosts concurrently. Return for each its result, or the CheckpointdError that call() would raise."""
        timeout = request.timeout * self._factor if timeout is None else timeout
        if len(message := encode(request)) > REQUEST_MAX:
            reason = f"accepts no request above {REQUEST_MAX >> 20} MiB. Shorten the guest's configuration."
            return {host.id: _unavailable(host, reason) for host in hosts}
        deadline = time.monotonic() + timeout
        results: dict[HostId, Any] = {}
        pending: dict[_Connection, Host] = {}
        with self._lock:
            if self._closed:
                return {host.id: _unavailable(host, _INTERRUPTED) for host in hosts}
            self._calls += 1
        try:
            for host in hosts:
                for link in _endpoint(host).links:
                    try:
                        connection = self._acquire(link)
                    except (WireError, zmq.ZMQError) as error:
                        results[host.id] = _unavailable(host, f"cannot be called ({error.__cause__ or error}).")
                        continue
                    pending[connection] = host
                    connection.unsent = sockets.PADDED_PROBE if host.fallbacks else [message]
                    connection.request = message if host.fallbacks else None
            while pending and self._exchange(request, pending, results, deadline):
                pass
        finally:
            with self._lock:
                self._calls -= 1  # first: SIGINT may interrupt the rest, and close() would then wait forever
                self._lock.notify_all()
                for connection in pending:
                    connection.close()
        late = f"has not replied within {timeout:g} s. Check that the host is up, and check its load."
        return results | {
            host.id: _unavailable(host, _INTERRUPTED if self._closed else late) for host in pending.values()
        }

    def _exchange(
        self, request: Request[Any], pending: dict[_Connection, Host], results: dict[HostId, Any], deadline: float
    ) -> bool:
        """Send the `pending` connections' messages, wait for an event on any of them, and move each finished call to
        `results`. Return False if the monotonic time `deadline` has passed without an event, or the client was closed.
        """
        poller = zmq.Poller()
        poller.register(self._interrupt.fd, zmq.POLLIN)
        for connection in pending:
            connection.send()
            poller.register(connection.socket, zmq.POLLIN if connection.unsent is None else zmq.POLLOUT)
            poller.register(connection.monitor, zmq.POLLIN)
        ready = dict(poller.poll(math.ceil(max(deadline - time.monotonic(), 0) * 1000)))
        for connection, host in list(pending.items()):
            if connection not in pending:
                continue  # another link has been selected
            if ready.get(connection.socket, 0) & zmq.POLLIN:
                if (reply := connection.socket.recv_multipart()[-1]) == sockets.PROBE:
                    self._on_probe_reply(connection, pending)
                    continue
                results[host.id] = _result(host, request, reply)
                del pending[connection]
                self._release(connection)
            elif connection.monitor in ready:  # the result of a remaining link replaces this one
                results[host.id] = _unavailable(host, _FAILURES[sockets.next_event(connection.monitor)])
                del pending[connection]
                connection.close()
        return bool(ready) and not self._closed

    def _on_probe_reply(self, connection: _Connection, pending: dict[_Connection, Host]) -> None:
        """Handle a host's reply to the probe that tests one of its links: queue the request on this `connection`, and
        remove the host's other connections from `pending`. A late reply to an earlier call's probe is ignored.
        """
        connection.probes -= 1
        if connection.probes or connection.request is None:
            return
        connection.unsent, connection.request = [connection.request], None
        for other in [each for each, host in pending.items() if host is pending[connection] and each is not connection]:
            del pending[other]
            self._release(other)

    def _acquire(self, endpoint: sockets.Endpoint) -> _Connection:
        with self._lock:
            idle = self._idle.get(endpoint, [])
            while idle:
                connection = idle.pop()
                if not connection.monitor.poll(0):
                    return connection
                connection.close()  # it has failed while it was idle
            return _Connection(self._context, endpoint, self._keys)

    def _release(self, connection: _Connection) -> None:
        with self._lock:
            idle = self._idle.setdefault(connection.endpoint, [])
            if len(idle) >= IDLE_MAX:
                connection.close()
            else:
                idle.append(connection)

    def disconnect(self, host: Host) -> None:
        """Close the idle connections to a host that has left the cluster. They would otherwise reconnect forever."""
        with self._lock:
            for link in _endpoint(host).links:
                for connection in self._idle.pop(link, []):
                    connection.close()

    def close(self) -> None:
        """Close all connections. Calls in progress fail with ClusterError. Idempotent."""
        try:
            with self._lock:
                self._closed = True
                self._interrupt.set()
                self._lock.wait_for(lambda: not self._calls)
                self._interrupt.close()
                for idle in self._idle.values():
                    while idle:
                        idle.pop().close()
        finally:
            sockets.close_context(self._context)


def _unavailable(host: Host, reason: str) -> ClusterError:
    addresses = ", ".join(link.address(_TRAFFIC) for link in _endpoint(host).links)
    return ClusterError(f"The agent of {host.name} ({addresses}) {reason}")


def _result(host: Host, request: Request[Reply], message: bytes) -> Reply | CheckpointdError:
    try:
        return decode_reply(request, message)
    except CheckpointdError as error:
        return error
    except ValueError:
        return _unavailable(host, "has sent a malformed reply. Upgrade the hosts to the same release.")


def fetch_reports(client: RpcClient, hosts: Iterable[Host], timeout: float | None = None) -> dict[HostId, HostReport]:
    """Request these hosts' reports, and return the valid ones that arrive within `timeout` s or a default time."""
    reports = {}
    for host, result in client.call_all(hosts, requests.Report(), timeout).items():
        with suppress(codec.CodecError):  # also raised if the result is an error
            reports[host] = codec.decode(HostReport, result, lenient=True)
    return reports
