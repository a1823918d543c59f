"""The disk overlay returns the secondary VM's writes over the base, over NBD, and blocks instead of failing."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.util.errors import StateError
from tests.support.harness.processes import until

SECTOR = 512  # bytes, as are the following
SIZE = 64 * SECTOR
LIMIT = 16 * SECTOR
MARGIN = 4 * SECTOR
READ, WRITE, DISCONNECT, FLUSH, TRIM, CACHE, WRITE_ZEROES = range(7)  # the NBD protocol's commands
OLD = b"".join(bytes([number + 1]) * SECTOR for number in range(SIZE // SECTOR))


class Base:
    """Committed disks that all have the content OLD."""

    def __init__(self, sector: int = SECTOR) -> None:
        self.sector = sector
        self.broken = False

    def geometry(self, disk: str) -> Geometry:
        return Geometry(SIZE, self.sector)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        if self.broken:
            raise StateError("The volume has failed.")
        return bytearray(OLD[offset : offset + length])


class Client:
    """An NBD client that is independent of the server's definitions."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(60)
        self.connection = connection
        self._stream = connection.makefile("rb")
        self._sent = self._received = 0

    def submit(self, command: int, offset: int = 0, length: int = 0, data: bytes = b"") -> None:
        self._sent += 1
        fields = ((0x25609513, 4), (command, 4), (self._sent, 8), (offset, 8), (length, 4))
        self.connection.sendall(b"".join(value.to_bytes(size, "big") for value, size in fields) + data)

    def status(self) -> int:
        """Wait for the next reply, and return its errno."""
        reply = self._stream.read(16)
        self._received += 1
        assert (reply[:4].hex(), int.from_bytes(reply[8:], "big")) == ("67446698", self._received)
        return int.from_bytes(reply[4:8], "big")

    def ask(self, command: int, offset: int = 0, length: int = 0, data: bytes = b"") -> int:
        self.submit(command, offset, length, data)
        return self.status()

    def write(self, offset: int, data: bytes) -> None:
        assert self.ask(WRITE, offset, len(data), data) == 0

    def read(self, offset: int, length: int) -> bytes:
        assert self.ask(READ, offset, length) == 0
        return self.payload(length)

    def payload(self, length: int) -> bytes:
        return self._stream.read(length)

    def close(self) -> None:
        self._stream.close()
        self.connection.close()


@pytest.fixture
def base() -> Base:
    return Base()


@pytest.fixture
def overlay(base: Base) -> Iterator[DiskOverlay]:
    with closing(DiskOverlay(base, LIMIT)) as made:
        yield made


@pytest.fixture
def client(overlay: DiskOverlay) -> Iterator[Client]:
    with closing(Client(overlay.connect("xvda"))) as made:
        yield made


