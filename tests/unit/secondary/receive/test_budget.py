"""The memory of every received part is released exactly once, and not while the part is in use."""

from __future__ import annotations

import itertools
import random
import struct
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.metrics import SecondaryMetrics
from checkpointd.devices.block.capture.nbd_server import RING_BYTES
from checkpointd.devices.block.io_stall import CLIENT_WAIT
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.native import DigestKey
from checkpointd.primary.memory.capture import part_bytes
from checkpointd.secondary.guest.receiver import AdmissionDone, EpochReceiver, PartCommitted
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.receive.budget import Budget, ReceiveBuffer, Reservation
from checkpointd.secondary.receive.content import PagesDroppedError, Part
from checkpointd.secondary.replica.retention import Retentions
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import FrameError, Header, Kind, PartEnd
from checkpointd.wire.messages import Ack, Hello
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.disk_writes import no_disks, no_record
from tests.support.fakes.page_parts import SPILL_DIR
from tests.support.oracles.deltas import entry

NR_PFNS = 600
SEED = bytes(range(32))
KEY = DigestKey(SEED)
INFO = DomainInfo(
    "11111111-2222-4333-8444-555555555555", 4, "web", NR_PFNS, NR_PFNS, "embedded", HostIdentity("b", 0, 0)
)
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 9)
LIMIT = 100_000  # some parts, not all
METRICS = SecondaryMetrics(list(SecondaryState)).domain(INFO.uuid)


class Secondary:
    """A receiver with a real replica, a manually stepped replica thread, and a machine that acks complete parts."""

    def __init__(self) -> None:
        self.budget = Budget(LIMIT)
        self.others = Reservation(self.budget)  # of other guests
        self.jobs: list[Callable[[], object]] = []
        # The state machine:
        self.session = SimpleNamespace(number=0, unsent_ack=None)
        self.state = SecondaryState.SYNCING
        self.committed: int | None = None
        self.pending: list[int] = []
        self.accepts_epochs = self.fencing = False
        self.held: list[ev.PartComplete] = []

        anything: Any = SimpleNamespace(
            submit=lambda job, *args, **kwargs: self.jobs.append(partial(job, *args, **kwargs)), is_idle=False
        )
        nothing = lambda *_, **__: None  # noqa: E731
        restorer: Any = SimpleNamespace(
            **dict.fromkeys(("start_context_check", "check_context", "cancel_context_check"), nothing),
            **dict.fromkeys(("set_guest", "purge"), nothing),
            open_memory=lambda info, _: LocalMemory(info.uuid, info.nr_pfns),
        )
        machine: Any = self
        self.worker = ReplicaWorker(
            ReceiveBuffer(*3 * [self.budget]),
            restorer,
            anything,
            INFO.uuid,
            no_disks(),
            no_record(),
            retentions=Retentions(anything, anything, lambda: 0),
            spill_dir=SPILL_DIR,
            exporter=None,
        )
        admit, commit = self.worker.admit, self.worker.commit
        self.worker.admit = lambda part: admit(self.reserved(part))  # type: ignore[method-assign]  # a tap
        self.worker.commit = lambda part: commit(self.reserved(part))  # type: ignore[method-assign]  # a tap
        self.receiver = EpochReceiver(machine, self.worker, Mock(replica=anything), Mock(send=nothing), METRICS)

    def reserved(self, part: Part) -> Part:
        assert part.memory.size > 0, "it is still in use"
        return part

    def handle(self, event: object) -> None:
        match event:
            case AdmissionDone():
                self.handle(self.receiver.on_admission_done(event))
            case PartCommitted():
                self.handle(self.receiver.on_committed(event))
            case ev.PartComplete() if self.fencing:
                self.held.append(event)
            case ev.PartComplete(_, epoch, part, final) if self.accepts_epochs:
                self.receiver.acked(Ack(epoch, part, final))
                if final:
                    self.pending.append(epoch)
                    self.receiver.commit(epoch, write_ahead=False)
            case ev.EpochAborted():
                self.held.clear()
            case ev.CommitDone(epoch) if epoch in self.pending:
                self.pending.remove(epoch)
                self.committed, self.state = epoch, SecondaryState.STANDBY
            case ev.CommitFailed(epoch) if epoch in self.pending:
                self.invalidate(drop=True)
            case ev.OutOfSpace() if self.state is SecondaryState.STANDBY:
                self.invalidate(drop=False)

    def invalidate(self, *, drop: bool) -> None:
        self.pending.clear()
        self.committed, self.state = None, SecondaryState.SYNCING
        if drop:
            self.accepts_epochs = False
            self.receiver.drop(retain=False)
        else:
            self.receiver.invalidate_epoch()

    def begin(self, session: int, first_epoch: int) -> None:
        self.session.number, self.accepts_epochs = session, True
        self.held.clear()
        hello = Hello(session, 1, INFO, 1, SEED, b"", first_epoch, resume=False)
        self.receiver.start_session(hello)
        self.jobs.append(lambda: self.worker.start_session(hello, "192.0.2.1"))

    def suspend(self) -> None:
        self.accepts_epochs = False
        self.receiver.suspend()

    def resume(self) -> None:
        """Handle a HELLO of the same session, which is answered after the fence."""
        if self.fencing:
            self.fence()
        self.accepts_epochs = self.receiver.assembler is not None

    def fence(self) -> None:
        """Begin a fence, or let the one under way fail."""
        self.fencing = not self.fencing
        if not self.fencing:
            held, self.held = self.held, []
            for event in held:
                if event.session == self.session.number:
                    self.handle(event)

    def work(self) -> None:
        if self.jobs:
            self.handle(self.jobs.pop(0)())

    def on_primary_alive(self) -> None:
        self.handle(self.receiver.request_space())
        self.receiver.retry_blocked()

    def close(self) -> None:
        """Wait for the jobs, and deliver their results afterwards."""
        done = [job() for job in self.jobs]
        self.worker.close()
        self.receiver.reset()
        for event in done:
            self.handle(event)


