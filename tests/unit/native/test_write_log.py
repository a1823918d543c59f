"""The write log (csrc/write_log.h): the assignment of writes to epochs, and region tracking after an overflow."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from checkpointd.native.library import lib
from checkpointd.native.write_log import REGION_BYTES, SyncedEpoch, WriteLog, WriteLogOverflowError, format_memory
from checkpointd.util import syscalls
from checkpointd.util.errors import NativeError
from tests.support import ROOT
from tests.support.fakes.disks import Writer, listed, records
from tests.support.harness.processes import TIMEOUT, until

DISKS = (8 << 20, 3 << 20)  # bytes
RING = 2 << 20  # bytes


class KillableWriter(Writer):
    """A writer whose death can be simulated."""

    def die_busy(self) -> None:
        """Leave the log in the state of a writer that was killed during a write."""
        self.state.busy += 1

    def replace_writer(self) -> None:
        """Become the next writer."""
        lib.ck_write_log_replace_writer(self._write_log)


@pytest.fixture
def sides() -> Iterator[tuple[KillableWriter, WriteLog, int]]:
    fd, wanted = syscalls.memfd_create("recorder"), os.eventfd(0, os.EFD_NONBLOCK)
    format_memory(fd, DISKS, RING)
    writer, engine = KillableWriter(fd, wanted), WriteLog(fd)
    engine.start()
    yield writer, engine, wanted
    engine.close()
    os.close(fd)
    os.close(wanted)


def test_write_belongs_to_open_epoch(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, _ = sides
    writer.write(0, 4096, b"one" * 512)
    first = engine.close_epoch()
    writer.write(1, 0, 8192)
    pieces, mark = engine.take(first)
    assert records(pieces) == [(0, 4096, b"one" * 512)]
    engine.reclaim(mark)
    assert records(engine.take(engine.close_epoch())[0]) == [(1, 0, 8192)]


def test_repeated_writes_in_one_epoch_keep_only_last(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, _ = sides
    for turn in range(1000):
        writer.write(0, 0, turn.to_bytes(2, "little") * 2048)
    assert records(engine.take(engine.close_epoch())[0]) == [(0, 0, (999).to_bytes(2, "little") * 2048)]


def test_overlapping_writes_keep_only_last_data(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, _ = sides
    written = [(0, 0, b"a" * 4096), (0, 0, b"b" * 8192), (0, 0, b"c" * 4096)]
    for write in written:
        writer.write(*write)
    assert records(engine.take(engine.close_epoch())[0]) == [(0, 4096, b"b" * 4096), written[2]]


def test_overflow_requests_checkpoint_and_keeps_regions(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, wanted = sides
    before = engine.close_epoch()
    with pytest.raises(BlockingIOError):
        os.eventfd_read(wanted)
    for at in range(0, 8 << 20, 512 << 10):
        writer.write(0, at, b"x" * (512 << 10))
    assert os.eventfd_read(wanted) == 1
    assert engine.lost
    with pytest.raises(WriteLogOverflowError):
        engine.take(engine.close_epoch())
    assert listed(engine.written_after(0, before)) == list(range(8))
    assert listed(engine.written_after(1, before)) == []
    engine.start()
    writer.write(1, 2 << 20, b"y" * 512)
    assert records(engine.take(engine.close_epoch())[0]) == [(1, 2 << 20, b"y" * 512)]


@pytest.mark.parametrize("end", ["reclaimed", "ended", "expired", "stopped"])
def test_full_ring_blocks_the_writer_only_during_the_lease(
    sides: tuple[KillableWriter, WriteLog, int], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    writer, engine, _ = sides
    engine.renew_backpressure()
    with ThreadPoolExecutor() as pool:
        write = pool.submit(writer.write, 0, 0, b"x" * RING)
        until(lambda: engine.waiting, "backpressure")
        if end == "reclaimed":
            engine.reclaim(engine.take(engine.close_epoch())[1])
        elif end == "ended":
            engine.end_backpressure()
        elif end == "expired":
            monkeypatch.setattr("checkpointd.native.write_log.LEASE_TIMEOUT", 0.01)
            engine.renew_backpressure()
        else:
            engine.stop()
        write.result(TIMEOUT)
    assert engine.lost == (end in ("ended", "expired"))


def test_restart_within_epoch_keeps_later_writes(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, wanted = sides
    for _ in range(2):
        for at in range(0, 3 << 19, 512 << 10):
            writer.write(0, at, b"x" * (512 << 10))
        assert os.eventfd_read(wanted) == 1
        engine.start()
    writer.write(0, 0, b"y" * (512 << 10))
    assert records(engine.take(engine.close_epoch())[0]) == [(0, 0, b"y" * (512 << 10))]


@pytest.mark.expiring("native.write_log.WRITER_TIMEOUT", after=0.05)
def test_writer_killed_during_write_can_be_replaced(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, _ = sides
    writer.write(0, 0, b"a" * 4096)
    writer.die_busy()
    with pytest.raises(NativeError, match="is stalled in a write"):
        engine.take(engine.close_epoch())
    writer.replace_writer()
    assert records(engine.take(engine.close_epoch())[0]) == [(0, 0, b"a" * 4096)]
    writer.write(0, 0, b"b" * 4096)
    assert records(engine.take(engine.close_epoch())[0]) == [(0, 0, b"b" * 4096)]


def test_records_wrap_around_ring(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    writer, engine, _ = sides
    for turn in range(100):
        written = [(turn % 2, each * 4096, bytes([turn]) * (each * 1000 + 1)) for each in range(30)]
        for write in written:
            writer.write(*write)
        pieces, mark = engine.take(engine.close_epoch())
        assert records(pieces) == written
        engine.reclaim(mark)
    assert not engine.lost


def test_synced_epoch_is_stored_in_shared_memory(sides: tuple[KillableWriter, WriteLog, int]) -> None:
    _, engine, _ = sides
    assert engine.synced is None
    assert listed(engine.written_after(1, 0)) == [0, 1, 2]
    closed = engine.close_epoch()
    engine.synced = SyncedEpoch(b"0123456789abcdef", 77, closed)
    assert engine.synced == SyncedEpoch(b"0123456789abcdef", 77, closed)
    assert REGION_BYTES == 1 << 20


CUTS = "200"  # each planted bug is found within about 50
# Compiler flags, and a substitution in write_log.c.
PLANTED = {
    "sound": ((), ("", "")),
    "answered before the epoch's number is read": (("-DANSWER_FIRST",), ("", "")),
    "a rewritten block keeps its first data": ((), ("memcpy(there + 1, data, write->bytes);", "(void)there;")),
    "taken while a write is being recorded": ((), ("while (busy % 2 && ", "while (false && ")),
}


@pytest.mark.slow
@pytest.mark.parametrize("planted", PLANTED)
def test_stress_log_has_every_completed_write_at_each_checkpoint(tmp_path: Path, planted: str) -> None:
    """tests/support/stress/write_log_stress.c runs a guest, an engine, and a writer that is killed and stopped."""
    root = ROOT
    program, csrc = tmp_path / "sides", root / "checkpointd" / "native" / "csrc"
    flags, (sound, wrong) = PLANTED[planted]
    recorder = (csrc / "write_log.c").read_text()
    assert sound in recorder
    (tmp_path / "write_log.c").write_text(recorder.replace(sound, wrong) if sound else recorder)
    compiler = ["gcc", "-O2", "-g", "-std=gnu11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-pthread", *flags]
    source = str(root / "tests/support/stress/write_log_stress.c")
    subprocess.run([*compiler, f"-I{tmp_path}", f"-I{csrc}", source, "-o", program], check=True)
    ended = subprocess.run([program, "1", CUTS], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (planted != "sound", ""), ended.stdout + ended.stderr
