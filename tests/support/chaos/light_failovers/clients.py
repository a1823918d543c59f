"""The guest's load. Each client has one connection, and one request outstanding at all times."""

from __future__ import annotations

import random
import socket
import struct
import threading
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import suppress

from checkpointd.util.closing import Closing
from tests.support.chaos.light_failovers.machine import TIMEOUT
from tests.support.rigs.network import Host

GUEST, CLIENT = "10.77.0.2", "10.77.0.3"  # the first is also in `init`
POSTGRESQL_PORT, BLOCK_PORT = 5432, 7000
BLOCK, SLOTS = 16384, 256  # bytes, and their number; as in block_server.c


class DatabaseError(Exception):
    """PostgreSQL has replied with an error."""


class Connection(Closing):
    """A TCP connection to the guest. Each method raises OSError if it is lost."""

    def __init__(self, host: Host, port: int, connect_timeout: float = TIMEOUT) -> None:
        with host.entered():
            self.socket = socket.create_connection((GUEST, port), connect_timeout)
        self.socket.settimeout(TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._replies = self.socket.makefile("rb")

    def read(self, size: int) -> bytes:
        if len(data := self._replies.read(size)) < size:
            raise ConnectionResetError("the guest has closed the connection")
        return data

    def close(self) -> None:
        self._replies.close()
        self.socket.close()


class Session(Connection):
    """Source: the PostgreSQL manual, "Frontend/Backend Protocol"."""

    def __init__(self, host: Host, connect_timeout: float = TIMEOUT) -> None:
        super().__init__(host, POSTGRESQL_PORT, connect_timeout)
        try:
            self._request(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
        except BaseException:
            self.close()
            raise

    def query(self, sql: str) -> list[str]:
        """Return the rows of a result with one column. Raises DatabaseError."""
        return self._request(b"Q", f"{sql}\0".encode())

    def shell(self, command: str) -> list[str]:
        """Run a command in the guest, and return its lines. Raises DatabaseError if it fails."""
        copy = f"COPY output FROM PROGRAM $${command}$$ (FORMAT csv, DELIMITER E'\\1', QUOTE E'\\2')"
        return self.query(f"CREATE TEMP TABLE output (line text) ON COMMIT DROP; {copy}; TABLE output")

    def _request(self, kind: bytes, body: bytes) -> list[str]:
        self.socket.sendall(kind + struct.pack("!I", 4 + len(body)) + body)
        rows = []
        while kind != b"Z":  # ReadyForQuery
            kind, length = struct.unpack("!cI", self.read(5))
            body = self.read(length - 4)
            if kind == b"E":
                raise DatabaseError(body.replace(b"\0", b" ").decode(errors="replace"))
            if kind == b"D":
                rows.append(body[6:].decode())  # after the number of columns, and the length of the first
        return rows


class Client(Closing):
    """Sends requests in a thread. It never reconnects: its first error ends it, and is raised by check()."""

    def __init__(self, connection: Connection) -> None:
        self.replies = 0
        self._connection = connection
        self._error: Exception | None = None
        self._finishing = threading.Event()
        self._thread = threading.Thread(target=self._run, name=type(self).__name__, daemon=True)
        self._thread.start()

    @abstractmethod
    def _request(self) -> None:
        """Send a request, and verify its reply."""

    def _run(self) -> None:
        try:
            while not self._finishing.is_set():
                self._request()
                self.replies += 1
        except (OSError, DatabaseError, AssertionError) as error:
            self._error = error

    def check(self) -> None:
        if self._error:
            raise self._error

    def finish(self) -> None:
        """Wait for the outstanding reply, and send no further request."""
        self._finishing.set()
        self._thread.join()
        self.check()

    def close(self) -> None:
        with suppress(OSError):
            self._connection.socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._connection.close()


class Committer(Client):
    """Inserts one of `numbers` in each transaction."""

    def __init__(self, host: Host, numbers: Iterator[int]) -> None:
        self.confirmed: list[int] = []
        self._numbers, self._session = numbers, Session(host)
        self._session.query("PREPARE add AS INSERT INTO commits VALUES ($1)")
        super().__init__(self._session)

    def _request(self) -> None:
        number = next(self._numbers)
        self._session.query(f"EXECUTE add({number})")
        self.confirmed.append(number)


class BlockClient(Client):
    """Stores random blocks with block_server.c, and compares each block that it reads back."""

    def __init__(self, host: Host, seed: int) -> None:
        self._random = random.Random(seed)
        self._stored: dict[int, bytes] = {}  # by slot
        super().__init__(Connection(host, BLOCK_PORT))

    def _request(self) -> None:
        # Half of the requests read one of the latest writes, which are those that a failover could lose.
        recent = list(self._stored)[-2:]
        self._exchange(self._connection, self._random.choice([*recent, *self._random.sample(range(SLOTS), 2)]))

    def _exchange(self, connection: Connection, slot: int) -> None:
        block = bytes([slot]) + self._random.randbytes(BLOCK - 1)
        connection.socket.sendall(block)
        is_intact = connection.read(BLOCK) == self._stored.pop(slot, bytes(BLOCK))
        assert is_intact, f"lost write: slot {slot} does not have its last confirmed block"
        self._stored[slot] = block

    def verify_all(self, host: Host) -> None:
        """Read each block back over a new connection, after finish()."""
        with Connection(host, BLOCK_PORT) as connection:
            for slot in list(self._stored):
                self._exchange(connection, slot)
