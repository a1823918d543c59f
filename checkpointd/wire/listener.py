"""A ZeroMQ port, at which unauthenticated connections get a bounded share of resources (docs/design/floods.md).

libzmq accepts any number of connections, and each may send a message of the largest size before it is authenticated.
Its monitor reports their descriptors, so a thread reads their state from the kernel, and ends the excess.
"""

from __future__ import annotations

import errno
import os
import socket as net
import struct
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from checkpointd.util.closing import Closing
from checkpointd.util.errors import WireError
from checkpointd.util.wake import Wake
from checkpointd.wire import sockets
from checkpointd.wire.rate_limit import PortFilter, source_of

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.zap import Authenticator

LISTEN_QUEUE: Final = 256  # connections that the kernel queues while the I/O thread is busy
UNKNOWN_MAX: Final = 16  # unauthenticated connections from unknown addresses; each can hold one message
KNOWN_MAX: Final = 128  # the same from known addresses, whose guests may all reconnect at once
SWEEP: Final = 0.1  # s between two checks of these connections and of the blocks, while there are any

# Bytes of a handshake (RFC 26). A client sends about 600. Until it has accepted the key, the server sends at most the
# greeting, WELCOME and ERROR; READY is longer than ERROR. libzmq's event for that does not identify the connection.
_RECEIVED_MAX: Final = 4096
_SENT_MAX: Final = 64 + 170 + 12
_TCP_INFO: Final = struct.Struct("128xQ64xQQ")  # tcpi_bytes_received, tcpi_bytes_sent and tcpi_bytes_retrans
_SO_COOKIE: Final = 57  # from <asm-generic/socket.h>
_IP_FREEBIND: Final = 15  # from <linux/in.h>; also applies to IPv6 sockets


class _Connection(NamedTuple):
    cookie: bytes  # identifies the socket: libzmq may close the descriptor at any time, and any thread may reuse it
    source: str | None
    received: int  # bytes
    is_authenticated: bool


