"""Four hosts pass one disk around. The bitmaps must cover each real difference, and keep planned resyncs short.

The change logs, the engine's tracking and both sides of the inheritance are real. The journal and the stream are
models, and only the first sector of each region has data.
"""

from __future__ import annotations

import os
import random
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from dataclasses import replace
from functools import cache, partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from checkpointd.devices.block.journal_superblock import DiskState, EpochId, UndoState
from checkpointd.devices.block.tracking import change_log, era_map, peer_bitmaps, samples, write_evidence
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints, compress, difference, union
from checkpointd.devices.block.tracking.change_log import ChangeLog, Changes
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap
from checkpointd.devices.block.tracking.sync_source import SyncSource
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.devices.block.tracking.write_evidence import ExtentSample
from checkpointd.devices.block.write_set import Write, WriteSet
from checkpointd.primary.disk.inheritance import POLL_INTERVAL_NS, InheritanceSender
from checkpointd.primary.disk.tracking import ChangeTracking
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.inheritance import Inheritance
from checkpointd.secondary.disk.samples import VolumeSamples
from tests.support.fakes.disks import HEAD
from tests.support.rigs.host_crash import move_to_earlier_boot

REGIONS = 48  # enough that most are clean, so that a missing bit is not hidden
SIZE, DISK, ALL = REGIONS * REGION_BYTES, "xvda", b"\1" * REGIONS


class UncoveredError(AssertionError):
    """Two volumes differ in a region that a resync would skip."""


def listed(bitmap: bytes) -> list[int]:
    return [region for region, bit in enumerate(bitmap) if bit]


def bitmap_of(regions: Iterable[int]) -> bytes:
    return bytes(map({*regions}.__contains__, range(REGIONS)))


def write_set(regions: Iterable[int]) -> WriteSet:
    return WriteSet(Write(DISK, region * REGION_BYTES, 512, None) for region in regions)


def put(path: Path, offset: int, value: int) -> None:
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), value.to_bytes(4, "little"), offset)


class Host:
    def __init__(self, directory: Path, name: str) -> None:
        (directory / name / "disks").mkdir(parents=True)
        self.volume, self.content = directory / name / "volume", [0] * REGIONS
        self.snapshots = [self.content[:]]  # the content after each write
        self.volume.touch()
        os.truncate(self.volume, SIZE)
        self.paths = {DISK: self.volume}
        self.log, self.baselines = ChangeLog(directory / name, "uuid", DISK), Baselines(directory / name, "uuid")
        self.store: Any = SimpleNamespace(
            name=name * 32,
            state=DiskState.UNKNOWN,
            synced=EpochId(0, 0),
            committed=EpochId(0, 0),
            sizes={DISK: SIZE},
            undo=UndoState.NONE,
            mismatch=None,
            unsynced=False,
            admitted=[],
            stored=SimpleNamespace(samples=VolumeSamples({})),
        )

    def apply(self, writes: Mapping[int, int]) -> None:
        for region, value in writes.items():
            self.content[region] = value
            put(self.volume, region * REGION_BYTES, value)
            self.snapshots.append(self.content[:])

    def begin(self, epoch: int) -> Baseline | None:
        self.baselines.begin(self.store, {DISK: SIZE}, self.paths, EpochId(1, epoch))
        return self.baselines.current(self.store).get(0)

    def begin_resync(self) -> None:
        if self.store.state is DiskState.CONSISTENT:
            self.baselines.will_resync(self.store, self.paths)
        self.store.state = DiskState.INCONSISTENT

    def commit(self, epoch: int) -> None:
        self.store.state = DiskState.CONSISTENT
        self.store.synced = self.store.committed = EpochId(1, epoch)
        self.baselines.resynced()

    def close(self) -> None:
        self.baselines.store_inheritance(self.store)
        self.baselines.inheritance.clear()

    def baseline(self) -> Baseline | None:
        """Return what the next session would report."""
        if self.store.state is DiskState.CONSISTENT:
            return self.baselines.current(self.store).get(0)
        changes = self.log.stored_changes(self.volume)
        return changes.baseline() if changes else None


