"""MirrorMachine under random event sequences, in a model of the kernel, the guest, the NBD server and both roles.

The model derives the content of the volume and of the secondary, region by region, from the kernel's behaviour with
each table. It is independent of the machine's states.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import pytest

from checkpointd.devices.block.capture.mirror_machine import MirrorMachine, MirrorState, MirrorStep
from checkpointd.devices.block.dm import MirrorStatus

REGIONS = 3
FIRST = 2  # the write log's first epoch; all regions start as written in the one before
RUNS, STEPS = 3000, 30  # a bug in the machine breaks at least one run in a hundred


@dataclass
class Table:
    """The device's table in the kernel."""

    mirror: bool = False
    differing: set[int] = field(default_factory=set)  # regions that the kernel still has to copy to the NBD server
    devices: str = "AA"
    held: list[int] = field(default_factory=list)  # regions of writes that wait for another table


class Model:
    """One disk. It starts mirrored and in sync, so that most steps test what follows."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.table = Table()
        self.volume = [0] * REGIONS  # the version of each region
        self.secondary = [-1] * REGIONS
        self.version = 0
        self.server_running = self.volume_works = True
        # The write log, which outlives engines.
        self.written = [FIRST - 1] * REGIONS
        self.epoch = FIRST
        self.lost = True
        self.recorded: dict[int, int] = {}  # records that the engine has not read yet: the version of each region
        self.synced = self.since = (
            0  # the secondary's last complete epoch; the last one that this engine has read fully
        )
        # Regions not yet passed to the kernel, and those of the last copy step.
        self.pending: set[int] = set()
        self.submitted: set[int] = set()
        self.machine: MirrorMachine | None = MirrorMachine(MirrorState.LINEAR)  # None: no engine is there
        self.copied = False  # this engine has started a session
        self.session_starts(refused=None)
        while self.pending or self.table.differing:
            self.engine_polls(refused=None)
            self.kernel_copies()
        self.epoch_is_synced()

    def step(self) -> str:
        """Perform a random event, and return its name."""
        events = [
            self.guest_writes,
            self.kernel_copies,
            self.server_dies,
            self.volume_fails_or_works,
            self.mirror_is_detached,
            self.engine_dies_or_attaches,
            self.session_starts,
            self.engine_polls,
            self.part_is_taken,
            self.epoch_is_synced,
        ]
        event = self.random.choice(events)
        event()
        assert self.table.mirror or not self.table.held
        return event.__name__

    # ------------------------------------------------------------ kernel and guest

    def record(self, region: int) -> None:
        """The NBD server receives a write."""
        self.written[region] = self.epoch
        if not self.lost:
            self.recorded[region] = self.volume[region]

    def put(self, region: int) -> None:
        """A guest write reaches the table, possibly after it was blocked."""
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
            if self.server_running:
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
        elif not self.server_running:
            table.devices = "AS"
        else:
            self.record(table.differing.pop())

    def server_dies(self) -> None:
        self.server_running = False

    def volume_fails_or_works(self) -> None:
        self.volume_works = self.random.random() < 0.8

    def mirror_is_detached(self) -> None:
        """Another process finds the server dead and detaches the mirror, whether or not an engine runs."""
        if not self.server_running:
            self.lost = True
            self.exchange(MirrorStep.TO_LINEAR)

    # ------------------------------------------------------------ the engine

    def perform(self, steps: list[MirrorStep], refused: int | None) -> bool:
        """Act like mirror.py. `refused`: the step at which a table swap fails. Returns whether all steps succeeded."""
        assert self.machine is not None
        for number, step in enumerate(steps):
            match step:
                case MirrorStep.MARK_LOST:
                    self.lost = True
                case MirrorStep.MARK_ALL:
                    self.written = [self.epoch] * REGIONS
                case _ if number == refused:
                    return False
                case _:
                    self.exchange(step)
            self.machine.done(step)
        return bool(steps)

    def exchange(self, step: MirrorStep) -> None:
        held = self.table.held
        assert step is not MirrorStep.TO_LINEAR or self.lost, "the write log has a gap, but is not marked as lost"
        some = set(sorted(self.pending)[:2]) if step is MirrorStep.COPY_SOME else set()
        if some:
            self.submitted, self.pending = set(some), self.pending - some
            for region in some:
                self.written[region] = self.epoch
        self.table = Table(step is not MirrorStep.TO_LINEAR, some)
        for region in held:
            self.put(region)

    def refusal(self) -> int | None:
        return self.random.choice([None, None, None, 0, 1])

    def seen(self) -> MirrorStatus | None:
        """Return the mirror's status in the kernel."""
        return (
            MirrorStatus(REGIONS, REGIONS - len(self.table.differing), self.table.devices)
            if self.table.mirror
            else None
        )

    def engine_dies_or_attaches(self) -> None:
        """A new machine starts from the kernel's table, as in mirror.py."""
        found = (
            MirrorState.LINEAR
            if not self.table.mirror
            else MirrorState.COPYING
            if self.table.differing
            else MirrorState.MIRRORED
        )
        self.machine = None if self.machine else MirrorMachine(found)
        self.copied, self.pending, self.submitted = False, set(), set()
        self.since = self.synced

    def session_starts(self, **known: int | None) -> None:
        if self.machine is None:
            return
        self.server_running = True  # the supervisor starts one if there is none
        self.lost = False
        self.recorded = {}
        self.epoch += 1
        mirror = self.seen()
        if mirror is None:
            self.pending = set()
        elif self.machine.state is MirrorState.COPYING:
            self.pending |= self.submitted
        self.submitted = set()
        self.copied = self.perform(self.machine.watch(mirror), known.get("refused", self.refusal()))
        if self.copied:
            self.pending |= {region for region in range(REGIONS) if self.written[region] > self.since}

    def engine_polls(self, **known: int | None) -> None:
        if self.machine is None:
            return
        refused = known.get("refused", self.refusal())
        before, may_copy = self.table, self.random.random() < 0.7
        self.perform(self.machine.poll(self.seen(), pending=bool(self.pending), may_copy=may_copy), refused)
        if refused is None and before.mirror and before.devices != "AA":
            assert not self.table.mirror, "the guest's writes wait for a table that does not come"
            assert (self.machine.state is MirrorState.FAILED) == (before.devices[0] != "A")

    def part_is_taken(self) -> None:
        """The engine sends all records so far, even during a copy."""
        if self.machine is None or not self.copied or self.lost:
            return
        for region, version in self.recorded.items():
            self.secondary[region] = version
        self.recorded = {}
        self.since, self.epoch = self.epoch, self.epoch + 1

    def epoch_is_synced(self) -> None:
        """An epoch after the end of the copy, which the secondary applies."""
        if self.machine is None or not self.copied or self.lost or self.pending or self.table.differing:
            return
        self.part_is_taken()
        for region in set(range(REGIONS)) - set(self.table.held):  # an incomplete write may or may not be there
            assert self.secondary[region] == self.volume[region], "a write is missing undetected"
        self.synced = self.since


def test_random_events_never_lose_a_write_undetected_or_block_one_permanently() -> None:
    for seed in range(RUNS):
        model, events = Model(Random(seed)), ""
        try:
            for _ in range(STEPS):
                events += f" {model.step()}"
        except AssertionError as error:
            pytest.fail(f"{error}, after{events} (seed {seed})")
