"""A protected guest's disks are compared with the standby's: what a broken disk changes is found, and sent again."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import pytest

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
TURN = 4  # looks after which each region was compared
SETTLES = RECHECK_DELAY / 2  # s; the longest time in which a write comes to the guest's disk


class Hosts:
    """A guest whose epochs are synced by its standby, and the engine's scrub."""

    def __init__(self) -> None:
        self.guest = FakeDisks(SIZES)
        self.guest.write_log.start()
        self.there = [bytearray(size) for size in SIZES]
        self.comparison = FakeComparison(self.guest, KEY)
        self.scrub = Scrub(self.guest.write_log, self.comparison)
        self.now, self.epoch = 0.0, 0
        self.synced = DurableEpoch(0, 0)
        self.sync()

    def sync(self) -> None:
        """Let the standby have all that was written."""
        self.epoch += 1
        closed = self.guest.write_log.close_epoch()
        self.guest.write_log.start()
        self.synced = DurableEpoch(self.epoch, closed)

    def write(self, disk: int, at: int, data: bytes, *, late: bool = False) -> None:
        self.guest.write(disk, at, data, late=late)
        self.there[disk][at : at + len(data)] = data

    def poll(self, seconds: float = INTERVAL) -> list[Region]:
        """Let so much time pass, and return the regions that were to be sent again."""
        found: list[Region] = []
        until = self.now + seconds
        while self.now < until:
            self.now += INTERVAL
            found += self.scrub.poll(self.synced, self.now)
            self.comparison.answer(self.there, self.epoch)
            self.comparison.read_some()
        return found + self.scrub.poll(self.synced, self.now)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    made = Hosts()
    yield made
    made.guest.close()


def test_what_a_broken_disk_has_changed_is_sent_again_and_the_second_time_it_is_an_alarm(hosts: Hosts) -> None:
    assert hosts.poll(2 * RECHECK_DELAY) == []
    hosts.there[0][7 * REGION_BYTES + 5] ^= 1
    assert hosts.poll(RECHECK_DELAY + 2 * TURN) == [(0, 7)]
    hosts.guest.write_log.mark(0, [7])
    hosts.sync()
    assert hosts.scrub.status() | {"compared": 0} == {"compared": 0, "differences": 1, "damaged": 0, "unreadable": 0}
    # It is sent again, and the disk there breaks it once more.
    assert hosts.poll(2 * RECHECK_DELAY + TURN) == [(0, 7)]
    assert (hosts.scrub.differences, hosts.scrub.damaged) == (2, {(0, 7)})
    hosts.there[0][7 * REGION_BYTES + 5] ^= 1
    assert hosts.poll(3 * RECHECK_DELAY) == []


def test_a_guest_that_changes_what_it_is_writing_is_no_alarm(hosts: Hosts) -> None:
    """The two hosts then get something else, and nothing is broken."""
    for sent in (1, 2, 3):
        hosts.write(0, 7 * REGION_BYTES, bytes([sent]) * BLOCK)
        hosts.there[0][7 * REGION_BYTES] ^= 0xFF
        hosts.sync()
        assert hosts.poll(RECHECK_DELAY + 2 * TURN) == [(0, 7)]
        hosts.there[0][7 * REGION_BYTES] ^= 0xFF
        hosts.guest.write_log.mark(0, [7])
        hosts.sync()
        assert hosts.poll(2 * RECHECK_DELAY) == []
        assert (hosts.scrub.differences, hosts.scrub.damaged) == (sent, set())


def test_a_region_that_cannot_be_read_is_no_difference(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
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
    """Let a guest write for an hour, of whose writes some come late to its disk. Returns how many regions differed."""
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


def test_a_guest_that_writes_is_no_alarm(hosts: Hosts) -> None:
    assert differences(hosts, 1) == 0
    assert hosts.scrub.compared


def test_a_write_on_its_way_to_the_disk_is_taken_for_a_difference_without_the_second_look(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A planted mistake, by which the test above is seen to find something."""
    monkeypatch.setattr(scrub, "RECHECK_DELAY", 0.0)
    assert differences(hosts, 1) > 0
