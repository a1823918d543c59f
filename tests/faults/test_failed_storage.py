"""A volume of a protected embedded guest fails or hangs, on its owner or on its standby."""

from __future__ import annotations

import errno
import os
import resource
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.storage_probe import volume_problem
from checkpointd.ha.standby.record_writes import StoreClaim
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from checkpointd.hypervisor.embedded.volume import path_of
from checkpointd.primary.machine import machine, yield_policy
from checkpointd.primary.machine.problems import DISKS_KEPT, YIELD_UNCONFIRMED
from checkpointd.util.errors import StateError
from checkpointd.util.fitness import OK, Evidence, Fitness
from checkpointd.util.problem import Problem
from tests.support.harness.processes import until
from tests.support.rigs.pair import MS, Engine, Guest, Pair, Secondary, reserved_ports
from tests.support.rigs.small_file_system import filled, small_file_system

DISK = 8 << 20  # bytes


def await_move(guest: Guest, secondary: Secondary, engine: Engine) -> None:
    until(lambda: engine.service.status().yield_obstacle, "the fault's detection")
    engine.clock.jump(yield_policy.CONFIRMATION_NS)
    secondary.wait(guest, "active")


def fit(pair: Pair, program: str = "kv") -> tuple[Guest, Secondary, Engine]:
    guest, secondary, engine = pair.protected(program, disk=DISK)
    until(lambda: engine.machine.fitness.ok and engine.machine.peer_fitness.ok, "evidence from both hosts")
    return guest, secondary, engine


