"""Carries orders to a daemon on this host, through a Unix socket in its run directory. send_command() gives an order,
and the daemon's ControlServer answers it.

A connection carries one request and one answer. Each is a JSON object, and its sender then closes that half of the
connection:

  {"order": "status", "arguments": {}}
  {"answer": ...}  or  {"error": SENTENCE, "exit_code": NUMBER}

Only the daemon's own user and root are answered: they own the socket and its directory, and the kernel says who calls.
"""

from __future__ import annotations

import inspect
import json
import logging
import os
import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd import __version__
from checkpointd.daemon import paths
from checkpointd.util import errors
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, DaemonError, StateError, UsageError
from checkpointd.util.fs import short_socket_path

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from checkpointd.daemon.registry import DaemonEntry

    Handlers = Mapping[str, Callable[..., Any]]

log = logging.getLogger(__name__)

LARGEST_REQUEST = 64 << 10  # bytes; an order and a few words
LARGEST_ANSWER = 4 << 20  # bytes; the status of a thousand guests takes less than one MiB
REQUEST_TIME = 2.0  # s for a client to send its request, and again to take its answer; a local one needs milliseconds
ANSWER_TIME = 5.0  # s that a client waits for its whole answer: more than one slow client before it may take
RETRY = 0.1  # s until the next accept(), after one that failed because no descriptor or memory was free
UCRED = struct.Struct("iII")  # pid, uid, gid: unix(7), SO_PEERCRED

# An error keeps its class on the way through the socket, because each class has an exit code of its own.
_KINDS = {
    kind.exit_code: kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, CheckpointdError)
}


class ControlServer(Closing):
    """Answers the orders that a daemon gets, on a thread of its own, until close().

    `handlers` are called on that thread, one at a time, with the request's arguments by name. What one returns must fit
    into JSON. It should return within a second: begin what takes longer, and let `status` tell of it. A
    CheckpointdError that it raises is shown to the person who gave the order.
    """

    def __init__(self, run_dir: Path, name: str, handlers: Handlers) -> None:
        """`name` tells the daemons of a run directory apart. Raises StateError."""
        self._handlers = handlers
        self.path = paths.private(paths.private(run_dir.absolute()) / "daemons") / f"{name}.sock"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._inode = self._bind()
        except OSError as error:
            self._listener.close()
            raise StateError(f"cannot make the socket {self.path}: {error.strerror}") from error
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="orders", daemon=True)
        self._thread.start()

    def _bind(self) -> int:
        """Make the socket under a name of this process, then rename it, which replaces a dead daemon's in one step.
        Return its inode.
        """
        fresh = self.path.with_name(f".{self.path.name}.{os.getpid()}")
        fresh.unlink(missing_ok=True)
        with short_socket_path(fresh) as short:
            self._listener.bind(short)
        fresh.chmod(0o600)
        self._listener.listen()
        inode = fresh.stat().st_ino
        fresh.rename(self.path)
        return inode

    def close(self) -> None:
        """Finish the order that is being answered, then remove the socket, unless a new daemon has replaced it.
        Idempotent.
        """
        self._ended.set()
        with suppress(OSError):  # closed before
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes accept()
        self._thread.join()
        self._listener.close()
        with suppress(OSError):
            if self.path.stat().st_ino == self._inode:
                self.path.unlink()

    def _serve(self) -> None:
        while not self._ended.is_set():
            try:
                connection, _ = self._listener.accept()
            except OSError:
                self._ended.wait(RETRY)
                continue
            with connection:
                try:
                    self._answer(connection)
                except OSError as error:
                    log.debug("an order was not answered: %s", error)

    def _answer(self, connection: socket.socket) -> None:
        _, uid, _ = UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size))
        if uid not in (0, os.geteuid()):
            log.warning("user %d may not give orders here", uid)
            return
        request = _receive(connection, LARGEST_REQUEST, time.monotonic() + REQUEST_TIME)
        try:
            answer = json.dumps({"answer": self._obey(request)})
        except CheckpointdError as error:
            answer = json.dumps({"error": str(error), "exit_code": error.exit_code})
        except Exception:
            log.exception("an order failed")
            text = "the daemon failed at this order; its log says how"
            answer = json.dumps({"error": text, "exit_code": DaemonError.exit_code})
        connection.settimeout(REQUEST_TIME)
        connection.sendall(answer.encode())

    def _obey(self, request: bytes) -> Any:
        try:
            fields = json.loads(request)
            order, arguments = fields["order"], dict(fields.get("arguments", {}))
        except (ValueError, TypeError, KeyError, RecursionError):
            raise UsageError('an order is {"order": NAME, "arguments": {...}}') from None
        handler = self._handlers.get(order) if isinstance(order, str) else None
        if handler is None:
            known = ", ".join(sorted(self._handlers))
            raise UsageError(f"this daemon (checkpointd {__version__}) has no order {order!r}; it has: {known}")
        try:
            inspect.signature(handler).bind(**arguments)
        except TypeError as error:
            raise UsageError(f"order {order!r}: {error}") from None
        return handler(**arguments)


def send_command(entry: DaemonEntry, order: str, /, **arguments: Any) -> Any:
    """Give an order to a daemon and return its answer.

    Raises the CheckpointdError that the daemon's handler raised, or DaemonError if the daemon does not answer.
    """
    who = f"the {entry.role} (pid {entry.pid})"
    deadline = time.monotonic() + ANSWER_TIME
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(ANSWER_TIME)
            with short_socket_path(Path(entry.control_socket)) as short:
                connection.connect(short)
            connection.sendall(json.dumps({"order": order, "arguments": arguments}).encode())
            connection.shutdown(socket.SHUT_WR)
            answer = json.loads(_receive(connection, LARGEST_ANSWER, deadline))
    except (TimeoutError, BlockingIOError):  # the latter: too many others wait already
        raise DaemonError(
            f"{who} did not answer within {ANSWER_TIME:g} s: see whether it is stopped, or the machine overloaded"
        ) from None
    except PermissionError:
        raise DaemonError(f"{who} is another user's: ask it as that user, or as root") from None
    except OSError as error:
        raise DaemonError(f"{who} does not answer at {entry.control_socket}: {error.strerror or error}") from error
    except ValueError:
        raise DaemonError(f"{who} closed the connection without an answer; its log may say why") from None
    if "error" in answer:
        raise _KINDS.get(answer.get("exit_code"), DaemonError)(answer["error"])
    return answer["answer"]


def _receive(connection: socket.socket, limit: int, deadline: float) -> bytes:
    """Read until the sender closes its half of the connection. Raises OSError if that takes until `deadline` (monotonic
    s), or if more than `limit` bytes come.
    """
    data = bytearray()
    while True:
        connection.settimeout(max(deadline - time.monotonic(), 0.001))  # 0 would mean not to wait at all
        piece = connection.recv(limit + 1 - len(data))
        if not piece:
            return bytes(data)
        data += piece
        if len(data) > limit:
            raise OSError(f"more than {limit} bytes")
