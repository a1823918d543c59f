"""Bugs planted on purpose: each must be found by the system's own checks or by the oracle, and the same scenario
without the bug must pass. A check that no planted bug has ever tripped is not known to work.

Each scenario gives what was found, in words; nothing may be found without the bug.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import inputlog, toolstack
from checkpointd.hypervisor.embedded.kv import Answer, Checker
from checkpointd.hypervisor.embedded.records import Context
from checkpointd.hypervisor.embedded.replay import replay
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine.events import Checkpoint, ClearDirty, PrimaryEvent, SendFailed, Staged
from checkpointd.primary.machine.inflight import InFlightParts
from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.secondary.receive.content import COMPRESSED, CONTEXT, DEVICES, PAGES, Part
from checkpointd.util import failpoints
from checkpointd.util.errors import NativeError
from checkpointd.wire import messages
from checkpointd.wire.frames import Kind
from tests.support.fakes import parts
from tests.support.oracles.resources import value_of
from tests.support.processes import until
from tests.support.rigs.pair import MS, Guest, Pair, Standby, Table

planted_or_not = pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])


def verdict(found: str, planted: bool) -> None:
    assert bool(found) == planted, found or "the planted bug was not found"


# -------------------------------------------------------------------- the mapping cache


class Stale:
    """The p2m changes, and the cache does not hear of it: old mappings stay. The dirty log still has the pages."""

    on = False

    def __init__(self, table: Table) -> None:
        self._changes: Callable[..., int] | None = None
        table.replace("p2m_changes", self._p2m_changes)
        table.replace("harvest", self._harvest)

    def _p2m_changes(self, original: Any, domain: Any, bitmap: Any) -> int:
        self._changes = original
        return 0 if self.on else int(original(domain, bitmap))

    def _harvest(self, original: Any, domain: Any, bitmap: Any, mode: int) -> int:
        if self.on and self._changes:
            self._changes(domain, bitmap)
        return int(original(domain, bitmap, mode))


@planted_or_not
def test_mapping_cache_without_invalidation(pair: Pair, planted: bool) -> None:
    """A page that is ballooned out and in again has another frame; a mapping kept shows the old one."""
    plants: list[Stale] = []
    guest, standby, engine = pair.protected("dirty:64@50", tap=lambda table: plants.append(Stale(table)))
    (plant,) = plants
    # A guest may not have more than its charge, so it gives one page up for good, to have a frame to spare.
    spare = _unwritten(guest)
    assert toolstack.balloon_out(guest.info, [spare]) == 1
    engine.committed()
    plant.on = planted
    page = _written(guest)
    with engine.no_epochs():
        assert toolstack.balloon_out(guest.info, [page]) == 1
        assert toolstack.balloon_in(guest.info, [page]) == 1
    engine.committed()
    verdict(standby.replica(guest).difference, planted)


def _written(guest: Guest) -> int:
    """A page that `dirty:` writes all the time."""
    return _dirty_pages(guest)[0]


def _unwritten(guest: Guest) -> int:
    written = _dirty_pages(guest)
    return next(pfn for pfn in range(1, guest.info.nr_pfns) if pfn not in written)


def _dirty_pages(guest: Guest) -> list[int]:
    """The pages that `dirty:64` has written once it has gone over all 64, by the oracle."""
    zero = bytes(PAGE_SIZE)
    with replay(guest.logs, 64) as memory:
        return [pfn for pfn in range(1, memory.nr_pfns) if memory.page(pfn) != zero]


# -------------------------------------------------------------------- what the standby is thought to hold


@planted_or_not
def test_a_history_of_pages_that_the_standby_does_not_have(pair: Pair, planted: bool) -> None:
    """Found by the digest of what was staged, before anything is taken in; the part then comes as it is."""
    guest, standby, engine = pair.protected("dirty:64@50", compression="always")
    reducer = engine.service._sender._compressor
    assert reducer is not None
    reduce = reducer.reduce

    def twice(frame: Frame) -> bytes | None:
        """The history goes along with what does not leave."""
        reduce(frame)
        return reduce(frame)

    engine.committed()
    if planted:
        reducer.reduce = twice  # type: ignore[method-assign]  # the plant
    engine.committed()
    engine.committed()
    assert standby.replica(guest).equal
    assert engine.machine.state == "protected"
    refused = value_of(standby.metrics, "delta_parts_rejected_total", uuid=guest.info.uuid)
    verdict("refused" if refused else "", planted)


# -------------------------------------------------------------------- arenas


@planted_or_not
def test_an_arena_free_at_the_ship_and_not_at_the_ack(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Found by the native call, which refuses an arena whose epoch is not acked."""
    guest, standby, engine = pair.protected("dirty:16@50")
    acks = standby.acks(guest)
    delivered = InFlightParts.delivered

    def too_early(self: InFlightParts, epoch: int, part: int, now: int, *, whole: bool = True) -> bool:
        known = delivered(self, epoch, part, now, whole=whole)
        if acks.lose:
            assert self.head is not None
            self._free.append(self.head.arena)
        return known

    if planted:
        monkeypatch.setattr(InFlightParts, "delivered", too_early)
    with engine.at_rest():
        acks.lose = True
    if planted:
        until(lambda: engine.thread.over, "the engine's end")
        assert isinstance(engine.thread.error, NativeError)
        verdict(str(engine.thread.error), planted)
        return
    until(lambda: engine.machine.in_flight == 2, "both arenas in flight")
    acks.lose = False
    engine.committed()
    verdict(standby.replica(guest).difference, planted)


