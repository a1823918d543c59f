"""Disks are removed and added while the guest moves: single cases, and a random model of three hosts.

The oracle has the writes on each volume, and those that each disk has confirmed. The rules get only the records. The
gate gets no reply from a peer, and no content is sampled, so the lineage alone has to decide.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from itertools import count
from typing import Any

import pytest

from checkpointd.devices.block.tracking.write_evidence import INTACT, MODIFIED, NO_EVIDENCE, VolumeEvidence
from checkpointd.ha import containment, start_rules
from checkpointd.ha.containment import Reason, VolumeProbe, compare
from checkpointd.ha.ownership import AcceptedVolume, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.start_rules import StartAttempt
from checkpointd.util.domain_info import GENERATIONS_MAX
from tests.support.examples.records import failed_over

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
HOSTS = "abc"
PATHS = {"xvda": "/root", "xvdb": "/data"}
SEEDS = 30  # histories; enough to find each planted fault
STEPS = 60  # events in one history; enough to remove and add a disk on each host


class RefusedError(Exception):
    pass


class World:
    """A guest that runs on host a with both disks."""

    def __init__(self) -> None:
        self.records = {host: Ownership(WEB, name="web") for host in HOSTS}
        self.owner, self.standby = "a", ""
        self.disks: dict[str, str] = {}  # the path of each attached disk
        self.data: dict[str, set[int]] = defaultdict(set)  # by the identity of a volume
        self.confirmed: dict[str, set[int]] = defaultdict(set)  # by disk
        self.numbers = count()
        self.domain = "first"
        self.seen: Counter[str] = Counter()
        for disk, path in PATHS.items():
            self.attach(disk, path)

    @property
    def record(self) -> Ownership:
        return self.records[self.owner]

    @record.setter
    def record(self, new: Ownership) -> None:
        self.records[self.owner] = new

    def probe(self, host: str, disk: str, path: str) -> VolumeProbe:
        return VolumeProbe(disk, path, host + path, not self.data[host + path], INTACT)

    def entries(self, host: str, content: VolumeContent) -> list[VolumeRecord]:
        return [VolumeRecord(path, host + path, content, disk) for disk, path in self.disks.items()]

    def refusal(self, probe: VolumeProbe) -> str:
        return str(start_rules.may_start(self.record, StartAttempt(self.domain, [probe]), None) or "")

    def store_domain(self) -> None:
        self.record = self.record.started(self.domain, self.entries(self.owner, VolumeContent.GUEST), inherit=True)

    def write(self) -> None:
        for disk, path in self.disks.items():
            assert self.confirmed[disk] <= self.data[self.owner + path], "the guest runs on a stale volume"
            self.confirmed[disk].add(number := next(self.numbers))
            for host in filter(None, (self.owner, self.standby)):
                self.data[host + path].add(number)

    def unprotect(self, *, final: bool = False) -> None:
        if self.standby:
            self.records[self.standby] = self.records[self.standby].without_replica(final=final)
        self.standby = ""

    def attach(self, disk: str, path: str) -> None:
        """Hot-plug a volume. On Xen, a boot does the same for each disk."""
        if refusal := self.refusal(self.probe(self.owner, disk, path)):
            raise RefusedError(refusal)
        self.unprotect()
        self.disks[disk] = path
        self.store_domain()
        self.write()

    def unplug(self, disk: str) -> None:
        self.unprotect()
        self.disks.pop(disk, None)

    def reboot(self, without: str = "") -> None:
        self.unprotect(final=True)
        self.unplug(without)
        self.domain = str(next(self.numbers))
        self.store_domain()
        self.write()

    def protect(self, host: str) -> None:
        self.unprotect()
        self.store_domain()
        self.record = self.record.protected_by(PeerAddress(host), self.disks)
        record, source = self.records[host], self.record.lineage
        if reason := compare(record, [self.probe(host, *each) for each in self.disks.items()], source, {}).reason:
            raise RefusedError(reason.name)
        for path in self.disks.values():
            assert self.data[host + path] <= self.data[self.owner + path], "confirmed writes are overwritten"
            self.data[host + path] = set(self.data[self.owner + path])
        replicas = self.entries(host, VolumeContent.REPLICA)
        self.records[host] = record.in_term(self.record.term).standing_by(self.owner, source, replicas)
        self.standby = host
        self.write()

    def move(self, host: str) -> None:
        """Fail over. A switchover leaves the same records."""
        self.protect(host)
        self.record = self.record.superseded()
        self.owner, self.standby, self.domain = host, "", str(next(self.numbers))
        self.record = failed_over(self.record, self.record.term + 1)
        self.write()

    def accept(self, disk: str, path: str) -> None:
        """Accept a volume, and attach it."""
        self.record = self.record.with_accepted({disk: AcceptedVolume(path, self.owner + path, None, disk)})
        self.confirmed[disk] = set()
        self.attach(disk, path)

    def step(self, dice: random.Random, *, overrides: bool) -> None:
        disk, other = dice.choice(list(PATHS)), dice.choice(HOSTS.replace(self.owner, ""))
        path = dice.choice([*[PATHS[disk]] * 4, *PATHS.values(), "/new"])
        match dice.choice(["add"] * 4 + ["move", "move", "protect", "unplug", "reboot", "accept"]):
            case "add" if disk not in self.disks and path not in self.disks.values():
                try:
                    self.attach(disk, path)
                    self.seen["added"] += 1
                except RefusedError:
                    self.seen["gate refused"] += 1
                    newest = {name for name, data in self.data.items() if self.confirmed[disk] <= data}
                    assert overrides or newest != {self.owner + path}, "the only current volume is refused"
            case "move" | "protect" as action:
                try:
                    (self.move if action == "move" else self.protect)(other)
                except RefusedError:
                    assert overrides, "a resync is refused, although nothing has diverged"
                    self.seen["resync refused"] += 1
                    self.records[other] = self.records[other].discarded()
                    for volume in self.records[other].volumes:
                        self.data[volume.identity].clear()
            case "unplug":
                self.unplug(disk)
            case "reboot":
                self.reboot(dice.choice([disk, ""]))
            case "accept" if overrides and disk in self.record.removed_disks:
                if start_rules.disks_of(self.record, self.probe(self.owner, disk, path)) == [disk]:
                    self.accept(disk, path)


def play(*, overrides: bool) -> Counter[str]:
    seen: Counter[str] = Counter()
    for seed in range(SEEDS):
        world, dice = World(), random.Random(seed)
        world.protect("b")
        for _ in range(STEPS):
            world.step(dice, overrides=overrides)
        seen += world.seen
    return seen


@pytest.mark.parametrize("overrides", [False, True])
def test_model_stale_volume_neither_runs_nor_overwrites_and_the_newest_does_both(overrides: bool) -> None:
    seen = play(overrides=overrides)
    assert min(seen["added"], seen["gate refused"]) > SEEDS
    assert bool(seen["resync refused"]) == overrides


def test_model_gate_that_ignores_the_generation_of_a_volume_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def any_volume(record: Ownership, disk: str) -> VolumeRecord | None:
        return next((each for each in record.volumes if each.disk == disk), None)

    monkeypatch.setattr(Ownership, "newest_volume", any_volume)
    with pytest.raises(AssertionError, match="runs on a stale volume"):
        play(overrides=False)


def test_model_containment_that_ignores_the_disk_id_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    real = containment._compare_volume

    def lenient(*facts: Any) -> set[Reason]:
        return set(real(*facts)) - {Reason.OTHER_DISK}

    monkeypatch.setattr(containment, "_compare_volume", lenient)
    with pytest.raises(AssertionError, match="confirmed writes are overwritten"):
        play(overrides=True)


@pytest.fixture
def world() -> World:
    """The guest has last had xvdb on b, and is back on a."""
    world = World()
    world.move("b")
    world.reboot(without="xvdb")
    world.move("a")
    return world


@pytest.mark.parametrize(("disk", "path"), [("xvdb", "/data"), ("xvdc", "/data"), ("xvdb", "/blank")])
def test_stale_renamed_or_blank_volume_is_refused_until_that_disk_is_accepted(
    world: World, disk: str, path: str
) -> None:
    world.record = world.record.accepted().standalone(9, inherit=True)
    with pytest.raises(RefusedError, match="`checkpointd disk accept web --disk xvdb"):
        world.attach(disk, path)
    world.accept(disk, path)


def test_lineage_of_a_removed_disk_outlasts_the_list_of_generations(world: World) -> None:
    for boot in range(GENERATIONS_MAX + 1):
        if boot % 100 == 0:
            world.protect("b")
        world.reboot()
    assert world.refusal(world.probe("a", "xvdb", "/data"))
    world.move("b")
    world.attach("xvdb", "/data")
    world.protect("a")


def test_replica_with_the_last_shutdown_of_a_disk_is_its_newest_volume() -> None:
    world = World()
    world.protect("b")
    world.reboot(without="xvdb")
    world.move("b")
    world.attach("xvdb", "/data")
    world.protect("a")


@pytest.mark.parametrize("evidence", [INTACT, MODIFIED, NO_EVIDENCE])
def test_newest_volume_at_another_path_is_added_only_if_intact(world: World, evidence: VolumeEvidence) -> None:
    world.move("b")
    assert bool(world.refusal(VolumeProbe("xvdb", "/renamed", "b/data", evidence=evidence))) == (evidence != INTACT)


def test_copy_of_a_removed_disk_is_not_contained_and_does_not_prevent_a_boot(world: World) -> None:
    world.protect("b")
    found = compare(world.records["b"], [world.probe("b", *each) for each in PATHS.items()], world.record.lineage, {})
    assert (found.reason, found.path) == (Reason.OTHER_DISK, "/data")
    assert start_rules.objection(world.records["b"], found, running=False, replica=False) is None


def test_disk_written_on_both_sides_of_a_split_brain_and_removed_is_not_overwritten() -> None:
    world = World()
    world.unplug("xvda")
    world.protect("b")
    world.unprotect(final=True)
    world.reboot()
    world.reboot(without="xvdb")
    world.protect("c")
    world.owner, world.standby, world.confirmed["xvdb"] = "b", "", set()
    world.record = world.record.standalone(9, inherit=True)
    world.protect("a")
    world.attach("xvdb", "/data")
    with pytest.raises(RefusedError, match="NO_RECORD"):
        world.protect("a")


def test_disk_stays_removed_after_a_session_of_an_owner_that_has_lost_its_record(world: World) -> None:
    world.reboot(without="xvda")
    world.move("b")
    world.record = Ownership(WEB)
    world.move("a")
    assert world.refusal(world.probe("a", "xvdb", "/data"))