class Cluster:
    """The guest always runs between two calls."""

    def __init__(self, directory: Path) -> None:
        self.hosts = [Host(directory, name) for name in "abcd"]
        self.numbers = count(1)  # of epochs and written values
        self.standby: Host | None = None
        self.calls = deque[Callable[[], None]]()  # of the engine's disk thread
        self.unsent: dict[int, int] = {}  # by region
        self.in_flight: dict[int, int] = {}  # logged, but neither in the era map nor on the volume
        self.parts = deque[tuple[int, dict[int, int], list[bytes]]]()  # epoch if final, writes, BITMAPS payloads
        self.admitted: dict[int, int] = {}
        self.boot(self.hosts[0])

    # ------------------------------------------------------------ the guest

    def boot(self, host: Host) -> None:
        self.owner, self.standby, self.era = host, None, 1
        file = host.log.start(host.volume, SIZE, EraMapFormat.FLAT)
        read = partial(era_map.read, file, EraMapFormat.FLAT)
        self.tracker = Tracker(host.log, file, host.volume, SIZE, 0.0, read, self.next_era)
        self.tracking = ChangeTracking({0: self.tracker}, self.calls.append)
        self.sender = InheritanceSender({0: self.tracker}, self.calls.append)

    def stop(self, *, clean: bool = True) -> None:
        self.drain()
        self.calls.clear()
        if clean:
            self.owner.log.stop(self.tracker.era_file, self.owner.volume)

    def reboot(self, *, clean: bool) -> None:
        self.stop(clean=clean)
        self.boot(self.owner)

    def write(self, region: int, *, completes: bool = True) -> None:
        self.unsent[region] = self.in_flight[region] = next(self.numbers)
        if completes:
            self.drain()

    def drain(self) -> None:
        while self.in_flight:
            region, value = self.in_flight.popitem()
            put(self.tracker.era_file, 4 * region, self.era)
            self.owner.apply({region: value})
            os.utime(self.tracker.era_file, ns=(0, self.owner.volume.stat().st_ctime_ns + 1))

    def next_era(self) -> int:
        self.drain()
        self.era += 1
        return self.era

    # ------------------------------------------------------------ the standby

    def sync(self, host: Host, *, completes: bool = True) -> list[int] | None:
        """Start a session, and return the regions of its resync; None: all are compared."""
        self.drain()
        self.standby, self.unsent, self.admitted, epoch = None, {}, {}, next(self.numbers)
        self.parts.clear()
        theirs = host.begin(epoch)
        self.tracking.begin(host.baselines.session, {0: theirs} if theirs else {})
        self.sender.restart(host.baselines.session)
        dirty = self.tracking.dirty(0)
        self.require_covered(host, dirty)
        regions = self.differing(host) if dirty is None else listed(dirty)
        if not completes:
            host.begin_resync()
            del regions[len(regions) // 2 :]
        host.baselines.will_write(write_set(regions).spans())
        host.baselines.inheritance.will_write(write_set(regions))
        host.apply({region: self.owner.content[region] for region in regions})
        self.tracking.closed(epoch, 0.0, changed=True)  # also if the epoch is lost
        if completes:
            host.commit(epoch)
            self.standby = host
        return None if dirty is None else listed(dirty)

    def capture(self, *, final: bool = True, meanwhile: Callable[[], object] = lambda: None) -> None:
        """`meanwhile`: what other threads do between the checkpoint and the taking of its part."""
        writes, self.unsent, number = self.unsent, {}, next(self.numbers)
        meanwhile()
        self.parts.append((number if final else 0, writes, self.sender.take(number * POLL_INTERVAL_NS)))
        self.tracking.wrote(memoryview(HEAD.pack(0, 1, region * REGION_BYTES, 0, 0)) for region in writes)
        if final:
            self.tracking.closed(number, 0.0, changed=True)

    def deliver(self) -> None:
        while self.parts and (host := self.standby):
            epoch, writes, payloads = self.parts.popleft()
            host.baselines.inheritance.will_write(write_set(writes))
            host.baselines.inheritance.admit(payloads)
            self.admitted |= writes
            if epoch:
                host.apply(self.admitted)
                self.admitted = {}
                host.commit(epoch)
                host.baselines.inheritance.commit()
                self.tracking.synced(epoch)

    def run_calls(self) -> None:
        while self.calls:
            self.calls.popleft()()

    def settle(self) -> None:
        """Replicate for two rounds of the engine's tracking."""
        for _ in range(7):
            self.capture()
            self.deliver()
            self.run_calls()

    def protect(self, host: Host) -> list[int] | None:
        regions = self.sync(host)
        self.settle()
        return regions

    def fail_over(self, *, clean: bool = False, cold: bool = False, merged: Iterable[int] = ()) -> None:
        """`cold`: the secondary has closed the volumes. `merged`: the regions that a secondary VM has written."""
        host = self.standby
        assert host
        self.stop(clean=clean)
        if cold:
            host.close()
        if writes := {region: next(self.numbers) for region in merged}:
            host.baselines.will_merge(host.store, 1, [write_set(writes)])
            host.apply(writes)
        self.promote(host)

    def promote(self, host: Host) -> None:
        host.store.state = DiskState.IN_USE
        host.baselines.start_change_logs(host.store, host.paths)
        host.baselines.inheritance.clear()
        self.boot(host)

    # ------------------------------------------------------------ outside the epoch stream

    def learn(
        self,
        host: Host,
        limit: int = REGIONS,
        written: Iterable[int] = (),
        source: SyncSource | None = None,
        *,
        long: bool = False,
    ) -> SyncPoints:
        """Copy up to `limit` regions in one round, during which the guest writes to the regions `written`. With a limit
        of 0, the round's sync point does not reach the host. `long`: the standby inherits it before those writes.
        """
        source, number = source or SyncSource.running(self.tracker), next(self.numbers)
        theirs = host.begin(number)
        point = SyncPoints(host.baselines.session, number, number)
        source.start(point, theirs)
        dirty = source.differing(theirs) or ALL
        self.require_covered(host, dirty)
        if limit:
            host.begin_resync()
            host.baselines.store_baseline(DISK, host.volume, Baseline((point,), dirty))
            if long:
                self.settle()
            for region in written:
                self.write(region)
            host.apply({region: self.owner.content[region] for region in listed(dirty)[:limit]})
            dirty = union(bitmap_of(listed(dirty)[limit:]), source.written(point))
            host.baselines.store_baseline(DISK, host.volume, Baseline((point,), dirty))
        return point

    def copy_stopped(self, host: Host, *, clean: bool = True, moves: bool = True) -> None:
        self.stop(clean=clean)
        source = SyncSource.stopped(self.owner.log, self.owner.volume, SIZE)
        point = self.learn(host, source=source)
        host.commit(point.first)
        host.baselines.inheritance.replace({DISK: source.inheritance(point.session)})
        host.close()
        if moves:
            self.promote(host)
        else:
            self.boot(self.owner)

    def restore(self, content: Iterable[int], *, clean: bool) -> None:
        """Overwrite the owner's volume while the guest is down, and boot it regardless."""
        self.stop(clean=clean)
        volume, writes = self.owner.volume, dict(enumerate(content))
        before = max(volume.stat().st_ctime_ns, self.tracker.era_file.stat().st_mtime_ns)
        while volume.stat().st_ctime_ns <= before:  # file times are as coarse as the kernel's tick
            self.owner.apply(writes)
        self.boot(self.owner)

    # ------------------------------------------------------------ checks

    def differing(self, host: Host, source: Host | None = None) -> list[int]:
        return [region for region in range(REGIONS) if host.content[region] != (source or self.owner).content[region]]

    def require_covered(self, host: Host, dirty: bytes | None, source: Host | None = None) -> None:
        if missed := [region for region in self.differing(host, source) if dirty and not dirty[region]]:
            raise UncoveredError(f"regions {missed} of {host.volume}")

    def check(self) -> None:
        """Compare each host's baseline with every bitmap that the owner has, or the standby would have as the owner."""
        held = []
        if not self.in_flight:
            changes = self.owner.log.changes(self.tracker.era_file, self.tracker.read)
            held += [(self.owner, changes.baseline(each)) for each in (None, *changes.record.peers)]
        if self.standby:
            held += [(self.standby, each.baseline()) for each in self.standby.baselines.inheritance.bitmaps(DISK)]
        for host in self.hosts:
            theirs = None if host is self.owner else host.baseline()
            for source, ours in held:
                self.require_covered(host, difference(ours, theirs, REGIONS), source)


def step(cluster: Cluster, rng: random.Random) -> None:
    def chance(probability: float = 0.5) -> bool:
        return rng.random() < probability

    def some_regions() -> list[int]:
        return rng.sample(range(REGIONS), rng.randrange(2))

    def other_threads() -> None:
        if chance(0.2):
            cluster.write(rng.randrange(REGIONS))
            cluster.learn(third, rng.choice([0, 2, REGIONS, REGIONS]), some_regions())
        if chance(0.8):
            cluster.run_calls()

    peer = rng.choice([host for host in cluster.hosts if host is not cluster.owner])
    third = rng.choice([host for host in cluster.hosts if host not in (cluster.owner, cluster.standby)])
    for region in some_regions():
        cluster.write(region, completes=chance())
    if cluster.standby and chance(0.05):
        cluster.run_calls()  # one of an earlier session with that host would end the round
        cluster.learn(third, written=cluster.differing(third)[:1], long=True)
    elif cluster.standby and chance(0.85):
        cluster.capture(final=chance(), meanwhile=other_threads)
        if chance(0.8):
            cluster.deliver()
    elif cluster.standby and chance():
        cluster.fail_over(clean=chance(), cold=chance(), merged=some_regions())
    elif chance(0.65):
        cluster.sync(peer, completes=chance(0.8))
    elif chance(0.3):
        cluster.reboot(clean=chance())
    elif chance():
        cluster.copy_stopped(peer, clean=chance(), moves=chance())
    elif chance():
        cluster.restore(peer.content, clean=chance())
    else:  # a crash of a secondary
        peer.baselines.inheritance.clear()
        cluster.standby = None


def explore(directory: Path, seeds: Iterable[int]) -> None:
    for seed in seeds:
        cluster, rng = Cluster(directory / f"seed-{seed}"), random.Random(seed)
        for _ in range(100):
            step(cluster, rng)
            cluster.check()


@pytest.fixture(autouse=True)
def _less_io(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(change_log, "STOP_SAMPLES", 0)


@pytest.fixture(autouse=True)
def _no_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """InheritanceSender delays its polls by it, which would change a seed's schedule."""
    monkeypatch.setattr("time.thread_time_ns", lambda: 0)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 12), marks=pytest.mark.slow)], ids=["few", "many"])