class Listener(Closing):
    """A ZeroMQ ROUTER `socket` that listens on one port at several addresses, and limits unauthenticated connections.

    Only one thread at a time may use the socket or call close().
    """

    def __init__(
        self,
        context: sockets.Context,
        addresses: Sequence[str],
        port: int,
        keys: KeyPair,
        traffic: sockets.Traffic,
        authenticator: Authenticator,
        *,
        absent_ok: bool = False,
    ) -> None:
        """Listen on `port` at each address, and start the thread that limits connections. Raises WireError.

        Port 0 selects a free port. With `absent_ok`, an IP address that this host does not have is served as soon as it
        appears.
        """
        self.port, self._authenticator = port, authenticator
        self._pending: dict[int, _Connection] = {}  # the unauthenticated connections by descriptor, the oldest first
        self._counted: dict[int, bytes] = {}  # the cookie of the last connection with each descriptor
        authenticator.reload()
        with ExitStack() as stack:
            self._monitor = stack.enter_context(context.socket(zmq.PAIR))
            self.socket = stack.enter_context(sockets.router(context, keys, traffic))
            self._monitor.setsockopt(zmq.RCVHWM, 0)  # a full queue would block the I/O thread, and so the heartbeats
            self.socket.monitor(name := sockets.monitor_address(), zmq.EVENT_ACCEPTED | zmq.EVENT_MONITOR_STOPPED)
            self._monitor.connect(name)
            stack.callback(self._free_port)
            self._filter = PortFilter([self._listen(stack, each, absent_ok=absent_ok) for each in addresses])
            self._stop = Wake()
            stack.callback(self._stop.close)
            thread = threading.Thread(target=self._run, name="listener", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._stop.set)
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Close all connections, and wait until the port is free. Idempotent."""
        self._stack.close()

    def _free_port(self) -> None:
        """Close the socket, and wait until libzmq has closed its listening sockets, which it does in the background.

        The wait uses the socket's existing ZeroMQ monitor, so it works even if no descriptor is free.
        """
        self.socket.close()
        while self._monitor.poll(sockets.HANDSHAKE_MS) and sockets.next_event(self._monitor) == zmq.EVENT_ACCEPTED:
            pass

    def _listen(self, stack: ExitStack, address: str, *, absent_ok: bool) -> net.socket:
        """Make the ZeroMQ socket listen at `address` on a TCP socket that is created here, and return that TCP socket.

        libzmq's own listener would have the TOS byte set. Accepted connections would inherit it without the queueing
        priority, which Linux derives only when the byte changes. Replies would then be sent without priority.
        """
        family, host = net.AF_INET6 if ":" in address else net.AF_INET, sockets.bracketed(address)
        try:
            listener = stack.enter_context(net.socket(family, net.SOCK_STREAM | net.SOCK_NONBLOCK))
            listener.setsockopt(net.SOL_SOCKET, net.SO_REUSEADDR, 1)
            listener.setsockopt(net.IPPROTO_IP, _IP_FREEBIND, absent_ok)
            if family == net.AF_INET6:
                listener.setsockopt(net.IPPROTO_IPV6, net.IPV6_V6ONLY, 0)
            where = net.getaddrinfo(address, self.port, family, flags=net.AI_NUMERICHOST)
            listener.bind(where[0][4])
            listener.listen(LISTEN_QUEUE)
            self.port = listener.getsockname()[1]
            self.socket.setsockopt(zmq.USE_FD, os.dup(listener.fileno()))
            self.socket.bind(f"tcp://{host}:{self.port}")
        except (zmq.ZMQError, OSError) as error:
            code = errno.EADDRNOTAVAIL if isinstance(error, net.gaierror) else error.errno
            raise WireError(f"Cannot listen on {host}:{self.port}: {_explain(code)}.") from error
        return listener

    def _run(self) -> None:
        try:
            poller, sweep_at = zmq.Poller(), 0.0
            poller.register(self._stop.fd, zmq.POLLIN)
            poller.register(self._monitor, zmq.POLLIN)
            while True:
                timeout = round(SWEEP * 1000) if self._pending or self._filter.is_active else None
                if self._stop.fd in dict(poller.poll(timeout)):
                    return
                accepted: list[str | None] = []
                while len(accepted) < UNKNOWN_MAX and sockets.is_readable(self._monitor):
                    _, fd = struct.unpack("=HI", self._monitor.recv_multipart()[0])
                    accepted.append(self._add(fd))
                known = self._authenticator.addresses
                self._filter.update(accepted, known)
                self._trim([fd for fd, each in self._pending.items() if each.source not in known], UNKNOWN_MAX)
                self._trim([fd for fd, each in self._pending.items() if each.source in known], KNOWN_MAX)
                if time.monotonic() >= sweep_at:
                    self._sweep()
                    sweep_at = time.monotonic() + SWEEP
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            self._authenticator.on_fatal(error)

    def _add(self, fd: int) -> str | None:
        """Record an accepted connection as unauthenticated, and return its source address. None: it has closed."""
        connection = self._inspect(fd)
        if connection is None or connection.cookie == self._counted.get(fd):
            return None
        self._pending.pop(fd, None)
        self._pending[fd], self._counted[fd] = connection, connection.cookie
        return connection.source

    def _trim(self, fds: list[int], limit: int) -> None:
        """End connections among `fds` until `limit` remain: each time the oldest from the source that has the most."""
        while len(fds) > limit:
            ((source, _),) = Counter(self._pending[fd].source for fd in fds).most_common(1)
            fds.remove(oldest := next(fd for fd in fds if self._pending[fd].source == source))
            self._end(oldest)

    def _sweep(self) -> None:
        for fd in list(self._pending):
            if (now := self._inspect(fd)) is None or now.is_authenticated or now.received > _RECEIVED_MAX:
                self._end(fd)
        if self._filter.is_active:  # a host may have joined, and no handshake would read its address
            self._authenticator.reload()

    def _end(self, fd: int) -> None:
        """Stop tracking an unauthenticated connection, and shut it down unless it has since closed or authenticated."""
        cookie, now = self._pending.pop(fd).cookie, self._inspect(fd)
        if now and now.cookie == cookie and not now.is_authenticated:
            with suppress(OSError), net.fromfd(fd, net.AF_INET6, net.SOCK_STREAM) as duplicate:
                if duplicate.getsockopt(net.SOL_SOCKET, _SO_COOKIE, 8) == cookie:
                    duplicate.shutdown(net.SHUT_RDWR)

    def _inspect(self, fd: int) -> _Connection | None:
        """Read the state of the TCP connection `fd` from the kernel. None: `fd` is no longer connected to this port."""
        with suppress(OSError, struct.error), ExitStack() as stack:
            borrowed = net.socket(fileno=fd)  # a duplicate could keep another thread's file or device open
            stack.callback(borrowed.detach)
            cookie, peer = borrowed.getsockopt(net.SOL_SOCKET, _SO_COOKIE, 8), borrowed.getpeername()
            received, sent, resent = _TCP_INFO.unpack(borrowed.getsockopt(net.SOL_TCP, net.TCP_INFO, _TCP_INFO.size))
            is_at_port = borrowed.getsockname()[1:2] == (self.port,)
            if is_at_port and borrowed.getsockopt(net.SOL_SOCKET, _SO_COOKIE, 8) == cookie:
                return _Connection(cookie, source_of(peer[0]), received, sent - resent > _SENT_MAX)
        return None


def _explain(code: int | None) -> str:
    match code:
        case errno.EADDRINUSE:
            return "the port is in use. Stop the other daemon, or choose other ports"
        case errno.EADDRNOTAVAIL:
            return "this host has no such address. Run `ip address` to list its addresses"
        case errno.EACCES:
            return "only root may use this port. Choose one above 1023"
    return f"{os.strerror(code or 0)}. Check the address and ports that the daemon is configured to listen on"
