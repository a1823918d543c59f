"""A protected disk whose NBD server or secondary stalls.

These tests depend on the kernel's NBD timeouts, which run in real time. So they need an idle core, and CI omits them.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture.nbd_server import RING_FULL_TIMEOUT, NbdServer, detach_unserved
from checkpointd.devices.block.nbd_device import TIMEOUT
from checkpointd.devices.block.regions import RegionSet
from tests.support.harness.processes import until, wait_stopped
from tests.system.uml.inside.mirrored_guest import DEVICE, SIZE, Guest


@pytest.fixture
def guest(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Guest]:
    guest = Guest(tmp_path, getattr(request, "param", None))
    yield guest
    guest.end()


# The kernel fails the mirror after 3 s without a server, instead of 30 s.
short_dead_timeout = pytest.mark.parametrize("guest", [3], indirect=True)


def test_secondary_slower_than_disk_receives_all_of_it(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.use_ring(4 << 20, monkeypatch)
    assert guest.copy(every=1.5 * RING_FULL_TIMEOUT) >= SIZE
    guest.require_equal()


@pytest.mark.parametrize("ring", [32 << 20, 4 << 20], ids=["delays", "full ring"])
def test_resync_under_backpressure_completes_without_an_overflow(
    guest: Guest, monkeypatch: pytest.MonkeyPatch, ring: int
) -> None:
    """The guest writes as fast as it can, and each ack takes longer than the kernel waits for a reply. The small ring
    fills up in that time, so the kernel drops the server.
    """
    guest.use_ring(ring, monkeypatch)
    write_log, server = guest.disks.write_log, guest.host.wait_nbd_pid()
    guest.copy()
    write_log.renew_backpressure()
    write = f"dd if=/dev/urandom of={guest.disk} bs=1M count={SIZE >> 20} oflag=direct status=none"
    stop = guest.run_dir / "stop"
    with subprocess.Popen(["sh", "-ec", f"until [ -e {stop} ]; do {write}; done"]) as writer:
        try:
            for part in range(100):
                for _ in range(30):
                    write_log.renew_backpressure()
                    write_log.close_epoch()  # otherwise the same records would be overwritten
                    time.sleep(TIMEOUT / 10)
                if not part:
                    guest.disks.copy(RegionSet(0, 0, b"\1" * (ring >> 21)))
                guest.epoch()
                if part > 1 and not write_log.copy_left:
                    break
        finally:
            stop.touch()
        while writer.poll() is None:
            write_log.renew_backpressure()
            guest.epoch()
    assert (writer.returncode, write_log.copy_left) == (0, 0)
    assert ring < 32 << 20 or guest.host.wait_nbd_pid() == server
    guest.require_equal()


@short_dead_timeout
def test_server_that_cannot_restart_is_detached_and_disk_is_resynced(guest: Guest) -> None:
    guest.copy()
    with guest.writing():
        with guest.server_cannot_start():
            guest.host.kill(guest.host.wait_nbd_pid())
            until(lambda: guest.disks.write_log.lost, "a lost write log")
            until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
            time.sleep(0.3)  # unrecorded writes
        guest.host.wait_nbd_pid()
        assert guest.copy() >= SIZE
    guest.require_equal()
    assert len(guest.host.supervisors) == 1, "a healthy supervisor was replaced"


@short_dead_timeout
def test_server_that_cannot_restart_without_engine_is_detached_by_supervisor(guest: Guest) -> None:
    guest.copy()
    guest.stop_engine()
    with guest.writing():
        time.sleep(0.3)
        assert dm.kind(DEVICE) == "mirror", "detached although the server runs"
        (guest.host.nbd.directory / "half-full").unlink()
        guest.host.kill(guest.host.wait_nbd_pid())
        until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
        guest.host.wait_gone(guest.host.supervisors[0])
        guest.disks, guest.has = guest.attach(), 0  # a new write log has its own epoch numbers
        assert guest.copy() >= SIZE
    guest.require_equal()


@short_dead_timeout
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_engine_supervisor_or_server_is_repaired_by_recover(guest: Guest, number: int) -> None:
    guest.copy()
    guest.stop_engine()
    assert detach_unserved(guest.run_dir) == []
    with guest.writing():
        for pid in (guest.host.supervisors[0], server := guest.host.wait_nbd_pid()):
            os.kill(pid, number)
        until(lambda: detach_unserved(guest.run_dir) == [NbdServer.describe_detach(DEVICE)], "a detached mirror")
        time.sleep(0.3)  # unrecorded writes
        guest.disks = guest.attach()
        guest.host.wait_nbd_pid(other_than=server)
        assert guest.copy() >= SIZE
    guest.require_equal()


@short_dead_timeout
def test_failed_mirror_without_engine_is_detached_by_supervisor(guest: Guest) -> None:
    """The server and the supervisor are stopped until the kernel has failed the mirror."""
    guest.copy()
    guest.stop_engine()
    supervisor, server = guest.host.supervisors[0], guest.host.wait_nbd_pid()
    with guest.writing():
        for pid in (supervisor, server):
            os.kill(pid, signal.SIGSTOP)
        until(guest.host.nbd.mirror_failed, "a failed mirror")
        os.kill(supervisor, signal.SIGCONT)
        until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
        time.sleep(0.3)  # unrecorded writes
        guest.host.wait_nbd_pid(other_than=server)
        guest.disks = guest.attach()
        assert guest.copy() >= SIZE
    guest.require_equal()


@short_dead_timeout
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_stopped_supervisor_with_failed_server_is_replaced_by_engine(guest: Guest, number: int) -> None:
    guest.copy()
    server = guest.host.wait_nbd_pid()
    with guest.writing():
        os.kill(guest.host.supervisors[0], signal.SIGSTOP)
        os.kill(server, number)
        until(lambda: guest.disks.write_log.lost, "a lost write log")
        guest.wait_for_new_supervisor()
        guest.copy()
    guest.require_equal()


def test_unread_write_log_does_not_delay_stopping_the_guest(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A guest can suspend only once its tasks are frozen, and a task that waits for a write cannot be. So no write may
    wait long for the secondary, which in turn waits for the next epoch.
    """
    guest.use_ring(2 << 20, monkeypatch)
    recorder = guest.disks.write_log
    guest.copy()
    with guest.writing("all", "sync") as writer:
        until(lambda: select.select([guest.disks], [], [], 0)[0], "a half-full write log")
        longest = 0.0
        while not recorder.lost:
            started = time.monotonic()
            os.kill(writer.pid, signal.SIGSTOP)
            assert wait_stopped(writer.pid)
            longest = max(longest, time.monotonic() - started)
            os.kill(writer.pid, signal.SIGCONT)
            time.sleep(0.05)
        assert longest < 2 * RING_FULL_TIMEOUT
        guest.copy()
    guest.require_equal()
