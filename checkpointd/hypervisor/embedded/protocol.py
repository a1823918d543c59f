"""The protocol of an embedded host's control socket (SOCK_SEQPACKET).

Requests and replies are single messages with a JSON object. A request names its operation in "op". A reply has the
results, or "error" and "kind" (the exception's class). Both can carry file descriptors (SCM_RIGHTS).
"""

from __future__ import annotations

import array
import json
import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from checkpointd.util import errors, syscalls
from checkpointd.util.errors import HostLostError, HypervisorError
from checkpointd.util.fs import short_socket_path

Message = dict[str, Any]

MESSAGE_MAX = 128 << 10  # bytes; the kernel's default send buffer holds 208 KiB
DESCRIPTORS_MAX = 10  # per message; the reply to "attach" has this many if the guest has a disk
# Seconds to wait for a reply. A host replies within milliseconds, unless it is stopped or starved of CPU time.
TIMEOUT = 5.0


class NotStartedError(HypervisorError):
    """The process that was to run an embedded guest at its promotion has failed before the guest could run."""


# The exceptions that call() raises for the "kind" of a reply. The default is HypervisorError.
_KINDS = {kind.__name__: kind for kind in (errors.DomainBusyError, errors.NoSuchDomainError, NotStartedError)}


def listen(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with short_socket_path(path) as short:
        listener.bind(short)
    listener.listen()
    return listener


def connect(path: Path, timeout: float = TIMEOUT) -> socket.socket:
    """Connect to a host's control socket. Raises OSError. `timeout` also applies to each later message."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.settimeout(timeout)
        with short_socket_path(path) as short:
            connection.connect(short)
    except BaseException:
        connection.close()
        raise
    return connection


def peer(connection: socket.socket) -> int:
    """Return the pid of the process that listens at the other end: SO_PEERCRED of unix(7)."""
    ucred = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int.from_bytes(ucred[:4], sys.byteorder)


def send(connection: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
    connection.sendmsg([json.dumps(message).encode()], rights, socket.MSG_NOSIGNAL)


def receive(connection: socket.socket) -> tuple[Message, list[int]] | None:
    """Wait for the next message. Returns it and its descriptors, which the caller closes; None once the peer has
    closed.
    """
    space = socket.CMSG_SPACE(DESCRIPTORS_MAX * 4)
    data, ancillary, _, _ = connection.recvmsg(MESSAGE_MAX, space, socket.MSG_CMSG_CLOEXEC)
    descriptors = array.array("i")
    for level, kind, content in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            descriptors.frombytes(content[: len(content) // 4 * 4])
    if not data:
        return None
    return json.loads(data), list(descriptors)


def send_parts(connection: socket.socket, message: Message, parts: Sequence[bytes]) -> None:
    """Send a message with binary attachments (`parts`). These are passed in a memfd, because a large guest's bitmap
    does not fit in a message.
    """
    with os.fdopen(syscalls.memfd_create("checkpointd-parts"), "wb") as file:
        file.write(b"".join(parts))
        file.flush()
        send(connection, {**message, "sizes": [len(part) for part in parts]}, (file.fileno(),))


def receive_parts(connection: socket.socket) -> tuple[Message, list[bytes]] | None:
    """Wait for the next message. Returns it and the parts from send_parts(), if any; None once the peer has closed."""
    if (received := receive(connection)) is None:
        return None
    message, descriptors = received
    if not descriptors:
        return message, []
    with os.fdopen(descriptors[0], "rb") as file:
        file.seek(0)
        return message, [file.read(size) for size in message["sizes"]]


def failure(error: Exception) -> Message:
    return {"error": str(error), "kind": type(error).__name__}


def raise_failure(reply: Message) -> None:
    """If `reply` reports an error, raise it as the exception class that it names, by default HypervisorError."""
    if "error" in reply:
        raise _KINDS.get(reply.get("kind", ""), HypervisorError)(reply["error"])


def call(
    connection: socket.socket, request: Message, descriptors: Sequence[int] = (), *, parts: Sequence[bytes] = ()
) -> tuple[Message, list[int]]:
    """Send a request with either descriptors or binary parts, and wait for the reply, up to the socket's timeout.

    Raises HostLostError if the host is gone, HypervisorError if it refuses or does not answer.
    """
    try:
        if parts:
            send_parts(connection, request, parts)
        else:
            send(connection, request, descriptors)
        answer = receive(connection)
    except TimeoutError:
        raise HypervisorError(
            f"The guest's host did not answer {request['op']!r} in time. Check whether it is stopped or short of CPU "
            "time."
        ) from None
    except OSError as error:
        raise HostLostError(
            f"The guest's host is gone: {error.strerror}. Check with `checkpointd status` whether the guest has "
            "failed over before you start it again."
        ) from error
    if answer is None:
        raise HostLostError(
            "The guest's host is gone: its control socket was closed. Check with `checkpointd status` whether the "
            "guest has failed over before you start it again."
        )
    raise_failure(answer[0])
    return answer
