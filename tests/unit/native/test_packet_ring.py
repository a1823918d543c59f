"""The packet ring never releases a frame early, out of order or damaged, and counts what does not fit."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.devices.net.packet_feed import MAX_RECORD, FeedRecord, RecordKind, decode_records, feed_socket_pair
from checkpointd.native.library import ffi, lib
from tests.support import ROOT

MOST = 200  # maximum frame size in bytes
INTERFACE = 3
ROOMY = 1 << 20  # bytes; a limit that no test here reaches


def ring_bytes(size: int) -> int:
    """Return the ring space for a frame of `size` bytes: a header of 24 bytes, and padding to a multiple of 16."""
    return (24 + size + 15) // 16 * 16


class Ring:
    """The writer, the reader and the engine of one ring."""

    def __init__(self, limit: int) -> None:
        self.state: Any = ffi.new("struct ck_packet_ring_state *")
        lib.ck_packet_ring_init_state(self.state, limit)
        out = ffi.new("struct ck_packet_ring **")
        assert lib.ck_packet_ring_new(self.state, MOST, out) == 0
        self.ring = ffi.gc(out[0], lib.ck_packet_ring_free)

    def put(self, data: bytes, source: int = 0) -> bool:
        ffi.memmove(lib.ck_packet_ring_reserve(self.ring), data, len(data))
        return lib.ck_packet_ring_put(self.ring, len(data), source, INTERFACE)

    def peek(self) -> bytes | None:
        frame = lib.ck_packet_ring_peek(self.ring)
        return bytes(ffi.buffer(frame.data, frame.bytes)) if frame else None

    def take(self) -> bytes | None:
        found = self.peek()
        if found is not None:
            lib.ck_packet_ring_pop(self.ring, True)
        return found

    def all(self) -> list[bytes]:
        return list(iter(self.take, None))

    def open_feed(self) -> socket.socket:
        reading, writing = feed_socket_pair()
        lib.ck_packet_ring_set_feed(self.ring, writing.detach())
        return reading

    def waits(self) -> bool:
        """Return whether the pending eventfd was signalled since the last call."""
        fd = lib.ck_packet_ring_pending_fd(self.ring)
        ready = bool(select.select([fd], [], [], 0)[0])
        if ready:
            os.read(fd, 8)
        return ready


def records(feed: socket.socket) -> list[FeedRecord]:
    """Return the queued records of a feed."""
    found = []
    with suppress(BlockingIOError):
        while message := feed.recv(MAX_RECORD):
            (record,) = decode_records(message)
            found.append(record)
    return found


@pytest.fixture
def make_ring() -> Iterator[Callable[..., Ring]]:
    made: list[Ring] = []

    def make(limit: int = ROOMY) -> Ring:
        made.append(Ring(limit))
        return made[-1]

    yield make
    for ring in made:
        ffi.release(ring.ring)


STEPS = st.one_of(
    st.tuples(st.just("put"), st.integers(0, MOST)),
    st.tuples(st.just("put"), st.integers(0, MOST)),  # twice, to keep the ring mostly full
    st.tuples(st.just("take"), st.integers(1, 20)),
    st.tuples(st.just("release"), st.integers(-3, 1)),  # counted from the open epoch
    st.tuples(st.sampled_from(("output-ack", "output-ack-previous", "output-ack-next")), st.integers(0, 5)),
    st.tuples(st.sampled_from(("close", "plug", "unplug")), st.just(0)),
)


@given(limit=st.integers(0, 8 * MOST), steps=st.lists(STEPS, max_size=200))
def test_ring_matches_list_model(limit: int, steps: list[tuple[str, int]]) -> None:
    """The list has (epoch, frame, number) for each buffered frame, with epoch 0 for those sent while unplugged."""
    ring, listed = Ring(limit), list[tuple[int, bytes, int]]()
    feed, forwarded = ring.open_feed(), list[FeedRecord]()
    newest = output_acked = (0, 0)  # epoch and number
    plugged, epoch, released, dropped, left = False, 1, 0, 0, 0
    for number, (step, value) in enumerate(steps):
        match step:
            case "put":
                frame = bytes([number % 256]) * value
                fits = sum(ring_bytes(len(held)) for _, held, _ in listed) + ring_bytes(value) <= limit
                assert ring.put(frame) == fits
                dropped += not fits
                if fits and plugged:
                    newest = (epoch, newest[1] + 1 if newest[0] == epoch else 1)
                    forwarded.append(FeedRecord(RecordKind.OUTPUT, INTERFACE, *newest, frame))
                if fits:
                    listed.append((epoch, frame, newest[1]) if plugged else (0, frame, 0))
            case "take":
                for _ in range(value):
                    is_acked = bool(listed) and 0 < listed[0][0] == output_acked[0] and listed[0][2] <= output_acked[1]
                    free = listed.pop(0)[1] if is_acked or (listed and listed[0][0] <= released) else None
                    left += free is not None
                    assert ring.take() == free
            case "release":
                lib.ck_packet_ring_release(ring.state, max(0, epoch + value))
                released = max(released, min(epoch - 1, epoch + value))
            case "output-ack" | "output-ack-previous" | "output-ack-next":
                named = (epoch + (step == "output-ack-next") - (step == "output-ack-previous"), value)
                lib.ck_packet_ring_release_frames(ring.state, *named)
                output_acked = max(output_acked, named) if named <= newest else output_acked
            case "close":
                assert lib.ck_packet_ring_close_epoch(ring.state) == epoch
                plugged, epoch = True, epoch + 1
            case "plug":
                lib.ck_packet_ring_plug(ring.state)
                plugged = True
            case "unplug":
                lib.ck_packet_ring_unplug(ring.state)
                plugged, released, epoch = False, epoch, epoch + 1
        assert ring.state.buffered_frames == len(listed)
        assert ring.state.buffered_bytes == sum(ring_bytes(len(frame)) for _, frame, _ in listed) <= limit
        assert (ring.state.dropped_frames, ring.state.released_frames) == (dropped, left)
    ffi.release(ring.ring)
    with feed:
        assert records(feed) == forwarded


def test_release_frames_follows_earlier_epochs_and_spares_later_ones(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring()
    lib.ck_packet_ring_plug(ring.state)
    for texts in ((b"a",), (b"b", b"c", b"d"), (b"e",)):
        for text in texts:
            ring.put(text)
        lib.ck_packet_ring_close_epoch(ring.state)
    lib.ck_packet_ring_release_frames(ring.state, 2, 2)
    assert ring.all() == []
    lib.ck_packet_ring_release(ring.state, 1)
    assert ring.all() == [b"a", b"b", b"c"]
    lib.ck_packet_ring_release_frames(ring.state, 2, 2**64 - 1)
    assert ring.all() == [b"d"]


@pytest.mark.parametrize(("epoch", "count"), [(0, 1), (1, 2), (1, 2**24 + 1), (2, 1), (2**40 + 1, 1), (2**64 - 1, 1)])
def test_release_frames_beyond_newest_frame_releases_nothing(
    make_ring: Callable[..., Ring], epoch: int, count: int
) -> None:
    ring = make_ring()
    lib.ck_packet_ring_plug(ring.state)
    ring.put(b"first")
    lib.ck_packet_ring_release_frames(ring.state, epoch, count)
    assert ring.all() == []
    lib.ck_packet_ring_release(ring.state, lib.ck_packet_ring_close_epoch(ring.state))
    ring.put(b"second")
    assert ring.all() == [b"first"]


def test_feed_full_socket_loses_records_but_no_frames(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring()
    lib.ck_packet_ring_plug(ring.state)
    reading, writing = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    writing.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # the kernel's minimum; the socket itself would block
    reading.setblocking(False)
    lib.ck_packet_ring_set_feed(ring.ring, writing.detach())
    with reading:
        assert all(ring.put(b"frame") for _ in range(100))
        assert 0 < len(records(reading)) < 100
        ring.put(b"frame")
        assert [record.number for record in records(reading)] == [101]


def test_feed_replaced_or_closed_gets_no_further_records(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring()
    lib.ck_packet_ring_close_epoch(ring.state)
    ring.open_feed().close()
    ring.put(b"lost")
    with ring.open_feed() as first, ring.open_feed() as second:
        lib.ck_packet_ring_forward_input(ring.ring, 7, 0, b"request", 7)
        ring.put(b"response")
        lib.ck_packet_ring_set_feed(ring.ring, -1)
        ring.put(b"unforwarded")
        assert records(second) == [
            FeedRecord(RecordKind.INPUT, 7, 2, 0, b"request"),
            FeedRecord(RecordKind.OUTPUT, INTERFACE, 2, 2, b"response"),
        ]
        assert first.recv(1) == second.recv(1) == b""


def test_ten_buffered_epochs_are_released_in_batches(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring()
    lib.ck_packet_ring_plug(ring.state)
    for epoch in range(1, 11):
        for i in range(epoch):
            ring.put(f"{epoch} {i}".encode())
        assert lib.ck_packet_ring_close_epoch(ring.state) == epoch
    assert ring.take() is None
    for first, last in ((1, 1), (2, 5), (6, 6), (7, 10)):
        lib.ck_packet_ring_release(ring.state, last)
        assert ring.all() == [f"{epoch} {i}".encode() for epoch in range(first, last + 1) for i in range(epoch)]


def test_first_frame_of_each_epoch_signals_pending_fd(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring()
    ring.put(b"unbuffered")
    assert not ring.waits()
    lib.ck_packet_ring_plug(ring.state)
    for _ in range(3):
        ring.put(b"first")
        assert ring.waits()
        ring.put(b"second")
        assert not ring.waits()
        lib.ck_packet_ring_close_epoch(ring.state)


def test_empty_ring_reuses_its_start(make_ring: Callable[..., Ring]) -> None:
    ring = make_ring(1 << 30)
    places = set()
    for _ in range(100):
        places.add(lib.ck_packet_ring_reserve(ring.ring))
        ring.put(b"frame")
        assert ring.all() == [b"frame"]
    assert len(places) == 1


@pytest.mark.slow
@pytest.mark.parametrize("sanitizer", ["thread", "address,undefined"])
def test_concurrent_threads_pass_sanitizers(sanitizer: str, tmp_path: Path) -> None:
    """tests/support/stress/packet_ring_stress.c checks order, content and release of each frame."""
    root = ROOT
    program, ring = tmp_path / "threads", root / "checkpointd" / "native" / "csrc"
    compiler = ["gcc", "-O1", "-g", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-pthread", f"-fsanitize={sanitizer}"]
    sources = [str(root / "tests/support/stress/packet_ring_stress.c"), str(ring / "packet_ring.c")]
    subprocess.run([*compiler, f"-I{ring}", *sources, "-o", program], check=True)
    ended = subprocess.run([program], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stdout + ended.stderr


def line(*, waits: int, columns: int) -> str:
    """Return one CPU's line of /proc/net/softnet_stat. Linux 6.1 has 13 columns, later versions more."""
    values = [0x010E7714, 0xB29, 0x18, *[0] * 8, waits, 1, waits, 0]
    return " ".join(f"{value:08x}" for value in values[:columns]) + "\n"