@planted_or_not
def test_an_arena_overwritten_before_it_is_sent(pair: Pair, planted: bool) -> None:
    """Below the native check: two epochs are staged into the same memory. Found by the digest of what was staged."""
    guest, standby, engine = pair.protected("dirty:16@200", compression="off")  # as it lies in the arena
    taker = engine.service._memory
    with engine.at_rest():
        held = engine.epoch
        engine.gate.hold(lambda header: header.kind is Kind.PAGES and header.epoch == held)
        if planted:
            taker.arenas[1] = taker.arenas[0]
    until(lambda: engine.epoch == held + 2, "a second epoch staged")
    engine.gate.let_go()
    if planted:
        until(lambda: standby.alarm(guest), "an alarm of the standby")
        assert held not in (standby.driver(guest).machine.committed, engine.acked)
    else:
        engine.committed()
    verdict(standby.alarm(guest) or standby.replica(guest).difference, planted)


# -------------------------------------------------------------------- dirty bits


@planted_or_not
@pytest.mark.parametrize("audit_pages", [0, 64], ids=["oracle", "audit"])
def test_dirt_dropped_after_a_failed_ship(
    pair: Pair, planted: bool, audit_pages: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An epoch that was cut short counts as shipped: its pages are nobody's. The oracle misses them, and where there
    is an audit, that does.
    """
    guest, standby, engine = pair.protected(audit_pages=audit_pages)

    understand = PrimaryMachine._understand

    def landed(self: PrimaryMachine, event: PrimaryEvent) -> None:
        if not isinstance(event, SendFailed):
            understand(self, event)
            return
        head = self._in_flight.head
        assert head is not None
        head.acked = head.delivered = True
        self._in_flight.land()
        self.do(ClearDirty(head.arena, head.epoch))

    if planted:
        monkeypatch.setattr(PrimaryMachine, "_understand", landed)
    with engine.at_rest():
        guest.consume("writer 1 set key value")
        failpoints.arm("ship.end=fail")
    engine.acked_beyond(2)
    assert failpoints.armed()[0].passed >= 1, "no ship was cut short"
    if planted and audit_pages:
        until(lambda: standby.alarm(guest), "an alarm of the standby")
        verdict(standby.alarm(guest), planted)
        return
    engine.committed()
    verdict(standby.alarm(guest) or standby.replica(guest).difference, planted)


@planted_or_not
def test_dirt_dropped_with_a_lost_session(pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A session ends with an epoch in flight, and the next one trusts the old log. The oracle misses its pages."""
    guest, standby, engine = pair.protected(audit_pages=0)
    if planted:
        monkeypatch.setattr(DirtySet, "mark_all", lambda _: None)
        monkeypatch.setattr(DirtySet, "requeue_all", _drop)
    with engine.at_rest():
        guest.consume("writer 1 set key value")
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch == held and header.kind is Kind.PART_END)
    until(lambda: engine.gate.waiting, "an epoch held at its end")
    session = engine.service._peer.session
    driver = standby.driver(guest)
    standby.service._acceptor.post(lambda: driver._send(messages.ResyncRequest("a test asks")))
    until(lambda: engine.service._peer.session is not session, "a new session")
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    verdict(standby.replica(guest).difference, planted)


