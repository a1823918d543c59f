"""Conformance of the embedded SecondaryVm (hypervisor/base.py). tests/system/xen covers that of Xen."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import sys
import termios
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import EXTENT_BYTES, DiskOverlay
from checkpointd.devices.net.packet_feed import RecordKind
from checkpointd.hypervisor.base import PAGE_SIZE, ReplicaView
from checkpointd.hypervisor.embedded import secondary_vm, toolstack
from checkpointd.hypervisor.embedded.protocol import NotStartedError
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError
from deploy.demos.kv import KvClient
from tests.support.harness.processes import stop_process, until
from tests.support.rigs.backends import wait_buffered
from tests.support.rigs.embedded_guests import Side
from tests.support.rigs.host_processes import PATIENCE, wait_exit, wait_step
from tests.support.rigs.secondary_vm import BothVms

PAGES = 256  # of a guest; those from 161 on hold no state of `kv`
DISK = 64 * PAGE_SIZE


def test_secondary_vm_matches_across_rollbacks_and_is_promoted_with_a_replayable_log(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    """The guest also writes pages in the background, and balloons. Replies contain the step."""
    primary, secondary = sides
    info = primary.guest("kv:64@200", PAGES)
    with BothVms(sides, info, tmp_path) as both:
        assert both.vm.ready
        assert both.record().kind is RecordKind.INPUT  # progress without any request; it may be lost
        assert toolstack.balloon_out(info, range(200, 240)) == 40
        assert both.compare("incr n") == "ok 1 1"
        assert both.vm.parse(both.request("random")) != both.vm.parse(both.output())

        assert toolstack.balloon_in(info, range(200, 210)) == 10
        both.request("incr n")  # the rollback discards the VM's reply
        both.request("set only-primary x", relay=False)
        both.checkpoint()
        assert both.vm.rollback(both.replica) == 2
        assert both.compare("get only-primary") == "ok 1 x"
        assert toolstack.balloon_in(info, range(210, 220)) == 10
        assert both.compare("incr n") == "ok 3 3"
        both.request("random")
        drawn = both.output().split()[-1].decode()

        both.restorer.prepare(both.replica)
        assert both.memory.incoming is None
        assert secondary.hypervisor.domains() == []
        both.vm.pause()
        both.kill_primary()
        obstacle = secondary.hypervisor.namespace / str(info.domid) / "host.log"
        obstacle.mkdir(parents=True)
        with pytest.raises(NotStartedError):
            both.vm.promote(info)
        assert both.vm.ended() is None
        obstacle.rmdir()
        promoted = both.vm.promote(info.in_term(3))
        both.vm.close()

        assert secondary.hypervisor.domains() == [promoted]
        assert (promoted.host.pid, promoted.promoted_term, promoted.ram_pages) == (both.vm_pid, 3, PAGES - 20)
        assert both.replica.changed is None
        both.client.send(b"c 7 random")  # a retry gets the stored reply
        assert (both.client.receive(PATIENCE) or b"").split()[-1].decode() == drawn
        assert KvClient(both.client, "other").incr("n").value == "4"
        assert both.prove(promoted).difference == ""


def test_rollback_restores_pages_that_only_the_secondary_vm_or_a_concurrent_commit_has_changed(
    sides: tuple[Side, Side], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = sides[0].guest("kv", PAGES)
    with BothVms(sides, info, tmp_path) as both:
        assert toolstack.balloon_out(info, [200]) == 1
        both.compare("set a 1")
        assert both.vm.rollback(both.replica) == 1  # no epoch has changed these pages
        assert os.pread(both.vm._memory, PAGES * PAGE_SIZE, 0) == os.pread(both.replica.fd, PAGES * PAGE_SIZE, 0)

        copy = both.vm._copy

        def copy_and_commit(replica: ReplicaView, pfns: Bitmap) -> None:
            copy(replica, pfns)
            if not replica.lock._is_owned():  # type: ignore[attr-defined]
                both.request("incr n", relay=False)
                both.checkpoint()

        both.checkpoint()
        monkeypatch.setattr(secondary_vm, "LOCKED_PAGES", 0)
        monkeypatch.setattr(both.vm, "_copy", copy_and_commit)
        assert both.vm.rollback(both.replica) == 2 + secondary_vm.UNLOCKED_ROUNDS
        assert both.compare("incr n") == "ok 5 5"
        both.vm.pause()
        both.kill_primary()
        assert both.prove(both.vm.promote(info)).difference == ""


def test_secondary_vm_runs_no_step_after_a_lost_input_or_that_ends_the_guest(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    info = sides[0].guest("kv:8@1000", PAGES)
    with BothVms(sides, info, tmp_path) as both:
        both.request("incr n", relay=False)
        both.request("incr n")
        until(lambda: _queued(both) == 0, "the VM to read its input")
        both.vm.pause()
        assert both.vm.receive() == []

        both.checkpoint()
        both.vm.rollback(both.replica)
        assert both.compare("incr n") == "ok 3 3"
        both.request("crash")
        wait_exit(info.host.pid)
        both.vm.pause()
        assert both.vm.receive() == []
        both.vm.promote(info)
        assert KvClient(both.client, "other").get("n").value == "3"


class _EmptyDisk:
    def geometry(self, disk: str) -> Geometry:
        return Geometry(size=DISK, sector=512)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        return bytearray(length)


def test_saved_value_is_in_the_overlay_before_its_reply_and_a_full_overlay_blocks_until_the_rollback(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    info = sides[0].guest("kv", PAGES, disk=DISK, state_dir=str(tmp_path))
    overlay = DiskOverlay(_EmptyDisk(), PAGE_SIZE + 2 * EXTENT_BYTES)
    wait_step(info, 1)  # it has read its disk
    with closing(overlay), BothVms(sides, info, tmp_path, overlay) as both:
        both.compare("set key saved-value")
        assert both.compare("save key") == "ok 1 saved-value"
        assert b"saved-value" in overlay.read("disk", 0, DISK)
        both.request("save other")
        until(lambda: overlay._blocked, "a blocked write")
        assert both.vm.receive() == []
        both.checkpoint()
        both.vm.rollback(both.replica)
        assert overlay.fill == 0
        assert both.compare("save key") == "ok 1 saved-value"


def _queued(both: BothVms) -> int:
    """Return the bytes of input that the secondary VM has not read."""
    return int.from_bytes(fcntl.ioctl(both.vm.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def test_audit_detects_a_wrong_page_and_a_killed_secondary_vm_is_reported(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    with BothVms(sides, sides[0].guest("kv", PAGES), tmp_path) as both:
        os.pwrite(both.vm._memory, b"not in the dirty log", 130 * PAGE_SIZE)
        both.vm.rollback(both.replica)  # audits the second 64 pages
        wait_exit(both.vm_pid, signal.SIGKILL)
        assert select.select([both.vm], [], [], 0)[0]
        assert both.vm.receive() == []
        assert "has exited" in (both.vm.ended() or "")
        with pytest.raises(HypervisorError, match="has ended"):
            both.vm.pause()
        with pytest.raises(HypervisorError, match="Page 130 of the secondary VM differs"):
            both.vm._restore(both.replica, Bitmap(PAGES))


def test_interrupt_ends_a_rollback_that_waits_for_a_stopped_secondary_vm(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    with BothVms(sides, sides[0].guest("kv", PAGES), tmp_path) as both, ThreadPoolExecutor(1) as thread:
        stop_process(both.vm_pid)
        rollback = thread.submit(both.vm.rollback, both.replica)
        until(lambda: both.vm._unanswered, "the rollback's request")
        assert not both.replica.lock._is_owned()  # type: ignore[attr-defined]
        both.vm.interrupt()
        with pytest.raises(HypervisorError, match="has ended"):
            rollback.result(PATIENCE)


def test_secondary_vm_exits_with_its_secondary_and_closed_feed_gets_no_records(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    with BothVms(sides, sides[0].guest("kv", PAGES), tmp_path) as both:
        both.vm._channel.close()  # as the kernel does when the secondary dies
        wait_exit(both.vm_pid)

        both.request("incr n", relay=False)
        both.domain.output.close_feed()
        both.client.send(b"c 2 incr n")
        wait_buffered(both.domain, 2)
        assert both._feed.recv(1) == b""
        both.domain.output.release_frames(2, 1)
        assert both.client.receive(PATIENCE) == b"c 1 1 ok 1 1"
        until(lambda: both.domain.output.stats().buffered_packets == 1, "the count")
