"""The scrub reports each mismatch that no write explains, and resyncs only what the secondary cannot read."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from unittest.mock import Mock

import pytest

from checkpointd.daemon.status import ScrubStatus
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.io_stall import Stall
from checkpointd.devices.block.regions import RegionSet
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk import scrub
from checkpointd.primary.disk.scrub import INTERVAL, RECHECK_DELAY, DurableEpoch, Region, Scrub
from checkpointd.primary.machine.pacer import MAX_DELAY_NS
from tests.support.fakes.disks import FakeComparison, FakeDisks

KEY = DigestKey(bytes(32))
BLOCK = 4096
SIZES = (10 * REGION_BYTES, REGION_BYTES)
PASS = 4  # polls after which every region has been compared
CONFIRMED = RECHECK_DELAY + 3 * PASS  # s after which a mismatch is confirmed
SETTLES = RECHECK_DELAY / 2  # s; the longest delay of a write to the guest's disk


class Hosts:
    """A guest's disks, the secondary's volumes, and the scrub."""

    def __init__(self) -> None:
        self.guest = FakeDisks(SIZES)
        self.guest.write_log.start()
        self.peer = [bytearray(size) for size in SIZES]
        self.comparison = FakeComparison(self.guest, KEY)
        self.scrub = Scrub(self.guest, self.comparison)
        self.resynced: list[Region] = []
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
        """Advance the time, and return the regions that have diverged."""
        found: list[Region] = []
        until = self.now + seconds
        while self.now < until:
            self.now += INTERVAL
            found += self.poll_once()
            self.comparison.answer(self.peer, self.epoch)
            self.comparison.read_some()
        return found + self.poll_once()

    def poll_once(self) -> list[Region]:
        found = self.scrub.poll(self.synced, self.now, output_waiting=False)
        self.resynced += found.unreadable
        return found.diverged

    @property
    def status(self) -> ScrubStatus:
        return replace(self.scrub.status(), compared=0)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    made = Hosts()
    yield made
    made.guest.close()


@pytest.mark.parametrize("stable", [False, True])
@pytest.mark.parametrize("local", [False, True])
def test_change_without_a_write_is_divergence_and_is_not_resynced(hosts: Hosts, local: bool, stable: bool) -> None:
    hosts.guest.stable_writes = stable
    hosts.write(0, 7 * REGION_BYTES, b"x" * BLOCK)
    hosts.sync()
    assert hosts.poll(0 if stable else PASS) == []
    (hosts.guest.content if local else hosts.peer)[0][7 * REGION_BYTES + 5] ^= 1
    assert hosts.poll(CONFIRMED) == [(0, 7)]
    assert hosts.resynced == []


@pytest.mark.parametrize("earlier_boot", [False, True])
def test_buffer_changed_during_write_is_only_reported(hosts: Hosts, earlier_boot: bool) -> None:
    hosts.guest.stable_writes = False
    if not earlier_boot:
        hosts.poll(PASS)
        hosts.write(0, 7 * REGION_BYTES, b"x" * BLOCK)
    hosts.peer[0][7 * REGION_BYTES] ^= 0xFF
    hosts.sync()
    assert hosts.poll(3 * CONFIRMED) == hosts.resynced == []
    assert hosts.status == ScrubStatus(differing=1)
    hosts.write(0, 7 * REGION_BYTES, b"y" * BLOCK)
    hosts.sync()
    assert hosts.poll(CONFIRMED) == []
    assert hosts.status == ScrubStatus()


def test_write_to_stalled_storage_is_no_divergence(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts.write(0, 0, b"x" * BLOCK, late=True)
    hosts.sync()
    hosts.poll(PASS)
    monkeypatch.setattr(hosts.guest, "stall", lambda: Stall("volume", io_stall.LIMIT))
    assert hosts.poll(CONFIRMED) == []


def test_slow_comparison_does_not_shorten_the_recheck_delay(hosts: Hosts) -> None:
    hosts.poll_once()
    hosts.now += RECHECK_DELAY
    hosts.guest.content[0][0] = 1  # a write that is not logged yet
    assert hosts.poll(SETTLES) == []


def test_region_that_the_secondary_cannot_read_is_resynced_once(hosts: Hosts) -> None:
    hosts.comparison.unreadable = {(0, 3)}
    assert hosts.poll(3 * CONFIRMED) == []
    assert (hosts.resynced, hosts.status) == ([(0, 3)], ScrubStatus(repaired=1, unreadable=1))
    hosts.comparison.unreadable = set()
    hosts.poll(PASS)
    assert hosts.status == ScrubStatus(repaired=1)


def test_single_read_error_on_a_differing_region_causes_no_resync(hosts: Hosts) -> None:
    hosts.guest.content[0][0] = 1
    hosts.poll(PASS)
    hosts.comparison.unreadable = {(0, 0)}
    hosts.poll(RECHECK_DELAY)
    hosts.comparison.unreadable = set()
    assert (hosts.poll(2 * CONFIRMED), hosts.resynced) == ([(0, 0)], [])


def test_unconfirmed_mismatch_defers_the_resync_of_other_regions(hosts: Hosts) -> None:
    hosts.comparison.unreadable = {(0, 0)}
    hosts.poll(PASS)
    hosts.guest.content[1][0] = 1
    assert (hosts.poll(CONFIRMED), hosts.resynced) == ([(1, 0)], [])


def test_region_that_the_primary_cannot_read_is_only_reported(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts.comparison.unreadable = {(0, 3)}
    monkeypatch.setattr(hosts.guest, "read", Mock(side_effect=OSError(5, "Input/output error")))
    assert hosts.poll(CONFIRMED) == hosts.resynced == []
    assert hosts.status == ScrubStatus(unreadable=11)


def finds_mismatch(hosts: Hosts, seed: int) -> bool:
    """Simulate an hour of writes, some of which reach the disk late. Stop at the first mismatch."""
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
        if hosts.poll():
            return True
    return False


@pytest.mark.slow
def test_concurrent_writes_cause_no_mismatch(hosts: Hosts) -> None:
    assert not finds_mismatch(hosts, 1)
    assert hosts.scrub.status().compared


def test_delayed_write_causes_mismatch_without_recheck(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug, which shows that the previous test can fail."""
    monkeypatch.setattr(scrub, "RECHECK_DELAY", 0.0)
    assert finds_mismatch(hosts, 1)


@pytest.mark.parametrize("epochs_per_s", [1, 3, 100])
@pytest.mark.parametrize("waiting", [False, True])
def test_rate_is_independent_of_epochs_and_output_only_delays(hosts: Hosts, epochs_per_s: int, waiting: bool) -> None:
    comparer = Mock(compare=Mock(side_effect=lambda _disk, _first, _count, done: done([])))
    comparer.find_holes = lambda disk, first, callback: callback(RegionSet(disk, first, b""))
    paced = Scrub(hosts.guest, comparer)
    for epoch in range(20 * epochs_per_s + 1):
        hosts.sync()
        paced.poll(hosts.synced, epoch / epochs_per_s, output_waiting=waiting)
    assert comparer.compare.call_count == 1 + (20 - waiting * MAX_DELAY_NS / 1e9) / INTERVAL
