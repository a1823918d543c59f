"""Sync, resync and replication of a disk, with the real device-mapper and NBD."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import mirror as module
from checkpointd.devices.block.capture.mirror import POLL_INTERVAL, WRITE_LOG_DELETED
from checkpointd.devices.block.regions import RegionSet
from checkpointd.native.write_log import REGION_BYTES, WriteLogOverflowError
from checkpointd.util.errors import HypervisorError
from tests.support.harness.processes import until
from tests.system.uml.inside.mirrored_guest import DEVICE, INFO, REGIONS, SIZE, UUID, Guest


@pytest.fixture
def guest(tmp_path: Path) -> Iterator[Guest]:
    guest = Guest(tmp_path)
    yield guest
    guest.end()


def sent_outside(busy: int, guest: Guest, resync: Callable[[], object]) -> dict[int, int]:
    """Run a resync, and return the bytes that it sends by region. The guest writes to the region `busy` meanwhile, so
    that amount depends on the machine's speed, and is omitted.
    """
    guest.shadow.received.clear()
    resync()
    return {region: size for region, size in guest.shadow.received.items() if region != busy}


def test_disk_under_load_is_synced_and_then_replicated(guest: Guest) -> None:
    with guest.writing():
        assert guest.copy() >= SIZE
        until(lambda: (dm.read(DEVICE) or dm.Table(0, "", "")).params.startswith("core"), "the end of the copy")
        for _ in range(5):
            until(guest.epoch, "an epoch with writes")
    guest.require_equal()


def test_next_engine_resyncs_only_regions_written_in_between(guest: Guest) -> None:
    guest.copy()
    guest.disks.write_log.stop()
    guest.stop_engine()
    with guest.writing("3,7"):
        pass
    guest.disks = guest.attach()
    with guest.writing("9"):
        assert sent_outside(9, guest, guest.copy) == {3: REGION_BYTES, 7: REGION_BYTES}
    guest.require_equal()


def test_copy_pauses_at_the_requested_position(guest: Guest) -> None:
    recorder = guest.disks.write_log
    recorder.start()
    recorder.pause_copy_at(SIZE // 2)
    with guest.writing():
        guest.disks.watch()
        guest.disks.copy(RegionSet(0, 0, b"\1" * REGIONS))
        until(lambda: guest.epoch() >= 0 and recorder.copy_left <= SIZE // 2, "half of the disk is copied")
        time.sleep(10 * module.COPY_POLL_INTERVAL)
        assert recorder.copy_left >= SIZE // 2 - recorder.ring_bytes // module.RING_SHARE, "one piece too many at most"
        recorder.pause_copy_at(0)
        until(lambda: guest.epoch() >= 0 and not recorder.copy_left, "all is copied")
    guest.require_equal()


def test_resync_after_unrecorded_writes_sends_only_differences(guest: Guest) -> None:
    guest.copy()
    guest.disks.end()
    dm.create_linear(DEVICE, guest.below)
    with guest.writing("3,7"):
        pass
    guest.disks = guest.attach()
    with guest.writing("9", "sync"):
        assert sent_outside(9, guest, guest.copy_what_differs) == {3: REGION_BYTES, 7: REGION_BYTES}
    guest.require_equal()


def test_repeated_table_swaps_cause_no_io_error(guest: Guest) -> None:
    with guest.writing():
        for _ in range(6):
            guest.copy()
    guest.require_equal()


def test_volume_error_reaches_guest_and_ends_replication(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.copy()
    until(lambda: dm.mirror(DEVICE) and not guest.disks.write_log.copy_left, "the end of the copy")
    monkeypatch.setattr(module, "POLL_INTERVAL", 3600.0)  # the kernel signals the error
    time.sleep(2 * POLL_INTERVAL)
    with guest.writing(fails=True) as writer:
        dm.exchange("volume", dm.Table(SIZE // dm.SECTOR, "error", ""))
        assert writer.wait(60) != 0
    assert (problem := guest.disks.io_error())
    assert problem.code == "volume-io-error"
    until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")  # only a failed write waits for that, not a read
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()
    with pytest.raises(HypervisorError, match="has failed: Input/output error"):
        guest.copy()


def test_supervisor_and_server_killed_lose_no_write(guest: Guest) -> None:
    guest.copy()
    for _ in range(3):
        with guest.writing():
            time.sleep(0.2)
            guest.kill_supervisor_and_server()
            time.sleep(0.2)
        assert guest.epoch() > 0
        guest.require_equal()


def test_next_engine_protects_the_current_set_of_disks(guest: Guest) -> None:
    """A second disk is added and removed. Each change gets a new engine and a new NBD server."""
    second = dm.device_name(UUID, "xvdb")
    with guest.writing():
        guest.copy()
        guest.stop_engine()
        dm.create_linear(second, guest.below)
        both = guest.attach(replace(INFO, disks={"xvda": SIZE, "xvdb": SIZE}))
        both.write_log.start()
        both.watch()
        assert dm.kind(second) == dm.kind(DEVICE) == "mirror"
        both.close()
        guest.disks = guest.attach()
        assert dm.kind(second) is None
        guest.has = 0  # a new write log has its own epoch numbers
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_deleted_write_log_is_reported_to_the_engine(guest: Guest) -> None:
    guest.copy()
    server = guest.host.wait_nbd_pid()
    for path in guest.host.nbd.directory.iterdir():
        path.unlink(missing_ok=True)
    guest.host.kill(server)
    until(lambda: guest.problems == [WRITE_LOG_DELETED], "a reported problem")
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()
