"""Mirrors a guest's disks to its NBD server, on behalf of an engine. Implements Disks (hypervisor/base.py).

Each disk is a device-mapper device (dm.py). While the guest is protected, the kernel writes both to the volume and to
the NBD server (nbd_server.py), which records the writes. mirror_machine.py decides which table a disk has.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import mmap
import os
import select
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, assert_never

from checkpointd.devices.block import dm, io_stall, loop, open_volume, sparse
from checkpointd.devices.block.capture import dm_mirror_log
from checkpointd.devices.block.capture.mirror_machine import HEALTHY, MirrorMachine, MirrorState, MirrorStep
from checkpointd.devices.block.capture.nbd_server import LOCK_TIMEOUT, NbdServer, WriteLogClient
from checkpointd.devices.block.dm import Device
from checkpointd.devices.block.io_stall import DeviceProgress, Stall, longest
from checkpointd.devices.block.nbd_device import MARGIN
from checkpointd.devices.block.regions import RegionBitmap, RegionSet
from checkpointd.devices.block.tracking import dm_era
from checkpointd.devices.block.tracking.storage_probe import volume_problem
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.native.write_log import REGION_BYTES, WriteLog
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import open_fd, read_attribute
from checkpointd.util.problem import Problem
from checkpointd.util.wake import Wake

log = logging.getLogger(__name__)

POLL_INTERVAL: Final = 0.2  # s; the kernel signals mirror errors, but a deleted write log is found only by polling
COPY_POLL_INTERVAL: Final = 0.01  # s; the kernel copies a few MiB in this time, and then waits for the next regions
RING_SHARE: Final = 4  # a copy step fills a quarter of the ring
# s; unless it hangs, a supervisor starts the NBD server or records an error in less, even if it must wait for the lock.
SERVER_TIMEOUT: Final = LOCK_TIMEOUT + 10.0
RESTART_TIMEOUT: Final = 120.0  # s; a new supervisor starts in half a minute even on an overloaded host
STOP_TIMEOUT: Final = 30.0  # s; a table swap takes less, unless the storage hangs

WRITE_LOG_DELETED: Final = Problem(
    "write-log-deleted",
    "The write log of the guest's disks was deleted. Disk writes are no longer replicated.",
    "Restart `checkpointd primary` for the guest.",
)


class MirroredDisks:
    """All replicated disks of one guest. One thread at a time may call the methods."""

    stable_writes = False  # each leg of the mirror reads the guest's pages separately
    retries_errors = False

    def __init__(
        self,
        info: DomainInfo,
        run_dir: Path,
        on_problem: Callable[[Problem], object],
        restart_supervisor: Callable[[], object],
    ) -> None:
        """Open or create the write log, and wait until the guest's supervisor has started the NBD server. The disks'
        tables do not change until watch(). Raises HypervisorError.

        `on_problem` is called on another thread when the write log has been deleted. `restart_supervisor` is called on
        any thread, and only if the supervisor is stopped or hung, because the guest is unsupervised during a restart.
        """
        self._server = NbdServer(run_dir, info.uuid)
        self._on_problem = on_problem
        self._restart_supervisor = restart_supervisor
        with contextlib.ExitStack() as stack:
            try:
                self._client = stack.enter_context(WriteLogClient(self._server, info.disks))
                devices = self._nbd_devices()
                self._disks = [
                    _Disk(self.write_log, number, info.uuid, disk, size, devices[disk])
                    for number, (disk, size) in enumerate(info.disks.items())
                ]
                self.trackers: dict[int, Tracker] = {}
                for number, (disk, size) in enumerate(info.disks.items()):
                    if tracker := dm_era.tracker(dm.device_name(info.uuid, disk), size, partial(self._drain, number)):
                        self.trackers[number] = tracker
                self._events = stack.enter_context(contextlib.closing(dm.DeviceEvents()))
                _remove_detached(info)
            except OSError as error:
                raise HypervisorError(
                    f"Cannot set up replication of the guest's disks: {error}. Check `dmsetup status` and the kernel "
                    "log, then restart `checkpointd primary` for the guest."
                ) from error
            self._resources = stack.pop_all()
        self._lock = threading.Lock()  # protects the disks, whose tables both watch() and the thread change
        # Guards `_requested` and the published progress. A table swap holds `_lock` until the writes in flight
        # complete, and under backpressure these wait for the thread that calls copy().
        self._requesting = threading.Lock()
        self._requested: list[RegionSet] = []  # the arguments of copy() that no disk has yet
        self._orphaned = False  # see WriteLogClient.is_orphaned()
        self._stopping = False
        self._wake = Wake()  # wakes the thread for a new copy, or for `_stopping`
        self._thread = threading.Thread(target=self._run, name=f"disks-{info.domid}", daemon=True)
        self._thread.start()

    @property
    def write_log(self) -> WriteLog:
        return self._client.write_log

    def watch(self) -> None:
        """Mirror every write to the NBD server. Earlier writes have completed when this returns, because the kernel
        waits for them before it swaps a table.
        """
        devices = self._nbd_devices()  # without the lock: the thread may have to detach a failed mirror meanwhile
        self._await_progress()
        with self._lock:
            self._update_copy()
            for disk in self._disks:
                if disk.machine.state is MirrorState.FAILED:
                    raise HypervisorError(str(disk.failure))
                disk.nbd = devices[disk.name]  # a new server may have other devices
                try:
                    disk.watch()
                except OSError as error:
                    raise HypervisorError(
                        f"Cannot mirror the guest's disk {disk.name}: {error}. Its writes are not replicated. If this "
                        "persists, check `dmsetup status` and the kernel log."
                    ) from error
            self._update_copy()
        self._wake.set()

    def copy(self, regions: RegionSet) -> None:
        """Queue these regions for a resync. The kernel later copies them from the volume to the NBD server."""
        with self._requesting:
            self._requested.append(regions)
            self.write_log.copy_left += regions.bitmap.count(1) * REGION_BYTES
        self._wake.set()

    def read(self, disk: int, region: int) -> bytes:
        return self._disks[disk].read(region)

    def data_regions(self, disk: int, first: int, count: int) -> bytes:
        return self._disks[disk].data_regions(first, count)

    def stall(self) -> Stall | None:
        return longest(disk.stall() for disk in self._disks)

    def io_error(self) -> Problem | None:
        """Return the problem of a volume that has returned an I/O error; None: no volume has. Raises HypervisorError.

        This takes no lock, because a table swap waits for the storage.
        """
        for disk in self._disks:
            try:
                disk.read_status()
            except OSError as error:
                raise HypervisorError(
                    f"Cannot check disk {disk.name} for I/O errors: {error}. Check `dmsetup status`, then restart "
                    "`checkpointd primary` for the guest."
                ) from error
        # Second: an error is in the write log before a table swap removes it from the status.
        return next((self._disks[number].failure for number in self.write_log.failed), None)

    def fileno(self) -> int:
        return self._client.half_full

    def close(self) -> None:
        """Stop polling the disks.

        Their mirrors stay, so the NBD server tracks the written regions for the next engine.
        """
        if self._stop_thread():
            self._resources.close()

    def end(self) -> None:
        """End replication: detach the mirrors, stop the NBD server, delete the write log, and remove each disk's device
        unless a guest has it open. If the storage hangs, that is deferred until it responds. After a HypervisorError,
        the polling thread has stopped, and the server keeps running.
        """
        stopped, stall = self._stop_thread(), self.stall()
        try:
            if not stopped or (stall and stall.seconds >= io_stall.SLOW):
                self._server.abandon()
                return
            for disk in self._disks:
                disk.detach()
            self._server.remove()
        except OSError as error:
            raise HypervisorError(
                f"Cannot end replication of the guest's disks: {error}. The NBD server keeps running."
            ) from error
        finally:
            if stopped:
                self._resources.close()

    def _nbd_devices(self) -> Mapping[str, Device]:
        """Wait for a running NBD server, and return each disk's device. Raises HypervisorError."""
        record = self._client.wait_for_server(SERVER_TIMEOUT)
        if record is None and not self._client.is_orphaned():
            self._restart_supervisor()
            record = self._client.wait_for_server(RESTART_TIMEOUT)
        if record is not None:
            return record.devices
        if self._client.is_orphaned():
            raise HypervisorError(str(WRITE_LOG_DELETED))
        raise HypervisorError(
            "Cannot replicate the guest's disks: the supervisor has not started the NBD server. Check the host's load "
            "and the kernel log."
        )

    def _await_progress(self) -> None:
        """Wait until each volume is idle or completes a request, because a table swap on one that hangs would never
        return. Raises HypervisorError.
        """
        self.stall()  # the reading that later ones are compared with
        started = time.monotonic()
        while True:
            waited, stall = time.monotonic() - started, self.stall()
            if stall is None or stall.seconds < waited:
                return
            if stall.seconds >= io_stall.SLOW:
                raise HypervisorError(str(stall))
            time.sleep(COPY_POLL_INTERVAL)

    def _drain(self, number: int) -> None:
        """Wait for the writes that are in flight to a disk. Any thread may call this. Raises OSError."""
        disk = self._disks[number]
        disk.read(0)  # if the storage hangs, wait here and not with the lock
        with self._lock:
            if self._stopping or disk.machine.state is not MirrorState.MIRRORED:
                raise OSError(errno.EAGAIN, f"disk {disk.name} is not in sync")
            disk.drain()

    def _stop_thread(self) -> bool:
        """Stop the thread that polls the disks. Return False if it hangs in a device-mapper call, and has not ended."""
        self._stopping = True
        self._wake.set()
        if not self._lock.acquire(timeout=STOP_TIMEOUT):  # _drain() changes no table after this
            return False
        self._lock.release()
        self._thread.join(STOP_TIMEOUT)
        if self._thread.is_alive():
            return False
        self._wake.close()
        return True

    def _run(self) -> None:
        """Poll the disks until close(). Runs on a thread."""
        poll = select.poll()
        poll.register(self._wake.fd, select.POLLIN)
        poll.register(self._events, select.POLLIN)
        while not self._stopping:
            with self._lock:
                self._poll()
            poll.poll(1000 * (COPY_POLL_INTERVAL if self.write_log.copy_left else POLL_INTERVAL))
            self._wake.clear()
            self._events.clear()

    def _poll(self) -> None:
        if not self._orphaned and self._client.is_orphaned():
            self._orphaned = True
            self.write_log.mark_lost()
            self._on_problem(WRITE_LOG_DELETED)
        self._update_copy()
        detached = False
        for number, disk in enumerate(self._disks):
            was = disk.machine.state
            # Disks are copied one after the other, because a resume point describes progress in that order.
            disk.poll(hold_copy=any(earlier.is_copying for earlier in self._disks[:number]))
            detached |= disk.machine.state is MirrorState.LINEAR is not was
        if detached and not self._orphaned:  # the server has failed. _nbd_devices() detects a supervisor that hangs
            with contextlib.suppress(OSError):
                self._server.kill()
                if self._server.is_supervisor_stopped():
                    self._restart_supervisor()
        self._update_copy()

    def _update_copy(self) -> None:
        """Pass the regions that copy() has queued to their disks, and store the bytes left to copy in the write log."""
        with self._requesting:
            for regions in self._requested:
                self._disks[regions.disk].copy(regions)
            self._requested.clear()
            self.write_log.copy_left = sum(disk.left for disk in self._disks)


