"""Disk replication: each epoch has consistent memory and disk, and a resync sends only the differences.

The guests of test_kills.py also have disks.
"""

from __future__ import annotations

import signal
import threading
import time
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk import scrub
from checkpointd.primary.machine.flow_control import FlowControl
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.secondary.disk import DirectFile
from checkpointd.secondary.disk.errors import DiskFailedError
from checkpointd.secondary.disk.store import DiskStore
from deploy.demos import embedded
from deploy.demos.proof import prove_guest
from tests.support.chaos.kill_plans import MACHINE, Phase, Plan
from tests.support.chaos.kills import Report, Scenario
from tests.support.harness.files import find_files
from tests.support.harness.processes import TIMEOUT, send_signal, until, wait_exited
from tests.support.oracles.resources import value_of
from tests.support.rigs.installation import Installation, wait_failover
from tests.support.rigs.pair import Engine, Guest, Pair, Secondary, reserved_ports

pytestmark = pytest.mark.slow

LOAD = "disk:300@1"  # 300 random writes per second, which the secondary can sustain on a busy machine
WIDE = "disk:600@1"  # writes more blocks than the write log can hold
SATURATING = "disk:1500@100"
SIZE = 8 << 20  # bytes
KEYS = 100  # enough to touch most regions of the disk


def protected(engine: Engine) -> Engine:
    engine.wait("protected")
    engine.committed()
    return engine


def assert_consistent(secondary: Secondary, guest: Guest) -> None:
    assert not secondary.replica(guest).difference


@pytest.fixture
def store(pair: Pair) -> Guest:
    """A guest whose disk is in use."""
    guest = pair.guest(disk=SIZE)
    client = guest.client("writer")
    for key in map(str, range(KEYS)):
        client.set(key, "first")
        client.save(key)
    return guest


@pytest.mark.representative
def test_resync_by_a_new_primary_sends_only_changed_regions(pair: Pair, store: Guest) -> None:
    secondary = pair.secondary()
    first = protected(pair.engine(store, secondary))
    assert first.gate.disk_bytes > SIZE // 2
    assert_consistent(secondary, store)
    until(lambda: first.domain.disks and first.domain.disks.write_log.synced, "the synced epoch")
    first.stop()
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    second = protected(pair.engine(store, secondary))
    assert 0 < second.gate.disk_bytes < 2 * REGION_BYTES
    assert_consistent(secondary, store)


