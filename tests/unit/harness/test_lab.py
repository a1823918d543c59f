"""The parts of the lab that need no Xen host: the guest's workload, the fence server, and process records."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.lab import emulator, fence
from tests.support.lab.detached import Process, Record
from tests.support.lab.guests import ticks
from tests.support.lab.machine import Machine
from tests.support.lab.paths import GUEST_FILES, LabError, Place, digest

WAIT_LIMIT = 30.0  # s


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place.open(tmp_path)


@pytest.fixture
def victim() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def test_process_with_reused_pid_is_not_killed(victim: subprocess.Popen[bytes]) -> None:
    process = Process.of(victim.pid)
    other = Process(victim.pid, process.start_time + 1)
    assert not other.alive()
    other.kill()
    assert process.alive(), "a process with a reused PID must survive"
    process.kill()
    assert not process.alive()
    process.kill()  # idempotent


def test_record_of_a_dead_process_reads_as_none(place: Place, victim: subprocess.Popen[bytes]) -> None:
    Record("a", Process.of(victim.pid), {"suite": "bookworm"}).write(place.run)
    record = Record.read(place.run, "a")
    assert record is not None
    assert Machine(place, "a").record == record
    record.process.kill()
    assert Record.read(place.run, "a") is None
    assert Record.last(place.run, "a") == record
    with pytest.raises(LabError, match="host a is off"):
        Machine(place, "a").ssh("true")


@pytest.mark.parametrize("name", ["a", "198.18.0.1"])
def test_fence_responds_after_the_host_is_off(place: Place, victim: subprocess.Popen[bytes], name: str) -> None:
    process = Process.of(victim.pid)
    Record("a", process, {}).write(place.run)
    assert fence.handle(place.run, f"pull-plug {name}\n") == f"off {name}\n"
    assert not process.alive()
    assert fence.handle(place.run, "pull-plug b\n") == "off b\n", "a host that is already off counts as fenced"


@pytest.mark.parametrize("line", ["\n", "pull-plug d\n", "pull-plug\n", "push a\n"])
def test_fence_rejects_malformed_requests(place: Place, victim: subprocess.Popen[bytes], line: str) -> None:
    Record("a", Process.of(victim.pid), {}).write(place.run)
    assert fence.handle(place.run, line).startswith("usage")
    assert victim.poll() is None


def test_digest_depends_on_names_contents_and_extra_strings(tmp_path: Path) -> None:
    (tmp_path / "one").write_text("1")
    first = digest([tmp_path], "word")
    assert digest([tmp_path], "word") == first
    assert digest([tmp_path], "other") != first
    (tmp_path / "one").write_text("2")
    second = digest([tmp_path], "word")
    (tmp_path / "one").rename(tmp_path / "two")
    assert len({first, second, digest([tmp_path], "word")}) == 3


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The guest's workload, which runs on any Linux. Linked dynamically, because a static libc may be missing."""
    path = tmp_path_factory.mktemp("work") / "work"
    warnings = ["-Wall", "-Wextra", "-Werror"]
    source = str(GUEST_FILES / "work.c")
    subprocess.run(["gcc", "-O2", *warnings, "-pthread", "-o", str(path), source], check=True)
    return path


@pytest.mark.slow
def test_workload_prints_parsable_ticks(work: Path) -> None:
    with subprocess.Popen([work], stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True) as process:
        assert process.stdout is not None
        try:
            lines = [process.stdout.readline() for _ in range(3)]
        finally:
            process.kill()
    assert lines[0].startswith("work: ")
    first, second = ticks("\r\n".join(lines))
    assert (first.number, second.number) == (1, 2)
    assert first.ok
    assert second.ok
    assert second.uptime > first.uptime
    assert second.ops > 0
    assert second.mem_kb > 0


def test_workload_detects_a_corrupted_page(work: Path) -> None:
    """The test overwrites part of the working set through /proc, and the next tick must report it."""
    with subprocess.Popen([work], stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True) as process:
        assert process.stdout is not None
        try:
            while not ticks(process.stdout.readline()):
                pass
            change_a_page(process.pid)
            lines: list[str] = []  # the pipe may still hold many older ticks
            while all(tick.ok for tick in ticks("".join(lines))) and len(lines) < 60:
                lines.append(process.stdout.readline())
        finally:
            process.kill()
    assert any(line.startswith("CORRUPT worker 0 page 5: its words sum up") for line in lines), lines
    assert not ticks("".join(lines))[-1].ok


def name_of(page: int) -> bytes:
    """Return word 0 of a page of worker 0 (mix() in work.c)."""
    word = (page + 0x9E3779B97F4A7C15) % 2**64
    word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    word = (word ^ word >> 27) * 0x94D049BB133111EB % 2**64
    return (word ^ word >> 31).to_bytes(8, "little")


def change_a_page(pid: int) -> None:
    """Overwrite a word of page 5, which is identified by its first word."""
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            if found := re.match(r"([0-9a-f]+)-([0-9a-f]+) rw-p 00000000 00:00 0 *$", line):
                begin, end = int(found[1], 16), int(found[2], 16)
                memory.seek(begin)
                content = memory.read(end - begin)
                for at in range(0, len(content), 4096):
                    if content[at : at + 8] == name_of(5):
                        memory.seek(begin + at + 2048)
                        memory.write(b"changed!")
                        return
    raise AssertionError("the working set was not found")


def test_make_disk_writes_unique_words(work: Path, tmp_path: Path) -> None:
    path = tmp_path / "disk"
    subprocess.run([work, "make-disk", path, "3"], check=True)
    content = path.read_bytes()
    assert len(content) == 3 * 4096
    assert len({content[at : at + 8] for at in range(0, len(content), 8)}) == 3 * 512, "all words must differ"


def test_emulator_is_patched_only_if_it_has_the_known_code_once() -> None:
    before, store = bytes.fromhex("410fb6f4 4489ab80330000"), bytes.fromhex("89b354efffff")
    after = bytes.fromhex("c7838433000000000000 48c78388330000ffffffff f605ba45b60002 0f856c010000 ba01000000 4889dfe8")
    call, clear, leave = map(bytes.fromhex, ("e876e11a00", "81a0641400007fffffff", "4883c408c3"))
    injection, ignne = before + store + after, call + clear + leave
    expected = before + emulator.NOP * len(store) + after + call + emulator.NOP * len(clear) + leave
    rex, prefix, jump = map(bytes.fromhex, ("80786400 0f85fbe5ffff", "4183e501", "0f84a5dfffff 80786800"))
    pause, no_pause = rex + prefix + jump, rex + emulator.NOP * len(prefix) + jump
    assert emulator.patch(store + clear + injection + ignne + pause) == store + clear + expected + no_pause
    for unknown in (injection, ignne, injection[1:] + ignne, injection * 2 + ignne, injection + ignne * 2):
        assert emulator.patch(unknown + pause) is None