class _RegionBuffer(threading.local):
    """Each thread's page-aligned buffer for reading a region with O_DIRECT. It is reused: mmap is slow under Xen."""

    def __init__(self) -> None:
        self.memory = mmap.mmap(-1, REGION_BYTES)


class _Disk:
    """One replicated disk of a guest. It swaps the disk's device-mapper table as its MirrorMachine decides."""

    def __init__(self, write_log: WriteLog, number: int, uuid: str, name: str, size: int, nbd: Device) -> None:
        """`number`: the disk's index in the write log. `size`: bytes, as announced to the secondary. `nbd`: its NBD
        device. Raises OSError and HypervisorError.
        """
        self.name = name
        self.nbd = nbd
        self.left = 0  # bytes that are still to be copied
        self._pending = RegionBitmap(number)  # regions to copy that were not passed to the kernel yet
        self._submitted: list[int] = []  # regions of the last copy step
        self._step_end: int | None = None  # the write log's head after that step; None: it is in progress
        self._device = dm.device_name(uuid, name)
        self._write_log = write_log
        self._number = number
        self._last_error = ""  # "": the last poll succeeded
        self._buffer = _RegionBuffer()
        table = dm.read(self._device)
        if table is None:
            raise HypervisorError(
                f"Cannot replicate disk {name}: the device {self._device} does not exist. Add "
                "`script=block-checkpointd` to the disk's configuration, and restart the guest."
            )
        self._size = size
        self._volume = dm.volume_of(table)  # the era device, if the disk has one
        self._storage = dm_era.volume_below(self._device, table)  # the operator's volume
        self._sysfs = "/sys/dev/block/{}:{}".format(*self._volume)  # below the mirror: without the NBD device
        self._refused_reads: int | None = None  # of the write log before the reload in progress; None: there is none
        self._progress = DeviceProgress(f"the volume of disk {name}")
        self.machine = MirrorMachine(_state_of(table))

    @property
    def failure(self) -> Problem:
        """The Problem to report once this disk's volume has failed. It names the disk and the volume's device."""
        return volume_problem("the volume of disk {} (/dev/block/{}:{})".format(self.name, *self._storage), errno.EIO)

    def read_status(self) -> dm.MirrorStatus | None:
        """Return the mirror's status, and flag an error of the volume in the write log. Thread-safe. Raises OSError."""
        mirror = dm.mirror(self._device)
        if mirror and mirror.volume_failed:
            self._write_log.mark_failed(self._number)
        self._check_refused_reads()
        return mirror

    def _check_refused_reads(self) -> None:
        """Flag the volume as failed if the NBD server has refused a read during the table swap in progress.

        The kernel reads from that server only after a read from the volume has failed, and the swap hides this error.
        Outside a swap, a refused read proves nothing, because any program can open the NBD device.
        """
        if self._refused_reads not in (None, self._write_log.refused_reads):
            self._write_log.mark_failed(self._number)

    def stall(self) -> Stall | None:
        """Return for how long the volume has not completed any of its requests; None: it is idle or gone."""
        try:
            stat, inflight = (read_attribute(f"{self._sysfs}/{name}").decode("ascii") for name in ("stat", "inflight"))
            return self._progress.observe(stat, inflight, time.monotonic())
        except OSError:  # the guest has ended, and its device is gone
            return None

    @property
    def is_copying(self) -> bool:
        """Whether this disk is mirrored, and has regions that the kernel has yet to copy for a resync."""
        return self.left > 0 and self.machine.state in (MirrorState.MIRRORED, MirrorState.COPYING)

    def poll(self, *, hold_copy: bool) -> None:
        """Read the mirror's status, and swap the disk's table if the mirror has failed or can copy more regions.

        `hold_copy`: start no further copy. An error is logged once, and the next poll retries.
        """
        try:
            mirror = self.read_status()
            copying = mirror.regions - mirror.in_sync if mirror else 0
            self.left = (self._pending.count + copying) * REGION_BYTES
            may_copy = not (copying or hold_copy) and self._is_step_due()
            steps = self.machine.poll(mirror, pending=self._pending.count > 0, may_copy=may_copy)
            if mirror and MirrorStep.TO_LINEAR in steps:
                log.error(
                    "The mirror of disk %s has failed: its status is %s (volume, NBD server; A is healthy). "
                    "Detaching it. If the volume is healthy, a disk resync follows automatically. Otherwise check "
                    "the kernel log.",
                    self.name,
                    mirror.devices,
                )
            self._perform(steps)
        except OSError as error:
            if str(error) != self._last_error:
                log.error(
                    "Cannot update the mirror of disk %s: %s. This is retried automatically. If it persists, check "
                    "`dmsetup status` and the kernel log.",
                    self.name,
                    error,
                )
            self._last_error = str(error)
            return
        self._last_error = ""

    def _is_step_due(self) -> bool:
        """Return whether the kernel may copy a resync's next regions: the secondary has acknowledged most of the write
        log up to the end of the last copy, and the resync rate allows it.

        The guest's later writes do not count, because a busy guest keeps the write log full.
        """
        write_log = self._write_log
        if self._step_end is None:
            self._step_end = write_log.head
        unacked = self._step_end - write_log.tail
        return unacked <= write_log.ring_bytes // RING_SHARE and write_log.copy_allowance >= REGION_BYTES

    def watch(self) -> None:
        """Load a mirror table, so that every write to the disk also goes to the NBD server. Raises OSError."""
        mirror = dm.mirror(self._device)
        if mirror is None:  # all regions are marked, and the engine determines which of them to copy
            self._pending = RegionBitmap(self._number)
        elif self.machine.state is MirrorState.COPYING:  # the last copy step may be incomplete
            self._copy_again(self._submitted)
        self._submitted = []
        self._perform(self.machine.watch(mirror))

    def drain(self) -> None:
        """Wait until the volume and the NBD server have completed all writes in flight, by reloading the disk's mirror
        table. Raises OSError.
        """
        mirror = dm.mirror(self._device)
        if mirror is None or mirror.devices != HEALTHY:  # a reload would hide the failure from poll()
            raise OSError(errno.EAGAIN, f"disk {self.name} is not in sync")
        self._load_mirror(None)

    def copy(self, regions: RegionSet) -> None:
        """Queue regions for the kernel to copy to the NBD server. poll() starts the copy."""
        self._pending.add(regions)
        self.left = self._pending.count * REGION_BYTES

    def _copy_again(self, regions: Sequence[int]) -> None:
        for region in regions:
            self.copy(RegionSet.only(self._number, region))

    def data_regions(self, first: int, count: int) -> bytes:
        """Return one byte for each of `count` regions from `first` on: 0 for a known hole, and otherwise 1."""
        device, file = Path(dm.path_of(self._storage)), loop.backing_file(self._storage)
        # Only the file shows the holes of a loop device.
        with open_volume.of_device(device, file if file and not loop.offset(self._storage) else device) as volume:
            return sparse.data_regions(volume.source, first, count)

    def read(self, region: int) -> bytes:
        """Read a region of the volume. Raises OSError."""
        at = region * REGION_BYTES
        # The guest's writes bypass the page cache, so this must too.
        with open_fd(dm.path_of(self._volume), os.O_RDONLY | os.O_DIRECT) as fd:
            content = memoryview(self._buffer.memory)[: self._size - at]
            if os.preadv(fd, [content], at) != len(content):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return bytes(content)

    def detach(self) -> None:
        """Stop mirroring the disk, and remove its device-mapper device unless a guest has it open. Raises OSError."""
        if dm.kind(self._device):  # the hotplug script removes a device whose mirror was detached
            self._perform([MirrorStep.MARK_LOST, MirrorStep.TO_LINEAR])
        with contextlib.suppress(OSError):
            dm_era.remove(self._device)

    def _perform(self, steps: list[MirrorStep]) -> None:
        """Execute the MirrorMachine's steps in order, and report each completed one to it. Raises OSError."""
        for step in steps:
            match step:
                case MirrorStep.MARK_LOST:
                    self._write_log.mark_lost()
                case MirrorStep.MARK_ALL:
                    self._write_log.mark_all(self._number)
                case MirrorStep.TO_LINEAR:
                    dm.exchange(self._device, dm.linear(self._current_size(), self._volume))
                case MirrorStep.TO_MIRROR:
                    self._load_mirror(None)
                case MirrorStep.COPY_SOME:
                    nbytes = min(self._write_log.ring_bytes // RING_SHARE, self._write_log.copy_allowance)
                    self._copy_some(max(1, nbytes // REGION_BYTES))
                case _:
                    assert_never(step)
            self.machine.done(step)

    def _copy_some(self, count: int) -> None:
        """Load a mirror table with which the kernel copies the next `count` regions of a resync to the NBD server."""
        some = [self._pending.pop() for _ in range(min(count, self._pending.count))]
        # Until a region is copied, the kernel writes to the volume alone there. The next engine must resync it.
        self._write_log.mark(self._number, some)
        try:
            with dm_mirror_log.device(dm_mirror_log.render(-(-self._size // REGION_BYTES), some)) as sync_log:
                self._load_mirror(sync_log)
        except OSError:
            self._copy_again(some)
            raise
        self._submitted, self._step_end = some, None

    def _load_mirror(self, sync_log: Device | None) -> None:
        """Swap the disk's table for a mirror. `sync_log`: a device that lists the regions to copy; None: copy none."""
        if self._current_size() != self._size:  # the mirror would shrink the disk below the guest
            raise OSError(errno.ESTALE, "the disk was resized during this session. Restart the primary.")
        self._refused_reads = self._write_log.refused_reads
        try:
            self.read_status()
            dm.exchange(self._device, dm.mirrored(self._size, self._volume, self.nbd, REGION_BYTES, sync_log, MARGIN))
        finally:
            self._check_refused_reads()
            self._refused_reads = None

    def _current_size(self) -> int:
        table = dm.read(self._device)
        return table.sectors * dm.SECTOR if table else self._size


def _remove_detached(info: DomainInfo) -> None:
    """Remove the device-mapper devices of disks that were unplugged from the guest while an earlier engine replicated
    them. The hotplug script leaves their removal to the engine.
    """
    current = {dm.device_name(info.uuid, disk) for disk in info.disks}
    for name in set(dm.names(dm.device_name(info.uuid, ""))) - current:
        with contextlib.suppress(OSError):  # it is still open
            dm_era.remove(name)


def _state_of(table: dm.Table) -> MirrorState:
    """Return the MirrorState of a disk from the table that the previous engine or the hotplug script has left."""
    if table.kind == "linear":
        return MirrorState.LINEAR
    return MirrorState.COPYING if table.params.startswith("disk") else MirrorState.MIRRORED
