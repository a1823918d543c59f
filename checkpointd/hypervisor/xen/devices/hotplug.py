"""Attaches and detaches a guest's replicated disks, when libxl calls the hotplug script deploy/xen/block-checkpointd.

The guest gets a device-mapper device over the operator's volume, so that protection can start and stop while the disk
is in use. libxl allows a script 40 s, and a failover waits for attach(), so this module imports little and starts few
processes.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from checkpointd.devices.block import dm, geometry, open_volume
from checkpointd.devices.block.capture import resize
from checkpointd.devices.block.journal_superblock import journal_of, read_superblock
from checkpointd.devices.block.tracking import dm_era
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore, has_primary
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING, SECONDARY_VM, SHELLS
from checkpointd.hypervisor.xen.core.temporary import is_drill_copy
from checkpointd.util.domain_info import HostIdentity, domain_identity
from checkpointd.util.errors import HypervisorError, VolumeError
from checkpointd.util.proc import machine_boot

TIMEOUT: Final = 20.0  # s for a dom0 program that normally takes milliseconds; libxl kills the script after 40 s
# s between attempts to remove an open device. libxl signals QEMU, and runs the script without waiting for its exit.
_REMOVE_DELAYS: Final = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
# While a backend keeps guest pages mapped, the dirty log misses its reads into them. The kernel reads this parameter
# when a guest connects to its disk.
_PERSISTENT_GRANTS: Final = "sys/module/xen_blkback/parameters/feature_persistent"
# The backend's node with the name of the device. The device's number may belong to another device by the time of the
# removal.
DEVICE_NODE: Final = "checkpointd-device"
_BOOT: Final = "boot"  # replaces the UUID in the name of a device for a boot loader
_BLOCK_LOCK: Final = "var/run/xen-hotplug/block"  # of Xen's own script for disks (tools/hotplug/Linux/locking.sh)

_AdmittedDisk = tuple[OwnershipStore, str, str]  # the start gate's records, the guest's UUID, and the disk's name


def add(backend: str, state_dir: Path, run_dir: Path, root: Path = Path("/")) -> None:
    """Attach a disk. `backend` is the disk's node in xenstore, as libxl names it: "backend/vbd/4/51712". Raises
    OwnershipError if the start gate refuses the guest, VolumeError and HypervisorError.
    """
    domid = int(backend.split("/")[2])
    domain = f"/local/domain/{domid}"
    paths = [f"{backend}/{key}" for key in ("params", "mode", "dev")]
    # A boot loader such as pygrub reads the disk in dom0, before there is a guest.
    target, mode, disk, *guest = _run("xenstore-read", *paths, *([f"{domain}/vm", f"{domain}/name"] if domid else []))
    if mode == "r":
        raise VolumeError(
            f"{target} is read-only, and needs no replication. Remove `script=block-checkpointd` from it."
        )
    nodes = attach(domid, guest, disk, target=target, state_dir=state_dir, run_dir=run_dir, root=root)
    _run("xenstore-write", *(arg for key, value in nodes.items() for arg in (f"{backend}/{key}", value)))


def attach(
    domid: int, guest: Sequence[str], disk: str, target: str, state_dir: Path, run_dir: Path, root: Path = Path("/")
) -> dict[str, str]:
    """Pass the start gate, and create the device-mapper device of `disk` over the volume `target`. Returns the xenstore
    nodes to write to the disk's backend directory, in order. `guest`: the values of the domain's xenstore nodes `vm`
    and `name`; empty if a boot loader in dom0 opens the disk. Raises OwnershipError, VolumeError and HypervisorError.
    """
    records, uuid = OwnershipStore(state_dir), guest[0].removeprefix("/vm/") if guest else ""
    if guest and (guest[1].endswith(SECONDARY_VM) or is_drill_copy(uuid)):
        device = _overlay_device(uuid, guest[1], disk)
    elif not stat.S_ISBLK(_mode_of(target)) and not stat.S_ISREG(_mode_of(target)):
        raise VolumeError(
            f"Cannot replicate {target}: it is neither a block device nor a raw file. Correct `target=` in the "
            "guest's disk configuration."
        )
    elif guest:
        name = guest[1]
        device = dm.device_name(uuid, disk)
        _require_alone(records.load(uuid), domid, name)  # first, because a second domain would share the device
        stays = _is_protected(device, state_dir, run_dir)  # the guest is rebooting, and keeps its device
        if stays and not _maps(device, Path(target)):
            raise VolumeError(
                f"Cannot start {name}: it is protected with another volume than {target} as {disk}. Stop its primary, "
                "then start the guest again."
            )
        # A device left by the guest's previous domain does not count as a user of the volume: it is removed below.
        # A failover has already recorded the volume as the guest's, so the check in _create() is early enough.
        exclusive = not _exists(device) and not name.endswith(INCOMING)
        _admit(records, run_dir, domid, uuid, name, {disk: Path(target)}, exclusive=exclusive)
        if stays:
            _grow(uuid, run_dir)
        elif name.endswith(INCOMING):  # keep the size that the guest had: this host's volume may be larger
            superblock = read_superblock(journal_of(state_dir, uuid))
            _create(device, target, root, (records, uuid, disk), superblock.disks.get(disk) if superblock else None)
        else:
            _create(device, target, root, (records, uuid, disk))
    else:
        start_gate.admit_boot_loader(records, Path(target))
        device = _boot_device(disk, target, root)
    with suppress(FileNotFoundError):  # this kernel has no persistent grants
        (root / _PERSISTENT_GRANTS).write_text("N\n", encoding="ascii")
    major, minor = dm.number(device)
    return {
        "discard-enable": "0",  # the content of a discarded block may differ between the hosts
        DEVICE_NODE: device,
        # QEMU and pygrub open this at once. udev creates a link in /dev/mapper later, and only with dmsetup's rules.
        "physical-device-path": dm.path_of((major, minor)),
        "physical-device": f"{major:x}:{minor:x}",  # from here on the backend may connect
        "hotplug-status": "connected",
    }


def _overlay_device(uuid: str, name: str, disk: str) -> str:
    """Return the name of the existing overlay device for `disk` of a secondary VM or of a drill's copy. Such a domain
    does not open the volume, so it needs no start gate. Raises VolumeError if the secondary has created no such device.
    """
    from checkpointd.devices.block.overlay_devices import OverlayDevices  # imported late: no failover waits for this

    if disk not in OverlayDevices(uuid).disks():
        raise VolumeError(
            f"Cannot start {name}: its drill has ended. No action is needed."
            if is_drill_copy(uuid)
            else f"Cannot start {name}: the suffix {SECONDARY_VM} is reserved for COLO's secondary VMs. Rename the "
            "guest."
        )
    return dm.device_name(uuid, disk)


def move_to_volume(records: OwnershipStore, domid: int, uuid: str, name: str, disk: str, target: str) -> None:
    """Switch a secondary VM's suspended disk device from its overlay to the volume `target`, after passing the start
    gate and starting the change log. Queued requests then go to the volume. `name`: the guest's name. May be retried.
    Raises OwnershipError, StateError, VolumeError, HypervisorError and OSError.
    """
    device, root = dm.device_name(uuid, disk), Path("/")
    table = dm.read(device)
    assert table is not None, "the VM has it open"
    size = table.sectors * dm.SECTOR
    dm.clear(device)
    dm_era.release(device)  # of an attempt that was interrupted
    _admit(records, None, domid, uuid, name + INCOMING, {disk: Path(target)})  # a failover needs no permit
    with _as_device(target, root) as volume:
        below = _track((records, uuid, disk), volume, Path(target), size, root)
        dm.resume(device, dm.linear(size, dm.number_of(below)))


def admit_vif(backend: str, state_dir: Path, run_dir: Path | None = None) -> None:
    """Run the start gate when a guest gets a network interface, which covers guests without disks. `backend`
    is the interface's node in xenstore: "backend/vif/4/0". Raises OwnershipError and HypervisorError.
    """
    domid = int(backend.split("/")[2])
    vm, name = _run("xenstore-read", f"/local/domain/{domid}/vm", f"/local/domain/{domid}/name")
    records, uuid = OwnershipStore(state_dir), vm.removeprefix("/vm/")
    _require_alone(records.load(uuid), domid, name)
    _admit(records, run_dir, domid, uuid, name, {})


def _admit(
    records: OwnershipStore,
    run_dir: Path | None,
    domid: int,
    uuid: str,
    name: str,
    disks: dict[str, Path],
    *,
    exclusive: bool = True,
) -> None:
    start_gate.admit(
        records,
        uuid,
        name.removesuffix(INCOMING),
        _identity(domid),
        disks,
        incoming=name.endswith(INCOMING),
        exclusive=exclusive,
        run_dir=run_dir,
        # xl may recreate a rebooting guest before its primary has invalidated the old replica.
        patience=start_gate.REBOOT_TIMEOUT if has_primary(records.state_dir, uuid) else 0.0,
    )


def _identity(domid: int) -> str:
    return domain_identity(HostIdentity(machine_boot(), 0, 0), domid)


def _require_alone(record: Ownership, domid: int, name: str) -> None:
    """Raise OwnershipError if another domain has the UUID of the new domain `domid`. Also raises HypervisorError.

    libxl writes a domain's nodes before it runs any script. So this needs no lock: of two domains that start together,
    at least one finds the other. At a reboot, libxl first removes the old domain's nodes, or gives it another UUID
    (`rename-restart`).
    """
    if record.domain == _identity(domid) or name.endswith(INCOMING):
        return
    # A replica is no guest before its promotion. A promoted guest can keep the suffix INCOMING.
    replicas = (*SHELLS, INCOMING) if record.term and not record.promoted else SHELLS
    for other in sorted(set(map(int, _run("xenstore-list", "/local/domain"))) - {0, domid}):
        try:
            vm, other_name, *_ = _run("xenstore-read", f"/local/domain/{other}/vm", f"/local/domain/{other}/name")
        except HypervisorError as error:
            if "couldn't read path" not in str(error):  # otherwise that domain has ended
                raise
        else:
            if vm == f"/vm/{record.uuid}" and not other_name.endswith(replicas):
                raise start_gate.second_domain(record.uuid, other)


def remove(backend: str, state_dir: Path, run_dir: Path) -> None:
    """Remove the device-mapper device of the closed disk at the xenstore node `backend`. While an engine protects the
    guest, the device stays: either the guest reboots and reuses it, or the engine removes it. Raises HypervisorError.
    """
    try:
        (device,) = _run("xenstore-read", f"{backend}/{DEVICE_NODE}")
    except HypervisorError:
        return  # the disk was never attached
    if backend.split("/")[2] == "0" and dm.guest_of(device) != _BOOT:
        return  # the boot loader used the guest's own device
    if not _is_protected(device, state_dir, run_dir) and _exists(device):
        _remove_when_closed(device)
        if (uuid := dm.guest_of(device)) != _BOOT:
            _remove_unused_server(uuid, state_dir, run_dir)


def _remove_when_closed(device: str) -> None:
    """Remove a guest's device-mapper device, and retry for about 6 s while it is open. Raises OSError, with EBUSY if it
    stays open.
    """
    for delay in _REMOVE_DELAYS:
        try:
            return dm_era.remove(device)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
        time.sleep(delay)
    return dm_era.remove(device)


def _remove_unused_server(uuid: str, state_dir: Path, run_dir: Path) -> None:
    """Remove a guest's NBD server and write log if neither an engine nor a mirror uses them. The supervisor then exits.
    An engine leaves them without a mirror if it stops before its first session, or after the mirror was detached.
    """
    from checkpointd.devices.block.capture.nbd_server import NbdServer  # imported late: it loads compiled code

    server = NbdServer(run_dir, uuid)
    if server.configured and not has_primary(state_dir, uuid) and not server.mirrors():
        server.remove()


def _boot_device(disk: str, target: str, root: Path) -> str:
    """Return the device-mapper device through which a boot loader in dom0 reads the volume `target`. One is created
    unless the volume already has one, as it does while a protected guest reboots.
    """
    device = dm.device_over(Path(target), root)
    if device is None:
        device = dm.device_name(_BOOT, disk)
        _create(device, target, root)
    return device


def _grow(uuid: str, run_dir: Path) -> None:
    """Grow the disks of a guest that reboots under protection to the size of their volumes, as any reboot does."""
    with suppress(HypervisorError):  # the guest boots with the old size, and `checkpointd disk resize` reports why
        resize.grow(run_dir, uuid)


def _is_protected(device: str, state_dir: Path, run_dir: Path) -> bool:
    """Return whether an engine replicates the guest's disk `device`. If its engine has exited, also stop the NBD server
    and delete the write log: the guest is off, and the volume would otherwise stay in use until the host reboots.
    """
    if _kind(device) != "mirror":
        return False
    uuid = dm.guest_of(device)
    if has_primary(state_dir, uuid):
        return True
    from checkpointd.devices.block.capture.nbd_server import NbdServer  # imported late: it loads compiled code

    NbdServer(run_dir, uuid).remove()
    return False


def _kind(device: str) -> str | None:
    """Return the target type of a device-mapper device, such as "linear"; None: it does not exist. Loads the kernel
    module if nothing has used it since boot.
    """
    try:
        return dm.kind(device)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENODEV):  # the control node can exist before the module is loaded
            raise
        with suppress(HypervisorError):  # _create() reports the failure
            _run("modprobe", "dm-mod")
        return None


def _exists(device: str) -> bool:
    """Return whether a guest's device-mapper device exists, or only the dm-era device of its change log, which a killed
    hotplug script can leave behind.
    """
    return _kind(device) is not None or _kind(dm_era.name_of(device)) is not None


def _maps(device: str, path: Path) -> bool:
    """Return whether a guest's device maps the volume that is at `path` now. Raises OSError."""
    with dm_era.mapped_volume(device, path) as volume:
        return volume.is_at_path()