def _drop(dirty: DirtySet) -> None:
    for carried in dirty.carried:
        carried.clear()
    dirty.unsettled.clear()


class Blind:
    """A hypervisor that forgets the dirty bits of one harvest: all but the guest's first page, which tells the step."""

    on = False
    missed = 0

    def __init__(self, table: Table) -> None:
        table.replace("harvest", self._harvest)

    def _harvest(self, original: Any, domain: Any, bitmap: Any, mode: int) -> int:
        before = [int(bitmap.words[word]) for word in range(bitmap.nr_bits // 64)]
        rc = int(original(domain, bitmap, mode))
        if self.on:
            for word, old in enumerate(before):
                seen = int(bitmap.words[word])
                kept = old | (seen & 1 if word == 0 else 0)
                self.missed += (seen & ~kept).bit_count()
                bitmap.words[word] = kept
            self.on = not self.missed
        return rc


@planted_or_not
def test_a_missed_dirty_bit(pair: Pair, planted: bool) -> None:
    """Found by the audit: the replica is retired, copied anew, and right in the end."""
    plants: list[Blind] = []
    guest, standby, engine = pair.protected(
        tap=lambda table: plants.append(Blind(table)), audit_pages=32, interval=10 * MS
    )
    (plant,) = plants
    session = engine.service._peer.session
    with engine.no_epochs():
        plant.on = planted
        guest.consume("writer 1 set key value")
    if planted:
        until(lambda: engine.service._peer.session is not session, "a new session")
        assert plant.missed
        assert "invalidated" in standby.states
    else:
        engine.acked_beyond(guest.info.nr_pfns // 32 + 1)  # each page's turn has come
    found = standby.alarm(guest)
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal
    verdict(found, planted)


# -------------------------------------------------------------------- output and activation


@planted_or_not
def test_output_released_before_its_ack(pair: Pair, planted: bool) -> None:
    """A client sees the answer of an epoch that dies with its host: after the failover the write has vanished."""
    guest, standby, engine = pair.protected()
    checker = Checker()
    client, checked = guest.client("writer"), "writer.key"
    checker.answer("set", checked, "old", client.set(checked, "old"))
    if planted:
        pause = engine.service._checkpointer.pause

        def leaking(step: Checkpoint) -> PrimaryEvent:
            staged = pause(step)
            if isinstance(staged, Staged) and staged.closed is not None:
                engine.domain.output.release(staged.closed)
            return staged

        engine.service._checkpointer.pause = leaking  # type: ignore[method-assign]  # the plant
    with engine.at_rest():
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch >= held)
        sniffer = guest.transport()
        sniffer.send(f"writer 2 set {checked} new".encode())
        until(lambda: engine.domain.output.stats().buffered_packets, "an answer held")
    until(lambda: engine.epoch == held + 2, "its epoch closed, and the next")
    answer = sniffer.receive(10.0 if planted else 0.0)
    if answer is not None:
        assert engine.acked < held
        step, version = int(answer.split()[2]), int(answer.split()[4])
        checker.answer("set", checked, "new", Answer(step, "", version, "new"))
    else:
        checker.silence("set", checked, "new")
    guest.kill()
    standby.wait(guest, "active")
    checker.answer("get", checked, "", guest.client("reader").get(checked))
    verdict("; ".join(checker.violations), planted)


def _steps(standby: Standby, guest: Guest) -> dict[int, int]:
    """Filled from now on: the guest's step at each epoch that the standby commits."""
    worker, steps = standby.driver(guest)._worker, {}
    commit = worker.commit

    def noted(part: Part) -> Any:
        steps[part.epoch] = Context.parse(part[CONTEXT]).step
        return commit(part)

    worker.commit = noted  # type: ignore[method-assign]  # the tap
    return steps


def _commit_at_start(standby: Standby, guest: Guest) -> None:
    """The plant: what has arrived of the unacked epoch is kept, and applied before the guest is started."""
    driver = standby.driver(guest)
    worker = driver._worker
    start = worker.start
    assert driver._intake.assembler is not None
    driver._intake.assembler.leave = lambda: None  # type: ignore[method-assign]  # the plant

    def hasty(term: int, *, paused: bool) -> Any:
        assembler, replica, key = driver._intake.assembler, worker._replica, worker._key
        assert assembler is not None
        assert replica is not None
        assert key is not None
        frames = assembler._making.frames.values()
        assert frames, "nothing of an unacked epoch has arrived"
        came = {
            each: [frame for section, frame in frames if section is each]
            for each in (PAGES, COMPRESSED, CONTEXT, DEVICES)
        }
        context = b"".join(came.pop(CONTEXT)) or replica.context
        devices = b"".join(came.pop(DEVICES)) or replica.devices
        torn = parts.part(assembler.under_way[0], 0, {**came, CONTEXT: context, DEVICES: devices})
        replica.expand(torn, key)
        replica.admit(torn)
        replica.commit(torn, key)
        return start(term, paused=paused)

    worker.start = hasty  # type: ignore[method-assign]  # the plant


@planted_or_not
@pytest.mark.parametrize("cut", [Kind.PART_END, Kind.CONTEXT], ids=["before-its-end", "torn"])
def test_activation_from_an_unacked_epoch(pair: Pair, planted: bool, cut: Kind) -> None:
    """The standby has all pages of an epoch, but not its end. A guest started from that is in a state that nobody
    promised; and if its context is missing, the pages and the context are of two moments, which the hypervisor refuses
    to start.
    """
    guest, standby, engine = pair.protected("dirty:64@200", audit_pages=0)
    acks, steps = standby.acks(guest), _steps(standby, guest)
    if planted:
        _commit_at_start(standby, guest)
    engine.acked_beyond(2)
    with engine.at_rest():
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch > held or (header.epoch == held and header.kind is cut))
    until(lambda: engine.gate.waiting, "an epoch cut short")
    driver = standby.driver(guest)
    until(lambda: _arrived(driver._intake.assembler, held), "its pages at the standby")
    guest.kill()
    standby.wait(guest, "active", "failed")
    found = ""
    if standby.state(guest) == "failed":
        found = standby.alarm(guest)
        assert "torn" in found
        standby.owe_nobody()  # it would wait for the guest, which never starts
    else:
        began = inputlog.read(guest.logs[1]).base_step
        if began != steps[max(acks.sent)]:
            found = f"began at step {began}, and the last acked epoch is of {steps[max(acks.sent)]}"
    verdict(found, planted)


@planted_or_not
def test_a_device_model_of_an_earlier_epoch(pair: Pair, planted: bool) -> None:
    """The standby commits the memory of each epoch, and keeps the state of the device as it came first."""
    guest, standby, engine = pair.protected("dirty:64@200")
    worker = standby.driver(guest)._worker
    commit = worker.commit
    first = worker._the_replica().devices

    def forgetful(part: Part) -> Any:
        part.content[DEVICES] = first
        return commit(part)

    if planted:
        worker.commit = forgetful  # type: ignore[method-assign]  # the plant
    engine.committed()
    found = standby.replica(guest).difference
    guest.kill()
    standby.wait(guest, "active", "failed")
    if standby.state(guest) == "failed":
        assert "its device does not fit its memory" in standby.alarm(guest)
        standby.owe_nobody()  # it would wait for the guest, which never starts
    assert (standby.state(guest) == "failed") == bool(found)
    verdict(found, planted)


def _arrived(assembler: Any, epoch: int) -> bool:
    return bool(assembler.under_way[0] == epoch and assembler._making.frames)
