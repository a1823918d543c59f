"""The sync queues and --sync-rate, with the real drivers of several hosts in simulated time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock
from uuid import UUID

import pytest

from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.sync_queue import SyncQueue
from checkpointd.primary import sync_driver
from checkpointd.primary.machine.full_sync import FullSync
from checkpointd.util.clock import Clock
from checkpointd.wire.messages import SyncRequest

MIB, PAGES, SECOND = 1 << 20, 256, 10**9  # PAGES: in a MiB
STEPS = 5  # per second
PART = 20  # MiB in one step, so the link carries 100 MiB/s


class Guest:
    """Makes the calls of an engine. Sizes are MiB."""

    def __init__(self, world: World, route: str, disk: int, memory: int) -> None:
        self.world, self.route, self.disk, self.memory = world, route, disk, memory
        self.uuid = str(UUID(int=len(world.guests)))
        self.fault = ""
        self.changed = PART  # of each part of memory; the secondary has the rest
        self.machine = Mock(state=PrimaryState.SYNCING, sync_may_wait=True, transmitting_ns=0, sync_delay_ns=0)
        self.machine.flow.window.ns_per_byte = SECOND / (STEPS * PART * MIB)
        self.sync = FullSync()
        self.sync.start(memory * PAGES, peer_empty=True)
        (run_dir := world.directory / route[0]).mkdir(exist_ok=True)
        self.driver = sync_driver.SyncDriver(self.machine, self.sync, self.uuid, run_dir, self.send, world)

    @property
    def left(self) -> int:
        return self.disk + self.memory

    def send(self, request: SyncRequest) -> None:
        if self.fault != "no reply":
            self.driver.on_grant(self.world.queues[self.route[1]].request(self.uuid, request, self.world.now))

    def step(self) -> None:
        sync, now = self.sync, self.world.now
        if self.fault == "engine hangs":
            return
        if self.fault == "starts over" and self.disk < 200:
            self.disk = 1000
            sync.start(0, peer_empty=False)
        self.driver.update(self.world.rate, capturing=True)
        sync.resynced(self.disk * MIB, now)
        if self.disk and self.fault != "storage hangs":
            self.disk -= min(PART, (self.disk * MIB - sync.disk_pause_at) // MIB)
            sync.resynced(self.disk * MIB, now)
        elif self.memory and not sync.memory_waits:
            self.memory -= PART
            sync.precopied(self.changed * PAGES, (PART - self.changed) * PAGES, now)


class World(Clock):
    def __init__(self, directory: Path) -> None:
        super().__init__(lambda: self.now)
        self.directory, self.now = directory, 100 * SECOND
        self.rate: int | None = None  # of each sending host
        self.queues: dict[str, SyncQueue] = defaultdict(lambda: SyncQueue(None))
        self.guests: list[Guest] = []

    def to_monotonic(self, time_ns: int) -> int:
        return time_ns

    def add(self, route: str, disk: int = 0, memory: int = 0) -> Guest:
        """`route`: the letters of the owner and the standby."""
        self.guests.append(Guest(self, route, disk, memory))
        return self.guests[-1]

    def run(self, seconds: int) -> list[int]:
        """Return each guest's progress in MiB."""
        before = [each.left for each in self.guests]
        for _ in range(seconds * STEPS):
            self.now += SECOND // STEPS
            for guest in self.guests:
                guest.step()
        return [left - each.left for left, each in zip(before, self.guests, strict=True)]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("checkpointd.util.threads.JobThread.start", lambda _, call: call())
    made = World(tmp_path)
    yield made
    for guest in made.guests:
        guest.driver.close()


SHARED = pytest.mark.parametrize("route", ["ab", "ac", "cb"], ids=["pair", "same owner", "same standby"])
KINDS = pytest.mark.parametrize("kind", ["disk", "memory"])


@SHARED
@KINDS
def test_smaller_sync_preempts_a_larger_one(world: World, route: str, kind: str) -> None:
    large = world.add("ab", **{kind: 100_000})
    world.run(3)
    world.add(route, **{kind: 5000})
    world.run(3)
    assert world.run(45) == [0, 4500]
    assert (status := large.driver.status())
    assert status.note == f"Queued behind 1 sync on the {'owner' if route == 'ac' else 'standby'}."
    assert not large.sync.request(world.now).stalled
    world.run(4)
    assert world.run(1) == [100, 0]


class SlowGuest(Guest):
    """Shares a link of 0.1 MiB/s. The first half of its memory is zero."""

    def step(self) -> None:
        sync, now = self.sync, self.world.now
        self.machine.flow.window.ns_per_byte = 10 * SECOND / MIB
        self.driver.update(None, capturing=True)
        if self.memory and not sync.memory_waits:
            self.machine.transmitting_ns += SECOND // STEPS
            if now % (10 * SECOND) == 0:
                zeros = self.memory // 2 if self.memory == 100 else 0
                self.memory -= 1 + zeros
                sync.precopied(PAGES, zeros * PAGES, now)


def test_equal_syncs_on_a_slow_link_complete_one_after_another(world: World) -> None:
    for _ in range(4):
        world.guests.append(SlowGuest(world, "ab", 0, 100))
    world.run(100)
    assert sorted(world.run(200)) == [0, 0, 0, 20]


