"""Planted bugs, which prove that the checks work. The product's own checks or the oracle must detect each bug, and
the same scenario must pass without it.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.lib import ffi
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.primary.machine import PrimaryMachine, hot_set
from checkpointd.primary.machine.events import (
    Checkpoint,
    ClearDirty,
    PrimaryEvent,
    ProtectionEvent,
    SendFailed,
    Staged,
    StageFailed,
)
from checkpointd.primary.machine.inflight import InFlightParts
from checkpointd.primary.memory.capture import CACHE_AUDIT_SHARE, Frame
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.secondary.receive.content import CONTEXT, DELTAS, DEVICES, DEVICES_DELTA, PAGES, Part
from checkpointd.util import failpoints
from checkpointd.util.errors import NativeError
from checkpointd.wire import messages
from checkpointd.wire.frames import Kind
from deploy.demos import inputlog
from deploy.demos.kv import KvChecker, KvReply
from deploy.demos.replay import replay
from tests.support.fakes import parts
from tests.support.fakes.plain_bitmap import PlainBitmap
from tests.support.harness.processes import until
from tests.support.rigs.backends import CLEAN, FINAL, PEEK
from tests.support.rigs.pair import LIMIT, MS, Engine, Guest, Pair, Secondary, Table

pytestmark = pytest.mark.slow

planted_or_not = pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])


def assert_detected(found: str, planted: bool) -> None:
    assert bool(found) == planted, found or "the planted bug was not found"


# -------------------------------------------------------------------- the mapping cache


class StaleMappings:
    """Hides p2m changes from the mapping cache, so that stale mappings remain. The dirty log still has the pages."""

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
def test_mapping_cache_without_invalidation_is_detected(pair: Pair, planted: bool) -> None:
    """A page that is ballooned out and in again gets a new frame, but a stale mapping shows the old one."""
    plants: list[StaleMappings] = []
    guest, secondary, engine = pair.protected("dirty:64@50", tap=lambda table: plants.append(StaleMappings(table)))
    (plant,) = plants
    until(lambda: guest.step > 64, "all its pages written")
    # A guest cannot exceed its allocation, so balloon one page out permanently to get a spare frame.
    spare = _unwritten(guest)
    assert toolstack.balloon_out(guest.info, [spare]) == 1
    engine.committed()
    plant.on = planted
    page = _written(guest)
    with engine.no_epochs():
        assert toolstack.balloon_out(guest.info, [page]) == 1
        assert toolstack.balloon_in(guest.info, [page]) == 1
    engine.committed()
    assert_detected(secondary.replica(guest).difference, planted)


def _written(guest: Guest) -> int:
    """Return a page that `dirty:` writes continuously."""
    return _dirty_pages(guest)[0]


def _unwritten(guest: Guest) -> int:
    written = _dirty_pages(guest)
    return next(pfn for pfn in range(1, guest.info.nr_pfns) if pfn not in written)


def _dirty_pages(guest: Guest) -> list[int]:
    """Return the 64 pages that `dirty:64` writes, according to the oracle."""
    zero = bytes(PAGE_SIZE)
    with replay(guest.logs, 64) as memory:
        return [pfn for pfn in range(1, memory.nr_pfns) if memory.page(pfn) != zero]


# -------------------------------------------------------------------- the delta cache


@planted_or_not
@pytest.mark.usefixtures("audit_each_epoch")
@pytest.mark.parametrize("workload", ["kv", "dirty:64@200"], ids=["page-stays", "page-changes-again"])
def test_stale_cache_after_a_failed_epoch_is_detected(
    pair: Pair, planted: bool, workload: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An epoch fails after its pause, and its changes remain in the cache. The base sum or the audit detects that."""
    guest, secondary, engine = pair.protected(workload, audit_pages=0, interval=10 * MS)
    memory, checkpointer, session = engine.service._memory, engine.service._checkpointer, engine.service._peer.session

    def fail_once(arena: int, *_: object) -> PrimaryEvent:
        del checkpointer._take_writes
        with monkeypatch.context() as patch:
            if planted:
                patch.setattr(memory, "_clear_cache", lambda: None)
            memory.requeue(arena)
        return StageFailed("injected")

    with engine.at_rest():
        guest.consume("writer 1 set key value") if workload == "kv" else guest.wait_step()
        checkpointer._take_writes = fail_once  # type: ignore[method-assign,assignment]  # the fault
    assert_detected(_alarm_before_recovery(guest, secondary, engine, session, expected=planted), planted)


