"""The lifecycle of protection, with both services in this process. test_daemons.py uses real processes."""

from __future__ import annotations

import errno
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.daemon.status import ReplicaStatus, unsafe_settings
from checkpointd.devices.net.base import OutputStats
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.domain import EmbeddedOutput
from checkpointd.hypervisor.embedded.lib import ENGINE_POINTS
from checkpointd.primary import buffer_driver, service
from checkpointd.primary.machine import sizing
from checkpointd.primary.machine.scheduler import Scheduler
from checkpointd.primary.memory import working_set
from checkpointd.primary.overhead_table import OverheadTable
from checkpointd.secondary.machine.events import OutOfSpace
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError, ProtectionLostError, StateError
from checkpointd.wire.frames import Kind
from tests.support.harness.clock import NEVER_NS, ON_REQUEST_NS
from tests.support.harness.processes import stop_process, until
from tests.support.oracles.resources import value_of
from tests.support.rigs.pair import MS, Engine, Guest, Pair, Secondary, Table
from tests.support.rigs.proxy import Proxy

pytestmark = pytest.mark.slow

MIB = 1 << 20
PAGE = 4096
# Calls before a fault triggers: enough to complete the initial sync.
SETTLED = 12


def test_replica_dropped_by_secondary_makes_the_primary_resync(pair: Pair) -> None:
    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary, interval=ON_REQUEST_NS, peer_timeout=NEVER_NS)
    until(lambda: engine.service.status().committed_epoch, "the first commit")
    driver = secondary.driver(guest)
    session = driver.machine.session.number
    assert session is not None
    secondary.service._server.post(lambda: driver.handle(OutOfSpace(session, "out of memory")))
    until(lambda: engine.states.count("syncing") == 2, "the resync")  # the first "syncing" is the initial sync
    engine.clock.expire(lambda: secondary.state(guest) == "standby", "the next epoch, which restores the replica")
    engine.wait("protected")
    assert secondary.replica(guest).equal


def test_status_without_an_output_buffer_reports_no_buffering(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EmbeddedOutput, "table", None)
    _, _, engine = pair.protected()
    assert engine.service.status().output_buffering is False


