"""Creates the ZeroMQ sockets of both connections (docs/reference/wire-protocol.md, section 1).

Every option is set explicitly, because libzmq's defaults queue without bound, linger indefinitely and accept any peer.
"""

from __future__ import annotations

import ipaddress
import itertools
import resource
import socket as os_socket
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import zmq

from checkpointd.util.errors import Terminated, WireError
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, CONTROL_PAYLOAD_MAX, BytesLike

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

Socket: TypeAlias = "zmq.Socket[bytes]"
Context: TypeAlias = "zmq.Context[zmq.Socket[bytes]]"

CONTROL_PORT: Final = 10946
BULK_PORT: Final = 10947
ZAP_DOMAIN: Final = b"checkpointd"

# The first part of a message that tests a link. Every port replies with that part alone. The padding fills a jumbo
# frame, so that a link with a wrong MTU fails the test.
PROBE: Final = b"PING"
PADDED_PROBE: Final = [PROBE, bytes(9000)]

# Bytes. CURVE adds 33 to each ZeroMQ part (RFC 26: name 8, nonce 8, box 16, flags 1), and libzmq's size limit includes
# them; 64 leaves a margin.
CURVE_OVERHEAD: Final = 64

# Times in ms. On the secondary a handshake takes 3 round trips and one ZAP request. Over a satellite link, or behind
# queued pages, each may take 1 s. This also bounds how long an unauthenticated peer holds a descriptor.
HANDSHAKE_MS: Final = 5000
# The primary needs 4 round trips. It waits longer than the secondary, which therefore ends a failing handshake.
CLIENT_HANDSHAKE_MS: Final = 2 * HANDSHAKE_MS
CONNECT_MS: Final = 2000  # by default the kernel retries for two minutes, and detects a returning peer late
RECONNECT_MS: Final = 100  # before the first retry; libzmq doubles it up to RECONNECT_MAX_MS
RECONNECT_MAX_MS: Final = 1000

# I/O threads for the secondary's bulk connections. libzmq assigns each to the thread that has the fewest, so up to this
# many guests do not wait for the decryption of each other's frames. An idle thread costs two descriptors.
SERVER_BULK_THREADS: Final = 16
_ALL_BUT_FIRST: Final = (1 << SERVER_BULK_THREADS) - 1 << 1

_TCP_INFO: Final = struct.Struct("=120xQQ")  # struct tcp_info in linux/tcp.h: tcpi_bytes_acked, tcpi_bytes_received
_POLLIN: Final = int(zmq.POLLIN)  # arithmetic on the enum takes longer than the call
_LAST_PART: Final = int(zmq.NOBLOCK)
_MORE_PARTS: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_monitors: Final = itertools.count()  # each monitor needs a unique address in its context
_left_open: Final[list[Context]] = []  # see close_context(); the garbage collector would terminate them


@dataclass(frozen=True, slots=True)
class Traffic:
    """The socket options that differ between the control connection and the bulk connection."""

    io_threads: int  # the context's I/O threads that may serve them, as bits of ZMQ_AFFINITY
    waiting: int  # the high-water mark in messages, per direction and end
    payload_max: int  # bytes of the largest message, which bounds what a hostile peer can make libzmq allocate
    # Two times in s. After an idle period of the first, the kernel sends a probe each second. It closes the connection
    # if no probe is answered for the second, or if data stays unacknowledged for their sum.
    keepalive: tuple[int, int]
    tos: int = 0  # the TOS byte (IPv6: traffic class) of its packets


# Heartbeats and their acknowledgements must overtake guest traffic, or a guest that floods a shared link gets its host
# fenced. Switches read the precedence (6, internetwork control; DSCP 52). Linux derives the socket's queueing priority
# from the low-delay bit alone: TC_PRIO_INTERACTIVE, the first band of pfifo_fast and prio.
CONTROL_TOS: Final = 0xC0 | 0x10