def test_bitmaps_in_random_schedules_cover_each_difference(tmp_path: Path, seeds: range) -> None:
    explore(tmp_path, seeds)


def committed_at_admission(admit: Any, inheritance: Inheritance, payloads: list[bytes]) -> None:
    admit(inheritance, payloads)
    inheritance.commit()


def read_without_drain(read: Any, sender: InheritanceSender, *arguments: Any) -> Any:
    return read(SimpleNamespace(_trackers={0: sender._trackers[0]._replace(next_era=int)}), *arguments)


# Class, method, and its replacement, which gets the original first.
PLANTS: dict[str, tuple[object, str, Callable[..., object]]] = {
    "era map not merged": (Changes, "detached", lambda _, __, peers: tuple(replace(each, era=1) for each in peers)),
    "era of the previous map": (
        Changes,
        "detached",
        lambda detached, *arguments: tuple(replace(each, era=2) for each in detached(*arguments)),
    ),
    "standby's writes not tracked": (Inheritance, "will_write", lambda *_: None),
    "overlay not merged": (Baselines, "_inherited", lambda real, *args: real(*args[:-1], bytes(REGIONS))),
    "write in flight not awaited": (InheritanceSender, "_read", read_without_drain),
    "point after the marker inherited": (
        InheritanceSender,
        "_read",
        lambda read, sender, peer, _: read(sender, peer, sender._poll(peer)),
    ),
    "inherited before the commit": (Inheritance, "admit", committed_at_admission),
    "writes during a round omitted": (SyncSource, "written", lambda *_: bytes(REGIONS)),
    "restore not detected": (ChangeLog, "_is_unchanged", lambda *_: True),
}