@pytest.mark.parametrize(("columns", "seen"), [(11, 0), (13, 0x3E7), (15, 0x3E7)])
def test_softnet_longest_parses_softnet_stat(columns: int, seen: int, tmp_path: Path) -> None:
    lines = [line(waits=waits, columns=columns) for waits in (0, 3, 0x3E7, 0x20)]
    path = tmp_path / "softnet_stat"
    path.write_text("".join(lines))
    with path.open() as file:
        assert lib.ck_softnet_longest(file.fileno()) == seen
        assert lib.ck_softnet_longest(file.fileno()) == seen  # from the start again
    assert lib.ck_softnet_longest(-1) == 0


def test_quiet_time_is_the_age_of_the_newest_frame_of_the_open_epoch() -> None:
    ring = Ring(ROOMY)
    ring.put(b"not buffered")
    assert lib.ck_packet_ring_quiet_ns(ring.state) == -1
    lib.ck_packet_ring_plug(ring.state)
    ring.put(b"first")
    before = time.monotonic_ns()
    ring.put(b"newest")
    assert 0 <= lib.ck_packet_ring_quiet_ns(ring.state) <= time.monotonic_ns() - before
    lib.ck_packet_ring_close_epoch(ring.state)
    assert lib.ck_packet_ring_quiet_ns(ring.state) == -1


def test_waits_of_released_frames_are_added_up() -> None:
    ring, start = Ring(ROOMY), time.monotonic_ns()
    for _ in range(100):
        ring.put(b"frame")
    put = time.monotonic_ns()
    ring.peek()
    shortest_us = (time.monotonic_ns() - put) // 1000
    ring.all()
    assert 100 * shortest_us < ring.state.waited_us <= 100 * (time.monotonic_ns() - start) // 1000