def test_stop_after_the_flush_timeout_has_passed_is_clean(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy host, the deadline can pass between two waits for the secondary's flush."""
    _, _, engine = pair.protected(disk=SIZE)
    monkeypatch.setattr("checkpointd.primary.service.FLUSH_TIMEOUT", 0)
    monkeypatch.setattr("checkpointd.primary.disk.capture.DiskCapture.all_synced", False)
    engine.stop()
    assert engine.thread.error is None


def test_resync_to_a_restarted_secondary_sends_only_changed_regions(pair: Pair, store: Guest) -> None:
    ports = reserved_ports()
    secondary = pair.secondary(**ports)
    engine = protected(pair.engine(store, secondary))
    until(lambda: engine.domain.disks and engine.domain.disks.write_log.synced, "the synced epoch")
    before = engine.gate.disk_bytes
    secondary.stop_without_waiting()
    secondary.stop()
    again = pair.secondary(**ports)
    again.wait(store, "standby")
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    protected(engine)
    assert engine.gate.disk_bytes - before < 2 * REGION_BYTES
    assert_consistent(again, store)


def test_resync_without_a_known_epoch_sends_only_differing_regions(pair: Pair, store: Guest) -> None:
    secondary = pair.secondary()
    protected(pair.engine(store, secondary)).stop()
    secondary.stop()
    secondary.journal(store).with_suffix(".sessions").unlink()
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    again = pair.secondary()
    engine = protected(pair.engine(store, again))
    assert 0 < engine.gate.disk_bytes < 2 * REGION_BYTES
    assert_consistent(again, store)


def test_resync_onto_a_replaced_volume_restores_consistency(pair: Pair, store: Guest) -> None:
    secondary = pair.secondary()
    engine = protected(pair.engine(store, secondary))
    until(lambda: engine.domain.disks and engine.domain.disks.write_log.synced, "the synced epoch")
    engine.stop()
    volume = secondary.volume(store)
    secondary.stop()
    volume.write_bytes(bytes(SIZE))
    again = pair.secondary()
    protected(pair.engine(store, again))
    assert_consistent(again, store)


def test_scrub_rewrites_a_region_that_the_secondary_cannot_read(
    pair: Pair, store: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "INTERVAL", 0.05)
    monkeypatch.setattr(scrub, "RECHECK_DELAY", 0.5)
    secondary = pair.secondary()
    engine = protected(pair.engine(store, secondary))
    read, before = DiskStore.read, engine.gate.disk_bytes

    def fail_until_resent(self: DiskStore, disk: str, offset: int, length: int) -> bytes | None:
        if offset == 5 * REGION_BYTES and engine.gate.disk_bytes == before:
            raise DiskFailedError("Input/output error")
        return read(self, disk, offset, length)

    monkeypatch.setattr(DiskStore, "read", fail_until_resent)
    until(lambda: value_of(engine.metrics, "disk_scrub_repairs_total") == 1, "the repair")
    until(lambda: value_of(engine.metrics, "disk_unreadable_regions") == 0, "a successful read")
    protected(engine)
    assert 0 < engine.gate.disk_bytes - before < 2 * REGION_BYTES
    assert_consistent(secondary, store)


def test_slow_link_and_volume_keep_a_saturating_guest_protected(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The initial sync competes with the guest. Then the link, and later the volume, stop until its writes wait."""
    guest, secondary = pair.guest(SATURATING, disk=SIZE), pair.secondary(disk_journal=1 << 20)
    engine = protected(pair.engine(guest, secondary))
    assert engine.domain.disks is not None
    write_log, volume_works, write = engine.domain.disks.write_log, threading.Event(), DirectFile.write_scattered

    def outlast_overflow() -> None:
        until(lambda: write_log.waiting, "backpressure")
        end = time.monotonic() + 1  # twice as long as a write waits without it
        until(lambda: write_log.lost or time.monotonic() > end, "the time of an overflow")

    monkeypatch.setattr(FlowControl, "suspend_at", NEVER)  # as if the guest could not be throttled
    engine.gate.hold(lambda header: True)
    outlast_overflow()
    engine.gate.let_go()
    engine.committed()
    monkeypatch.setattr(DirectFile, "write_scattered", lambda *call: volume_works.wait(TIMEOUT) and write(*call))
    until(lambda: secondary.driver(guest).waits_for_sync, "an ack that waits for the volume")
    outlast_overflow()
    volume_works.set()
    engine.committed()
    assert not write_log.lost
    assert not value_of(engine.metrics, "alarms_total")
    assert secondary.states.count("standby") == 1
    assert_consistent(secondary, guest)


def test_daemons_fail_over_exactly_after_epochs_that_exceed_the_journal(short_tmp_path: Path) -> None:
    report = Report(plan := Plan(1, Phase.STEADY, MACHINE))
    with Installation(short_tmp_path, seed=plan.seed, interval="5s") as on:
        on.start_guest("--disk", "16MiB", "--program", SATURATING)
        on.start_secondary("--disk-journal", "1MiB")
        primary = on.start_primary()
        primary.state("protected")
        (spool,), changes = find_files(short_tmp_path, "*.spool"), set()

        def has_spooled() -> bool:
            changes.add(spool.stat().st_mtime_ns)
            return len(changes) > 4

        until(has_spooled, "spooled epochs")
        assert "protected ->" not in primary.log.read_text()
        Scenario(plan, on, report).kill(MACHINE)
        status = wait_failover(on)
        assert status is not None
        assert not on.prove_replica(status["committed_epoch"])
        assert not on.prove_guest("secondary")


def test_daemons_in_colo_mode_stay_protected_while_writes_fill_the_overlay(short_tmp_path: Path) -> None:
    report = Report(plan := Plan(1, Phase.STEADY, MACHINE))
    with Installation(short_tmp_path, seed=plan.seed, interval=None) as on:
        on.start_guest("--disk", "16MiB", "--program", SATURATING)
        on.start_secondary("--disk-journal", "1MiB")
        primary = on.start_primary("--mode", "colo")
        primary.state("protected")
        until(lambda: "overlay-full" in str(on.rig.status("primary")), "a checkpoint for the overlay")
        end = on.guest_view().step + 5000  # writes; many times the overlay
        until(lambda: on.guest_view().step > end, "further writes")
        assert "protected ->" not in primary.log.read_text()
        Scenario(plan, on, report).kill(MACHINE)
        assert wait_failover(on)
        assert not on.prove_guest("secondary")


def test_write_log_overflow_is_repaired_by_a_resync(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link stalls until backpressure ends. The guest keeps writing, and is protected again afterwards."""
    guest, secondary, engine = pair.protected(WIDE, disk=SIZE)
    monkeypatch.setattr(FlowControl, "suspend_at", NEVER)
    assert engine.domain.disks is not None
    recorder = engine.domain.disks.write_log
    engine.gate.hold(lambda header: True)
    with monkeypatch.context() as timed_out:
        timed_out.setattr("checkpointd.primary.machine.PrimaryMachine.backpressure", False)
        until(lambda: recorder.lost, "the write log's overflow")
    step = guest.step
    until(lambda: guest.step > step + 300, "more writes of the guest")
    engine.gate.let_go()
    until(lambda: not recorder.lost, "the resync")
    protected(engine)
    assert_consistent(secondary, guest)


@pytest.mark.representative
def test_failover_under_random_writes_leaves_a_bootable_disk(pair: Pair) -> None:
    """The guest crashes at boot if its disk contains anything that it has not written."""
    guest, secondary, _ = pair.protected(LOAD, disk=SIZE)
    assert_consistent(secondary, guest)
    guest.kill()
    secondary.expire(guest, "active")
    promoted = pair.promoted(guest)
    step = toolstack.query(promoted).step
    until(lambda: toolstack.query(promoted).step > step + 300, "writes of the promoted guest")
    run_dir = pair.directory / "run"
    assert not prove_guest(run_dir, promoted.domid).difference
    send_signal(promoted.host.pid, signal.SIGKILL)
    hypervisor = EmbeddedHypervisor("secondary", run_dir)
    wait_exited(promoted.host)  # it keeps its disk locked until then
    process, booted = embedded.create(
        BootConfig(
            str(hypervisor.namespace),
            LOAD,
            2 << 20,
            domid=9,
            uuid=guest.info.uuid,
            disk=SIZE,
            state_dir=str(pair.directory / "state"),
            address=guest.address,
        )
    )
    until(lambda: process.poll() is not None or toolstack.query(booted).step > 1000, "a guest that has read its disk")
    assert process.poll() is None
    process.kill()
    process.communicate()


def test_volumes_after_clean_shutdown_are_identical(pair: Pair) -> None:
    guest, secondary, engine = pair.protected(LOAD, disk=SIZE)
    guest.transport().send(b"operator 1 poweroff")
    until(lambda: engine.thread.over, "the engine's exit")
    guest.process.wait()
    here = EmbeddedHypervisor("primary", pair.directory / "run").namespace / f"{guest.info.uuid}.disk"
    assert here.read_bytes() == secondary.volume(guest).read_bytes()