def _track(admitted: _AdmittedDisk, volume: str, path: Path, size: int | None, root: Path) -> str:
    """Start to track the writes to the block device `volume` in the change log of the `admitted` disk. Returns the
    device on which to stack the guest's device. `size`: in bytes; None: the entire volume. Raises VolumeError if
    `volume` is not the one that the start gate has checked at the configured `path`, and OSError.
    """
    records, uuid, disk = admitted
    with open_volume.of_device(Path(volume), path) as opened:
        start_gate.require_recorded(records.load(uuid), opened)
    change_log = ChangeLog(records.host_dir, uuid, disk)
    return dm_era.create(dm.device_name(uuid, disk), volume, size, change_log, path, _loop_devices_locked(root))


def _create(
    device: str, target: str, root: Path, admitted: _AdmittedDisk | None = None, size: int | None = None
) -> None:
    """Create the device-mapper `device` over the unused volume `target`. `admitted`: the guest's disk, for which a
    change log is started; None for a boot loader, which only reads. `size`: in bytes; None: that of the volume.
    """
    try:
        if _exists(device):
            dm_era.remove(device)  # an earlier domain of the guest has left it
        with _as_device(target, root) as volume:
            below = _track(admitted, volume, Path(target), size, root) if admitted else volume
            try:
                dm.create_linear(device, below, size)
            except OSError:
                dm_era.release(device)  # it would keep the volume busy
                raise
    except OSError as error:
        raise HypervisorError(
            f"Cannot create a device-mapper device for {target}: {error.strerror}. Run `modprobe dm-mod`, and check "
            f"{device} in `dmsetup ls --tree`."
        ) from error


