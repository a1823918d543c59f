"""The life of a protection, with both services in this process (as real processes: test_daemons.py)."""

from __future__ import annotations

import errno
import math
import os
import signal
import threading
import time
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.lib import ENGINE_POINTS
from checkpointd.hypervisor.embedded.output import EmbeddedOutput
from checkpointd.net.base import OutputStats
from checkpointd.primary import service
from checkpointd.primary.machine.scheduler import BURST_EPOCHS
from checkpointd.secondary.machine.events import OutOfSpace
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError, ProtectionLostError, StateError
from checkpointd.wire.frames import Kind
from tests.support.oracles.resources import value_of
from tests.support.processes import until
from tests.support.rigs.pair import MS, Engine, Guest, Pair, Standby, Table
from tests.support.rigs.proxy import Proxy

MIB = 1 << 20
PAGE = 4096
# Calls after which the fault acts: beyond the first copy, so that it meets a guest that is protected.
SETTLED = 12


def test_a_standby_that_gave_its_epoch_up_is_known_to_the_primary(pair: Pair) -> None:
    guest, standby, engine = pair.protected(interval=3000 * MS)  # the next epoch brings one
    driver = standby.driver(guest)
    session = driver.machine.session.number
    assert session is not None
    standby.service._acceptor.post(lambda: driver.handle(OutOfSpace(session, "no room")))
    until(lambda: engine.states.count("syncing") == 2, "the primary's knowing of it")  # the first time: at first
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal


