"""The control socket: a Unix socket in the run directory through which the CLI sends commands to a daemon.

A connection carries one request and one reply (dispatch.py). After each, the sender closes its half.
Only the daemon's user and root are served. File permissions and SO_PEERCRED both enforce this.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import struct
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.daemon import paths
from checkpointd.daemon.dispatch import Dispatcher, Handlers, Reply, Request, decode_reply, encode, encode_error
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, DaemonError, StateError, UsageError
from checkpointd.util.fs import short_socket_path
from checkpointd.util.later_effects import continuing

if TYPE_CHECKING:
    from checkpointd.daemon.registry import DaemonEntry


log = logging.getLogger(__name__)

MAX_REQUEST = 64 << 10  # bytes
MAX_REPLY = 4 << 20  # bytes; the status of a thousand guests takes less than one MiB
REQUEST_TIMEOUT = 2.0  # s for a client to send its request, and again to read the reply
RETRY = 0.1  # s before retrying an accept() that failed for want of descriptors or memory
UCRED = struct.Struct("iII")  # pid, uid, gid: unix(7), SO_PEERCRED


class ControlServer(Closing):
    """Serves the control socket from a dedicated thread, until close().

    `handlers` are called in that thread, one at a time. A handler returns within about a second; longer operations
    run in the background, and report through the status.
    """

    def __init__(self, run_dir: Path, name: str, handlers: Handlers) -> None:
        """Create the socket, and start serving it. `name` must be unique in the run directory. Raises StateError."""
        self._dispatcher = Dispatcher(handlers, DaemonError)
        self.path = paths.private(paths.private(run_dir.absolute()) / "daemons") / f"{name}.sock"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._inode = self._bind()
        except OSError as error:
            self._listener.close()
            raise StateError(
                f"Cannot create the control socket {self.path}: {error.strerror}. Make its directory writable, or "
                "choose another --run-dir."
            ) from error
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="control", daemon=True)
        self._thread.start()

    def _bind(self) -> int:
        """Listen on the control socket, and return its inode number. The socket is bound to a temporary name and then
        renamed, which atomically replaces a stale one.
        """
        temporary = self.path.with_name(f".{self.path.name}.{os.getpid()}")
        temporary.unlink(missing_ok=True)
        with short_socket_path(temporary) as short:
            self._listener.bind(short)
        temporary.chmod(0o600)
        self._listener.listen()
        inode = temporary.stat().st_ino
        temporary.rename(self.path)
        return inode

    def close(self) -> None:
        """Finish the current command, then remove the socket unless another daemon has replaced it. Idempotent."""
        self._closed.set()
        with suppress(OSError):  # already closed
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes accept()
        self._thread.join()
        self._listener.close()
        with suppress(OSError):
            if self.path.stat().st_ino == self._inode:
                self.path.unlink()

    def _serve(self) -> None:
        while not self._closed.is_set():
            try:
                connection, _ = self._listener.accept()
            except OSError:
                self._closed.wait(RETRY)
                continue
            with connection:
                try:
                    self._serve_connection(connection)
                except OSError as error:
                    log.debug("Control connection failed: %s", error)

    def _serve_connection(self, connection: socket.socket) -> None:
        _, uid, _ = UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size))
        if uid not in (0, os.geteuid()):
            log.warning(
                "Rejected a control connection from user %d: permission denied. Run commands as the daemon's user or "
                "as root.",
                uid,
            )
            return
        request = _receive(connection, MAX_REQUEST, time.monotonic() + REQUEST_TIMEOUT)
        if _is_closed_by_peer(connection):  # the client has aborted and reported a failure, so do not execute this
            return
        try:
            reply = self._dispatcher.execute(self._dispatcher.decode(request))
        except UsageError as error:
            reply = encode_error(error)
        connection.settimeout(REQUEST_TIMEOUT)
        connection.sendall(reply)


def send_command(entry: DaemonEntry, request: Request[Reply], timeout_factor: float = 1) -> Reply:
    """Send a request to a daemon and return the result. `timeout_factor` multiplies the request's timeout.

    Raises the handler's CheckpointdError, or DaemonError if the daemon does not respond.
    """
    who = f"The {entry.role} (pid {entry.pid})"
    timeout = request.timeout * timeout_factor
    deadline = time.monotonic() + timeout
    effect = f"If the {entry.role} has already begun to execute the request, that continues."
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(timeout)
            with short_socket_path(Path(entry.control_socket)) as short:
                connection.connect(short)
            with continuing(effect, unless=(CheckpointdError,)) if request.outlasts_caller else nullcontext():
                connection.sendall(encode(request))
                connection.shutdown(socket.SHUT_WR)
                return decode_reply(request, _receive(connection, MAX_REPLY, deadline))
    except (TimeoutError, BlockingIOError) as error:  # BlockingIOError: the listen queue is full
        raise DaemonError(
            f"{who} did not respond within {timeout:g} s. Check whether it is stopped or the host is overloaded."
        ) from error
    except PermissionError:
        raise DaemonError(f"{who} belongs to another user. Run this command as that user or as root.") from None
    except OSError as error:
        raise DaemonError(
            f"{who} is unreachable at {entry.control_socket}: {error.strerror or error}. It may be starting or "
            "exiting. Retry, and check its log if this persists."
        ) from error
    except ValueError as error:
        raise DaemonError(
            f"{who} closed the connection without a reply. It may have exited. See its log and `checkpointd status` "
            "before you retry."
        ) from error


def _is_closed_by_peer(connection: socket.socket) -> bool:
    """Return whether the client has closed the connection entirely, and not only shut down its sending side."""
    poll = select.poll()
    poll.register(connection, select.POLLHUP)
    return bool(poll.poll(0))


def _receive(connection: socket.socket, limit: int, deadline: float) -> bytes:
    """Read until end of file. Raises OSError at `deadline` (monotonic s), or after more than `limit` bytes."""
    data = bytearray()
    while True:
        connection.settimeout(max(deadline - time.monotonic(), 0.001))  # 0 would make the socket non-blocking
        piece = connection.recv(limit + 1 - len(data))
        if not piece:
            return bytes(data)
        data += piece
        if len(data) > limit:
            raise OSError(f"more than {limit} bytes")
