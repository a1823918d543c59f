"""The disks of a Xen guest, as an engine sees them. Implements the Disks of hypervisor/base.py.

Each disk is a device of device-mapper (block/dm.py). While the guest is protected, the kernel writes to the
administrator's volume and to the *leg* (nbd_client.py), which records writes for the engine. block/mirror_machine.py
decides which table a disk has.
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
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.block import dm, dm_log
from checkpointd.block.mirror_machine import HEALTHY, MirrorMachine, MirrorState, MirrorStep
from checkpointd.block.nbd_device import MARGIN
from checkpointd.block.stall import DeviceProgress
from checkpointd.block.tracking import dm_era
from checkpointd.hypervisor.xen.disks.nbd_client import Leg
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.wake import Wake

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from checkpointd.block.dm import Device
    from checkpointd.block.stall import Stall
    from checkpointd.block.tracking.tracker import Tracker
    from checkpointd.native.write_log import WriteLog
    from checkpointd.util.domain import DomainInfo

log = logging.getLogger(__name__)

# s; between two looks at the disks. The kernel tells of errors at once; the end of the leg's keeper is only seen.
LOOK: Final = 0.2
COPYING_LOOK: Final = 0.01  # s; the kernel copies some MiB in this time, and then waits for the next regions
LEG_EVERY: Final = 2.0  # s; between two attempts to start a leg, which take half a second of a processor each
BLIND: Final = "the memory in which the guest's writes are recorded was removed: protect the guest anew"
SHARE: Final = 4  # the kernel copies a quarter of the ring at a time, and begins while no more than that is in use


class MirroredDisks:
    """All disks of one guest. One thread at a time may call the methods."""

    def __init__(self, info: DomainInfo, run_dir: Path, on_trouble: Callable[[str], object]) -> None:
        """Find the guest's leg, or start it. The disks' tables stay as they are until watch(). `on_trouble` is called
        on another thread, with the reason, once a disk cannot be protected any more. Raises HypervisorError.
        """
        self._info = info
        self._run_dir = run_dir
        self._on_trouble = on_trouble
        leg = Leg(run_dir, info.uuid, info.disks)
        self._legs = [leg]  # the last one lives; all use the memory that the first one has mapped
        try:
            self._disks = [
                _Disk(leg.recorder, number, info.uuid, disk, info.disks[disk], leg.devices[disk])
                for number, disk in enumerate(info.disks)
            ]
            self.trackers: dict[int, Tracker] = {}
            for number, (disk, size) in enumerate(info.disks.items()):
                if tracker := dm_era.tracker(dm.device_name(info.uuid, disk), size, partial(self._drain, number)):
                    self.trackers[number] = tracker
            self._events = dm.DeviceEvents()
            _remove_detached(info)
        except OSError as error:
            leg.close()
            raise HypervisorError(f"the kernel's device-mapper cannot be used: {error}") from error
        except BaseException:
            leg.close()
            raise
        self._wanted = os.dup(leg.wanted)
        self._lock = threading.Lock()  # guards the disks, whose tables both watch() and the thread change
        self._blind = False  # the guest's writes are recorded in memory that this engine does not have
        self._next_leg = 0.0  # when to try again to start one; time.monotonic()
        self._ended = False
        self._wake = Wake()  # set for the thread: a copy has begun, or `_ended`
        self._thread = threading.Thread(target=self._watch, name=f"disks-{info.domid}", daemon=True)
        self._thread.start()

    @property
    def recorder(self) -> WriteLog:
        return self._legs[0].recorder

    def watch(self) -> None:
        """Have the kernel send each write to the leg, too. Writes that were on their way without that have ended once
        this returns, because the kernel waits for them before it exchanges a table.
        """
        with self._lock:
            self._replace_leg()
            if self._blind:
                raise HypervisorError(BLIND)
            for disk in self._disks:
                if disk.plan.state is MirrorState.FAILED:
                    raise HypervisorError(disk.failure)
                try:
                    disk.watch()
                except OSError as error:
                    raise HypervisorError(f"the guest's disk {disk.name} cannot be copied: {error}") from error
            self._count()
        self._wake.set()

    def copy(self, disk: int, regions: Sequence[int]) -> None:
        """Have the kernel copy these regions to the leg, too."""
        with self._lock:
            self._disks[disk].copy(regions)
            self._count()
        self._wake.set()

    def read(self, disk: int, region: int) -> bytes:
        return self._disks[disk].read(region)

    def stall(self) -> Stall | None:
        return max(filter(None, [disk.stall() for disk in self._disks]), key=lambda stall: stall.seconds, default=None)

    def fileno(self) -> int:
        return self._wanted

    def close(self) -> None:
        """Leave the disks to the leg, which goes on noting the regions that are written to."""
        self._rest()
        self._let_go()

    def end(self) -> None:
        """Protect the disks no more: put the volumes alone behind them, and end the leg. A disk that no guest has open
        is removed. Raises HypervisorError, and then does what close() does.
        """
        self._rest()
        try:
            for disk in self._disks:
                disk.free()
            self._legs[-1].end()
        except OSError as error:
            raise HypervisorError(f"the guest's disks still need the process that records writes: {error}") from error
        finally:
            self._let_go()

    # ------------------------------------------------------------ what is behind it

    def _drain(self, number: int) -> None:
        """Wait for the writes that are in flight to a disk. Any thread may call this. Raises OSError."""
        disk = self._disks[number]
        disk.read(0)  # if the storage hangs, wait here and not with the lock
        with self._lock:
            if self._ended or disk.plan.state is not MirrorState.MIRRORED:
                raise OSError(errno.EAGAIN, f"disk {disk.name} is not in sync")
            disk.drain()

    def _replace_leg(self) -> None:
        """Start another leg if the last one has died with its keeper. The kernel keeps the guest's writes for a while,
        so that usually none is lost. Raises HypervisorError.
        """
        if not self._legs[-1].is_over():
            return
        leg = Leg(self._run_dir, self._info.uuid, self._info.disks)
        self._legs.append(leg)
        for disk in self._disks:
            disk.second = leg.devices[disk.name]
        os.eventfd_write(self._wanted, 1)  # whoever waits for the old leg's signal looks again, and finds the new one's
        os.dup2(leg.wanted, self._wanted, inheritable=False)
        if not leg.shares(self._legs[0]):  # somebody has removed the file, and this engine sees no write any more
            self._blind = True
            self.recorder.mark_lost()
            self._on_trouble(BLIND)

    def _rest(self) -> None:
        """End the thread. Idempotent."""
        with self._lock:  # so that _drain() changes no table after this
            self._ended = True
        self._wake.set()
        self._thread.join()
        self._wake.close()

    def _let_go(self) -> None:
        for leg in self._legs:
            leg.close()
        self._events.close()
        os.close(self._wanted)

    def _watch(self) -> None:
        """Look at all disks, and carry out their plans, until close(). Runs on a thread."""
        poll = select.poll()
        poll.register(self._wake.fd, select.POLLIN)
        poll.register(self._events, select.POLLIN)
        while not self._ended:
            with self._lock:
                self._look()
            poll.poll(1000 * (COPYING_LOOK if self.recorder.copy_left else LOOK))
            self._wake.clear()
            self._events.clear()

    def _look(self) -> None:
        if time.monotonic() >= self._next_leg:
            try:
                self._replace_leg()
            except (CheckpointdError, OSError) as error:  # if descriptors run out, too: nobody else looks
                log.error("%s", error)
                self._next_leg = time.monotonic() + LEG_EVERY
        for number, disk in enumerate(self._disks):
            was = disk.plan.state
            # One disk after the other, because a resume point describes progress in that order.
            disk.look(wait=any(earlier.is_copying for earlier in self._disks[:number]))
            if disk.plan.state is MirrorState.FAILED is not was:
                self._on_trouble(disk.failure)
            if disk.plan.state is MirrorState.LINEAR is not was:  # the kernel has waited in vain for another leg
                self._legs[-1].kill_keeper()
        self._count()

    def _count(self) -> None:
        for number, disk in enumerate(self._disks):
            if disk.left:
                self.recorder.set_copy_position(number, disk.first_left)
                break
        self.recorder.copy_left = sum(disk.left for disk in self._disks)


class _Disk:
    """One disk: carries out the steps of its plan."""

    def __init__(self, recorder: WriteLog, number: int, uuid: str, name: str, size: int, second: Device) -> None:
        """`number`: the disk's place in the records. `size`: in bytes, as announced to the standby. `second`: the leg's
        device for it. Raises HypervisorError.
        """
        self.name = name
        self.second = second
        self.left = 0  # bytes that are still to be copied
        self._lacking: list[int] = []  # regions that the standby lacks, and of which the kernel does not know yet
        self._given: list[int] = []  # regions that the kernel was told to copy last
        self._device = dm.device_name(uuid, name)
        self._recorder = recorder
        self._number = number
        self._error = ""  # the last error that was logged; "": all is well since
        try:
            table = dm.read(self._device)
        except OSError as error:
            raise HypervisorError(f"the guest's disk {name} cannot be looked at: {error}") from error
        if table is None:
            raise HypervisorError(
                f"there is no device {self._device}: give the guest its disk {name} by `script=block-checkpointd`, and "
                "start the guest anew"
            )
        self._size = size
        self._volume = dm.volume_of(table)  # the era device, if the disk has one
        self._storage = dm_era.volume_below(self._device, table)  # the operator's volume
        self._stat = Path("/sys/dev/block/{}:{}/stat".format(*dm.number(self._device)))
        self._progress = DeviceProgress(f"the volume of disk {name}")
        self.plan = MirrorMachine(_state_of(table))

    @property
    def failure(self) -> str:
        """Why the disk is protected no more, once its plan is FAILED."""
        major, minor = self._storage
        return (
            f"the volume of the guest's disk {self.name} (/dev/block/{major}:{minor}) has given an error, which the "
            "guest gets, too: see the kernel's log, and protect the guest anew once the volume works"
        )

    def stall(self) -> Stall | None:
        """See Disks.stall()."""
        try:
            return self._progress.observe(self._stat.read_text(encoding="ascii"), time.monotonic())
        except OSError:  # the guest has ended, and its device is gone
            return None

    @property
    def is_copying(self) -> bool:
        """Whether regions are left that this disk is able to copy."""
        return self.left > 0 and self.plan.state in (MirrorState.MIRRORED, MirrorState.COPYING)

    @property
    def first_left(self) -> int:
        """The first region that may still have to be copied, unless `left` is 0."""
        return min([*self._given[:1], *self._lacking[:1]], default=0)

    def look(self, *, wait: bool = False) -> None:
        """Ask the kernel how the mirror is, and do what that calls for. An error is logged once; the next look tries
        again. `wait`: start copying no further regions.
        """
        try:
            mirror = dm.mirror(self._device)
            copying = mirror.regions - mirror.in_sync if mirror else 0
            self.left = (len(self._lacking) + copying) * REGION_BYTES
            room = self._recorder.used <= self._recorder.ring_bytes // SHARE
            may = room and not wait and self._recorder.copy_allowance >= REGION_BYTES
            steps = self.plan.look(mirror, lacking=bool(self._lacking), copy_allowance=may)
            if mirror and MirrorStep.TO_LINEAR in steps:
                log.error("disk %s: the kernel reports %s for volume and leg", self.name, mirror.devices)
            self.perform(steps)
        except OSError as error:
            if str(error) != self._error:
                log.error("disk %s: %s", self.name, error)
            self._error = str(error)
            return
        self._error = ""

    def watch(self) -> None:
        """See MirroredDisks.watch(). Raises OSError."""
        mirror = dm.mirror(self._device)
        if mirror is None:  # the plan marks all regions, and the engine finds out which of them are to be copied
            self._lacking = []
        elif self.plan.state is MirrorState.COPYING:  # the kernel may not have copied all that it was told to copy last
            self.copy(self._given)
        self._given = []
        self.perform(self.plan.watch(mirror))

    def drain(self) -> None:
        """Reload the mirror, for which the kernel waits until the volume and the NBD server have completed all writes
        in flight. Raises OSError.
        """
        mirror = dm.mirror(self._device)
        if mirror is None or mirror.devices != HEALTHY:  # a reload would hide that from look()
            raise OSError(errno.EAGAIN, f"disk {self.name} is not in sync")
        self._mirror(None)

    def copy(self, regions: Sequence[int]) -> None:
        """See MirroredDisks.copy()."""
        self._lacking = sorted({*self._lacking, *regions})
        self.left = len(self._lacking) * REGION_BYTES

    def read(self, region: int) -> bytes:
        """Read a region of the volume. Raises OSError."""
        at = region * REGION_BYTES
        fd = os.open(dm.path_of(self._volume), os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
        try:
            # Past the kernel's cache, which does not see what the guest writes; that needs memory of whole pages.
            with mmap.mmap(-1, min(REGION_BYTES, self._size - at)) as content:
                if os.preadv(fd, [content], at) != len(content):
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
                return content[:]
        finally:
            os.close(fd)

    def perform(self, steps: list[MirrorStep]) -> None:
        """Carry out steps of the plan. Raises OSError."""
        for step in steps:
            match step:
                case MirrorStep.GIVE_UP:
                    self._recorder.mark_lost()
                case MirrorStep.MARK_ALL:
                    self._recorder.mark_all(self._number)
                case MirrorStep.TO_LINEAR:
                    dm.exchange(self._device, dm.linear(self._present_size(), self._volume))
                case MirrorStep.TO_MIRROR:
                    self._mirror(None)
                case MirrorStep.COPY_SOME:
                    some = min(self._recorder.ring_bytes // SHARE, self._recorder.copy_allowance)
                    self._copy_some(max(1, some // REGION_BYTES))
            self.plan.done(step)

    def free(self) -> None:
        """Put the volume alone behind the device, and remove the device unless a guest has it open. Raises OSError."""
        self.perform([MirrorStep.GIVE_UP, MirrorStep.TO_LINEAR])
        with contextlib.suppress(OSError):
            dm_era.remove(self._device)

    def _copy_some(self, count: int) -> None:
        """Have the kernel copy so many of the regions that the standby lacks."""
        some, rest = self._lacking[:count], self._lacking[count:]
        # Until a region is copied, the kernel writes to the volume alone there. The next engine has to know that.
        self._recorder.mark(self._number, some)
        with dm_log.device(dm_log.render(-(-self._size // REGION_BYTES), some)) as known:
            self._mirror(known)
        self._given, self._lacking = some, rest

    def _mirror(self, known: Device | None) -> None:
        """Exchange the table for a mirror. `known`: the log of regions that are alike; None: all are."""
        if self._present_size() != self._size:  # the mirror would shrink the disk below the guest
            raise OSError(errno.ESTALE, "it was resized during this session. Restart the primary")
        table = dm.mirrored(self._size, self._volume, self.second, REGION_BYTES, known, MARGIN)
        dm.exchange(self._device, table)

    def _present_size(self) -> int:
        table = dm.read(self._device)
        return table.sectors * dm.SECTOR if table else self._size


def _remove_detached(info: DomainInfo) -> None:
    """Remove the devices of disks that the guest had under an earlier engine, and that were detached since. The hotplug
    script leaves them to the engine.
    """
    mine = {dm.device_name(info.uuid, disk) for disk in info.disks}
    for name in set(dm.names(dm.device_name(info.uuid, ""))) - mine:
        with contextlib.suppress(OSError):  # somebody has it open
            dm_era.remove(name)


def _state_of(table: dm.Table) -> MirrorState:
    """Return the state that an engine before this one, or the hotplug script, has left."""
    if table.kind == "linear":
        return MirrorState.LINEAR
    return MirrorState.COPYING if table.words.startswith("disk") else MirrorState.MIRRORED
