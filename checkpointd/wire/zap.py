"""Authenticates the peer of each handshake (ZeroMQ RFC 27, ZAP)."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import zmq
from zmq.utils import z85

from checkpointd.util.errors import KeyFileError
from checkpointd.util.wake import Wake
from checkpointd.wire.keys import RECHECK_INTERVAL
from checkpointd.wire.rate_limit import LOOPBACK, source_of
from checkpointd.wire.sockets import ZAP_DOMAIN, Context, Socket

log = logging.getLogger(__name__)

_ADDRESS: Final = "inproc://zeromq.zap.01"  # fixed by RFC 27
_VERSION: Final = b"1.0"
_LOGGED_KEYS_MAX: Final = 64  # distinct denied keys that are logged; further ones are only counted
_SOURCES_MAX: Final = 32  # addresses that are known only from a handshake; the kernel limits a filter's size


class KeySource(Protocol):
    """The public keys that may connect; see KeyStore. Called in the authenticator's thread."""

    def stamp(self) -> object: ...

    def accepted(self, on_fault: Callable[[KeyFileError], object]) -> frozenset[bytes]: ...

    def names(self) -> Iterable[str]: ...
    def withdrawn(self) -> frozenset[bytes]: ...


class Authenticator:
    """Accepts a handshake on `context` only if the peer's key is trusted (invariant 7).

    It fails closed. If the directory of trusted keys cannot be read, all peers are denied. An invalid key file denies
    only its own peer: otherwise all guests would be fenced after a network interruption. While no authenticator runs,
    libzmq denies all peers (ZAP_ENFORCE_DOMAIN). Changed keys are reloaded, so `checkpointd keys` needs no restart.

    The constructor starts a dedicated thread, so that connection attempts delay no message. Create the authenticator
    before the routers bind.
    """

    def __init__(self, context: Context, keys: KeySource, *, on_fatal: Callable[[BaseException], None]) -> None:
        self._keys = keys
        self.on_fatal = on_fatal
        self._stamp: object = None  # KeySource.stamp() of the keys in `_trusted`; None: the keys have to be read
        self._trusted: frozenset[bytes] = frozenset()
        self._logged_keys: set[bytes] = set()
        self._registered = LOOPBACK  # later also the IP addresses among KeySource.names()
        self._sources: dict[str, bytes] = {}  # the key of the last handshake from other addresses, the oldest first
        self.addresses = LOOPBACK  # the known addresses: `_registered` and `_sources`. Any thread may read them
        self._error = ""  # why the keys cannot be read
        self.accepted = 0  # handshakes since the start
        self.denied = 0
        self.withdrawn: frozenset[bytes] = frozenset()  # removed keys; libzmq cannot close their connections
        self._stopping = False
        self._wake = Wake()
        self._socket = _reply_socket(context)
        self._thread = threading.Thread(target=self._run, name="authenticator", daemon=True)
        self._thread.start()

    def reload(self) -> None:
        """Make the authenticator's thread reread changed key files, and update the peers' known IP `addresses`.
        Thread-safe, and does not wait.
        """
        self._wake.set()

    def close(self) -> None:
        """Stop the thread. libzmq then denies all peers."""
        self._stopping = True
        self._wake.set()
        self._thread.join()
        self._wake.close()

    def _run(self) -> None:
        try:
            poller = zmq.Poller()
            poller.register(self._wake.fd, zmq.POLLIN)
            poller.register(self._socket, zmq.POLLIN)
            while not self._stopping:
                ready = dict(poller.poll(round(RECHECK_INTERVAL * 1000)))
                self.withdrawn = self._keys.withdrawn()
                if self._socket in ready:
                    self._handle_request()
                elif not self._stopping:
                    self._wake.clear()
                    self._refresh()
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            self.on_fatal(error)
        finally:
            self._socket.unbind(
                _ADDRESS
            )  # close() unbinds asynchronously, so the next authenticator could fail to bind
            self._socket.close()

    def _handle_request(self) -> None:
        request = self._socket.recv_multipart()
        code, text, user = self._authenticate(request[2:])
        self._socket.send_multipart([_VERSION, request[1], code, text, user, b""])

    def _authenticate(self, request: Sequence[bytes]) -> tuple[bytes, bytes, bytes]:
        """Accept a ZAP `request` (domain, address, identity, mechanism, key) only if it has a trusted CURVE key. Return
        the reply's status code (200 or 400), its text, and its User-Id, which is the accepted key.
        """
        if len(request) != 5 or request[0] != ZAP_DOMAIN or request[3] != b"CURVE":
            self.denied += 1
            return b"400", b"denied", b""
        key = z85.encode(request[4])
        self._refresh()
        if key in self._trusted:
            if (source := source_of(request[1].decode("ascii", "replace"))) and source not in self._registered:
                self._sources.pop(source, None)
                self._sources[source] = key
                self._update_addresses()
            self.accepted += 1
            return b"200", b"OK", key  # the router receives the key as the User-Id of each message
        self.denied += 1
        if key not in self._logged_keys and len(self._logged_keys) < _LOGGED_KEYS_MAX:
            self._logged_keys.add(key)
            log.warning(
                "Denied a connection from %s: the key %s is not trusted. If that host is the other host of a pair, run "
                "`checkpointd keys trust NAME 'KEY'` with its name and this key. A host that has just joined the "
                "cluster is trusted within seconds.",
                request[1].decode("ascii", "replace"),
                key.decode("ascii"),
            )
        return b"400", b"denied", b""

    def _refresh(self) -> None:
        try:
            if (stamp := self._keys.stamp()) != self._stamp:
                self._trusted = self._keys.accepted(lambda fault: log.error("A peer cannot connect. %s", fault))
                self._registered = LOOPBACK.union(filter(None, map(source_of, self._keys.names())))
                self._stamp, self._error = stamp, ""
                self._update_addresses()
        except KeyFileError as error:
            if str(error) != self._error:
                log.error("All connections are denied. %s", error)
            self._trusted, self._stamp, self._error = frozenset(), None, str(error)

    def _update_addresses(self) -> None:
        self._sources = {each: key for each, key in list(self._sources.items())[-_SOURCES_MAX:] if key in self._trusted}
        self.addresses = self._registered.union(self._sources)


def _reply_socket(context: Context) -> Socket:
    socket = context.socket(zmq.REP)
    socket.setsockopt(zmq.LINGER, 0)
    # No limit: open connections are limited, and each has at most one pending request of about 300 bytes. With a limit,
    # attackers who have this host's public key could crowd out a trusted peer.
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.SNDHWM, 0)
    try:
        socket.bind(_ADDRESS)
    except zmq.ZMQError:
        socket.close()  # an open socket would block the termination of the context
        raise
    return socket
