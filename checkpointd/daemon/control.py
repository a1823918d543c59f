"""The control socket: a Unix socket in the run directory through which the CLI sends commands to a daemon.

A connection carries one request and one reply. Each is a JSON object, after which the sender closes its half of the
connection:

  {"command": "status", "arguments": {}}
  {"result": ...}  or  {"error": MESSAGE, "exit_code": NUMBER}

Only the daemon's user and root are served. File permissions and SO_PEERCRED both enforce this.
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
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd import __version__
from checkpointd.daemon import paths
from checkpointd.util import codec, errors
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError, DaemonError, StateError, UsageError
from checkpointd.util.fs import short_socket_path

if TYPE_CHECKING:
    from checkpointd.daemon.registry import DaemonEntry

    Handlers = Mapping[str, Callable[..., Any]]

log = logging.getLogger(__name__)

MAX_REQUEST = 64 << 10  # bytes
MAX_REPLY = 4 << 20  # bytes; the status of a thousand guests takes less than one MiB
REQUEST_TIMEOUT = 2.0  # s for a client to send its request, and again to read the reply
REPLY_TIMEOUT = 5.0  # s that a client waits for the reply; allows for one slow client ahead of it
RETRY = 0.1  # s before retrying an accept() that failed for want of descriptors or memory
UCRED = struct.Struct("iII")  # pid, uid, gid: unix(7), SO_PEERCRED

# An error keeps its class across the socket; the exit code identifies the class.
ERROR_CLASSES = {
    kind.exit_code: kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, CheckpointdError)
}


class ControlServer(Closing):
    """Serves the control socket from a dedicated thread, until close().

    `handlers` are called in that thread, one at a time, with the request's arguments as keywords. A handler returns a
    value for util.codec within about a second; longer operations run in the background and report through `status`. A
    CheckpointdError from a handler is passed to the client.
    """

    def __init__(self, run_dir: Path, name: str, handlers: Handlers) -> None:
        """`name` must be unique in the run directory. Raises StateError."""
        self._handlers = handlers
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
        """Bind to a temporary name and rename it, which atomically replaces a stale socket. Return the inode."""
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
        try:
            reply = json.dumps({"result": codec.encode(self._dispatch(request))})
        except CheckpointdError as error:
            reply = json.dumps({"error": str(error), "exit_code": error.exit_code})
        except Exception:
            log.exception(
                "A control command failed with an internal error. The daemon keeps running. Report this as a bug, "
                "with the output of `checkpointd diagnose`."
            )
            text = "The command failed with an internal error. See the daemon's log."
            reply = json.dumps({"error": text, "exit_code": DaemonError.exit_code})
        connection.settimeout(REQUEST_TIMEOUT)
        connection.sendall(reply.encode())

    def _dispatch(self, request: bytes) -> Any:
        try:
            fields = json.loads(request)
            command, arguments = fields["command"], dict(fields.get("arguments", {}))
        except (ValueError, TypeError, KeyError, RecursionError):
            raise UsageError('Malformed request. Expected {"command": NAME, "arguments": {...}}.') from None
        handler = self._handlers.get(command) if isinstance(command, str) else None
        if handler is None:
            known = ", ".join(sorted(self._handlers))
            raise UsageError(
                f"Unknown command {command!r}. This daemon (checkpointd {__version__}) supports: {known}. After an "
                "upgrade, use the command of the daemon's release until the daemon is restarted."
            )
        try:
            inspect.signature(handler).bind(**arguments)
        except TypeError as error:
            raise UsageError(
                f"Invalid arguments for the command {command!r}: {error}. Check that the command and the daemon are "
                "of the same release (`checkpointd --version`)."
            ) from None
        return handler(**arguments)


def send_command(entry: DaemonEntry, command: str, /, **arguments: Any) -> Any:
    """Send a command to a daemon and return the result.

    Raises the handler's CheckpointdError, or DaemonError if the daemon does not respond.
    """
    who = f"The {entry.role} (pid {entry.pid})"
    deadline = time.monotonic() + REPLY_TIMEOUT
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(REPLY_TIMEOUT)
            with short_socket_path(Path(entry.control_socket)) as short:
                connection.connect(short)
            connection.sendall(json.dumps({"command": command, "arguments": arguments}).encode())
            connection.shutdown(socket.SHUT_WR)
            reply = json.loads(_receive(connection, MAX_REPLY, deadline))
    except (TimeoutError, BlockingIOError):  # BlockingIOError: the listen backlog is full
        raise DaemonError(
            f"{who} did not respond within {REPLY_TIMEOUT:g} s. Check whether it is stopped or the host is overloaded."
        ) from None
    except PermissionError:
        raise DaemonError(f"{who} belongs to another user. Run this command as that user or as root.") from None
    except OSError as error:
        raise DaemonError(
            f"{who} is unreachable at {entry.control_socket}: {error.strerror or error}. It may be starting or "
            "exiting. Retry, and check its log if this persists."
        ) from error
    except ValueError:
        raise DaemonError(
            f"{who} closed the connection without a reply. It may have exited. See its log and `checkpointd status` "
            "before you retry."
        ) from None
    if "error" in reply:
        raise ERROR_CLASSES.get(reply.get("exit_code"), DaemonError)(reply["error"])
    return reply["result"]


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
