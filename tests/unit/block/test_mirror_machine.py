"""The table of a protected disk under every order of events: a world plays kernel, guest, leg, engine and standby.

The world keeps what the volume has and what the standby has, region by region, from what the kernel does with each
table. It knows nothing of the plan's states.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import pytest

from checkpointd.block.dm import MirrorStatus
from checkpointd.block.mirror_machine import MirrorMachine, MirrorState, MirrorStep

REGIONS = 3
FIRST = 2  # the recorder's first epoch; regions begin as written in the one before
STORIES, STEPS = 3000, 30  # a mistake in the plan breaks one story of a hundred or more


@dataclass
class Table:
    """The table that the kernel has behind the device."""

    mirror: bool = False
    differing: set[int] = field(default_factory=set)  # regions that the kernel has still to copy to the leg
    devices: str = "AA"
    held: list[int] = field(default_factory=list)  # regions of writes that wait for another table


class World:
    """One disk, which is mirrored and whole on the standby at first, so that most steps go into what comes after it."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.table = Table()
        self.volume = [0] * REGIONS  # the version of each region
        self.standby = [-1] * REGIONS
        self.version = 0
        self.leg_lives = self.volume_works = True
        # The recorder, which outlives engines.
        self.written = [FIRST - 1] * REGIONS
        self.epoch = FIRST
        self.lost = True
        self.recorded: dict[int, int] = {}  # what the engine has still to take: the version of each region
        self.synced = self.since = 0  # the standby's last whole epoch · the last one of which this engine has taken all
        # Regions of which the kernel is still to be told, and those of which it was told last.
        self.lacking: set[int] = set()
        self.given: set[int] = set()
        self.plan: MirrorMachine | None = MirrorMachine(MirrorState.LINEAR)  # None: no engine is there
        self.copied = False  # this engine has begun a session
        self.session_begins(refused=None)
        while self.lacking or self.table.differing:
            self.engine_looks(refused=None)
            self.kernel_copies()
        self.epoch_is_synced()

    def step(self) -> str:
        """Let something happen, and return what."""
        events = [
            self.guest_writes,
            self.kernel_copies,
            self.leg_dies,
            self.volume_fails_or_works,
            self.disk_is_rescued,
            self.engine_dies_or_attaches,
            self.session_begins,
            self.engine_looks,
            self.part_is_taken,
            self.epoch_is_synced,
        ]
        event = self.random.choice(events)
        event()
        assert self.table.mirror or not self.table.held
        return event.__name__

    # ------------------------------------------------------------ kernel and guest

    def record(self, region: int) -> None:
        """The leg gets a write."""
        self.written[region] = self.epoch
        if not self.lost:
            self.recorded[region] = self.volume[region]

    def put(self, region: int) -> None:
        """A write of the guest comes to the table, anew if it was held."""
        table = self.table
        if table.mirror and table.devices != "AA":
            table.held.append(region)
        elif not table.mirror or region in table.differing:  # to the volume only: the kernel copies the region later
            if self.volume_works:
                self.volume[region] = self.version
        elif not self.volume_works:
            table.devices = "DA"
            table.held.append(region)
        else:
            self.volume[region] = self.version
            if self.leg_lives:
                self.record(region)
            else:
                table.devices = "AD"
                table.held.append(region)

    def guest_writes(self) -> None:
        self.version += 1
        self.put(self.random.randrange(REGIONS))

    def kernel_copies(self) -> None:
        table = self.table
        if not table.differing or table.devices != "AA":
            return
        if not self.volume_works:
            table.devices = "SA"
        elif not self.leg_lives:
            table.devices = "AS"
        else:
            self.record(table.differing.pop())

    def leg_dies(self) -> None:
        self.leg_lives = False

    def volume_fails_or_works(self) -> None:
        self.volume_works = self.random.random() < 0.8

    def disk_is_rescued(self) -> None:
        """Somebody finds the leg dead, and does not know whether an engine lives."""
        if not self.leg_lives:
            self.lost = True
            self.exchange(MirrorStep.TO_LINEAR)

    # ------------------------------------------------------------ the engine

    def perform(self, steps: list[MirrorStep], refused: int | None) -> bool:
        """Do as disks.py does. `refused`: the kernel refuses an exchange at this step. Returns whether all was done."""
        assert self.plan is not None
        for number, step in enumerate(steps):
            match step:
                case MirrorStep.GIVE_UP:
                    self.lost = True
                case MirrorStep.MARK_ALL:
                    self.written = [self.epoch] * REGIONS
                case _ if number == refused:
                    return False
                case _:
                    self.exchange(step)
            self.plan.done(step)
        return bool(steps)

    def exchange(self, step: MirrorStep) -> None:
        held = self.table.held
        assert step is not MirrorStep.TO_LINEAR or self.lost, "the record has a gap that the engine does not know of"
        some = set(sorted(self.lacking)[:2]) if step is MirrorStep.COPY_SOME else set()
        if some:
            self.given, self.lacking = set(some), self.lacking - some
            for region in some:
                self.written[region] = self.epoch
        self.table = Table(step is not MirrorStep.TO_LINEAR, some)
        for region in held:
            self.put(region)

    def refusal(self) -> int | None:
        return self.random.choice([None, None, None, 0, 1])

    def seen(self) -> MirrorStatus | None:
        """Return what the kernel says of the mirror."""
        return (
            MirrorStatus(REGIONS, REGIONS - len(self.table.differing), self.table.devices)
            if self.table.mirror
            else None
        )

    def engine_dies_or_attaches(self) -> None:
        """The plan begins with the kernel's table, as disks.py reads it."""
        found = (
            MirrorState.LINEAR
            if not self.table.mirror
            else MirrorState.COPYING
            if self.table.differing
            else MirrorState.MIRRORED
        )
        self.plan = None if self.plan else MirrorMachine(found)
        self.copied, self.lacking, self.given = False, set(), set()
        self.since = self.synced

    def session_begins(self, **known: int | None) -> None:
        if self.plan is None:
            return
        self.leg_lives = True  # the engine starts one if there is none
        self.lost = False
        self.recorded = {}
        self.epoch += 1
        mirror = self.seen()
        if mirror is None:
            self.lacking = set()
        elif self.plan.state is MirrorState.COPYING:
            self.lacking |= self.given
        self.given = set()
        self.copied = self.perform(self.plan.watch(mirror), known.get("refused", self.refusal()))
        if self.copied:
            self.lacking |= {region for region in range(REGIONS) if self.written[region] > self.since}

    def engine_looks(self, **known: int | None) -> None:
        if self.plan is None:
            return
        refused = known.get("refused", self.refusal())
        before, copy_allowance = self.table, self.random.random() < 0.7
        self.perform(self.plan.look(self.seen(), lacking=bool(self.lacking), copy_allowance=copy_allowance), refused)
        if refused is None and before.mirror and before.devices != "AA":
            assert not self.table.mirror, "the guest's writes wait for a table that does not come"
            assert (self.plan.state is MirrorState.FAILED) == (before.devices[0] != "A")

    def part_is_taken(self) -> None:
        """The engine ships all that was recorded up to now, also in the midst of a copy."""
        if self.plan is None or not self.copied or self.lost:
            return
        for region, version in self.recorded.items():
            self.standby[region] = version
        self.recorded = {}
        self.since, self.epoch = self.epoch, self.epoch + 1

    def epoch_is_synced(self) -> None:
        """An epoch after the end of the copy, which the standby applies."""
        if self.plan is None or not self.copied or self.lost or self.lacking or self.table.differing:
            return
        self.part_is_taken()
        for region in set(range(REGIONS)) - set(self.table.held):  # a write that has not ended may be there or not
            assert self.standby[region] == self.volume[region], "a write is missing that nobody knows of"
        self.synced = self.since


def test_no_write_is_missing_unknown_and_none_waits_for_ever() -> None:
    for seed in range(STORIES):
        world, story = World(Random(seed)), ""
        try:
            for _ in range(STEPS):
                story += f" {world.step()}"
        except AssertionError as error:
            pytest.fail(f"{error}, after{story} (seed {seed})")