def plant_bug(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, planted: Callable[..., object]) -> None:
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: planted(original, *arguments))


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS)
def test_random_schedules_detect_a_planted_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, plant: str) -> None:
    plant_bug(monkeypatch, *PLANTS[plant])
    with pytest.raises(UncoveredError):
        explore(tmp_path, range(12))


def check_rollbacks(cluster: Cluster) -> int:
    """Check the owner's bitmaps as after a power failure and a rollback to each earlier instant. Changes nothing.
    Returns how many peers would get an incremental resync without a rollback.
    """

    def sample(_: Path, extents: Iterable[tuple[int, int]], *_depth: int) -> list[ExtentSample]:
        blocks = ((at, size, restored.content[at // REGION_BYTES].to_bytes(4, "little")) for at, size in extents)
        return [ExtentSample(at, size, zlib.crc32(data.ljust(size, b"\0"))) for at, size, data in blocks]

    owner, restored, incremental = cluster.owner, copy(cluster.owner), 0
    peers = [(host, theirs) for host in cluster.hosts if host is not owner and (theirs := host.baseline())]
    with (
        patch.object(write_evidence, "machine_boot", lambda: "the next boot"),
        patch.object(write_evidence, "sample", sample),
        patch.object(owner.log, "load", cache(owner.log.load)),
    ):
        for snapshot in owner.snapshots:
            restored.content = snapshot
            changes, incremental = owner.log.stored_changes(owner.volume), 0
            for host, theirs in peers:
                dirty = difference(changes and changes.baseline_for(theirs), theirs, REGIONS)
                cluster.require_covered(host, dirty, restored)
                incremental += dirty is not None and dirty.count(1) < REGIONS // 2
    return incremental


def explore_rollbacks(directory: Path, seeds: Iterable[int]) -> int:
    """Return the sum of check_rollbacks(). Two regions are written so often that their samples seldom last."""
    incremental = 0
    for seed in seeds:
        cluster, rng = Cluster(directory / f"seed-{seed}"), random.Random(seed)
        for number in range(1, 61):
            step(cluster, rng)
            for region in rng.sample([0, 1], rng.randrange(3)):
                cluster.write(region)
            if number % 6 == 0:
                cluster.drain()
                incremental += check_rollbacks(cluster)
            if rng.random() < 0.03:  # later runs build on what this crash has left
                cluster.stop(clean=False)
                move_to_earlier_boot(cluster.owner.volume.parent)
                cluster.boot(cluster.owner)
    return incremental


@pytest.fixture
def _few_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most writes of a real guest have no sample."""
    for name, value in {"SAMPLES_MAX": 2, "NEW_MAX": 1, "MATCHES": 1}.items():
        monkeypatch.setattr(samples, name, value)


@pytest.mark.usefixtures("_few_samples")
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 20), marks=pytest.mark.slow)], ids=["few", "many"])
def test_bitmaps_after_a_crash_cover_each_difference_of_any_rollback(tmp_path: Path, seeds: range) -> None:
    assert explore_rollbacks(tmp_path, seeds) >= len(seeds), "most resyncs have compared the entire disk"


def dated_too_late(take: Any, recent: samples.RecentWrites) -> dict[int, int]:
    return {offset: era + 2 for offset, era in take(recent).items()}


ROLLBACK_PLANTS: dict[str, tuple[object, str, Callable[..., object]]] = {
    "crash ignored": (change_log, "_has_crashed", lambda *_: False),
    "nothing to compare passes": (change_log, "first_unverified_era", lambda real, eras: real(eras) or 1 << 30),
    "sample verifies its own era": (
        change_log,
        "first_unverified_era",
        lambda real, eras: real(eras) and real(eras) + 1,
    ),
    "sample not read": (change_log, "matching", lambda _, __, dated: dated),
    "write dated too late": (samples.RecentWrites, "take", dated_too_late),
}


@pytest.mark.slow
@pytest.mark.usefixtures("_few_samples")
@pytest.mark.parametrize("plant", ROLLBACK_PLANTS)
def test_rollbacks_detect_a_planted_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, plant: str) -> None:
    plant_bug(monkeypatch, *ROLLBACK_PLANTS[plant])
    with pytest.raises(UncoveredError):
        explore_rollbacks(tmp_path, range(20))


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """Host a has replaced its standby b by c, and has written region 2 in between."""
    cluster = Cluster(tmp_path)
    cluster.write(1)
    assert cluster.protect(cluster.hosts[1]) is None
    cluster.write(2)
    assert cluster.protect(cluster.hosts[2]) is None
    return cluster


def abandon_syncs(cluster: Cluster) -> None:
    for number in range(3 * peer_bitmaps.PEERS_MAX):
        cluster.sync(cluster.hosts[2 + number % 2], completes=False)
        cluster.run_calls()


def switch_back_and_forth(cluster: Cluster) -> None:
    for _ in range(peer_bitmaps.PEERS_MAX + 1):
        former = cluster.owner
        cluster.fail_over(clean=True)
        assert cluster.protect(former) == []


EVENTS: dict[str, Callable[[Cluster], object]] = {
    "nothing": lambda _: None,
    "reboot": lambda cluster: cluster.reboot(clean=True),
    "crash": lambda cluster: cluster.reboot(clean=False),
    "abandoned syncs": abandon_syncs,
    "learner": lambda cluster: [cluster.learn(cluster.hosts[3]) for _ in range(2 * peer_bitmaps.PEERS_MAX)],
    "unconfirmed rounds": lambda cluster: [cluster.learn(cluster.hosts[1], 0) for _ in range(3)],
    "failover": Cluster.fail_over,
    "failover to a secondary VM": lambda cluster: cluster.fail_over(merged=[3]),
    "boot from the final replica": lambda cluster: cluster.fail_over(clean=True, cold=True),
    "switchovers": switch_back_and_forth,
    "move while stopped": lambda cluster: cluster.copy_stopped(cluster.hosts[3]),
}


@pytest.mark.parametrize("event", EVENTS)
def test_resync_of_a_former_standby_has_only_the_later_writes(cluster: Cluster, event: str) -> None:
    cluster.write(3)
    cluster.settle()
    EVENTS[event](cluster)
    cluster.write(4)
    assert cluster.sync(cluster.hosts[1]) == [2, 3, 4]


@pytest.mark.parametrize("stopped", [False, True])
def test_resync_of_a_former_owner_after_two_moves_has_only_the_later_writes(cluster: Cluster, stopped: bool) -> None:
    a, b, c, _ = cluster.hosts
    cluster.write(3)
    if stopped:
        cluster.copy_stopped(c)
    else:
        cluster.fail_over()
    cluster.protect(b)
    cluster.write(4)
    cluster.settle()
    cluster.fail_over(clean=True)
    assert cluster.protect(c) == []  # a's sync point is in a session of c's journal, too
    assert cluster.sync(a) == [3, 4]


def test_interrupted_first_round_keeps_its_progress_across_a_failover(cluster: Cluster) -> None:
    cluster.learn(cluster.hosts[3], REGIONS - 1, written=[5])
    cluster.settle()
    cluster.fail_over()
    assert cluster.sync(cluster.hosts[3]) == [5, REGIONS - 1]


def next_round(cluster: Cluster, region: int) -> None:
    """Write to a region, and copy it in the session of the learner d, which has caught up."""
    host = cluster.hosts[3]
    theirs = host.baseline()
    cluster.write(region)
    point = SyncPoints(host.baselines.session, number := next(cluster.numbers), number)
    SyncSource.running(cluster.tracker).start(point, theirs)
    host.apply({region: cluster.owner.content[region]})
    host.baselines.store_baseline(DISK, host.volume, Baseline((point,), bytes(REGIONS)))


def test_failover_keeps_the_progress_of_a_learner_whose_rounds_outpace_the_inheritance(cluster: Cluster) -> None:
    cluster.learn(cluster.hosts[3])
    cluster.settle()
    for region in (5, 6, 7):
        next_round(cluster, region)
        for _ in range(2):  # the disk thread does not run
            cluster.capture()
            cluster.deliver()
    cluster.fail_over()
    assert cluster.sync(cluster.hosts[3]) == [5, 6, 7]


@pytest.mark.parametrize("seed", range(4))
def test_later_sync_points_of_a_learner_cover_each_difference(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    cluster.learn(cluster.hosts[3])
    cluster.settle()
    for region in range(5, 25):
        meanwhile = partial(next_round, cluster, region) if rng.random() < 0.5 else cluster.run_calls
        cluster.capture(final=rng.random() < 0.7, meanwhile=meanwhile)
        cluster.deliver()
        cluster.check()


def test_bitmap_from_before_a_resync_gets_no_later_sync_point(cluster: Cluster) -> None:
    cluster.learn(cluster.hosts[3])
    cluster.settle()
    next_round(cluster, 5)
    cluster.in_flight[5] = 0  # the guest restores the content, so a comparison skips the region
    with patch.object(cluster.tracking, "dirty", return_value=None):
        cluster.sync(cluster.hosts[2])
    for _ in range(2):
        cluster.capture()
        cluster.deliver()
    cluster.check()


def test_two_hosts_keep_and_inherit_no_further_bitmap(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.protect(cluster.hosts[1])
    switch_back_and_forth(cluster)
    assert cluster.standby
    assert (record := cluster.owner.log.load())
    assert record.peers == cluster.standby.baselines.inheritance.bitmaps(DISK) == ()


def test_report_has_the_clean_regions_of_a_former_standby(cluster: Cluster) -> None:
    session = cluster.hosts[1].baselines.session
    report = cluster.owner.log.report(cluster.owner.volume, [(REGION_BYTES, 512), (2 * REGION_BYTES, 512)])
    assert report.peers == ((session, (REGION_BYTES,)),)


def test_stopped_source_after_a_boot_or_a_foreign_write_raises(cluster: Cluster) -> None:
    owner = cluster.owner
    cluster.stop(clean=False)
    source = SyncSource.stopped(owner.log, owner.volume, SIZE)
    point, stamp = cluster.learn(cluster.hosts[3], source=source), write_evidence.stamp(owner.volume)
    while write_evidence.stamp(owner.volume) == stamp:
        owner.apply({7: 7})
    with pytest.raises(ValueError, match="modified"):
        source.written(point)
    with pytest.raises(ValueError, match="modified"):
        SyncSource.stopped(owner.log, owner.volume, SIZE)
    cluster.boot(owner)
    with pytest.raises(ValueError, match="another run"):
        source.start(point._replace(first=999, last=999), None)


def test_unpack_reverses_pack_and_rejects_each_truncated_head() -> None:
    bitmap = PeerBitmap("a" * 16, (SyncPoints("a" * 32, 1, 2),), compress(b"\0\1"), "b" * 32)
    payload = peer_bitmaps.pack(3, bitmap)
    assert payload
    assert peer_bitmaps.unpack(payload) == (3, bitmap)
    for length in range(len(payload) - len(bitmap.compressed)):
        with pytest.raises(ValueError, match=r"short|ranges"):
            peer_bitmaps.unpack(payload[:length])


def test_inherited_bitmap_that_is_damaged_is_dropped_at_the_failover(cluster: Cluster) -> None:
    a, _, c, _ = cluster.hosts
    c.baselines.inheritance.replace({DISK: [PeerBitmap("b" * 16, (SyncPoints("b" * 32, 1, 2),), b"junk")]})
    cluster.fail_over()
    assert cluster.sync(a) == []


def test_expensive_read_of_the_bitmaps_delays_the_next_one(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.thread_time_ns", count(0, POLL_INTERVAL_NS).__next__)
    sender, markers = InheritanceSender({0: cluster.tracker}, lambda call: call()), 0
    sender.restart(cluster.hosts[2].baselines.session)
    for poll in range(12):
        cluster.learn(cluster.hosts[3], limit=0)
        markers += peer_bitmaps.MARKER in sender.take(poll * POLL_INTERVAL_NS)
    assert markers == 2