@contextmanager
def _as_device(target: str, root: Path) -> Iterator[str]:
    """Provide a volume as a block device in a `with` block. A raw file gets a loop device, which the kernel detaches
    after its last use. Raises VolumeError if the volume is in use.
    """
    start_gate.require_unused(Path(target), root)
    if stat.S_ISBLK(_mode_of(target)):
        yield os.path.realpath(target)  # a symbolic link may change
        return
    file = os.path.realpath(target)
    # With direct I/O on a disk with larger sectors, newer kernels would give the loop device that sector size.
    direct = ["--direct-io=on"] * geometry.allows_direct_io(Path(file))
    with _loop_devices_locked(root):
        try:
            (loop_device,) = _run("losetup", "--find", "--show", *direct, file)
        except HypervisorError:  # the file system does not support direct I/O
            (loop_device,) = _run("losetup", "--find", "--show", file)
    try:
        yield loop_device
    finally:
        _run("losetup", "--detach", loop_device)  # takes effect once the last user has closed it


@contextmanager
def _loop_devices_locked(root: Path) -> Iterator[None]:
    """Prevent Xen's own block script from choosing a loop device, during a `with` block. That script finds a free
    device and attaches it several commands later. If this process took the device in between, the script's guest would
    not start.
    """
    path = root / _BLOCK_LOCK
    path.parent.mkdir(parents=True, exist_ok=True)
    while True:
        with path.open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            # Xen's scripts remove the file before they unlock it, so only a lock on the file that is there counts.
            if os.fstat(lock.fileno()).st_nlink:
                yield
                return


def _mode_of(target: str) -> int:
    try:
        return os.stat(target).st_mode
    except OSError as error:
        raise VolumeError(
            f"Cannot use the volume {target}: {error.strerror}. The disk was not attached. Check that the volume "
            "exists and is active (`lvs`, `lsblk`), and check `target=` in the guest's disk configuration."
        ) from error


def _run(*command: str) -> list[str]:
    """Run a program, and return its output lines. Raises HypervisorError."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, text=True, errors="replace"
        )
    except OSError as error:
        raise HypervisorError(f"Cannot run {command[0]}: {error.strerror}. Install it.") from error
    except subprocess.TimeoutExpired:
        raise HypervisorError(
            f"`{' '.join(command)}` timed out after {TIMEOUT:g} s. Check the kernel log for hung storage."
        ) from None
    if done.returncode:
        raise HypervisorError(
            f"`{' '.join(command)}` failed: {done.stderr.strip().removesuffix('.') or done.returncode}. Fix that "
            "cause, then repeat the operation. See also the logs in /var/log/xen."
        )
    return done.stdout.splitlines()