@pytest.mark.parametrize("restarts", [1, 2])
def test_syncs_on_a_slow_link_stay_queued_after_an_interruption(world: World, restarts: int) -> None:
    """A sync that starts over has to repeat its work, and gains nothing for minutes."""
    for _ in range(4):
        world.guests.append(SlowGuest(world, "ab", 0, 100))
    world.run(400)
    for _ in range(restarts):
        for guest in world.guests:
            guest.memory = 100
            guest.sync.start(100 * PAGES, peer_empty=True)
        world.run(10)
    world.run(40)
    assert sorted(world.run(100))[:3] == [0, 0, 0]


def test_sync_that_keeps_starting_over_on_a_slow_link_does_not_block_the_queue(world: World) -> None:
    world.guests += [first := SlowGuest(world, "ab", 0, 100)]
    world.run(400)
    second = world.add("ab", 100_000)
    for _ in range(3):
        first.memory = 100
        first.sync.start(100 * PAGES, peer_empty=True)
        world.run(20)
    assert world.run(1)[1] == 100, second.driver.status()


def test_sync_that_waits_for_its_standby_does_not_occupy_its_owner(world: World) -> None:
    for route, size in (("db", 2000), ("ab", 3000), ("ac", 4000)):
        world.add(route, size)
    world.run(4)
    assert world.run(1) == [100, 0, 100]


def test_equal_syncs_between_all_hosts_complete(world: World) -> None:
    for route in ("ab", "ac", "ba", "bc", "ca", "cb"):
        world.add(route, 500, 500)
    assert world.run(60) == [1000] * 6


@pytest.mark.parametrize("changed", [0, 1])
def test_short_resync_of_a_large_guest_does_not_wait(world: World, changed: int) -> None:
    world.rate = 10 * MIB
    world.add("ab", 2000)
    world.run(10)
    world.add("ab", 20, 6000).changed = changed
    assert world.run(70)[1] == 6020


@SHARED
@pytest.mark.parametrize(("fault", "seconds"), [("engine hangs", 6), ("storage hangs", 32), ("starts over", 40)])
def test_faulty_sync_does_not_block_the_queue(world: World, route: str, fault: str, seconds: int) -> None:
    first = world.add("ab", 1000)
    world.add(route, 100_000)
    world.run(3)
    assert world.run(1) == [100, 0]
    first.fault = fault
    world.run(seconds)
    assert world.run(20)[1] == 2000


@pytest.mark.parametrize("fault", ["", "storage hangs", "starts over"])
def test_status_of_sync_shows_a_stall_only_after_a_fault(world: World, fault: str) -> None:
    guest = world.add("ab", 1000 if fault else 100_000)
    world.run(3)
    guest.fault = fault
    world.run(60)
    assert (status := guest.driver.status())
    assert status.stalled_ns is not None
    assert status.stalled_ns > 50 * SECOND if fault else status.stalled_ns < SECOND


def test_queues_that_do_not_respond_do_not_prevent_a_sync(world: World) -> None:
    world.add("ab", 1000).fault = "no reply"
    (world.directory / "a" / sync_driver.NAME).mkdir()
    assert world.run(16) == [1000]


@KINDS
@pytest.mark.parametrize("rate", [1, 30])
@pytest.mark.parametrize("host", ["owner", "standby"])
def test_syncs_share_the_rate_of_a_host(world: World, kind: str, rate: int, host: str) -> None:
    (world if host == "owner" else world.queues["a"]).rate = rate * MIB
    for other in "bcd":
        world.add("a" + other if host == "owner" else other + "a", **{kind: 100_000})
    world.run(10)
    assert sum(world.run(120)) == pytest.approx(120 * rate, rel=0.05)


def test_delayed_sync_catches_up_only_briefly(world: World) -> None:
    world.rate, guest = 10 * MIB, world.add("ab", 1000)
    guest.fault = "storage hangs"
    world.run(20)
    guest.fault = ""
    assert 10 < world.run(1)[0] <= 30


def test_sync_for_which_clients_wait_is_neither_queued_nor_limited(world: World) -> None:
    world.rate = 10 * MIB
    world.add("ab", 1000)
    urgent = world.add("ab", 9000)
    world.run(20)
    urgent.machine.sync_may_wait = False
    assert world.run(1) == [10, 100]
    urgent.machine.sync_may_wait = True
    assert world.run(1) == [10, 0]


def test_pages_that_were_dirtied_during_the_first_pass_are_not_limited(world: World) -> None:
    world.rate, guest = MIB, world.add("ab", memory=PART)
    guest.memory = 1000
    assert world.run(11) == [1000]


@pytest.mark.parametrize("old", [None, 1 << 36, MIB])
def test_changed_rate_applies_to_the_running_sync_and_its_estimate(world: World, old: int | None) -> None:
    world.rate, guest = old, world.add("ab", 5000, 1000)
    world.run(2)
    world.rate = 10 * MIB
    assert world.run(30)[0] == pytest.approx(300, abs=20)
    assert (status := guest.driver.status())
    assert status.eta_ns == pytest.approx(guest.left / 10 * SECOND, rel=0.05)
    assert status.note.endswith("MiB/s (--sync-rate allows 10.0).")