def test_dropped_output_raises_one_alarm_per_burst(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(service, "STATS_INTERVAL", math.inf)  # only this test updates the statistics
    _, _, engine = pair.protected()

    def alarms() -> float:
        engine.settle()  # this iteration may have published before the alarm
        engine.settle()
        return value_of(engine.metrics, "alarms_total")

    before, raised = alarms(), []
    with caplog.at_level("ERROR", "checkpointd"):
        for dropped in (3, 5, 5, 6):  # a burst over two polls, a quiet poll, another burst
            engine.service._stats.output(OutputStats(9, 900, 1000, dropped, 0, buffering=True), {"vif4.0": dropped})
            raised.append(alarms() - before)
    assert raised == [1, 1, 1, 2]
    assert "dropped 3 packets of vif4.0" in caplog.text
    status = engine.service.status()
    assert status.output_dropped_by_interface == {"vif4.0": 6}
    assert status.output_buffered_bytes == 900


def test_full_output_buffer_triggers_an_early_epoch(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = pair.engine(pair.guest(), pair.secondary(), interval=10_000 * MS)
    engine.wait("protected")
    monkeypatch.setattr(EmbeddedOutput, "stats", lambda self: OutputStats(9, 600, 1000, 0, 0, buffering=True))
    until(lambda: engine.service.status().early_epochs.get("output-full", 0) >= 2, "two early epochs")


@pytest.mark.representative
def test_without_interval_each_reply_starts_a_checkpoint(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Scheduler, "interval_ns", NEVER_NS)
    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary, interval=None)
    engine.wait("protected")
    client = guest.client("c")
    for _ in range(10):
        client.incr("key")
    until(lambda: engine.service.status().early_epochs["output-waits"] >= 9, "a checkpoint for each reply")
    until(lambda: client.incr("key") and engine.service.status().latency_ns, "the latency in the status")


def test_busy_neighbour_halves_the_budget_until_it_hangs(pair: Pair) -> None:
    guest, _, engine = pair.protected(interval=None, max_overhead=0.5)
    client, status = guest.client("c"), engine.service.status
    with OverheadTable(engine.service._options.run_dir) as neighbour:
        until(
            lambda: (
                client.incr("key") and neighbour.exchange(1, time.monotonic_ns()) and status().overhead_limit == 0.25
            ),
            "an exchange in both directions",
        )
        until(lambda: status().overhead_limit == 0.5, "the expiry of the neighbour's entry")


def test_status_lists_unsafe_options(pair: Pair) -> None:
    guest = pair.guest()
    secondary = pair.secondary(unsafe_no_fencing=True, unsafe_untested_xen=True)
    engine = pair.engine(guest, secondary, unsafe_disk=True, unsafe_output=True)
    assert engine.service.status().unsafe == unsafe_settings(["--unsafe-disk", "--unsafe-output"])
    assert secondary.service.status().unsafe == unsafe_settings(["--unsafe-untested-xen", "--unsafe-no-fencing"])


def assert_new_engine_syncs(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    """Check that a new engine brings the replica up to date."""
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    assert secondary.replica(guest).equal


def test_guest_smaller_than_the_arena_is_protected(pair: Pair) -> None:
    """Regression test: a guest of 1 MiB crashed the engine with the default arena of 32 MiB."""
    guest, secondary, _ = pair.protected(memory=MIB, buffer_memory=128 * MIB)
    assert secondary.replica(guest).equal


# -------------------------------------------------------------------- failing calls


@pytest.mark.representative
@pytest.mark.parametrize("point", sorted(set(ENGINE_POINTS) - {"hv.resume"}))
def test_hypervisor_call_failing_once_loses_no_dirty_pages(
    pair: Pair, point: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A budget of one extent makes each epoch map and unmap."""
    monkeypatch.setattr("checkpointd.native.count_dirty", lambda *_: 0)  # so that a capture gets the failed harvest
    failpoints.arm(f"{point}@{SETTLED}=fail")
    guest, secondary, engine = pair.protected("dirty:256@20", memory=6 * MIB, mapping_budget=2 * MIB, audit_pages=0)
    until(lambda: _failed(engine), f"a failure of {point}")
    engine.wait("protected")
    engine.committed()
    assert secondary.replica(guest).equal
    assert not secondary.alarm(guest)


@pytest.mark.parametrize("point", sorted(set(ENGINE_POINTS) - {"hv.resume"}))
def test_hypervisor_call_always_failing_loses_no_dirty_pages(pair: Pair, point: str) -> None:
    """The guest keeps running with blocked output. The next engine brings the replica up to date."""
    failpoints.arm(f"{point}@{SETTLED}=fail+again")
    guest = pair.guest("dirty:256@20", 6 * MIB)
    secondary = pair.secondary()
    engine = pair.engine(guest, secondary, mapping_budget=2 * MIB, audit_pages=0)
    until(lambda: _failed(engine) >= 3, f"failures of {point}")
    guest.wait_step()
    engine.stop()
    assert engine.thread.error is None
    failpoints.arm("")
    assert_new_engine_syncs(pair, guest, secondary)


def _failed(engine: Engine) -> int:
    return int(value_of(engine.metrics, "epochs_total", result="failed"))


def test_failed_first_epoch_unblocks_output(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Buffering starts before the pause. If that epoch fails, there is no replica, and no ack would release it."""
    calls: list[str] = []

    def trace(name: str) -> None:
        original = getattr(EmbeddedOutput, name)

        def traced(output: EmbeddedOutput) -> None:
            calls.append(name)
            original(output)

        monkeypatch.setattr(EmbeddedOutput, name, traced)

    trace("plug")
    trace("unplug")
    failpoints.arm("hv.context@1=fail")
    _, _, engine = pair.protected()
    assert _failed(engine) == 1
    assert calls[:3] == ["plug", "unplug", "plug"]
    assert "unplug" not in calls[3:]


def test_failed_resume_stops_the_engine_and_the_host_resumes_the_guest(pair: Pair) -> None:
    """The host resumes the guest with its output blocked (invariant 5)."""
    failpoints.arm(f"hv.resume@{SETTLED}=fail")
    guest = pair.guest("dirty:256@20", 6 * MIB)
    secondary = pair.secondary(engine_restart_timeout=NEVER_NS)
    engine = pair.engine(guest, secondary)
    until(lambda: engine.thread.over, "the engine's exit")
    assert isinstance(engine.thread.error, HypervisorError)
    failpoints.arm("")
    engine.stop()
    guest.wait_step()
    assert toolstack.query(guest.info).buffering
    assert_new_engine_syncs(pair, guest, secondary)
    assert toolstack.query(guest.info).buffering


@pytest.mark.expiring("hypervisor.embedded.domain.MAP_TIMEOUT")
def test_suspend_timeout_on_a_stalled_host_loses_no_dirty_pages(pair: Pair) -> None:
    """The epoch fails, and protection continues without a resync. A paused Xen guest has the same effect."""
    guest, secondary, engine = pair.protected("dirty:64@20", suspend_timeout=50 * MS)
    stop_process(guest.info.host.pid)
    try:
        until(lambda: _failed(engine) >= 2, "pauses that time out")
        until(lambda: "Capturing epoch" in str(engine.service.not_ready()), "the cause on the primary")
        until(lambda: "owner has not confirmed" in str(secondary.service.not_ready()), "its effect on the secondary")
    finally:
        os.kill(guest.info.host.pid, signal.SIGCONT)
    until(lambda: not (engine.service.not_ready() or secondary.service.not_ready()), "readiness")
    engine.acked_beyond(2)
    guest.wait_step()
    engine.committed()
    assert engine.states == ["syncing", "protected"]
    assert secondary.replica(guest).equal


@pytest.mark.parametrize("call", ["p2m_changes", "unmap"])
def test_hypervisor_call_failing_while_disconnected_is_retried(pair: Pair, call: str) -> None:
    """The engine maintains its mappings even while it takes no epochs."""
    failing: list[int] = []
    on = threading.Event()

    def fail(original: Any, *arguments: Any) -> int:
        if on.is_set():
            failing.append(1)
            return -errno.EIO
        return int(original(*arguments))

    guest, secondary, engine = pair.protected("dirty:64@20", tap=lambda table: table.replace(call, fail))
    acks = secondary.acks(guest)
    acks.mute = True
    engine.clock.expire(lambda: "disconnected" in engine.states, "the heartbeat timeout")
    on.set()
    toolstack.balloon_out(guest.info, [300, 301])
    until(lambda: failing, f"a failure of {call}")
    turns = engine.service._progress
    until(lambda: engine.service._progress > turns + 5 or engine.thread.over, "more loop iterations")
    assert not engine.thread.over, repr(engine.thread.error)
    on.clear()
    acks.mute = False
    engine.wait("protected")
    engine.committed()
    assert secondary.replica(guest).equal


# -------------------------------------------------------------------- the guest's memory


@pytest.mark.representative
def test_ballooning_under_protection_keeps_the_replica_exact(pair: Pair) -> None:
    guest, secondary, engine = pair.protected("dirty:256@20", memory=4 * MIB)
    pages = list(range(100, 300))
    assert toolstack.balloon_out(guest.info, pages) == len(pages)
    engine.committed()
    assert secondary.replica(guest).equal
    # The ballooned-out frames are free again, because the engine has unmapped them.
    assert toolstack.balloon_in(guest.info, pages[:150]) == 150
    engine.committed()
    assert secondary.replica(guest).equal
    assert not secondary.alarm(guest)


@pytest.mark.usefixtures("audit_each_epoch")
def test_mapping_budget_smaller_than_the_guest_keeps_the_replica_exact(pair: Pair) -> None:
    guest, secondary, engine = pair.protected("dirty:512@20", memory=8 * MIB, mapping_budget=2 * MIB, audit_pages=64)
    engine.acked_beyond(2048 // 64 + 1)  # a full pass of the audit
    stats = engine.service._memory.mappings.stats()
    assert stats.evicted > 0
    assert stats.mapped_bytes <= 2 * MIB
    assert secondary.replica(guest).equal
    assert not secondary.alarm(guest)


@pytest.mark.usefixtures("audit_each_epoch")
def test_delta_cache_smaller_than_the_working_set_keeps_the_replica_exact(pair: Pair) -> None:
    """The cache holds half of the 1024 written pages. An evicted page is sent without delta encoding."""
    guest, secondary, engine = pair.protected(
        "dirty:1024@2", memory=8 * MIB, compression="always", buffer_memory=4 * MIB, audit_pages=64
    )
    engine.acked_beyond(2048 // 64 + 1)
    assert engine.machine.policy.cache_pages == 512
    assert secondary.replica(guest).equal
    assert not secondary.alarm(guest)


@pytest.mark.usefixtures("audit_each_epoch")
@pytest.mark.parametrize("ends_with", ["growth", "shrinking"])
def test_guest_fails_over_exactly_while_its_buffers_are_resized(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, ends_with: str
) -> None:
    monkeypatch.setattr(sizing, "MIN_ARENA", 128)
    monkeypatch.setattr(sizing, "STEP", 128)
    monkeypatch.setattr(buffer_driver, "PERIOD", 0.02)
    monkeypatch.setattr(buffer_driver, "available_memory", lambda: 1 << 50)
    monkeypatch.setattr(working_set, "PERIOD_NS", NEVER_NS)
    guest, secondary, engine = pair.protected("kv:1024@10", memory=16 * MIB, buffer_memory=64 * MIB)
    client = guest.client("c")

    def wait_for_arena(reached: Callable[[int], bool]) -> None:
        until(lambda: client.incr("key") and reached(engine.machine.policy.arena_pages), "the size of the arenas")
        assert secondary.replica(guest).equal

    wait_for_arena(lambda pages: pages > 512)
    if ends_with == "shrinking":  # dom0 runs out of memory, while the guest keeps writing
        wait_for_arena(lambda pages: pages > 1024)
        monkeypatch.setattr(buffer_driver, "available_memory", lambda: 0)
        wait_for_arena(lambda pages: pages < 1024)
        until(lambda: engine.service._buffers.shortage, "the shortage for the status")
    count = int(client.incr("key").value)
    assert not secondary.alarm(guest)
    guest.kill()
    secondary.expire(guest, "active")
    assert int(client.incr("key").value) == count + 1


@pytest.mark.representative
def test_burst_larger_than_the_arena_is_sent_by_precopy(pair: Pair) -> None:
    guest, secondary = pair.guest("dirty:2000@10", memory=8 * MIB), pair.secondary()
    toolstack.pause(guest.info)
    engine = pair.engine(guest, secondary, buffer_memory=4 * MIB)
    engine.wait("protected")
    iterations = value_of(engine.metrics, "precopy_iterations_total")
    with engine.no_epochs():
        # Otherwise the throttle could suspend the guest until a capture, which is blocked.
        until(lambda: engine.before_capture, "the next capture")
        start = guest.step
        toolstack.unpause(guest.info)
        until(lambda: guest.step > start + 2000, "all its pages rewritten")
        toolstack.pause(guest.info)
    engine.committed()
    assert value_of(engine.metrics, "precopy_iterations_total") > iterations
    assert engine.settle().state == "protected"
    assert secondary.replica(guest).equal


def test_dirty_log_that_keeps_reporting_all_pages_does_not_stop_the_guest(pair: Pair) -> None:
    everything: list[bool] = []

    def dirty_all(table: Table) -> None:
        def harvest(original: Any, domain: Any, bitmap: Any, mode: int) -> int:
            rc = int(original(domain, bitmap, mode))
            for word in range(bitmap.nr_bits // 64 if everything else 0):
                bitmap.words[word] = bitmap.blocks[word // 4096] = (1 << 64) - 1
            return rc

        table.replace("harvest", harvest)

    guest, secondary, engine = pair.protected("dirty:64@20", memory=4 * MIB, buffer_memory=4 * MIB, tap=dirty_all)
    iterations = value_of(engine.metrics, "precopy_iterations_total")
    everything.append(True)
    until(lambda: value_of(engine.metrics, "precopy_iterations_total") > iterations + 20, "five passes over memory")
    start = guest.step
    until(lambda: guest.step > start, "the guest's next step")
    everything.clear()
    engine.committed()
    assert engine.settle().state == "protected"
    assert secondary.replica(guest).equal


def test_failed_epoch_reservation_stops_protection_cleanly(pair: Pair) -> None:
    """For example, the state directory is full. If the heartbeats just stopped, the secondary would fence the host."""
    guest, secondary, engine = pair.protected()
    engine.service._checkpointer._epochs = Mock(reserve=Mock(side_effect=StateError("no space left")))
    until(lambda: engine.thread.over, "the engine's exit")
    assert engine.thread.ending is not None, engine.thread.error
    assert engine.thread.ending.exit_code == ProtectionLostError.exit_code
    assert "no space left" in str(engine.thread.ending.reason)
    assert secondary.state(guest) == "invalidated"


# -------------------------------------------------------------------- several guests, several engines


def test_failover_of_one_guest_does_not_affect_two_others(pair: Pair) -> None:
    secondary = pair.secondary()
    guests = [pair.guest("dirty:64@50", 2 * MIB, domid) for domid in (4, 5, 6)]
    engines = [pair.engine(guest, secondary) for guest in guests]
    for engine in engines:
        engine.wait("protected")
    guests[1].kill()
    secondary.expire(guests[1], "active")
    assert engines[1].thread.error is None
    for guest, engine in ((guests[0], engines[0]), (guests[2], engines[2])):
        engine.committed()
        assert engine.settle().state == "protected"
        assert secondary.state(guest) == "standby"
        assert secondary.replica(guest).equal


def test_restarted_engine_sends_only_differing_pages(pair: Pair) -> None:
    guest = pair.guest("dirty:1500@20", 8 * MIB)
    until(lambda: guest.step > 1500, "all its pages written")
    guest.client("client").request("load", "50@20")
    secondary = pair.secondary(engine_restart_timeout=NEVER_NS)
    failpoints.arm("hv.resume@30=fail")  # the engine dies without notifying the secondary
    engine = pair.engine(guest, secondary)
    until(lambda: engine.thread.over, "the engine's exit")
    failpoints.arm("")
    engine.stop()
    assert value_of(engine.metrics, "uncompressed_bytes_total") > 1500 * PAGE
    toolstack.pause(guest.info)  # its memory no longer changes, after the step in progress
    step = toolstack.query(guest.info).step
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    found = secondary.replica(guest)
    assert found.equal
    assert step <= found.step == toolstack.query(guest.info).step <= step + 1
    assert 0 < value_of(engine.metrics, "uncompressed_bytes_total") < 100 * PAGE


# -------------------------------------------------------------------- the network


@pytest.mark.representative
def test_connection_cut_shorter_than_the_timeout_resumes_the_session(pair: Pair) -> None:
    """At the cut the secondary has all pages of an epoch, but not its end frame. Only that frame is resent."""
    guest = pair.guest("dirty:600@20", 4 * MIB)
    secondary = pair.secondary()
    control, bulk = secondary.ports
    with closing(Proxy(control)) as first, closing(Proxy(bulk)) as second:
        engine = pair.engine(guest, secondary, via=(first.port, second.port), interval=100 * MS)
        engine.wait("protected")
        engine.committed()
        session = engine.service._peer.session
        with engine.at_rest():
            held = engine.epoch
            engine.gate.hold(lambda header: header.epoch == held and header.kind is Kind.PART_END)
        until(lambda: engine.gate.waiting, "an epoch held at its end")
        on_wire = engine.machine._in_flight.head
        assert on_wire is not None
        frames = len(engine.service._memory.part(on_wire.arena))
        driver = secondary.driver(guest)
        until(
            lambda: driver._receiver.assembler and len(driver._receiver.assembler._current.frames) == frames,
            "its frames",
        )
        first.cut()
        second.cut()
        until(lambda: not engine.service._control.connected, "the loss of the connection")
        engine.gate.rewrite = sent = Mock(side_effect=lambda *frame: frame)
        first.heal()
        second.heal()
        engine.gate.hold(lambda header: header.epoch > held)
        until(lambda: engine.acked == held, "the ack of the epoch that was cut")
        assert engine.service._peer.session is session
        assert {each.args[0].kind for each in sent.call_args_list} == {Kind.PART_END}
        engine.gate.rewrite = None
        engine.gate.let_go()
        engine.committed()
        assert secondary.replica(guest).equal
        engine.stop()


def test_secondary_without_fencing_fails_over_only_after_an_override(pair: Pair) -> None:
    """The guest's host has another boot ID, so the secondary can neither kill it nor verify that it is dead."""
    guest = pair.guest()
    secondary = pair.secondary()
    elsewhere = replace(guest.info, host=replace(guest.info.host, boot_id="another"))
    engine = pair.engine(guest, secondary, info=elsewhere)
    engine.wait("protected")
    engine.committed()
    guest.kill()
    secondary.drop_control_messages()
    alarm = str(_fail_to_fence(secondary, guest).alarm)
    assert "--fence-command" in alarm
    assert "The primary is not fenced" in alarm
    secondary.service.stop()
    until(lambda: secondary.driver(guest).machine.exit.logged, "the warning about the only copy")
    assert not secondary.thread.over
    assert "active" not in secondary.states
    secondary.service.commands.failover(guest.info.uuid)
    until(lambda: "active" in secondary.states, "the failover, after which the secondary exits")


def test_release_succeeds_although_it_lets_a_stopping_secondary_exit(pair: Pair) -> None:
    """`checkpointd discard` sends this command."""
    guest, secondary = pair.guest(disk=MIB), pair.secondary()
    engine = pair.engine(guest, secondary, info=replace(guest.info, host=replace(guest.info.host, boot_id="another")))
    engine.wait("protected")
    engine.committed()
    guest.kill()
    secondary.drop_control_messages()
    _fail_to_fence(secondary, guest)  # there is no fence
    secondary.service.stop()
    secondary.service.commands.evict(guest.info.uuid, "discarded", replica=True)
    secondary.thread.join()


@pytest.mark.representative
def test_daemon_crash_writes_a_report(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, secondary, engine = pair.protected()

    def bug(*_: object, **__: object) -> None:
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(engine.service._memory, "take", bug)
    until(lambda: engine.thread.over, "the engine's exit")
    secondary.service._server.post(bug)
    until(lambda: secondary.thread.over, "the secondary's exit")
    engine.thread.error = secondary.thread.error = None  # both errors are expected
    for role, event in {"primary-4": "Acked(", "secondary": "PartComplete("}.items():
        report = (pair.directory / "state" / f"failure-{role}.txt").read_text()
        for part in ("ZeroDivisionError: planted", f"last events of {guest.info.name}", event, "Current thread"):
            assert part in report, part


def _fail_to_fence(secondary: Secondary, guest: Guest) -> ReplicaStatus:
    secondary.expire(guest, "peer-lost")
    until(lambda: getattr(secondary.wait(guest, "peer-lost").reason, "code", "") == "fence-failed", "the failed fence")
    return secondary.wait(guest, "peer-lost")
