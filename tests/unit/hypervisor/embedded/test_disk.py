"""The guest's disk driver: requests in RAM, loading at boot, and the disk that replay computes."""

from __future__ import annotations

import random
import struct
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded.lib import lib
from checkpointd.util.errors import StateError
from deploy.demos.replay import disk_step, replay
from tests.support.fakes.bare_guest import Guest, entry, write_log

BLOCK, SLOTS = lib.DISK_BLOCK, lib.DISK_SLOTS
DATAGRAM, READ, DONE = lib.STEP_DATAGRAM, lib.STEP_DISK_READ, lib.STEP_DISK_DONE


def slot(number: int) -> bytes:
    return struct.pack("<I", number)


def boot(disk: dict[int, bytes], blocks: int, program: str = "kv", nr_pfns: int = 64) -> Guest:
    """Boot a guest from this disk content."""
    guest = Guest(program, nr_pfns, blocks)
    for block, data in sorted(disk.items()):
        guest.step(READ, struct.pack("<Q", block) + data)
        assert guest.result.end == lib.END_NONE
    guest.step(READ, struct.pack("<Q", blocks))
    return guest


def test_save_is_answered_after_write_completes() -> None:
    guest = boot({}, 16)
    guest.ask("a 1 set k v")
    assert guest.ask("a 2 save k") == ""
    (write,) = guest.memory.in_flight()
    assert b"k\0" in write[1]
    assert guest.ask("a 2 save k") == ""  # a retry while the write is in flight
    guest.ask("b 1 set k w")
    answer = guest.step(DONE, slot(0))
    assert answer == "a 2 6 ok 1 v"  # the saved value, not the current one
    assert guest.ask("a 2 save k") == answer
    assert guest.memory.in_flight() == []
    guest.ask("a 3 save k")
    guest.ask("a 4 ping")  # the client moves on to another request
    assert guest.step(DONE, slot(0)) == ""
    guest.memory.close()


def test_save_without_free_slot_is_dropped() -> None:
    guest = boot({}, 16)
    for client in range(SLOTS):
        guest.ask(f"c{client} 1 save k")
    assert len(guest.memory.in_flight()) == SLOTS
    assert guest.ask("late 1 save k") == ""
    assert guest.step(DONE, slot(3)).startswith("c3 1 ")
    assert guest.ask("late 1 save k") == ""
    assert guest.step(DONE, slot(3)).startswith("late 1 ")
    guest.memory.close()


def test_save_without_disk_fails() -> None:
    guest = Guest()
    assert guest.ask("a 1 save k") == "a 1 1 err no disk"
    guest.memory.close()


@pytest.mark.parametrize("seed", range(20))
def test_saved_values_survive_every_boot(seed: int) -> None:
    """The store is nearly full, so that keys spill into other pages."""
    rng = random.Random(seed)
    disk: dict[int, bytes] = {}
    saved: dict[str, int] = {}  # the version of each key that is certainly on the disk
    for boot_number in range(6):
        guest = boot(disk, 8, nr_pfns=rng.choice([64, 100]))
        for key, version in saved.items():
            assert int(guest.ask(f"{key} 1 get {key}").split()[4]) >= version
        for turn in range(1, 120):
            key = f"k{rng.randrange(150)}"
            if "err full" in guest.ask(f"w{boot_number} {2 * turn} incr {key}") or rng.random() < 0.6:
                continue
            guest.ask(f"w{boot_number} {2 * turn + 1} save {key}")
            ((block, data),) = guest.memory.in_flight()
            if rng.random() < 0.03:  # power failure: the write may or may not be on the disk
                disk.update({block: data} if rng.random() < 0.5 else {})
                break
            disk[block] = data
            saved[key] = int(guest.step(DONE, slot(0)).split()[4])
        guest.memory.close()
    assert len(saved) > 20


@pytest.mark.parametrize("program", ["kv", "disk:16"])
def test_guest_crashes_on_foreign_disk_content(program: str) -> None:
    guest = Guest(program, disk_blocks=16)
    guest.step(READ, struct.pack("<Q", 3) + b"\xff" * BLOCK)
    assert guest.result.end == lib.END_CRASH
    guest.memory.close()


def test_disk_program_covers_disk_and_accepts_torn_blocks() -> None:
    guest = boot({}, 64, "disk:16")
    disk: dict[int, bytes] = {}
    for _ in range(200):
        assert lib.guest_ticks(guest.machine, 3) == 0
        for number, (block, data) in enumerate(guest.memory.in_flight()):
            disk[block] = disk.get(block, bytes(BLOCK))[:512] + data[512:]  # as a power cut may leave it
            guest.step(DONE, slot(number))
    assert sorted(disk) == list(range(0, 64, 4))
    guest.memory.close()
    boot(disk, 64, "disk:16").memory.close()


def test_replay_computes_disk_content(tmp_path: Path) -> None:
    # A key without a value, saved by request 7 in step 70 of an earlier boot.
    saved = b"k0".ljust(240, b"\0") + struct.pack("<QQ", 7, 70)
    before = struct.pack("<Q", 1) + saved + bytes(BLOCK - 256)
    inputs = [
        (READ, before),
        (READ, struct.pack("<Q", 16)),
        (DATAGRAM, b"a 1 set k v"),
        (DATAGRAM, b"a 2 save k"),
        (DATAGRAM, b"a 3 ping"),
        (DONE, slot(0)),
    ]
    log = write_log(tmp_path / "log", [entry(n, *each) for n, each in enumerate(inputs, 1)], disk_blocks=16)
    volume = tmp_path / "volume"
    with replay([log], 5) as memory:
        ((block, data),) = memory.in_flight()
    old = before[8:].rjust(2 * BLOCK, b"\0").ljust(16 * BLOCK, b"\0")
    new = old[: block * BLOCK] + data + old[(block + 1) * BLOCK :]
    wrong = new.replace(b"k\0", b"K\0")
    cases: list[tuple[bytes, int, list[int]]] = [
        (old, 3, []),
        (old, 5, []),  # in flight: it may be there or not
        (new, 5, []),
        (wrong, 5, [block]),
        (new, 3, [block]),
        (old, 6, [block]),
        (new, 6, []),
        (wrong, 6, [block]),
        (bytes(16 * BLOCK), 3, [1]),
    ]
    for content, until, different in cases:
        volume.write_bytes(content)
        with replay([log], until) as memory:
            assert memory.diff_disk(volume) == different, until
    for content, step in ((old, 2), (new, 4)):  # after the boot; the save
        volume.write_bytes(content)
        assert disk_step([log], volume) == step
    volume.write_bytes(b"")
    with replay([log]) as memory, pytest.raises(StateError, match="has 0 bytes"):
        memory.diff_disk(volume)