@pytest.fixture
def kept_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep hot pages in the dirty log, whatever their comparison costs."""
    monkeypatch.setattr(hot_set, "MAX_COMPARISONS", 1 << 60)
    monkeypatch.setattr(hot_set.HotSet, "_is_above_mean", lambda *_: False)


@planted_or_not
@pytest.mark.usefixtures("audit_each_epoch", "kept_log")
@pytest.mark.parametrize("bug", ["not-compared", "delta-lost"])
def test_missed_write_to_a_hot_page_is_detected(pair: Pair, planted: bool, bug: str) -> None:
    """The write causes no fault, so only the comparison finds it. Either that is skipped, or its result is lost."""
    plants: list[LostDirtyBits] = []
    guest, secondary, engine = pair.protected(
        "dirty:4@200", tap=lambda table: plants.append(LostDirtyBits(table)), audit_pages=64, interval=10 * MS
    )
    memory, session = engine.service._memory, engine.service._peer.session

    def without_deltas(index: int) -> list[Frame]:
        del memory.part
        return [frame for frame in memory.part(index) if frame.kind is not Kind.DELTAS]

    until(lambda: engine.machine.flow.hot.pages > 4, "the step counter and the working set hot")
    with engine.at_rest():
        guest.wait_step()
        plants[0].on = planted and bug == "not-compared"
        if planted and bug == "delta-lost":
            memory.part = without_deltas  # type: ignore[method-assign]  # the plant
    assert_detected(_alarm_before_recovery(guest, secondary, engine, session, expected=planted), planted)


@planted_or_not
@pytest.mark.usefixtures("audit_each_epoch", "kept_log")
def test_foreign_clean_of_a_kept_log_is_detected(pair: Pair, planted: bool) -> None:
    """The audit detects it if the backend does not. Xen's fails the checkpoint (unit/hypervisor/xen/test_p2m.py)."""
    armed: list[int] = []

    def harvest(original: Any, domain: Any, bitmap: Any, flags: int) -> int:
        if armed and flags == FINAL:
            foreign = PlainBitmap(ffi, bitmap.nr_bits)
            original(domain, foreign.pointer, armed.pop())
        return int(original(domain, bitmap, flags)) if flags != PEEK else 0  # a count would save the bits

    guest, secondary, engine = pair.protected(
        tap=lambda table: table.replace("harvest", harvest), audit_pages=64, interval=10 * MS
    )
    session = engine.service._peer.session
    hot_pages = engine.machine.flow.hot
    until(lambda: hot_pages.keep_log, "a kept log")
    guest.consume("writer 1 set key 1")
    engine.committed()
    with engine.at_rest():
        assert (hot_pages.keep_log, hot_pages.pages > 0) == (True, True)
        guest.consume("writer 2 set key 2")
        armed.append(CLEAN if planted else PEEK)
    assert_detected(_alarm_before_recovery(guest, secondary, engine, session, expected=planted), planted)