# Control and bulk share no I/O thread, because encrypting pages saturates one and must not delay heartbeats. Control:
# more messages than are ever outstanding; heartbeats are far more frequent than the probes. Bulk: 16 messages of 1 MiB,
# as many as a primary may have in flight (credit.MAX_CREDIT).
CONTROL: Final = Traffic(io_threads=1, waiting=64, payload_max=CONTROL_PAYLOAD_MAX, keepalive=(1, 2), tos=CONTROL_TOS)
BULK: Final = Traffic(io_threads=_ALL_BUT_FIRST, waiting=16, payload_max=BULK_PAYLOAD_MAX, keepalive=(5, 5))


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The addresses and ports of a secondary, and the public key that it must prove to have."""

    host: str  # an address of IPv4 or IPv6
    key: bytes  # public key of the secondary, 40 characters of Z85
    control_port: int = CONTROL_PORT
    bulk_port: int = BULK_PORT
    fallbacks: tuple[str, ...] = ()  # further IP addresses, in order of preference

    @property
    def links(self) -> list[Endpoint]:
        """An endpoint for each address, in order of preference."""
        return [self.at(host) for host in (self.host, *self.fallbacks)]

    def at(self, host: str) -> Endpoint:
        """Return this endpoint with `host` as its only address."""
        return replace(self, host=host, fallbacks=())

    def __str__(self) -> str:
        return f"{bracketed(self.host)}:{self.control_port}:{self.bulk_port}"

    def address(self, traffic: Traffic) -> str:
        """Return HOST:PORT for the control connection or the bulk connection."""
        return f"{bracketed(self.host)}:{self.control_port if traffic is CONTROL else self.bulk_port}"


def is_loopback(host: str) -> bool:
    """Return whether `host` means this machine itself: it is a loopback address, or `localhost`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def new_context(bulk_threads: int = 1) -> Context:
    """Create this process's ZeroMQ context, with `bulk_threads` I/O threads for bulk traffic and one for control.

    Its term() waits until all sockets are closed. Raises WireError if this libzmq cannot encrypt.
    """
    if not zmq.has("curve"):
        raise WireError("This libzmq has no CURVE encryption. Install a build with libsodium.")
    context: Context = zmq.Context(io_threads=1 + bulk_threads)
    context.set(zmq.MAX_SOCKETS, 64)  # ZeroMQ sockets, not connections; a low limit reveals leaks early
    context.set(zmq.BLOCKY, 0)  # sockets that libraries create on this context do not linger either
    return context


def close_context(context: Context) -> None:
    """Close a context and its sockets. If a signal is ending the command, leave that to the exit of the process.

    The signal's exception may have interrupted pyzmq while it created or closed a socket. That socket is then open but
    unknown to the context, whose termination would wait for it forever.
    """
    if isinstance(sys.exception(), KeyboardInterrupt | Terminated):
        _left_open.append(context)
    else:
        context.destroy()


def raise_file_limit() -> int:
    """Raise this process's soft limit of open files to its hard limit, and return that. An attacker can open thousands
    of connections before the rate limit takes effect.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def dealer(context: Context, endpoint: Endpoint, keys: KeyPair, traffic: Traffic = CONTROL) -> Socket:
    """Create a primary's ZeroMQ DEALER socket, and start to connect it to a secondary. Only this thread may use it.

    If `endpoint` has several addresses, messages are sent round-robin over their connections, and may be reordered.
    """
    socket = context.socket(zmq.DEALER)
    _connect(socket, endpoint, keys, traffic)
    return socket


@contextmanager
def monitored_dealer(
    context: Context, endpoint: Endpoint, keys: KeyPair, events: int, traffic: Traffic = CONTROL
) -> Iterator[tuple[Socket, Socket]]:
    """Create a primary's socket and its monitor, from which next_event() reads `events`. Closes both on exit.

    The monitor is attached before the socket connects. Otherwise it could miss the end of the handshake on a busy
    machine, and the link would wait for that event until it reconnects.
    """
    with ExitStack() as stack:
        socket = context.socket(zmq.DEALER)
        stack.callback(socket.close)
        monitor = socket.get_monitor_socket(events, monitor_address())
        stack.callback(monitor.close)
        stack.callback(socket.disable_monitor)
        _connect(socket, endpoint, keys, traffic)
        yield socket, monitor


def _connect(socket: Socket, endpoint: Endpoint, keys: KeyPair, traffic: Traffic) -> None:
    """Configure a primary's socket, and start to connect. On failure, close the socket and raise WireError."""
    try:
        _common(socket, keys, traffic, CLIENT_HANDSHAKE_MS)
        socket.setsockopt(zmq.CURVE_SERVERKEY, endpoint.key)  # pins the secondary's key
        # Queue only on an established connection: messages for a dead peer would be lost anyway.
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MS)
        socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
        for link in endpoint.links:
            socket.setsockopt(zmq.IPV6, ":" in link.host)
            socket.connect(f"tcp://{link.address(traffic)}")
    except zmq.ZMQError as error:
        socket.close()
        raise WireError(f"Cannot connect to {endpoint}: {error.strerror}. Check the address in --secondary.") from error


