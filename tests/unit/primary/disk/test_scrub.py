"""The scrub finds and resyncs regions that a faulty disk has corrupted."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

import pytest

from checkpointd.daemon.status import ScrubStatus
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk import scrub
from checkpointd.primary.disk.scrub import INTERVAL, RECHECK_DELAY, DurableEpoch, Region, Scrub
from checkpointd.wire.messages import UNREADABLE, RegionsReply
from tests.support.fakes.disks import FakeComparison, FakeDisks

if TYPE_CHECKING:
    from collections.abc import Iterator

KEY = DigestKey(bytes(32))
BLOCK = 4096
SIZES = (10 * REGION_BYTES, REGION_BYTES)
PASS = 4  # polls after which every region has been compared
SETTLES = RECHECK_DELAY / 2  # s; the longest delay of a write to the guest's disk


class Hosts:
    """A guest's disks, the secondary's volumes, and the scrub."""

    def __init__(self) -> None:
        self.guest = FakeDisks(SIZES)
        self.guest.write_log.start()
        self.peer = [bytearray(size) for size in SIZES]
        self.comparison = FakeComparison(self.guest, KEY)
        self.scrub = Scrub(self.guest.write_log, self.comparison)
        self.now, self.epoch = 0.0, 0
        self.synced = DurableEpoch(0, 0)
        self.sync()

    def sync(self) -> None:
        """Make all writes durable on the secondary."""
        self.epoch += 1
        closed = self.guest.write_log.close_epoch()
        self.guest.write_log.start()
        self.synced = DurableEpoch(self.epoch, closed)

    def write(self, disk: int, at: int, data: bytes, *, late: bool = False) -> None:
        self.guest.write(disk, at, data, late=late)
        self.peer[disk][at : at + len(data)] = data

    def poll(self, seconds: float = INTERVAL) -> list[Region]:
        """Advance the time, and return the regions that need a resync."""
        found: list[Region] = []
        until = self.now + seconds
        while self.now < until:
            self.now += INTERVAL
            found += self.scrub.poll(self.synced, self.now)
            self.comparison.answer(self.peer, self.epoch)
            self.comparison.read_some()
        return found + self.scrub.poll(self.synced, self.now)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    made = Hosts()
    yield made
    made.guest.close()


def test_corruption_is_resynced_and_counts_as_damage_when_repeated(hosts: Hosts) -> None:
    assert hosts.poll(2 * RECHECK_DELAY) == []
    hosts.peer[0][7 * REGION_BYTES + 5] ^= 1
    assert hosts.poll(RECHECK_DELAY + 2 * PASS) == [(0, 7)]
    hosts.guest.write_log.mark(0, [7])
    hosts.sync()
    assert replace(hosts.scrub.status(), compared=0) == ScrubStatus(differences=1)
    # The region is resynced, and the secondary's disk corrupts it again.
    assert hosts.poll(2 * RECHECK_DELAY + PASS) == [(0, 7)]
    assert (hosts.scrub.differences, hosts.scrub.damaged) == (2, {(0, 7)})
    hosts.peer[0][7 * REGION_BYTES + 5] ^= 1
    assert hosts.poll(3 * RECHECK_DELAY) == []


def test_buffer_changed_during_write_is_no_damage(hosts: Hosts) -> None:
    """The two hosts then store different data, although nothing is faulty."""
    for sent in (1, 2, 3):
        hosts.write(0, 7 * REGION_BYTES, bytes([sent]) * BLOCK)
        hosts.peer[0][7 * REGION_BYTES] ^= 0xFF
        hosts.sync()
        assert hosts.poll(RECHECK_DELAY + 2 * PASS) == [(0, 7)]
        hosts.peer[0][7 * REGION_BYTES] ^= 0xFF
        hosts.guest.write_log.mark(0, [7])
        hosts.sync()
        assert hosts.poll(2 * RECHECK_DELAY) == []
        assert (hosts.scrub.differences, hosts.scrub.damaged) == (sent, set())


def test_unreadable_region_is_no_mismatch(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    digests = [KEY.digest(bytes(REGION_BYTES))] * 8
    digests[3] = UNREADABLE
    hosts.scrub.poll(hosts.synced, INTERVAL)
    read = hosts.guest.read

    def reads(disk: int, region: int) -> bytes:
        if region == 4:
            raise OSError(5, "it is broken")
        return read(disk, region)

    with monkeypatch.context() as broken:
        broken.setattr(hosts.guest, "read", reads)
        hosts.comparison.on_remote(RegionsReply(hosts.comparison.asked.pop().number, 1, b"".join(digests)), KEY)
        hosts.comparison.read_some()
    assert hosts.scrub.unreadable == {(0, 3), (0, 4)}
    assert hosts.poll(3 * RECHECK_DELAY) == []
    assert not hosts.scrub.unreadable


def differences(hosts: Hosts, seed: int) -> int:
    """Simulate an hour of writes, some of which reach the disk late. Return the number of mismatches."""
    chance, since = Random(seed), 0.0
    for _ in range(3600):
        if hosts.guest.late and hosts.now - since > SETTLES:
            hosts.guest.settle()
        if chance.random() < 0.2:
            disk = chance.randrange(2)
            if not hosts.guest.late:
                since = hosts.now
            at = chance.randrange(SIZES[disk] // BLOCK) * BLOCK
            hosts.write(disk, at, chance.randbytes(8) * (BLOCK // 8), late=chance.random() < 0.5)
        if chance.random() < 0.7:
            hosts.sync()
        hosts.poll()
    return hosts.scrub.differences


def test_concurrent_writes_cause_no_mismatch(hosts: Hosts) -> None:
    assert differences(hosts, 1) == 0
    assert hosts.scrub.compared


def test_delayed_write_causes_mismatch_without_recheck(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug, which shows that the previous test can fail."""
    monkeypatch.setattr(scrub, "RECHECK_DELAY", 0.0)
    assert differences(hosts, 1) > 0