def test_where_nothing_holds_the_output_nobody_says_so(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """On Xen nothing holds the output."""
    monkeypatch.setattr(EmbeddedOutput, "table", None)
    _, _, engine = pair.protected()
    assert engine.service.status()["output_buffering"] is False


def test_dropped_output_is_an_alarm_once_for_each_burst(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(service, "OUTPUT_STATS_EVERY", math.inf)  # only this test looks
    _, _, engine = pair.protected()

    def alarms() -> float:
        return value_of(engine.metrics, "alarms_total")

    before, raised = alarms(), []
    with caplog.at_level("ERROR", "checkpointd"):
        for dropped in (3, 5, 5, 6):  # a burst of two looks, a quiet one, another burst
            engine.service._stats.output(OutputStats(9, 900, 1000, dropped, 0, buffering=True), {"vif4.0": dropped})
            raised.append(alarms() - before)
    assert raised == [1, 1, 1, 2]
    assert "dropped 3 packets of vif4.0" in caplog.text
    status = engine.service.status()
    assert (status["output_dropped"], status["output_dropped_of"]) == (6, {"vif4.0": 6})
    assert status["output_buffered_bytes"] == 900


def test_a_full_buffer_of_output_does_not_wait_for_the_interval(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    _, _, engine = pair.protected(interval=10_000 * MS)
    monkeypatch.setattr(EmbeddedOutput, "stats", lambda self: OutputStats(9, 600, 1000, 0, 0, buffering=True))
    until(lambda: engine.service.status()["early_epochs"].get("output-full", 0) >= 2, "two early epochs")


def test_a_guest_that_sends_all_the_time_is_paused_on_demand_no_more_often_than_at_its_interval(pair: Pair) -> None:
    """For example, a guest that sends a log line to another host at each pause."""
    guest, _, engine = pair.protected(interval=50 * MS, on_demand=True)
    client = guest.client("c")
    first, start = engine.epoch, time.monotonic()
    for _ in range(30):
        client.incr("key")  # its answer leaves with an epoch, and then the next request comes
    assert engine.epoch - first <= (time.monotonic() - start) / 0.05 + BURST_EPOCHS + 2
    assert engine.service.status()["early_epochs"]["output-waits"] > 0


def test_what_was_allowed_in_spite_of_its_danger_shows_in_status(pair: Pair) -> None:
    guest = pair.guest()
    standby = pair.standby(unsafe_no_fencing=True, unsafe_untested_xen=True)
    engine = pair.engine(guest, standby, unsafe_disk=True, unsafe_output=True)
    assert engine.service.status()["unsafe"] == ["--unsafe-disk", "--unsafe-output"]
    assert standby.service.status()["unsafe"] == ["--unsafe-untested-xen", "--unsafe-no-fencing"]


def again(pair: Pair, guest: Guest, standby: Standby) -> None:
    """A new engine, as after the old one's end, makes the replica what the guest is."""
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal


def steps_go_on(guest: Guest) -> None:
    step = guest.step
    until(lambda: guest.step > step, "a step of the guest")


def test_a_guest_smaller_than_the_arena_is_protected(pair: Pair) -> None:
    """The default arena has room for 32 MiB: a guest of 1 MiB once ended the engine with a traceback."""
    guest, standby, _ = pair.protected(memory=MIB, checkpoint_buffer=32 * MIB)
    assert standby.replica(guest).equal


# -------------------------------------------------------------------- failing calls


@pytest.mark.parametrize("point", sorted(set(ENGINE_POINTS) - {"hv.resume"}))
def test_one_failing_call_loses_no_dirt(pair: Pair, point: str) -> None:
    """A budget of one extent makes each epoch map and unmap."""
    failpoints.arm(f"{point}@{SETTLED}=fail")
    guest, standby, engine = pair.protected("dirty:256@20", memory=6 * MIB, mapping_budget=2 * MIB, audit_pages=0)
    until(lambda: _failed(engine), f"a failure of {point}")
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal
    assert not standby.alarm(guest)


@pytest.mark.parametrize("point", sorted(set(ENGINE_POINTS) - {"hv.resume"}))
def test_a_call_that_always_fails_loses_no_dirt(pair: Pair, point: str) -> None:
    """The guest runs on, its output shut; the next engine makes the replica right."""
    failpoints.arm(f"{point}@{SETTLED}=fail+again")
    guest = pair.guest("dirty:256@20", 6 * MIB)
    standby = pair.standby()
    engine = pair.engine(guest, standby, mapping_budget=2 * MIB, audit_pages=0)
    until(lambda: _failed(engine) >= 3, f"failures of {point}")
    steps_go_on(guest)
    engine.stop()
    assert engine.thread.error is None
    failpoints.arm("")
    again(pair, guest, standby)


def _failed(engine: Engine) -> int:
    return int(value_of(engine.metrics, "epochs_total", result="failed"))


def test_a_first_epoch_that_fails_holds_no_output(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Output is held before the pause. If no epoch comes of it, nobody could run the guest, and nobody would ack."""
    calls: list[str] = []

    def note(name: str) -> None:
        original = getattr(EmbeddedOutput, name)

        def noted(output: EmbeddedOutput) -> None:
            calls.append(name)
            original(output)

        monkeypatch.setattr(EmbeddedOutput, name, noted)

    note("plug")
    note("unplug")
    failpoints.arm("hv.context@1=fail")
    _, _, engine = pair.protected()
    assert _failed(engine) == 1
    assert calls[:3] == ["plug", "unplug", "plug"]
    assert "open" not in calls[3:]


def test_a_guest_that_cannot_be_resumed_is_left_to_its_host(pair: Pair) -> None:
    """The engine ends, which makes the host resume the guest with its output shut (invariant 5)."""
    failpoints.arm(f"hv.resume@{SETTLED}=fail")
    guest = pair.guest("dirty:256@20", 6 * MIB)
    standby = pair.standby(engine_restart_timeout=10_000 * MS)
    engine = pair.engine(guest, standby)
    until(lambda: engine.thread.over, "the engine's end")
    assert isinstance(engine.thread.error, HypervisorError)
    failpoints.arm("")
    engine.stop()
    steps_go_on(guest)
    assert toolstack.look(guest.info).shut
    again(pair, guest, standby)
    assert toolstack.look(guest.info).shut


def test_a_host_that_stands_still_is_waited_for(pair: Pair) -> None:
    """The guest of a host that stands still does not stop within the limit. The epoch fails, no dirt is lost, and
    protection goes on where it was.
    """
    guest, standby, engine = pair.protected("dirty:64@20", suspend_timeout=50 * MS)
    os.kill(guest.info.host.pid, signal.SIGSTOP)
    try:
        until(lambda: _failed(engine) >= 2, "pauses that time out")
    finally:
        os.kill(guest.info.host.pid, signal.SIGCONT)
    engine.acked_beyond(2)
    steps_go_on(guest)
    engine.committed()
    assert engine.states == ["syncing", "protected"]
    assert standby.replica(guest).equal


@pytest.mark.parametrize("call", ["p2m_changes", "unmap"])
def test_a_call_that_fails_without_a_standby_does_not_end_the_engine(pair: Pair, call: str) -> None:
    """The engine looks after its mappings also while it takes no epoch. A call that fails then is tried again."""
    failing: list[int] = []
    on = threading.Event()

    def fail(original: Any, *arguments: Any) -> int:
        if on.is_set():
            failing.append(1)
            return -errno.EIO
        return int(original(*arguments))

    guest, standby, engine = pair.protected(
        "dirty:64@20", peer_timeout=200 * MS, tap=lambda table: table.replace(call, fail)
    )
    voice = standby.acks(guest)
    voice.mute = True
    engine.wait("holding")
    on.set()
    toolstack.balloon_out(guest.info, [300, 301])
    until(lambda: failing, f"a failure of {call}")
    turns = engine.service._progress
    until(lambda: engine.service._progress > turns + 5 or engine.thread.over, "more turns")
    assert not engine.thread.over, repr(engine.thread.error)
    on.clear()
    voice.mute = False
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal


# -------------------------------------------------------------------- the guest's memory


def test_a_guest_balloons_while_it_is_protected(pair: Pair) -> None:
    guest, standby, engine = pair.protected("dirty:256@20", memory=4 * MIB)
    pages = list(range(100, 300))
    assert toolstack.balloon_out(guest.info, pages) == len(pages)
    engine.committed()
    assert standby.replica(guest).equal
    # What was given back is free again, since the engine has let go of it.
    assert toolstack.balloon_in(guest.info, pages[:150]) == 150
    engine.committed()
    assert standby.replica(guest).equal
    assert not standby.alarm(guest)


def test_a_mapping_budget_smaller_than_the_guest(pair: Pair) -> None:
    guest, standby, engine = pair.protected("dirty:512@20", memory=8 * MIB, mapping_budget=2 * MIB, audit_pages=64)
    engine.acked_beyond(2048 // 64 + 1)  # a whole round of the audit
    stats = engine.service._memory.mappings.stats()
    assert stats.evicted > 0
    assert stats.mapped_bytes <= 2 * MIB
    assert standby.replica(guest).equal
    assert not standby.alarm(guest)


def test_a_history_smaller_than_what_the_guest_writes(pair: Pair) -> None:
    """Two sets of pages, for 512 that are written: what made room for another page travels whole."""
    guest, standby, engine = pair.protected(
        "dirty:512@4", memory=8 * MIB, compression="always", delta_cache=MIB, audit_pages=64
    )
    engine.acked_beyond(2048 // 64 + 1)
    shipper = engine.service._sender
    assert shipper._compressor is not None
    assert shipper._compressor._history.capacity < 512
    assert shipper.sent_bytes < shipper.staged_bytes  # by how much depends on the guest's steps in each epoch
    assert standby.replica(guest).equal
    assert not standby.alarm(guest)


def test_a_burst_larger_than_the_arena_comes_through_live_rounds(pair: Pair) -> None:
    guest, standby, engine = pair.protected("dirty:2000@1", memory=8 * MIB, checkpoint_buffer=MIB)
    with engine.no_epochs():
        start = guest.step
        until(lambda: guest.step > start + 2000, "all its pages rewritten")
    engine.committed()
    assert value_of(engine.metrics, "epochs_total", result="too-large")
    assert engine.machine.state == "protected"
    assert standby.replica(guest).equal


@pytest.mark.parametrize("target", [{"max_overhead": 0.2}, {"added_latency": 400 * MS}])
def test_an_engine_chooses_its_interval(pair: Pair, target: dict[str, Any]) -> None:
    """The interval begins at 100 ms. It falls until the guest would stand still for a fifth of the time, or rises to
    what answers may wait.
    """
    guest, standby, engine = pair.protected("dirty:64@20", interval=None, **target)
    least, most = (0, 50 * MS) if "max_overhead" in target else (200 * MS, 1000 * MS)
    until(lambda: least <= engine.service.status()["interval_ns"] <= most, "an interval that suits it")
    engine.committed()
    assert standby.replica(guest).equal


def test_a_guest_that_always_rewrites_everything_is_given_up(pair: Pair) -> None:
    """The replica is retired first; then the output opens, and the guest runs unprotected."""
    everything: list[bool] = []

    def dirty_all(table: Table) -> None:
        def harvest(original: Any, domain: Any, bitmap: Any, mode: int) -> int:
            rc = int(original(domain, bitmap, mode))
            for word in range(bitmap.nr_bits // 64 if everything else 0):
                bitmap.words[word] = bitmap.blocks[word // 4096] = (1 << 64) - 1
            return rc

        table.replace("harvest", harvest)

    guest, standby, engine = pair.protected(
        "dirty:64@20", memory=4 * MIB, checkpoint_buffer=MIB, max_precopy_iterations=2, tap=dirty_all
    )
    opened_when: list[str] = []
    open_ = engine.domain.output.unplug

    def noted() -> None:
        opened_when.append(standby.state(guest))
        open_()

    engine.domain.output.unplug = noted  # type: ignore[method-assign]  # the tap
    everything.append(True)
    until(lambda: engine.thread.over, "the engine's end")
    assert engine.thread.ending is not None, engine.thread.error
    assert engine.thread.ending.exit_code == ProtectionLostError.exit_code
    assert opened_when == ["invalidated"]
    assert not toolstack.look(guest.info).shut
    steps_go_on(guest)


def test_without_epoch_numbers_protection_ends_in_order(pair: Pair) -> None:
    """A disk is full, say. A standby that just heard no more would have the guest's host switched off."""
    full: list[bool] = []

    def reserve(epoch: int) -> None:
        if full:
            raise StateError("no space left")

    guest, standby, engine = pair.protected(reserve=reserve)
    full.append(True)
    until(lambda: engine.thread.over, "the engine's end")
    assert engine.thread.ending is not None, engine.thread.error
    assert engine.thread.ending.exit_code == ProtectionLostError.exit_code
    assert "no space left" in engine.thread.ending.text
    assert standby.state(guest) == "invalidated"


# -------------------------------------------------------------------- several guests, several engines


def test_three_guests_into_one_standby(pair: Pair) -> None:
    """One guest dies and is activated. The others do not notice."""
    standby = pair.standby()
    guests = [pair.guest("dirty:64@50", 2 * MIB, domid) for domid in (4, 5, 6)]
    engines = [pair.engine(guest, standby) for guest in guests]
    for engine in engines:
        engine.wait("protected")
    guests[1].kill()
    standby.wait(guests[1], "active")
    assert engines[1].thread.ending is not None or not engines[1].thread.over
    for guest, engine in ((guests[0], engines[0]), (guests[2], engines[2])):
        engine.committed()
        assert engine.machine.state == "protected"
        assert standby.state(guest) == "standby"
        assert standby.replica(guest).equal


def test_a_returning_engine_sends_only_what_differs(pair: Pair) -> None:
    guest = pair.guest("dirty:1500@20", 8 * MIB)
    standby = pair.standby(engine_restart_timeout=10_000 * MS)
    failpoints.arm("hv.resume@30=fail")  # the engine dies without a word
    engine = pair.engine(guest, standby)
    until(lambda: engine.thread.over, "the engine's end")
    failpoints.arm("")
    engine.stop()
    sent = engine.service._sender.sent_bytes
    assert sent > 1500 * PAGE
    toolstack.pause(guest.info)  # it changes no more
    step = toolstack.look(guest.info).step
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    engine.committed()
    found = standby.replica(guest)
    assert found.equal
    assert found.step == step
    assert 0 < engine.service._sender.sent_bytes < sent


# -------------------------------------------------------------------- the network


def test_a_cut_shorter_than_the_silence_resumes_the_session(pair: Pair) -> None:
    """The connection is cut when the secondary has all pages of an epoch, and not its end. Only that is sent again."""
    guest = pair.guest("dirty:600@20", 4 * MIB)
    standby = pair.standby(peer_timeout=30_000 * MS)
    control, bulk = standby.ports
    with closing(Proxy(control)) as first, closing(Proxy(bulk)) as second:
        engine = pair.engine(guest, standby, via=(first.port, second.port), interval=100 * MS, peer_timeout=20_000 * MS)
        engine.wait("protected")
        engine.committed()
        session = engine.service._peer.session
        with engine.at_rest():
            held = engine.epoch
            engine.gate.hold(lambda header: header.epoch == held and header.kind is Kind.PART_END)
        until(lambda: engine.gate.waiting, "an epoch held at its end")
        on_wire = engine.machine._in_flight.head
        assert on_wire is not None
        frames = len(engine.service._memory.frames(on_wire.arena))
        driver = standby.driver(guest)
        until(lambda: driver._intake.assembler and len(driver._intake.assembler._making.frames) == frames, "its frames")
        first.cut()
        second.cut()
        until(lambda: not engine.service._control.connected, "the loss of the connection")
        sent = engine.service._sender.sent_bytes
        first.mend()
        second.mend()
        engine.gate.hold(lambda header: header.epoch > held)
        until(lambda: engine.acked == held, "the ack of the epoch that was cut")
        assert engine.service._peer.session is session
        assert engine.service._sender.sent_bytes - sent < PAGE
        engine.gate.let_go()
        engine.committed()
        assert standby.replica(guest).equal
        engine.stop()


def test_a_standby_that_cannot_fence_activates_once_an_operator_has_confirmed(pair: Pair) -> None:
    """The guest's host is one of another boot: nothing here can stop it, or see that it is gone."""
    guest = pair.guest()
    standby = pair.standby()
    elsewhere = replace(guest.info, host=replace(guest.info.host, boot_id="another"))
    engine = pair.engine(guest, standby, info=elsewhere)
    engine.wait("protected")
    engine.committed()
    guest.kill()
    standby.wait(guest, "failed")
    assert "--fence-command" in standby.alarm(guest)
    assert "not activated" in standby.alarm(guest)
    standby.service.stop()
    until(lambda: standby.driver(guest).parting.told, "its word that the only copy is here")
    assert not standby.thread.over
    assert "active" not in standby.states
    standby.service.failover(guest.info.uuid)
    until(lambda: "active" in standby.states, "its activation, after which the standby ends")


def test_release_succeeds_although_it_lets_a_stopping_secondary_exit(pair: Pair) -> None:
    """`checkpointd discard` sends this order."""
    guest, standby = pair.guest(disk=MIB), pair.standby()
    engine = pair.engine(guest, standby, info=replace(guest.info, host=replace(guest.info.host, boot_id="another")))
    engine.wait("protected")
    engine.committed()
    guest.kill()
    standby.wait(guest, "failed")  # there is no fence
    standby.service.stop()
    standby.service.release(guest.info.uuid, "discarded", replica=True)
    standby.thread.join()


def test_a_daemon_that_dies_by_a_bug_leaves_a_report(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, standby, engine = pair.protected()

    def bug(*_: object, **__: object) -> None:
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(engine.service._memory, "take", bug)
    until(lambda: engine.thread.over, "the engine's end")
    standby.service._acceptor.post(bug)
    until(lambda: standby.thread.over, "the standby's end")
    engine.thread.error = standby.thread.error = None  # both have met it, as they should
    for role, event in {"primary-4": "Acked(", "secondary": "PartWhole("}.items():
        report = (pair.directory / "state" / f"failure-{role}.txt").read_text()
        for part in ("ZeroDivisionError: planted", f"last events of {guest.info.name}", event, "Current thread"):
            assert part in report, part


def test_status_before_protected_is_announced_shows_no_stale_duration(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop performs the instructions of a new state before it announces the state. `status` may run in between."""
    seen: list[tuple[float, dict[str, Any]]] = []
    announce = service.PrimaryService._tell_state

    def status_first(engine: service.PrimaryService, before: Any) -> None:
        seen.append((time.time(), engine.status()))
        announce(engine, before)

    monkeypatch.setattr(service.PrimaryService, "_tell_state", status_first)
    pair.engine(pair.guest(), pair.standby())
    until(lambda: any(status["state"] == "protected" for _, status in seen), "protection")
    assert all(status["since"] >= now for now, status in seen)