class Engine:
    """Sends epochs of a few parts, and repeats them until they are acked."""

    def __init__(self, dice: random.Random, secondary: Secondary) -> None:
        self.dice = dice
        self.secondary = secondary
        self.session = 0
        self.epoch = 1
        self.begin()

    def begin(self) -> None:
        self.session += 1
        self.secondary.begin(self.session, self.epoch)
        self.next_part()

    def next_part(self) -> None:
        self.frames: list[tuple[Header, bytes]] = []

    def abort_epoch(self) -> None:
        self.epoch += 1
        self.next_part()

    def ship(self) -> None:
        """Send the next frame of the part that the secondary waits for."""
        assembler = self.secondary.receiver.assembler
        epoch, part = assembler.current if assembler else (self.epoch, 0)
        if not self.frames or epoch > self.epoch:
            self.epoch = max(self.epoch, epoch)
            self.frames = [*self.part(self.epoch, part if epoch == self.epoch else 0)]
        try:
            self.secondary.handle(self.secondary.receiver.receive([self.frames.pop(0)]))
        except FrameError:
            self.secondary.suspend()

    def part(self, epoch: int, number: int) -> Iterator[tuple[Header, bytes]]:
        content = random.Random(f"{epoch} {number}")  # the same each time that it is shipped
        final = content.random() < 0.5
        sequence = nbytes = 0
        for _ in range(content.randrange(1, 5)):
            kind, payload, length = self.pages(content)
            yield self.sealed(kind, payload, epoch, number, sequence)
            sequence, nbytes = sequence + 1, nbytes + length
        if final:
            yield self.sealed(Kind.CONTEXT, TAIL, epoch, number, sequence)
            sequence, nbytes = sequence + 1, nbytes + len(TAIL)
        yield self.sealed(Kind.PART_END, PartEnd(sequence, final, nbytes).pack(), epoch, number, sequence)

    def pages(self, content: random.Random) -> tuple[Kind, bytes, int]:
        pfns = content.sample(range(NR_PFNS), content.randrange(1, 5))
        head = struct.pack(f"<II{len(pfns)}Q", len(pfns), 0, *pfns)
        page_data = record(RecordType.PAGE_DATA, head + content.randbytes(64) * 64 * len(pfns))
        if self.dice.random() < 0.5:
            return Kind.PAGES, page_data, len(page_data)
        if self.dice.random() < 0.1:
            stale = entry(pfns[0], b"?" * 4096, b"?" * 4095 + b"!", KEY)
            return Kind.DELTAS, stale, len(stale)
        return Kind.COMPRESSED, FrameCodec().pack(Kind.PAGES, page_data), len(page_data)

    def sealed(self, kind: Kind, payload: bytes, epoch: int, part: int, sequence: int) -> tuple[Header, bytes]:
        digest = KEY.digest(FrameCodec().unpack(payload)[1] if kind is Kind.COMPRESSED else payload)
        return Header(kind, self.session, 1, epoch, part, sequence, length=len(payload), digest=digest), payload