def router(context: Context, keys: KeyPair, traffic: Traffic) -> Socket:
    """Create the secondary's ROUTER socket for one port, which accepts only authenticated peers. It is unbound."""
    socket = context.socket(zmq.ROUTER)
    _common(socket, keys, traffic, HANDSHAKE_MS)
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # no authenticator, no connection: fail closed
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # fail with EHOSTUNREACH instead of dropping the message
    socket.setsockopt(zmq.ROUTER_HANDOVER, 0)  # a new connection cannot take over an existing route
    return socket


def monitor_address() -> str:
    return f"inproc://monitor-{next(_monitors)}"


def is_readable(socket: Socket) -> bool:
    """Return whether a message is waiting. Twice as fast as poll(0), or as a receive that raises zmq.Again."""
    return bool(int(socket.get(zmq.EVENTS)) & _POLLIN)


def send_message(socket: Socket, parts: Sequence[BytesLike]) -> None:
    """Send a multipart message without blocking. Faster than send_multipart(). Raises zmq.ZMQError."""
    for part in parts[:-1]:
        socket.send(part, _MORE_PARTS)
    socket.send(parts[-1], _LAST_PART)


def receive_message(socket: Socket) -> list[zmq.Frame]:
    """Receive a multipart message without blocking or copying. Faster than recv_multipart(). Raises zmq.Again."""
    parts = [socket.recv(_LAST_PART, copy=False)]
    while parts[-1].more:
        parts.append(socket.recv(_LAST_PART, copy=False))
    return parts


def next_event(monitor: Socket) -> zmq.Event:
    """Read the next event from a socket's monitor."""
    return next_event_with_value(monitor)[0]


def next_event_with_value(monitor: Socket) -> tuple[zmq.Event, int]:
    """Read the next event and its value, see zmq_socket_monitor(3). pyzmq's function for this imports asyncio, which
    takes a sixth of a daemon's startup time.
    """
    head, _ = monitor.recv_multipart()
    return zmq.Event(int.from_bytes(head[:2], sys.byteorder)), int.from_bytes(head[2:], sys.byteorder)


class TcpBytes(NamedTuple):
    """The bytes that a TCP connection has sent and received, as counted by the kernel."""

    sent: int = 0  # and acknowledged by the peer's kernel
    received: int = 0


@contextmanager
def _borrowed(fd: int) -> Iterator[os_socket.socket]:
    """Yield a socket object for a connection that libzmq owns, and leave it open. Raises OSError and ValueError."""
    borrowed = os_socket.socket(os_socket.AF_INET, os_socket.SOCK_STREAM, 0, fd)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def tcp_bytes(fd: int) -> TcpBytes | None:
    """Return the counters of a connection that libzmq owns. None: libzmq has closed `fd`."""
    with suppress(OSError, ValueError, struct.error), _borrowed(fd) as borrowed:
        return TcpBytes(*_TCP_INFO.unpack(borrowed.getsockopt(os_socket.SOL_TCP, os_socket.TCP_INFO, _TCP_INFO.size)))
    return None


def reset_at_close(fd: int) -> None:
    """Make the kernel drop the unsent data of a connection that libzmq owns when that is closed."""
    with suppress(OSError, ValueError), _borrowed(fd) as borrowed:
        borrowed.setsockopt(os_socket.SOL_SOCKET, os_socket.SO_LINGER, struct.pack("ii", 1, 0))


def _common(socket: Socket, keys: KeyPair, traffic: Traffic, handshake_ms: int) -> None:
    socket.setsockopt(zmq.AFFINITY, traffic.io_threads)
    socket.setsockopt(zmq.TOS, traffic.tos)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    socket.setsockopt(zmq.LINGER, 0)  # close() discards pending messages
    socket.setsockopt(zmq.SNDHWM, traffic.waiting)
    socket.setsockopt(zmq.RCVHWM, traffic.waiting)
    socket.setsockopt(zmq.MAXMSGSIZE, traffic.payload_max + CURVE_OVERHEAD)
    socket.setsockopt(zmq.HANDSHAKE_IVL, handshake_ms)
    # Disable ZMTP heartbeats. Up to 4.3.5 their timer aborts the process (libzmq #3937: assertion !_io_error) when a
    # connection that is throttled by RCVHWM ends, so a dying primary would crash the secondary.
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
    idle, probes = traffic.keepalive
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, idle)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, probes)
    socket.setsockopt(zmq.TCP_MAXRT, (idle + probes) * 1000)


def bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host
