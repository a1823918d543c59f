"""Creates device-mapper devices, and swaps their tables while a guest uses them.

A device's *table* maps its sectors. The tables here have one row: `linear` passes I/O to a volume, and `mirror` writes
to a volume and to a second device. All calls are ioctls on /dev/mapper/control (linux/dm-ioctl.h), so dmsetup is not
needed. The module imports little, because the hotplug script imports it while xl waits.
"""

from __future__ import annotations

import ctypes
import errno
import glob
import os
import signal
import stat
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.devices.block import geometry
from checkpointd.devices.block.volume import loop_of

CONTROL: Final = "/dev/mapper/control"
SECTOR: Final = 512  # bytes

# struct dm_ioctl: version[3], data_size, data_start, target_count, open_count, flags, event_nr, padding, dev, name, ID
_HEAD: Final = struct.Struct("=3I I I I i I I I Q 128s 129s 7x")
# struct dm_target_spec: sector_start, length, status, next, target_type
_ROW: Final = struct.Struct("=Q Q i I 16s")
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_BUFFER: Final = 16 << 10  # bytes; one row needs a few hundred
_VERSION: Final = (4, 0, 0)  # of the ioctl interface; every kernel with major version 4 accepts it
_CREATE, _REMOVE, _SUSPEND, _INFO, _LOAD, _CLEAR, _STATUS, _MESSAGE, _ARM = 3, 4, 6, 7, 9, 10, 12, 14, 16
_STOP: Final = 1 << 1  # DM_SUSPEND_FLAG: suspend the device; without it the same call resumes it
_DEFERRED: Final = 1 << 17  # DM_DEFERRED_REMOVE: a device that is open is removed when it is closed
_TABLE: Final = 1 << 4  # DM_STATUS_TABLE_FLAG: return the table instead of the status
_SKIP_LOCKFS: Final = 1 << 10  # the file systems on the device are the guest's, and not mounted here
_NOFLUSH: Final = 1 << 11  # writes that the old table could not complete are requeued to the new one instead of failing
# Makes udev create /dev/mapper/NAME and otherwise ignore the device. Without this, LVM would find
# the guest's volume groups, and activate them in dom0. (DM_UDEV_* of libdevmapper, in the upper half of the cookie.)
_UDEV: Final = (0x40 | 0x2 | 0x4 | 0x8) << 16
# The errors for a device's name in sysfs, at the successive stages of its removal (drivers/md/dm-sysfs.c).
_BEING_REMOVED: Final = (errno.EIO, errno.EINVAL, errno.ENODEV, errno.ENOENT)


Device = tuple[int, int]  # major and minor number


class Table(NamedTuple):
    """A device-mapper table with one row, which maps all sectors of a device to one target."""

    sectors: int
    kind: str  # the name of the kernel's target: linear, mirror
    params: str


class MirrorStatus(NamedTuple):
    """The status of a mirror of a volume and a second device."""

    regions: int
    in_sync: int  # regions that are identical on both devices
    devices: str  # one letter per device: A alive; D write, F flush, R read or S sync failure

    @property
    def volume_failed(self) -> bool:
        """Whether I/O to the volume has failed. It is set before the request completes, and cleared by a new table."""
        return self.devices[0] != "A"


def device_name(uuid: str, disk: str) -> str:
    """Return the name of the device for a guest's disk: /dev/mapper/ckpt-UUID-xvda."""
    return f"ckpt-{uuid}-{disk}"


def guest_of(name: str) -> str:
    """Return the UUID of the guest whose disk has this device_name()."""
    return name.removeprefix("ckpt-").rpartition("-")[0]


def create_linear(name: str, volume: str, size: int | None = None) -> Device:
    """Create a linear device over a volume, and return its major and minor number. Raises OSError: EBUSY if the name
    is taken, or if the volume is open exclusively. `size`: bytes of the volume to use; None: all.
    """
    return create(name, linear(size or size_of(volume), number_of(volume)))


def create(name: str, table: Table) -> Device:
    """Create a device with this table, and return its major and minor number. Raises OSError."""
    _call(_CREATE, name)
    try:
        exchange(name, table)
        return number(name)
    except OSError:
        remove(name)
        raise