def _alarm_before_recovery(
    guest: Guest, secondary: Secondary, engine: Engine, session: object, *, expected: bool
) -> str:
    """Wait for a full sync if an alarm is `expected`, or else for a pass of the audit. The replica is then exact."""
    if expected:
        until(lambda: engine.service._peer.session is not session, "a new session")
        until(lambda: "invalidated" in secondary.states, "the state change, which is published after the request")
    else:
        engine.acked_beyond(max(guest.info.nr_pfns // 32, round(1 / CACHE_AUDIT_SHARE)) + 1)
    found = secondary.alarm(guest)
    engine.wait("protected")
    engine.committed()
    assert secondary.replica(guest).equal
    return found


# -------------------------------------------------------------------- the replica's memory


@pytest.mark.usefixtures("audit_each_epoch")
@pytest.mark.parametrize(
    ("changes", "nbytes", "alarm"),
    [
        pytest.param(True, 0, "", id="sound"),
        pytest.param(True, PAGE_SIZE, "Page {:#x} differs from the base of its delta", id="changed-word"),
        pytest.param(True, 1, "differ from the primary's (pfn {:#x})", id="other-word-of-changing-page"),
        pytest.param(False, 1, "differ from the primary's (pfn {:#x})", id="hot-unchanged-page"),
    ],
)
def test_damage_to_a_hot_page_of_the_replica_is_detected(pair: Pair, changes: bool, nbytes: int, alarm: str) -> None:
    """The last `nbytes` of a page are inverted. It is in every dirty log, so the audit of clean pages skips it."""
    hot: list[int] = []

    def harvest(original: Any, domain: Any, bitmap: Any, mode: int) -> int:
        for pfn in hot:
            bitmap.words[pfn // 64] |= 1 << pfn % 64
            bitmap.blocks[0] |= 1 << pfn // 4096
        return int(original(domain, bitmap, mode))

    guest, secondary, engine = pair.protected(tap=lambda table: table.replace("harvest", harvest), interval=10 * MS)
    take, session = engine._take, engine.service._peer.session

    def take_after_a_step(*arguments: Any, **options: Any) -> Any:
        guest.consume("reader 1 ping")  # changes the step counter in page 0
        return take(*arguments, **options)

    guest.consume("writer 1 set key constant")
    engine.committed()
    with replay(guest.logs, guest.step) as memory:
        pfn = 0 if changes else next(at for at in range(memory.nr_pfns) if b"constant" in (memory.page(at) or b""))
    hot.append(pfn)
    engine._take = take_after_a_step
    engine.acked_beyond(4)
    replica = secondary.driver(guest)._worker._replica
    assert replica is not None
    with engine.at_rest():
        secondary.settle()
        address = replica.address + (pfn + 1) * PAGE_SIZE - nbytes
        ctypes.memmove(address, bytes(byte ^ 0xFF for byte in ctypes.string_at(address, nbytes)), nbytes)
    found = _alarm_before_recovery(guest, secondary, engine, session, expected=bool(nbytes))
    assert_detected(found, bool(nbytes))
    assert alarm.format(pfn) in found


# -------------------------------------------------------------------- arenas


@planted_or_not
def test_arena_freed_before_its_ack_is_detected(pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The native call refuses an arena whose epoch is not acknowledged."""
    guest, secondary, engine = pair.protected("dirty:16@50")
    acks = secondary.acks(guest)
    send = InFlightParts.send

    def too_early(self: InFlightParts, now: int) -> Any:
        if (step := send(self, now)) and acks.lose:
            self._free.append(step.arena)
        return step

    if planted:
        monkeypatch.setattr(InFlightParts, "send", too_early)
    with engine.at_rest():
        acks.lose = True
    if planted:
        until(lambda: engine.thread.over, "the engine's exit")
        assert isinstance(engine.thread.error, NativeError)
        assert_detected(str(engine.thread.error), planted)
        return
    until(lambda: engine.machine.in_flight == 2, "both arenas in flight")
    acks.lose = False
    engine.committed()
    assert_detected(secondary.replica(guest).difference, planted)


@planted_or_not
def test_arena_overwritten_before_it_is_sent_is_detected(pair: Pair, planted: bool) -> None:
    """Two epochs are staged into the same memory, bypassing the native check. The staged digest detects it."""
    guest, secondary, engine = pair.protected("dirty:16@200", compression="off")  # send the arena's bytes unchanged
    taker, take = engine.service._memory, engine._take

    def take_after_a_step(*arguments: Any, **options: Any) -> Any:
        guest.wait_step()  # an epoch without pages would overwrite none
        return take(*arguments, **options)

    with engine.at_rest():
        engine._take = take_after_a_step
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch == held)
        if planted:
            taker.arenas[1] = taker.arenas[0]
    until(lambda: engine.epoch == held + 2, "a second epoch staged")
    engine.gate.let_go()
    if planted:
        until(lambda: secondary.alarm(guest), "the secondary's alarm")
        assert held not in (secondary.status(guest).committed_epoch, engine.acked)
    else:
        engine.committed()
    assert_detected(secondary.alarm(guest) or secondary.replica(guest).difference, planted)


# -------------------------------------------------------------------- dirty bits


@planted_or_not
@pytest.mark.parametrize("audit_pages", [0, 64], ids=["oracle", "audit"])
@pytest.mark.usefixtures("audit_each_epoch")
def test_dirty_pages_dropped_after_a_failed_send_are_detected(
    pair: Pair, planted: bool, audit_pages: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An aborted epoch counts as sent, so its dirty bits are lost. The oracle or the audit detects the stale pages."""
    guest, secondary, engine = pair.protected(audit_pages=audit_pages)

    understand = PrimaryMachine._dispatch

    def landed(self: PrimaryMachine, event: ProtectionEvent) -> None:
        if not isinstance(event, SendFailed):
            understand(self, event)
            return
        head = self._in_flight.head
        assert head is not None
        self._in_flight.acked(head.epoch, head.part, 0, disks_only=False)
        self._emit(ClearDirty(head.arena, head.epoch))

    if planted:
        monkeypatch.setattr(PrimaryMachine, "_dispatch", landed)
    with engine.at_rest():
        guest.consume("writer 1 set key value")
        failpoints.arm("send.end=fail")
    engine.acked_beyond(2)
    assert failpoints.armed()[0].hits >= 1, "no send was aborted"
    if planted and audit_pages:
        until(lambda: secondary.alarm(guest), "the secondary's alarm")
        assert_detected(secondary.alarm(guest), planted)
        return
    engine.committed()
    assert_detected(secondary.alarm(guest) or secondary.replica(guest).difference, planted)


@planted_or_not
def test_dirty_pages_dropped_with_a_lost_session_are_detected(
    pair: Pair, planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A session ends with an epoch in flight, and the next one trusts the old log. The oracle finds stale pages."""
    monkeypatch.setattr(hot_set, "MAX_CACHE_FILL", 0)  # a kept log would still have the bits
    guest, secondary, engine = pair.protected(audit_pages=0)
    if planted:
        monkeypatch.setattr(DirtySet, "mark_all", lambda _: None)
        monkeypatch.setattr(DirtySet, "requeue_all", _drop)
    with engine.at_rest():
        guest.consume("writer 1 set key value")
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch == held and header.kind is Kind.PART_END)
    until(lambda: engine.gate.waiting, "an epoch held at its end")
    session = engine.service._peer.session
    driver = secondary.driver(guest)
    secondary.service._server.post(lambda: driver._send(messages.ResyncRequest("a test asks")))
    until(lambda: engine.service._peer.session is not session, "a new session")
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    assert_detected(secondary.replica(guest).difference, planted)


def _drop(dirty: DirtySet) -> None:
    for carried in dirty.carried:
        carried.clear()
    dirty.unsettled.clear()


class LostDirtyBits:
    """A hypervisor that loses the dirty bits of one harvest, except for page 0, which holds the step counter."""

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
            self.on = not self.missed or not mode & CLEAN  # which leaves the bits in the log
        return rc


@planted_or_not
@pytest.mark.usefixtures("audit_each_epoch")
def test_missed_dirty_bit_is_detected(pair: Pair, planted: bool) -> None:
    """The audit detects it. The replica is invalidated, and is correct after a full sync."""
    plants: list[LostDirtyBits] = []
    guest, secondary, engine = pair.protected(
        tap=lambda table: plants.append(LostDirtyBits(table)), audit_pages=32, interval=10 * MS
    )
    (plant,) = plants
    session = engine.service._peer.session
    with engine.no_epochs():
        plant.on = planted
        guest.consume("writer 1 set key value")
    assert_detected(_alarm_before_recovery(guest, secondary, engine, session, expected=planted), planted)


# -------------------------------------------------------------------- output and failover


@planted_or_not
def test_output_released_before_its_ack_is_detected(pair: Pair, planted: bool) -> None:
    """A client receives a reply from an epoch that is lost with its host, so the write vanishes in the failover."""
    guest, secondary, engine = pair.protected()
    checker = KvChecker()
    client, checked = guest.client("writer"), "writer.key"
    checker.answer("set", checked, "old", client.set(checked, "old"))
    if planted:
        pause = engine.service._checkpointer.checkpoint

        def leaking(step: Checkpoint) -> PrimaryEvent:
            staged = pause(step)
            if isinstance(staged, Staged) and staged.closed is not None:
                engine.domain.output.release(staged.closed)
            return staged

        engine.service._checkpointer.checkpoint = leaking  # type: ignore[method-assign]  # the plant
    with engine.at_rest():
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch >= held)
        sniffer = guest.transport()
        sniffer.send(f"writer 2 set {checked} new".encode())
        until(lambda: engine.domain.output.stats().buffered_packets, "a buffered reply")
    until(lambda: engine.epoch == held + 2, "its epoch closed, and the next")
    answer = sniffer.receive(LIMIT if planted else 0.0)
    if answer is not None:
        assert engine.acked < held
        step, version = int(answer.split()[2]), int(answer.split()[4])
        checker.answer("set", checked, "new", KvReply(step, "", version, "new"))
    else:
        checker.timed_out("set", checked, "new")
    guest.kill()
    secondary.expire(guest, "active")
    checker.answer("get", checked, "", guest.client("reader").get(checked))
    assert_detected("; ".join(checker.violations), planted)


def _steps(secondary: Secondary, guest: Guest) -> dict[int, int]:
    """Return a dictionary that records the guest's step at each epoch that the secondary commits from now on."""
    worker, steps = secondary.driver(guest)._worker, {}
    commit = worker.commit

    def recording(part: Part) -> Any:
        steps[part.epoch] = GuestContext.parse(part[CONTEXT]).step
        return commit(part)

    worker.commit = recording  # type: ignore[method-assign]  # the tap
    return steps


def _commit_at_start(secondary: Secondary, guest: Guest) -> None:
    """Plant the bug: keep the received frames of the unacknowledged epoch, and apply them before the failover."""
    driver = secondary.driver(guest)
    worker = driver._worker
    start = worker.start
    assert driver._receiver.assembler is not None
    driver._receiver.assembler.yield_memory = lambda: None  # type: ignore[method-assign]  # the plant

    def premature(term: int, *, secondary_vm: bool = False, may_boot: bool = True) -> Any:
        assembler, replica, key = driver._receiver.assembler, worker._replica, worker._key
        assert assembler is not None
        assert replica is not None
        assert key is not None
        frames = assembler._current.frames.values()
        assert frames, "nothing of an unacked epoch has arrived"
        came = {
            each: [frame for section, frame in frames if section is each]
            for each in (PAGES, DELTAS, CONTEXT, DEVICES, DEVICES_DELTA)
        }
        context = b"".join(came.pop(CONTEXT)) or replica.context
        devices = DEVICES.join(came.pop(DEVICES)) or replica.devices
        delta = DEVICES_DELTA.join(came.pop(DEVICES_DELTA))
        torn = parts.part(assembler.current[0], 0, {**came, CONTEXT: context, DEVICES: devices, DEVICES_DELTA: delta})
        if replica.epoch != torn.epoch:  # a failed start is retried
            replica.admit(torn, key)
            replica.commit(torn, key)
        return start(term)

    worker.start = premature  # type: ignore[method-assign]  # the plant


@planted_or_not
@pytest.mark.parametrize("cut", [Kind.PART_END, Kind.CONTEXT], ids=["before-its-end", "torn"])
def test_failover_to_an_unacked_epoch_is_detected(pair: Pair, planted: bool, cut: Kind) -> None:
    """The secondary has all pages of an epoch, but not its end frame. The guest would start from an unacknowledged
    state. If the context is missing too, it does not match the pages, and the hypervisor refuses to start the guest.
    """
    guest, secondary, engine = pair.protected("dirty:64@200", audit_pages=0)
    acks, steps = secondary.acks(guest), _steps(secondary, guest)
    if planted:
        _commit_at_start(secondary, guest)
    engine.acked_beyond(2)
    with engine.at_rest():
        guest.wait_step()  # so that the epoch differs from the last acked one
        held = engine.epoch
        engine.gate.hold(lambda header: header.epoch > held or (header.epoch == held and header.kind is cut))
    until(lambda: engine.gate.waiting, "an epoch cut short")
    driver = secondary.driver(guest)
    until(lambda: _arrived(driver._receiver.assembler, held), "its pages on the secondary")
    guest.kill()
    found = ""
    if secondary.expire(guest, "active", "failed").state == "failed":
        found = secondary.alarm(guest)
        assert "torn" in found
        secondary.stop_without_waiting()  # otherwise its shutdown would wait for the failover forever
    else:
        began = inputlog.read(guest.logs[1]).base_step
        if began != steps[max(acks.sent)]:
            found = f"began at step {began}, and the last acked epoch is of {steps[max(acks.sent)]}"
    assert_detected(found, planted)


@planted_or_not
def test_stale_device_state_is_detected(pair: Pair, planted: bool) -> None:
    """The secondary commits the memory of each epoch, but keeps the device state of the first."""
    guest, secondary, engine = pair.protected("dirty:64@200")
    worker = secondary.driver(guest)._worker
    commit = worker.commit
    replica = worker._replica
    assert replica is not None
    first = replica.devices

    def forgetful(part: Part) -> Any:
        with replica.lock:
            result = commit(part)
            replica.devices = first
        return result

    if planted:
        worker.commit = forgetful  # type: ignore[method-assign]  # the plant
    guest.wait_step()  # so that the device state changes
    engine.committed()
    found = secondary.replica(guest).difference
    guest.kill()
    failed = secondary.expire(guest, "active", "failed").state == "failed"
    if failed:
        assert "its device state does not match its memory" in secondary.alarm(guest)
        secondary.stop_without_waiting()  # otherwise its shutdown would wait for the failover forever
    assert failed == bool(found)
    assert_detected(found, planted)


def _arrived(assembler: Any, epoch: int) -> bool:
    return bool(assembler.current[0] == epoch and assembler._current.frames)
