"""An interrupted resync continues where it stopped, and the loss of the primary during one leaves bootable disks."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk import scrub
from checkpointd.primary.machine import machine
from checkpointd.secondary.disk import DirectFile
from checkpointd.secondary.disk.recovery import recover
from checkpointd.wire.frames import Header
from tests.support.harness.processes import until
from tests.support.oracles.resources import value_of
from tests.support.rigs.owned_host import record_of_replica
from tests.support.rigs.pair import DISK_KINDS, Engine, Gate, Guest, Pair, Secondary, reserved_ports

pytestmark = pytest.mark.slow

MIB = REGION_BYTES
REGIONS = 32
STOP = 24 * MIB  # bytes that are sent before the interruption
# Bytes that may be repeated: the parts in transit and the one before them, of 2 MiB at most, and partial regions.
REPEATED = 8 * MIB
OPTIONS: dict[str, Any] = {"disk_journal": MIB}


@pytest.fixture(autouse=True)
def no_scrub(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scrub reads the disks, too, and would be counted."""
    monkeypatch.setattr(scrub.Scrub, "poll", lambda *_, **__: scrub.Findings([], []))


def disk_of(guest: Guest) -> Path:
    return guest.run_dir / "embedded" / "primary" / f"{guest.info.uuid}.disk"


def change(guest: Guest, regions: range) -> None:
    """Fill regions of an idle guest's disk with new data, and record that as the guest's writes would."""
    with closing(EmbeddedHypervisor("primary", guest.run_dir).attach(guest.info.domid)) as domain:
        assert domain.disks is not None
        domain.disks.write_log.mark(0, regions)
        tracker = domain.disks.trackers[0]
        with tracker.era_file.open("r+b") as eras:
            os.pwrite(eras.fileno(), tracker.next_era().to_bytes(4, "little") * len(regions), 4 * regions.start)
    with disk_of(guest).open("r+b") as disk:
        for region in regions:
            os.pwrite(disk.fileno(), Random(region + len(regions)).randbytes(MIB), region * MIB)


def outdated_standby(pair: Pair, guest: Guest, **options: Any) -> Secondary:
    """Return a new secondary process with a consistent disk that differs from the guest's in all regions but one."""
    secondary = pair.secondary(**OPTIONS)
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    until(lambda: engine.domain.disks and engine.domain.disks.write_log.synced, "the synced epoch")
    engine.stop()
    secondary.stop()
    change(guest, range(REGIONS - 1))
    return pair.secondary(**OPTIONS, **options)


def stalled(pair: Pair, guest: Guest, secondary: Secondary, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Start an engine, and return it once its link has stalled after STOP bytes."""

    def held(gate: Gate, header: Header) -> bool:
        return header.kind in DISK_KINDS and gate.disk_bytes >= STOP

    with monkeypatch.context() as patch:
        patch.setattr(Gate, "_held", held)
        engine = pair.engine(guest, secondary)
        engine.gate.hold(lambda header: held(engine.gate, header))
    until(lambda: engine.gate.waiting, "the stall")
    return engine


@pytest.fixture
def guest(pair: Pair) -> Guest:
    made = pair.guest(disk=REGIONS * MIB)
    made.client("boot").request("ping")  # the guest reads its disk while it boots, and crashes on random data
    change(made, range(REGIONS))
    return made


@pytest.mark.parametrize("first_copy", [True, False], ids=["initial sync", "resync"])
@pytest.mark.parametrize("lost", ["secondary", "engine", "link"])
def test_sync_after_an_interruption_reads_and_sends_only_the_remainder(
    pair: Pair, guest: Guest, first_copy: bool, lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = reserved_ports()
    secondary = pair.secondary(**OPTIONS, **ports) if first_copy else outdated_standby(pair, guest, **ports)
    engine = stalled(pair, guest, secondary, monkeypatch)
    volume, disks = secondary.volume(guest), type(engine.domain.disks)
    counted = {"compared": 0, "copied": 0, "read on the secondary": 0}

    def count(owner: Any, method: str, what: str, size: Any) -> None:
        original = getattr(owner, method)

        def counting(*arguments: Any) -> Any:
            counted[what] += size(*arguments)
            return original(*arguments)

        monkeypatch.setattr(owner, method, counting)

    if lost == "secondary":
        secondary.stop_without_waiting()
        secondary.stop()
    elif lost == "link":
        link = secondary.acks(guest)
        link.mute = True
        monkeypatch.setattr(machine, "FULL_SYNC_TIMEOUT_FACTOR", 1)
        engine.clock.expire(lambda: engine.service.status().state != "syncing", "the engine's timeout")
    else:
        engine.gate.let_go = lambda: None  # type: ignore[method-assign]  # nothing more may leave
        engine.stop()
        secondary.driver(guest)._worker.disks.sync()
    count(disks, "read", "compared", lambda *_: MIB)
    count(disks, "copy", "copied", lambda _, regions: regions.bitmap.count(1) * MIB)
    count(DirectFile, "read", "read on the secondary", lambda file, _, length: length * (file.name == str(volume)))
    sent = 0 if lost == "engine" else engine.gate.disk_bytes
    if lost == "link":
        link.stop()
        engine.gate.let_go()
    elif lost == "secondary":
        engine.gate.let_go()
        secondary = pair.secondary(**OPTIONS, **ports)
    else:
        engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    counted["sent"] = engine.gate.disk_bytes - sent
    engine.stop()
    assert max(counted.values()) <= REGIONS * MIB - STOP + REPEATED, counted
    equal = volume.read_bytes() == disk_of(guest).read_bytes()
    assert equal


@pytest.mark.parametrize("overflow", [False, True], ids=["within the bound", "overflow"])
def test_primary_lost_during_a_resync_leaves_disks_that_boot(
    pair: Pair, guest: Guest, overflow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = disk_of(guest).read_bytes()
    secondary = outdated_standby(pair, guest, disk_undo_log=STOP // 2 if overflow else 2 * STOP)
    stalled(pair, guest, secondary, monkeypatch)
    until(
        lambda: (disks := secondary.status(guest).disks) and (disks.resynced_bytes or 0) > STOP * 3 // 4, "the resync"
    )
    assert value_of(secondary.metrics, "disks_undo_log_overflowed", uuid=guest.info.uuid) == overflow
    volume = secondary.volume(guest)
    host_dir = EmbeddedHypervisor("secondary", guest.run_dir).records(pair.directory / "state").host_dir
    guest.kill()
    secondary.stop_without_waiting()
    secondary.stop()
    secondary = pair.secondary(**OPTIONS)

    def reports(state: str, *, alert: bool) -> bool:
        disks = secondary.status(guest).disks
        overflowed = value_of(secondary.metrics, "disks_undo_log_overflowed", uuid=guest.info.uuid)
        return (disks and disks.state, overflowed) == (state, alert)

    until(lambda: reports("inconsistent", alert=overflow), "the state that the previous process has left")
    with recover(host_dir, record_of_replica(guest.info.uuid, {DISK: volume})) as recovered:
        restored = volume.read_bytes() == before
    assert recovered.consistent == restored == (not overflow)
    until(lambda: reports("in-use", alert=False), "the end of the warning")