def linear(size: int, volume: Device, offset: int = 0) -> Table:
    """Return the table of `size` bytes of a volume, from `offset` bytes on."""
    return Table(size // SECTOR, "linear", "{}:{} {}".format(*volume, offset // SECTOR))


def mirrored(size: int, volume: Device, second: Device, region: int, log: Device | None, offset: int = 0) -> Table:
    """Return the table that mirrors a volume to a second device. `region`: bytes that the kernel copies at a time.
    `log`: lists the regions to copy (dm_mirror_log.py); None: the devices are in sync. `offset`: where the disk starts
    on the second device, in bytes.

    With `handle_errors`, the kernel blocks writes that have failed on one device until another table is loaded.
    """
    sectors = region // SECTOR
    sync_log = f"core 2 {sectors} nosync" if log is None else "disk 2 {}:{} {}".format(*log, sectors)
    devices = "{}:{} 0 {}:{} {}".format(*volume, *second, offset // SECTOR)
    return Table(size // SECTOR, "mirror", f"{sync_log} 2 {devices} 1 handle_errors")


def volume_of(table: Table) -> Device:
    """Return the volume of a table from linear() or mirrored()."""
    fields = table.params.split()
    # In a mirror's row, the log type, its parameters and the number of devices come first.
    at = 0 if table.kind == "linear" else int(fields[1]) + 3
    major, minor = fields[at].split(":")
    return int(major), int(minor)


def exchange(name: str, table: Table) -> None:
    """Swap a device's table. Writes wait meanwhile, and none is lost. Raises OSError; the old table then stays.

    The kernel suspends the device, swaps the table and resumes the device in one call, so killing the caller cannot
    leave the device suspended.
    """
    _load(name, table)
    # A signal would interrupt the kernel's wait for writes in flight, and abort the swap.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _call(
            _SUSPEND, name, flags=_NOFLUSH | _SKIP_LOCKFS, cookie=_UDEV, what=f"change to the table '{table.kind}' of"
        )
    except OSError:
        clear(name)
        with suppress(OSError):  # it has no table at all
            _call(_SUSPEND, name, cookie=_UDEV)  # resumes the device, if the kernel has left it suspended
        raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _load(name: str, table: Table) -> None:
    """Make `table` the device's inactive table, which the next resume activates."""
    params = table.params.encode() + b"\0"
    row = _ROW.pack(0, table.sectors, 0, 0, table.kind.encode()) + params + bytes(-len(params) % 8)
    _call(_LOAD, name, row, rows=1, what=f"load the table '{table.kind} {table.params}' into")


def suspend(name: str) -> None:
    """Wait for a device's requests in flight, and queue later ones until resume(), even if this process dies.
    Idempotent. Raises OSError.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a signal would abort the wait
    try:
        _call(_SUSPEND, name, flags=_STOP | _SKIP_LOCKFS, what="suspend")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def resume(name: str, table: Table | None = None) -> None:
    """Resume a suspended device, with `table` if one is given. Raises OSError; the queued requests then stay queued."""
    if table is None:
        clear(name)
    else:
        _load(name, table)
    _call(_SUSPEND, name, flags=_SKIP_LOCKFS, cookie=_UDEV, what="resume")


def clear(name: str) -> None:
    """Drop a device's inactive table, which would otherwise keep the devices below it open. Raises OSError."""
    _call(_CLEAR, name)


def reload_suspended(name: str, table: Table) -> None:
    """Suspend a device, and only then load and activate a new table. Raises OSError.

    Use this instead of exchange() for a target that reads its metadata when it is loaded, such as dm-era. The old table
    must have written that metadata first.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # it must not stay suspended
    try:
        suspend(name)
        try:
            exchange(name, table)
        except OSError:
            _call(_SUSPEND, name, cookie=_UDEV)
            raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def remove(name: str, *, deferred: bool = False) -> None:
    """Remove a device without changing its volume. Raises OSError: ENXIO if there is none, EBUSY while it is
    open. With `deferred`, an open device is removed once it is closed instead.
    """
    _call(_REMOVE, name, flags=_DEFERRED * deferred, cookie=_UDEV)


def message(name: str, text: str) -> None:
    """Send a message to the target of a device. Raises OSError."""
    _call(_MESSAGE, name, bytes(8) + text.encode() + b"\0", what=f"send '{text}' to")  # struct dm_target_msg


def status(name: str) -> list[str]:
    """Return the fields of the status line of a device's target. Raises OSError."""
    row = _row(name, 0)
    if row is None or row.params == "Error":
        raise OSError(errno.ENXIO, os.strerror(errno.ENXIO), name)
    return row.params.split()


def names(prefix: str) -> list[str]:
    """Return the names of all devices that start with `prefix`."""
    found = []
    for path in glob.glob("/sys/class/block/dm-*/dm/name"):
        try:
            with open(path, encoding="utf-8") as file:
                found.append(file.read().rstrip("\n"))
        except OSError as error:
            if error.errno not in _BEING_REMOVED:
                raise
    return sorted(name for name in found if name.startswith(prefix))


def kind(name: str) -> str | None:
    """Return the kind of the device's table, such as `linear`. None: there is no such device, or it has no table."""
    table = read(name)
    return table.kind if table else None


def read(name: str) -> Table | None:
    """Return the device's table. None: there is no such device, or it has no table."""
    return _row(name, _TABLE)


def mirror(name: str) -> MirrorStatus | None:
    """Return the status of the device's mirror. None: the device has no mirror table."""
    row = _row(name, 0)
    if row is None or row.kind != "mirror":
        return None
    fields = row.params.split()  # "2 253:0 43:0 17/64 1 AA ..."; the first field is the number of devices
    devices = int(fields[0])
    in_sync, regions = fields[devices + 1].split("/")
    return MirrorStatus(int(regions), int(in_sync), fields[devices + 3])


def number(name: str) -> Device:
    """Return the major and minor number of a device. Raises OSError: ENXIO if there is none."""
    device = _HEAD.unpack_from(_call(_INFO, name))[10]
    return os.major(device), os.minor(device)


def written_bytes(device: Device) -> int:
    """Return the bytes that were written to any block device since its creation. Raises OSError."""
    counters = Path("/sys/dev/block/{}:{}/stat".format(*device)).read_bytes().split()
    return int(counters[6]) * SECTOR  # Documentation/block/stat.rst


def is_busy(name: str) -> bool:
    """Return whether a device exists and has requests in flight."""
    with suppress(OSError):
        return any(map(int, Path("/sys/dev/block/{}:{}/inflight".format(*number(name))).read_bytes().split()))
    return False


def number_of(path: str) -> Device:
    """Return the major and minor number of the block device at a path. Raises OSError."""
    found = os.stat(path)
    if not stat.S_ISBLK(found.st_mode):
        raise OSError(errno.ENOTBLK, os.strerror(errno.ENOTBLK), path)
    return os.major(found.st_rdev), os.minor(found.st_rdev)


def number_of_open(fd: int) -> Device:
    """Return the major and minor number of an open block device."""
    device = os.fstat(fd).st_rdev
    return os.major(device), os.minor(device)


def path_of(device: Device) -> str:
    """Return the path of a block device. Raises OSError if it is gone."""
    with open("/sys/dev/block/{}:{}/uevent".format(*device), encoding="utf-8") as file:
        (name,) = [line.removeprefix("DEVNAME=") for line in file.read().split() if line.startswith("DEVNAME=")]
    return f"/dev/{name}"


def size_of(path: str) -> int:
    """Return the size in bytes of the block device at a path. Raises OSError."""
    return geometry.of_device(*number_of(path)).size


def device_over(volume: Path, root: Path = geometry.ROOT) -> str | None:
    """Return the name of the topmost device of checkpointd over a volume or raw file; None: there is none. `root`
    contains sys. Raises OSError.
    """
    status = volume.stat()
    if stat.S_ISBLK(status.st_mode):
        device = root / f"sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
    elif loop := loop_of(volume, root / "sys/block"):
        device = root / "sys/block" / loop
    else:
        return None
    top = None
    while holder := next(device.glob("holders/dm-*"), None):
        name = (holder / "dm/name").read_text(encoding="utf-8").rstrip("\n")
        if not name.startswith("ckpt-"):
            break
        device, top = holder, name
    return top


class DeviceEvents:
    """A descriptor that becomes readable on an event of any device-mapper device, such as a mirror error."""

    def __init__(self) -> None:
        """Open the device-mapper control device. Raises OSError."""
        self._fd = os.open(CONTROL, os.O_RDWR | os.O_CLOEXEC)

    def fileno(self) -> int:
        return self._fd

    def clear(self) -> None:
        """Make the descriptor unreadable until the next event. Poll the devices after this call, not before."""
        _ioctl(self._fd, _ARM, bytearray(_HEAD.pack(*_VERSION, _HEAD.size, 0, 0, 0, 0, 0, 0, 0, b"", b"")))

    def close(self) -> None:
        os.close(self._fd)


def _row(name: str, flags: int) -> Table | None:
    try:
        answer = _call(_STATUS, name, flags=flags | _NOFLUSH)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return None
        raise
    start, rows = _HEAD.unpack_from(answer)[4:6]
    if not rows:
        return None
    _, sectors, _, _, target = _ROW.unpack_from(answer, start)
    params = answer[start + _ROW.size : answer.index(0, start + _ROW.size)]
    return Table(sectors, target.rstrip(b"\0").decode(), params.decode())


def _call(
    command: int, name: str, data: bytes = b"", *, flags: int = 0, rows: int = 0, cookie: int = 0, what: str = ""
) -> bytearray:
    """Issue one command for a device, and return the kernel's reply. `what` describes it in error messages."""
    size = max(_HEAD.size + len(data), _BUFFER)
    head = _HEAD.pack(*_VERSION, size, _HEAD.size, rows, 0, flags, cookie, 0, 0, name.encode(), b"")
    request = bytearray(size)
    request[: len(head) + len(data)] = head + data
    fd = os.open(CONTROL, os.O_RDWR | os.O_CLOEXEC)
    try:
        _ioctl(fd, command, request)
    except OSError as error:
        reason = f"{os.strerror(error.errno or 0)} (to {what} the device)" if what else os.strerror(error.errno or 0)
        raise OSError(error.errno, reason, name) from None
    finally:
        os.close(fd)
    return request


def _ioctl(fd: int, command: int, request: bytearray) -> None:
    """Issue a device-mapper ioctl. The kernel's reply overwrites `request`. Raises OSError."""
    # fcntl.ioctl() keeps the interpreter lock for a buffer of this size. A command may wait for I/O that another thread
    # of this process serves (overlay_devices.py).
    number = ctypes.c_ulong(3 << 30 | _HEAD.size << 16 | 0xFD << 8 | command)
    if _LIBC.ioctl(fd, number, (ctypes.c_char * len(request)).from_buffer(request)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
