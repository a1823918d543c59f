"""Measures the CPU time of the NBD server that logs a guest's writes to its mirrored disk (csrc/nbd_server.h).

One process acts as the kernel's NBD driver, which sends a write's header and then its data. The CPU time of both ends
counts, including wakeups. The baseline is an echo server that receives the same bytes and discards them.
"""

from __future__ import annotations

import mmap
import os
import random
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from checkpointd.devices.block.capture.nbd_server import fork_server
from checkpointd.devices.block.nbd_device import MARGIN
from checkpointd.native.library import ffi, lib
from checkpointd.native.write_log import WriteLog, format_memory
from checkpointd.util import syscalls
from tests.bench.lib import lib as bench
from tests.bench.results import Goal, Measurement, Spread, compare, interleave
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

if TYPE_CHECKING:
    from checkpointd._native import CData

TEXT = "the CPU time needed to log a guest's disk writes"

SIZES = {Size.SMALL: (20, 2), Size.FULL: (400, 40)}  # (writes in a round, rounds)
GOALS = {4 << 10: Goal(25.0), 64 << 10: Goal(40.0)}  # µs, by bytes of a write
DISK, RING = 1 << 30, 64 << 20  # bytes
TIMEOUT = 10**9  # ns; the ring is never full here


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    writes, rounds = SIZES[size]
    for bytes_each, goal in GOALS.items():
        with _nbd_server() as (server, recorder), _echo(bytes_each) as echo:
            ways = {
                "server": partial(_cost, server, writes, bytes_each),
                "echo": partial(_cost, echo, writes, bytes_each),
            }
            taken = interleave(ways, rounds, between=partial(_settle, recorder))
        what = f"a write of {bytes_each >> 10} KiB"
        yield Measurement(what, "µs", Spread.of(taken["server"]), goal=goal)
        yield compare(f"{what}, to an echo", "µs", taken["server"], "an echo", taken["echo"])
        with _memory() as (writer, recorder), mmap.mmap(-1, RING) as plain:
            for _ in range(3):  # one pass over the ring, so that the kernel has mapped all pages
                _put(writer, RING // 2 // bytes_each, bytes_each)
                _settle(recorder)
            plain.write(bytes(RING))
            ways = {"put": partial(_put, writer, writes, bytes_each), "copy": partial(_copy, plain, writes, bytes_each)}
            taken = interleave(ways, rounds, between=partial(_settle, recorder))
        yield compare(f"recording {bytes_each >> 10} KiB alone", "µs", taken["put"], "a copy", taken["copy"])


def _cost(server: tuple[socket.socket, int], writes: int, size: int) -> float:
    """Return the microseconds of CPU time of both ends for one write."""
    end, pid = server
    started = _used(pid) + time.process_time_ns()
    assert bench.bench_write(end.fileno(), writes, size, MARGIN, DISK) == 0
    return (_used(pid) + time.process_time_ns() - started) / writes / 1000


def _put(writer: CData, writes: int, size: int) -> float:
    """Return the microseconds that the write log takes for one write."""
    data = random.randbytes(size)
    offsets = [random.randrange(DISK // size) * size for _ in range(writes)]
    started = time.process_time_ns()
    for offset in offsets:
        lib.ck_write_log_put(writer, 0, offset, size, data, TIMEOUT)
    return (time.process_time_ns() - started) / writes / 1000


def _copy(plain: mmap.mmap, writes: int, size: int) -> float:
    """Return the microseconds that a plain copy of the same size takes, into memory as large as the ring."""
    data = random.randbytes(size)
    first = random.randrange(RING // size)
    started = time.process_time_ns()
    for number in range(first, first + writes):
        plain.seek(number * size % RING)
        plain.write(data)
    return (time.process_time_ns() - started) / writes / 1000


def _settle(recorder: WriteLog) -> None:
    """Take all records, and free the ring."""
    _, mark = recorder.take(recorder.close_epoch())
    recorder.reclaim(mark)


def _used(pid: int) -> int:
    """Return the CPU time of a process in nanoseconds."""
    return time.clock_gettime_ns(~pid << 3 | 2)  # clock_getcpuclockid(3)


@contextmanager
def _memory() -> Iterator[tuple[CData, WriteLog]]:
    """Create a write log for one disk. Yields the writer's end and the engine's."""
    memory = syscalls.memfd_create("recorder")
    format_memory(memory, [DISK], RING)
    out = ffi.new("struct ck_write_log **")
    assert lib.ck_write_log_map(memory, -1, out) == 0
    recorder = WriteLog(memory)
    os.close(memory)
    recorder.start()
    try:
        yield out[0], recorder
    finally:
        recorder.close()
        lib.ck_write_log_free(out[0])


@contextmanager
def _nbd_server() -> Iterator[tuple[tuple[socket.socket, int], WriteLog]]:
    """Start an NBD server for one disk. Yields the kernel's socket with the server's pid, and the write log."""
    kernels, servers = socket.socketpair()
    parent, child = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernels, servers, parent, child, _memory() as (writer, recorder):
        pid = fork_server(writer, child, [])
        socket.send_fds(parent, [b"\0"], [servers.fileno()])
        try:
            yield (kernels, pid), recorder
        finally:
            _end(pid)


@contextmanager
def _echo(size: int) -> Iterator[tuple[socket.socket, int]]:
    """Start a process that answers each write and keeps nothing."""
    theirs, ours = socket.socketpair()
    with theirs, ours:
        pid = os.fork()
        if pid == 0:
            bench.bench_echo(ours.fileno(), size)
            os._exit(0)
        try:
            yield theirs, pid
        finally:
            _end(pid)


def _end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
