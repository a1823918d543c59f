"""The authenticator says who may finish a handshake (ZeroMQ RFC 27, ZAP)."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Final

import zmq
from zmq.utils import z85

from checkpointd.util.errors import KeyFileError
from checkpointd.util.wake import Wake
from checkpointd.wire.sockets import ZAP_DOMAIN

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from checkpointd.wire.keys import KeyStore
    from checkpointd.wire.sockets import Context, Socket

log = logging.getLogger(__name__)

_ADDRESS: Final = "inproc://zeromq.zap.01"  # fixed by RFC 27
_VERSION: Final = b"1.0"
_NAMED_MAX: Final = 64  # denied keys that are logged; a flood of made-up keys then only counts


class Authenticator:
    """Answers libzmq's question for each handshake on `context`: is the peer's key a trusted one? (invariant 7)

    In doubt the answer is no. If the directory of trusted keys cannot be read, everybody is denied. A faulty key file
    denies only its own peer: if it denied all peers, their guests would be fenced after a cut of the network. While no
    authenticator runs, libzmq denies everybody (ZAP_ENFORCE_DOMAIN). The keys are read again when they have changed, so
    `checkpointd keys` needs no restart.

    The constructor starts a thread that does nothing else, so that strangers who try to connect delay no message. Make
    the authenticator before the routers bind.
    """

    def __init__(self, context: Context, keys: KeyStore, *, on_fatal: Callable[[BaseException], None]) -> None:
        self._keys = keys
        self._on_fatal = on_fatal
        self._stamp: object = None  # KeyStore.stamp() of the keys in `_trusted`; None: the keys have to be read
        self._trusted: dict[bytes, str] = {}
        self._named: set[bytes] = set()
        self.accepted = 0  # handshakes since the start
        self.denied = 0
        self._stopping = False
        self._wake = Wake()
        self._socket = _reply_socket(context)
        self._thread = threading.Thread(target=self._run, name="authenticator", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the thread. From then on libzmq denies everybody."""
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
                if self._socket in dict(poller.poll()):
                    self._answer()
        except Exception as error:  # noqa: BLE001 - the thread's boundary: handed on, never lost
            self._on_fatal(error)
        finally:
            self._socket.unbind(_ADDRESS)  # close() leaves that to a thread of libzmq, and the next one could not bind
            self._socket.close()

    def _answer(self) -> None:
        request = self._socket.recv_multipart()
        code, text, user = self._judge(request[2:])
        self._socket.send_multipart([_VERSION, request[1], code, text, user, b""])

    def _judge(self, request: Sequence[bytes]) -> tuple[bytes, bytes, bytes]:
        """Return status code, text and User-Id for a request's domain, address, identity, mechanism and key."""
        if len(request) != 5 or request[0] != ZAP_DOMAIN or request[3] != b"CURVE":
            self.denied += 1
            return b"400", b"denied", b""
        key = z85.encode(request[4])
        try:
            self._refresh()
        except KeyFileError as error:
            log.error("nobody can connect: %s", error)
            self._trusted, self._stamp = {}, None
        if key in self._trusted:
            self.accepted += 1
            return b"200", b"welcome", key  # the router finds the sender's key as User-Id
        self.denied += 1
        if key not in self._named and len(self._named) < _NAMED_MAX:
            self._named.add(key)
            log.warning(
                "denied a connection from %s with the key %s; if it is yours, allow it with"
                " `checkpointd keys trust --role secondary`",
                request[1].decode("ascii", "replace"),
                key.decode("ascii"),
            )
        return b"400", b"denied", b""

    def _refresh(self) -> None:
        stamp = self._keys.stamp()
        if stamp != self._stamp:
            trusted = self._keys.trusted(lambda fault: log.error("a peer cannot connect: %s", fault))
            self._trusted = {key: name for name, key in trusted.items()}
            self._stamp = stamp


def _reply_socket(context: Context) -> Socket:
    socket = context.socket(zmq.REP)
    socket.setsockopt(zmq.LINGER, 0)
    # No limit here, because open connections are limited: each has at most one question waiting, of some 300 bytes. And
    # strangers who know our public key must not crowd out an honest peer.
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.SNDHWM, 0)
    try:
        socket.bind(_ADDRESS)
    except zmq.ZMQError:
        socket.close()  # a socket left open would keep the context from ending
        raise
    return socket
