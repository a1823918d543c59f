"""A guest's disk goes with its memory from epoch to epoch, and after a loss only what differs is copied again.

The kills of test_kills.py are of guests with disks, too.
"""

from __future__ import annotations

import signal

import pytest

from checkpointd.demo.proof import prove_guest
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk import scrub
from checkpointd.secondary.disk.monitor import VolumeMonitor
from tests.support.oracles.resources import value_of
from tests.support.processes import send_signal, until
from tests.support.rigs.pair import Engine, Guest, Pair, Standby

LOAD = "disk:300@1"  # 300 writes a second, all over the disk; a busy machine's standby has to keep up with its copy
WIDE = "disk:600@1"  # writes to more blocks than there is room for in the record
SIZE = 8 << 20  # bytes
KEYS = 100  # saved on most stretches of the disk that are copied at a time


def protected(engine: Engine) -> Engine:
    engine.wait("protected")
    engine.committed()
    return engine


def of_one_epoch(standby: Standby, guest: Guest) -> None:
    assert not standby.replica(guest).difference


@pytest.fixture
def store(pair: Pair) -> Guest:
    """A guest whose disk is in use."""
    guest = pair.guest(disk=SIZE)
    client = guest.client("writer")
    for key in map(str, range(KEYS)):
        client.set(key, "first")
        client.save(key)
    return guest


def test_a_new_engine_ships_only_what_the_standbys_disk_lacks(pair: Pair, store: Guest) -> None:
    standby = pair.standby()
    first = protected(pair.engine(store, standby))
    assert first.gate.disk_bytes > SIZE // 2
    of_one_epoch(standby, store)
    until(lambda: first.domain.disks and first.domain.disks.recorder.synced, "a note of what the standby has")
    first.stop()
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    second = protected(pair.engine(store, standby))
    assert 0 < second.gate.disk_bytes < 2 * REGION_BYTES
    of_one_epoch(standby, store)


def test_a_new_standby_gets_only_what_its_disk_lacks(pair: Pair, store: Guest) -> None:
    standby = pair.standby()
    engine = protected(pair.engine(store, standby))
    until(lambda: engine.domain.disks and engine.domain.disks.recorder.synced, "a note of what the standby has")
    before = engine.gate.disk_bytes
    standby.owe_nobody()
    standby.stop()
    control, bulk = standby.ports
    again = pair.standby(control_port=control, bulk_port=bulk)
    again.wait(store, "standby")
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    protected(engine)
    assert engine.gate.disk_bytes - before < 2 * REGION_BYTES
    of_one_epoch(again, store)


def test_a_standby_gets_only_what_differs_though_nobody_knows_which_epoch_it_has(pair: Pair, store: Guest) -> None:
    standby = pair.standby()
    protected(pair.engine(store, standby)).stop()
    standby.stop()
    standby.journal(store).unlink()
    client = store.client("later")
    client.set("1", "second")
    client.save("1")
    again = pair.standby()
    engine = protected(pair.engine(store, again))
    assert 0 < engine.gate.disk_bytes < 2 * REGION_BYTES
    of_one_epoch(again, store)


def test_a_standby_whose_disk_was_exchanged_gets_what_differs(pair: Pair, store: Guest) -> None:
    standby = pair.standby()
    engine = protected(pair.engine(store, standby))
    until(lambda: engine.domain.disks and engine.domain.disks.recorder.synced, "a note of what the standby has")
    engine.stop()
    volume = standby.volume(store)
    standby.stop()
    volume.write_bytes(bytes(SIZE))
    again = pair.standby()
    protected(pair.engine(store, again))
    of_one_epoch(again, store)


def test_what_a_failing_disk_changes_is_mended_and_an_alarm_if_it_changes_again(
    pair: Pair, store: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "EVERY", 0.05)
    monkeypatch.setattr(scrub, "LOOK_AGAIN", 0.5)
    monkeypatch.setattr(VolumeMonitor, "tick", lambda *_: None)  # a failing disk changes no modification time
    standby = pair.standby()
    engine = protected(pair.engine(store, standby))

    def found(what: str) -> int:
        return int((engine.service.status()["disks"]["scrub"] or {}).get(what, 0))

    def change() -> None:
        """Let the standby's disk change a byte in its sixth MiB."""
        with standby.volume(store).open("r+b", buffering=0) as volume:
            volume.seek(5 * REGION_BYTES + 7)
            byte = volume.read(1)
            volume.seek(5 * REGION_BYTES + 7)
            volume.write(bytes([byte[0] ^ 1]))

    until(lambda: found("compared"), "a comparison")
    for damaged in (0, 1):
        change()
        assert standby.replica(store).difference
        until(lambda: found("differences") == 1 + damaged, "the difference")  # noqa: B023 - called at once
        protected(engine)
        of_one_epoch(standby, store)
        assert found("damaged") == damaged
    assert value_of(engine.metrics, "alarms_total") == 1


def test_writes_for_which_there_was_no_room_are_copied(pair: Pair) -> None:
    """The link hangs for longer than a write waits. The guest writes on, and is protected again after that."""
    guest, standby, engine = pair.protected(WIDE, disk=SIZE)
    assert engine.domain.disks is not None
    recorder = engine.domain.disks.recorder
    engine.gate.hold(lambda header: True)
    until(lambda: recorder.lost, "a write that finds no room")
    step = guest.step
    until(lambda: guest.step > step + 300, "a guest that writes on")
    engine.gate.let_go()
    until(lambda: not recorder.lost, "a new copy")
    protected(engine)
    of_one_epoch(standby, guest)


def test_a_guest_that_writes_all_over_its_disk_goes_on_elsewhere(pair: Pair) -> None:
    """The guest crashes at a boot if its disk has anything that it has not written."""
    guest, standby, _ = pair.protected(LOAD, disk=SIZE)
    of_one_epoch(standby, guest)
    guest.kill()
    standby.wait(guest, "active")
    activated = pair.activated(guest)
    step = toolstack.look(activated).step
    until(lambda: toolstack.look(activated).step > step + 300, "a guest that writes there")
    run_dir = pair.directory / "run"
    assert not prove_guest(run_dir, activated.domid).difference
    send_signal(activated.host.pid, signal.SIGKILL)
    hypervisor = EmbeddedHypervisor("secondary", run_dir)
    until(lambda: not hypervisor.domains(), "its end")
    state = str(pair.directory / "state")
    process, booted = toolstack.create(
        BootConfig(str(hypervisor.namespace), LOAD, 2 << 20, domid=9, uuid=guest.info.uuid, disk=SIZE, state_dir=state)
    )
    until(lambda: process.poll() is not None or toolstack.look(booted).step > 1000, "a guest that has read its disk")
    assert process.poll() is None
    process.kill()
    process.communicate()


def test_after_an_orderly_end_both_hosts_have_the_same_disk(pair: Pair) -> None:
    guest, standby, engine = pair.protected(LOAD, disk=SIZE)
    guest.transport().send(b"operator 1 poweroff")
    until(lambda: engine.thread.over, "the engine's end")
    guest.process.wait()
    here = EmbeddedHypervisor("primary", pair.directory / "run").namespace / f"{guest.info.uuid}.disk"
    assert here.read_bytes() == standby.volume(guest).read_bytes()