@contextmanager
def hanging(volume: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Block the probe's reads of a volume during a `with` block, and have only that count as a stall."""
    entered, resumed, sample = threading.Event(), threading.Event(), write_evidence.sample

    def blocked(source: Path, *arguments: Any, **more: Any) -> list[write_evidence.ExtentSample]:
        if os.path.samefile(source, volume):
            entered.set()
            resumed.wait()
        return sample(source, *arguments, **more)

    def is_hung(stall: io_stall.Stall) -> bool:
        """A probe that was already past its read completes, and would be a separate, brief fault."""
        return stall.name == str(volume) and entered.is_set() and not resumed.is_set()

    monkeypatch.setattr(write_evidence, "sample", blocked)
    monkeypatch.setattr(io_stall.Stall, "hung", property(is_hung))
    try:
        yield
    finally:
        resumed.set()


def test_guest_that_has_received_an_error_continues_from_before_it(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk behaves like a Xen guest's. The key stands for what the guest does in response to the error."""
    guest, secondary, engine = fit(pair)
    guest.client("before").set("journal", "intact")
    with engine.no_epochs():
        monkeypatch.setattr(engine.domain.disks, "retries_errors", False)
        monkeypatch.setattr(engine.domain.disks, "io_error", lambda: volume_problem("the volume", errno.EIO))
        guest.consume("during 1 set journal aborted")
    await_move(guest, secondary, engine)
    assert guest.client("after").get("journal").value == "intact"


@pytest.mark.slow
def test_new_engine_on_failed_storage_yields_once_the_standbys_state_directory_works(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest, secondary, engine = fit(pair)
    guest.client("before").set("journal", "intact")
    driver, disks = secondary.driver(guest), type(engine.domain.disks)
    unfit = Fitness(OK, Evidence.of(Problem("state-directory-failed", "It is read-only.")), OK)
    with monkeypatch.context() as patch:
        patch.setattr(driver._fitness, "read", lambda: unfit)
        patch.setattr(driver._worker._overwrite_check, "begin", Mock(side_effect=StateError("It is read-only.")))
        until(lambda: driver.machine.fitness == unfit, "the standby's fault")
        monkeypatch.setattr(disks, "retries_errors", False)
        monkeypatch.setattr(disks, "io_error", lambda _: volume_problem("the volume", errno.EIO))
        until(lambda: engine.machine.keeps_replica, "the owner's fault")
        engine.stop()
        engine = pair.engine(guest, secondary)
        until(lambda: driver.machine.session.postponed and driver.machine.peer_fitness.storage.failed, "a heartbeat")
    until(lambda: engine.machine.yield_obstacle is YIELD_UNCONFIRMED, "the session")
    await_move(guest, secondary, engine)
    assert guest.client("after").get("journal").value == "intact"


@pytest.mark.slow
def test_owner_fails_writes_to_some_blocks_guest_moves(pair: Pair) -> None:
    guest, secondary, engine = fit(pair, "disk:100@1")
    resource.prlimit(guest.info.host.pid, resource.RLIMIT_FSIZE, (DISK // 2, DISK // 2))  # larger than its input log
    await_move(guest, secondary, engine)
    assert "handed-over" in engine.states


@pytest.mark.slow
def test_owner_pool_is_full_guest_moves_with_its_confirmed_writes(pair: Pair) -> None:
    volumes = namespace_directory("primary", pair.directory / "run")
    with small_file_system(volumes, 96 << 20):  # also holds the write log
        guest, secondary, engine = fit(pair)
        client = guest.client("before")
        client.set("key", "confirmed")
        client.save("key")
        with filled(volumes):
            await_move(guest, secondary, engine)
        assert b"confirmed" in secondary.volume(guest).read_bytes()
        assert guest.client("after").get("key").value == "confirmed"
        pair.close()


@pytest.mark.slow
def test_owner_volume_hangs_idle_guest_moves(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    guest, secondary, engine = fit(pair)
    guest.client("before").set("key", "value")
    with hanging(path_of(pair.directory / "run/embedded/primary", guest.info.uuid), monkeypatch):
        await_move(guest, secondary, engine)
        assert guest.client("after").get("key").value == "value"


@pytest.mark.slow
def test_standby_volume_hangs_under_idle_guest_is_unfit_until_it_responds(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest, secondary, engine = fit(pair)
    with hanging(secondary.volume(guest), monkeypatch):
        until(lambda: engine.machine.peer_fitness.storage.failed, "the standby's report")
    until(lambda: engine.machine.peer_fitness.ok, "its recovery")
    assert engine.settle().state == "protected"


@pytest.mark.slow
def test_guest_that_crashes_before_its_disk_counts_as_hung_continues(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest, secondary, engine = fit(pair)
    guest.client("before").set("key", "value")
    stall = io_stall.Stall("the volume", 0)
    with engine.no_epochs():
        monkeypatch.setattr(engine.domain.disks, "stall", lambda: stall)
        guest.transport().send(b"during 1 crash")
        until(engine.domain.ended, "the crash")
    until(lambda: engine.service.status().awaits_storage, "the engine's reaction")
    stall = stall._replace(seconds=io_stall.LIMIT)
    await_move(guest, secondary, engine)
    assert guest.client("after").get("key").value == "value"


def lose_volume_and_secondary(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, mode: str, before_write: Callable[[Secondary, Guest], object]
) -> tuple[Guest, Engine, Callable[[], Secondary]]:
    """Confirm a write, stop the secondary as a kill would, and fail the owner's volume. Return the guest, its engine,
    and a function that starts the next secondary and waits until the guest is handed over.
    """
    monkeypatch.setattr(machine, "FIRST_RETRY_NS", 10 * MS)
    ports = reserved_ports()
    guest, first = pair.guest(disk=DISK), pair.secondary(**ports)
    engine = pair.engine(guest, first, mode=mode, max_interval=3_600_000 * MS)
    engine.wait("protected")
    driver, client = first.driver(guest), guest.client("before")
    until(lambda: mode == "remus" or driver._colo.machine.ready, "the secondary VM")
    before_write(first, guest)
    client.set("key", "confirmed")
    client.save("key")
    first.stop_without_waiting()
    first.stop()
    monkeypatch.setattr(engine.domain.disks, "io_error", lambda: volume_problem("the volume", errno.EIO))
    until(lambda: engine.machine.keeps_replica, "the owner's fault")

    def restart() -> Secondary:
        second = pair.secondary(**ports)
        until(lambda: engine.machine.reason is DISKS_KEPT, "the refusal")
        assert engine.domain.output.stats().buffering
        monkeypatch.setattr(io_stall, "RECOVERY", 0)
        return second

    return guest, engine, restart


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["remus", "colo"])
def test_restarted_secondary_boots_the_guest_with_its_confirmed_writes(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    guest, engine, restart = lose_volume_and_secondary(pair, monkeypatch, mode, lambda *_: None)
    secondary = restart()
    assert "booted from its disks" in str(secondary.wait(guest, "active").reason)
    assert b"confirmed" in secondary.volume(guest).read_bytes()
    guest.client("after").set("key", "again")
    reason = engine.wait("stopped").reason
    assert reason is not None
    assert reason.code == "switched-over"


@pytest.mark.slow
def test_restarted_secondary_that_was_rolled_back_returns_the_guest(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ownership record is left in place, because it has not changed since the snapshot."""
    snapshot: dict[Path, bytes] = {}

    def files(guest: Guest) -> list[Path]:
        found = (pair.directory / "state/embedded/secondary").rglob(f"{guest.info.uuid}*")
        return [path for path in found if path.is_file() and f"{guest.info.uuid}.json" not in path.name]

    def take_snapshot(secondary: Secondary, guest: Guest) -> None:
        until(lambda: not secondary.driver(guest).worker.disks.needs_sync, "the flush")
        snapshot.update({path: path.read_bytes() for path in (secondary.volume(guest), *files(guest))})

    guest, engine, restart = lose_volume_and_secondary(pair, monkeypatch, "remus", take_snapshot)
    for path in set(files(guest)) - set(snapshot):
        path.unlink()
    for path, content in snapshot.items():
        path.write_bytes(content)
    secondary = restart()
    until(lambda: "The secondary reports" in str(engine.machine.reason), "the failed claim")
    assert "rolled back" in secondary.alarm(guest)
    monkeypatch.setattr(engine.domain.disks, "io_error", lambda: None)
    assert guest.client("after").get("key").value == "confirmed"
    assert "active" not in secondary.states


@pytest.mark.slow
def test_handover_to_a_restarted_secondary_that_cannot_be_stored_is_logged_and_retried(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    guest, engine, restart = lose_volume_and_secondary(pair, monkeypatch, "remus", lambda *_: None)

    def fail(_: object) -> None:
        raise StateError("The run directory is full.")

    with monkeypatch.context() as patch:
        patch.setattr(engine.service._handover_file, "store", fail)
        secondary = restart()
        until(lambda: "Cannot store the handover" in caplog.text, "the alarm")
    secondary.wait(guest, "active")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["remus", "colo"])
def test_guest_is_protected_again_after_a_restarted_secondary_has_failed_to_claim_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    """That secondary has replayed its journal, and has marked the volumes as in use."""
    monkeypatch.setattr(machine, "FIRST_RETRY_NS", 10 * MS)
    monkeypatch.setattr(io_stall, "RECOVERY", 0)
    ports = reserved_ports()
    guest, first = pair.guest(disk=DISK), pair.secondary(**ports)
    engine = pair.engine(guest, first, mode=mode, max_interval=3_600_000 * MS)
    engine.wait("protected")
    client = guest.client("client")
    until(lambda: mode == "remus" or first.driver(guest)._colo.machine.ready, "the secondary VM")
    client.set("key", "confirmed")
    client.save("key")
    first.stop_without_waiting()
    first.stop()

    def fail(*_: object) -> None:
        raise StateError("The claim is not stored.")

    with monkeypatch.context() as patch:
        patch.setattr(StoreClaim, "apply", fail)
        patch.setattr(engine.domain.disks, "stall", lambda: io_stall.Stall("the volume", io_stall.LIMIT))
        until(lambda: engine.machine.keeps_replica, "the owner's fault")
        second = pair.secondary(**ports)
        until(lambda: "The claim is not stored" in str(engine.machine.reason), "the failed claim")
        patch.setattr(engine.domain.disks, "stall", lambda: None)
        engine.wait("protected")
    assert client.get("key").value == "confirmed"
    until(lambda: b"confirmed" in second.volume(guest).read_bytes(), "the standby's flush")
    assert "active" not in second.states