@pytest.fixture(scope="module")
def reservations() -> Iterator[WeakSet[Reservation]]:
    """All reservations that are still referenced."""
    known: WeakSet[Reservation] = WeakSet()
    begin = Reservation.__init__

    def noted(self: Reservation, budget: Budget) -> None:
        begin(self, budget)
        known.add(self)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reservation, "__init__", noted)
        yield known


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_random_operations_never_leak_or_double_release(reservations: WeakSet[Reservation], seed: int) -> None:
    dice = random.Random(seed)
    reservations.clear()
    secondary = Secondary()
    engine = Engine(dice, secondary)
    times = itertools.count(step=2 * 10**9)
    steps: dict[Callable[[], object], float] = {
        engine.ship: 60,
        secondary.work: 40,
        lambda: secondary.receiver.query(engine.epoch, dice.randrange(3)): 10,
        lambda: secondary.receiver.tick(next(times)): 5,
        secondary.on_primary_alive: 5,
        lambda: secondary.others.resize(dice.randrange(LIMIT)): 3,
        lambda: secondary.others.claim(dice.randrange(LIMIT), urgent=True): 3,
        secondary.others.release: 3,
        secondary.fence: 2,
        secondary.receiver.yield_memory: 1,
        engine.abort_epoch: 1,
        engine.begin: 1,
        secondary.suspend: 1,
        secondary.resume: 2,
        lambda: secondary.invalidate(drop=dice.random() < 0.5): 0.3,
    }
    for step in dice.choices([*steps], [*steps.values()], k=600):
        step()
        assert secondary.budget.used == sum(each.size for each in reservations) <= LIMIT
    secondary.close()
    assert secondary.budget.used == secondary.others.size


@pytest.mark.parametrize("is_wanted", [False, True])
@pytest.mark.parametrize("waited", [1, 3])  # s
def test_waiting_part_drops_its_pages_only_for_others_and_after_the_primary_is_released(
    waited: int, *, is_wanted: bool
) -> None:
    """An earlier retransmission would restart the wait after which the primary continues without this standby."""
    secondary = Secondary()
    engine = Engine(random.Random(1), secondary)
    secondary.work()
    while not secondary.jobs:
        engine.ship()
    before, neighbour = secondary.budget.used, Reservation(secondary.budget.account())
    assert not (is_wanted and neighbour.claim(LIMIT, urgent=True))
    secondary.receiver.tick(0)
    secondary.receiver.tick(waited * 10**9)
    is_dropped = is_wanted and waited >= CLIENT_WAIT
    assert (secondary.budget.used < before) == is_dropped
    done: Any = secondary.jobs.pop()()
    assert isinstance(done.error, PagesDroppedError) == is_dropped
    secondary.handle(done)
    secondary.close()
    assert secondary.budget.used == 0


@pytest.mark.parametrize("memory_total", [512 << 20, 4 << 30, 1 << 40])
def test_default_buffer_holds_largest_default_part_beside_all_retained_data(memory_total: int) -> None:
    host = ReceiveBuffer.of_host(SecondaryOptions(), memory_total)
    busy = host.account()
    assert all(Reservation(each).resize(each.limit) for each in (busy.precopy, busy.writes))
    for quiet in (host.account() for _ in range(9)):
        assert Reservation(quiet.parts).claim(32 << 20, urgent=True)
        assert Reservation(quiet.writes).resize(16 << 20)
    assert Reservation(busy.parts).claim(part_bytes((128 << 20) // 4096, RING_BYTES), urgent=True)
    assert host.used <= host.maximum(10)


@pytest.mark.parametrize("memory_total", [512 << 20, 3 << 30, 1 << 40])
@pytest.mark.parametrize("held", [33 << 20, 100 << 20, 200 << 20, 256 << 20])
def test_guest_that_never_releases_its_parts_blocks_no_neighbour(memory_total: int, held: int) -> None:
    host = ReceiveBuffer.of_host(SecondaryOptions(), memory_total)
    hung, largest = host.account(), part_bytes((128 << 20) // 4096, RING_BYTES)
    while Reservation(hung.parts).claim(held, urgent=True):  # the last one keeps waiting
        pass
    assert hung.parts.used <= hung.parts.limit
    for urgent in 5 * [True, False]:
        part = Reservation(host.account().parts)
        assert part.claim(largest, urgent=urgent)
        part.release()


@pytest.mark.parametrize("guests", [1, 2, 10])
def test_guests_reserve_at_most_the_maximum(guests: int) -> None:
    host = ReceiveBuffer.of_host(SecondaryOptions(), 1 << 30)
    for budget in (budget for _ in range(guests) for budget in host.account()):
        while Reservation(budget).resize(1 << 20):
            pass
    assert host.used <= host.maximum(guests) <= host.used + (32 << 20)