@given(st.lists(st.tuples(st.sampled_from((WRITE, WRITE_ZEROES, READ)), st.integers(0, 63), st.integers(1, 40))))
def test_requests_match_plain_disk_and_layers_fit_limit(requests: list[tuple[int, int, int]]) -> None:
    expected = bytearray(OLD)
    with closing(DiskOverlay(Base(), LIMIT)) as overlay, closing(Client(overlay.connect("xvda"))) as client:
        overlay.unblock()
        for number, (command, first, count) in enumerate(requests):
            start, end = first * SECTOR, min(SIZE, (first + count) * SECTOR)
            if command == READ:
                assert client.read(start, end - start) == expected[start:end]
                continue
            data = bytes((number + at) % 251 for at in range(251)) * (SIZE // 250) if command == WRITE else b""
            assert client.ask(command, start, end - start, data[: end - start]) == 0
            expected[start:end] = data[: end - start] or bytes(end - start)
        assert client.read(0, SIZE) == expected
        assert overlay.read("xvdb", 0, SIZE) == OLD
        merged = OLD
        for layer in overlay.seal():
            assert layer.size <= LIMIT
            merged = bytes(layer.overlaid("xvda", merged))
        assert merged == expected


def test_drop_discards_writes_and_keeps_connection(overlay: DiskOverlay, client: Client) -> None:
    for _ in range(100):
        client.write(0, b"x" * (LIMIT // 4))
    assert 0.25 <= overlay.fill < 0.5, "a rewritten sector counts once"
    overlay.drop()
    assert (overlay.fill, client.read(0, SIZE)) == (0, OLD)


def test_full_overlay_blocks_write_until_unblocked_and_again_after_drop(overlay: DiskOverlay, client: Client) -> None:
    first, second = b"1" * (LIMIT * 3 // 4), b"2" * (LIMIT // 2)
    for _ in range(2):
        client.write(0, first)
        client.submit(WRITE, LIMIT, len(second), second)
        until(lambda: overlay.fill >= 1, "a blocked write")
        assert overlay.read("xvda", LIMIT, SECTOR) == OLD[LIMIT : LIMIT + SECTOR]
        overlay.unblock()
        assert client.status() == 0
        assert [[extent.data for _, extent in layer] for layer in overlay.seal()] == [[first], [second]]
        overlay.drop()


@pytest.mark.parametrize("repaired", [True, False])
def test_read_error_blocks_until_unblocked(base: Base, overlay: DiskOverlay, client: Client, repaired: bool) -> None:
    base.broken = True
    client.submit(READ, 0, SECTOR)
    until(lambda: overlay.fill >= 1, "a blocked read")
    base.broken = not repaired
    overlay.unblock()
    assert client.status() == (0 if repaired else errno.EIO)
    assert not repaired or client.payload(SECTOR) == OLD[:SECTOR]


def test_close_ends_blocked_write_and_refuses_connections(overlay: DiskOverlay, client: Client) -> None:
    client.submit(WRITE, 0, SIZE, bytes(SIZE))
    until(lambda: overlay.fill >= 1, "a blocked write")
    overlay.close()
    assert client.payload(1) == b""
    with pytest.raises(StateError):
        overlay.connect("xvda")


def test_margins_read_as_zeros_and_refuse_writes(overlay: DiskOverlay) -> None:
    with closing(Client(overlay.connect("xvda", MARGIN))) as client:
        client.write(MARGIN, b"x" * SECTOR)
        assert client.read(0, SIZE + 2 * MARGIN) == bytes(MARGIN) + b"x" * SECTOR + OLD[SECTOR:] + bytes(MARGIN)
        assert client.read(0, SECTOR) == client.read(SIZE + MARGIN + SECTOR, SECTOR) == bytes(SECTOR)
        for offset in (MARGIN - SECTOR, MARGIN + SIZE):
            assert client.ask(WRITE, offset, SECTOR, bytes(SECTOR)) == errno.EINVAL


@pytest.mark.parametrize(
    ("command", "offset", "length", "status"),
    [
        (FLUSH, 0, 0, 0),
        (TRIM, 0, SIZE, 0),
        (WRITE, 0, 0, 0),
        (CACHE, 0, 4096, errno.EINVAL),
        (READ, SIZE, 4096, errno.EINVAL),
        (WRITE, SECTOR, 4096, errno.EINVAL),
        (WRITE, 0, SECTOR, errno.EINVAL),
        (WRITE_ZEROES, 2**64 - 4096, 8192, errno.EINVAL),
    ],
)
def test_request_without_valid_write_changes_nothing(command: int, offset: int, length: int, status: int) -> None:
    with closing(DiskOverlay(Base(4096), LIMIT)) as overlay, closing(Client(overlay.connect("xvda"))) as client:
        assert client.ask(command, offset, length, bytes(length) if command == WRITE else b"") == status
        assert client.read(0, SIZE) == OLD


@pytest.mark.parametrize("how", ["disconnect", "magic", "oversized", "truncated"])
def test_connection_ended_by_client_changes_nothing(overlay: DiskOverlay, client: Client, how: str) -> None:
    match how:
        case "disconnect":
            client.submit(DISCONNECT)
        case "magic":
            client.connection.sendall(bytes(28))
        case "oversized":
            client.submit(WRITE, 0, 1 << 31)
        case "truncated":
            client.submit(WRITE, 0, 2 * SECTOR, bytes(SECTOR))
            client.connection.shutdown(socket.SHUT_WR)
    assert client.payload(1) == b""
    assert overlay.fill == 0
