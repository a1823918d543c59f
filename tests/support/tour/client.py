"""The tour's client. It commits consecutive numbers, and each reply shows whether the database has all earlier ones."""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

from checkpointd.util.closing import Closing
from tests.support.lab.paths import LabError

PORT = 5432
PAUSE = 4.0  # s between two commits; without it, their checkpoints would saturate both hosts
COUNT = "SELECT count(*), coalesce(max(number), 0) FROM commits"
UNAVAILABLE = b"C57P0"  # the SQLSTATEs of a server that is starting or shutting down


class Client(Closing):
    """Runs in a thread, and reconnects when it loses its connection. `confirmed`: the last earlier commit."""

    def __init__(self, connect: Callable[[], socket.socket], confirmed: int, pause: float = PAUSE) -> None:
        self.confirmed = confirmed
        self.connections = 0  # that the server has accepted
        self.pause = pause
        self._commits = 0
        self._connect = connect
        self._socket: socket.socket | None = None
        self._violation: LabError | None = None
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="client", daemon=True)
        self._thread.start()

    def wait(self, commits: int, limit: float) -> bool:
        """Return whether so many further commits are confirmed in `limit` s. Raises LabError if one was ever lost."""
        with self._changed:
            wanted = self._commits + commits
            self._changed.wait_for(lambda: self._violation or self._commits >= wanted, limit)
            if self._violation:
                raise self._violation
            return self._commits >= wanted

    def close(self) -> None:
        self._closed.set()
        if self._socket:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()

    def _run(self) -> None:
        try:
            while not self._closed.is_set():
                with suppress(OSError), self._connect() as self._socket, self._socket.makefile("rb") as replies:
                    if not self._closed.is_set():
                        self._commit(self._socket, replies)
                self._closed.wait(self.pause)
        except LabError as violation:
            with self._changed:
                self._violation = violation
                self._changed.notify_all()

    def _commit(self, server: socket.socket, replies: BinaryIO) -> None:
        """Use one connection until it fails. Source: the PostgreSQL manual, "Frontend/Backend Protocol"."""

        def request(kind: bytes, body: bytes) -> list[int]:
            server.sendall(kind + struct.pack("!I", 4 + len(body)) + body)
            return _read_row(replies)

        server.settimeout(None)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # detects a reboot during a request
        request(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
        self.connections += 1
        self.confirmed = verify(request(b"Q", f"{COUNT}\0".encode()), self.confirmed)
        while not self._closed.is_set():
            number = self.confirmed + 1
            verify(request(b"Q", f"INSERT INTO commits VALUES ({number}); {COUNT}\0".encode()), number)
            with self._changed:
                self.confirmed = number
                self._commits += 1
                self._changed.notify_all()
            self._closed.wait(self.pause)


def verify(row: list[int], confirmed: int) -> int:
    """Return the last number in a result of COUNT. Raises LabError unless it has exactly the confirmed commits, and
    possibly the one that was in flight.
    """
    if row not in ([confirmed] * 2, [confirmed + 1] * 2):
        raise LabError(f"{confirmed} commits were confirmed, but the database's count and last number are {row}")
    return row[0]


def _read_row(replies: BinaryIO) -> list[int]:
    """Read up to ReadyForQuery, and return the integers of the rows."""

    def read(size: int) -> bytes:
        if len(data := replies.read(size)) < size:
            raise ConnectionResetError
        return data

    row, kind = [], b""
    while kind != b"Z":
        kind, length = struct.unpack("!cI", read(5))
        if kind == b"D":
            row += [int(read(int.from_bytes(read(4)))) for _ in range(int.from_bytes(read(2)))]
        elif (body := read(length - 4)) and kind == b"E":
            raise ConnectionResetError if UNAVAILABLE in body else LabError(f"the database has failed: {body!r}")
    return row
