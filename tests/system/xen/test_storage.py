"""Storage administration on real Xen hosts (docs/reference/storage.md): a reboot through pygrub, and a disk that grows
online.
"""

from __future__ import annotations

import shlex
import time

from tests.support.lab.disks import STORED, wait_disk_io
from tests.support.lab.guests import DISK, STORE, STORE_UUID, TSC, Guest
from tests.support.lab.rig import CHECK_LIMIT, PROTECT_LIMIT, REBOOT_LIMIT, STORE_SIZE, Rig

GROWN = (STORE_SIZE + 4) << 20  # bytes


class PygrubGuest(Guest):
    """Boots the kernel and the ramdisk that are on its replicated disk."""

    def config(self) -> str:
        return f"""
name = "{self.name}"
uuid = "{STORE_UUID}"
type = "pvh"
bootloader = "pygrub"
bootloader_args = ["--quiet"]
memory = {self.memory}
{TSC}
disk = ["format=raw,vdev={DISK},access=rw,script=block-checkpointd,target={STORE}"]
"""

    def make_disk(self) -> str:
        """Return the shell command that makes the volume bootable in dom0."""
        menu = f"timeout 0\ntitle guest\nkernel /vmlinuz {self.kernel_line()}\ninitrd /initrd.gz\n"
        return (
            "tree=$(mktemp -d) && mkdir $tree/grub && cp /root/vmlinuz /root/initrd.gz $tree && "
            f"printf %s {shlex.quote(menu)} >$tree/grub/menu.lst && "
            f"mke2fs -q -F -t ext2 -b 4096 -N 32 -m 0 -d $tree {STORE} && rm -r $tree"
        )


def test_pygrub_guest_reboots_under_protection(rig: Rig) -> None:
    guest = PygrubGuest(STORED.name, pages=64, rate=10)
    rig.make_volumes()
    rig.a.ssh(f"modprobe xen-blkfront && {guest.make_disk()}")  # libxl attaches the disk to dom0 for pygrub
    rig.secondary()
    running = rig.create(guest)
    primary = rig.primary(running)
    rig.protected(running, primary)

    running = rig.reboot(running)
    running.console.wait_ticks(2, REBOOT_LIMIT, after=time.monotonic())
    assert rig.protected(running, primary, limit=REBOOT_LIMIT)["domid"] == running.domid


def test_disk_grown_online_is_protected_again(rig: Rig) -> None:
    rig.make_volumes()
    rig.secondary()
    running = rig.create(STORED)
    primary = rig.primary(running)
    rig.protected(running, primary)
    resize = f"checkpointd disk resize {STORED.name}"

    rig.a.ssh(f"truncate -s {GROWN} {STORE}")
    refused = rig.a.ssh(resize, timeout=CHECK_LIMIT, check=False)
    assert refused.code, refused
    assert "Nothing was changed" in refused.err, refused

    rig.b.ssh(f"truncate -s {GROWN} {STORE}")
    rig.a.ssh(resize, timeout=REBOOT_LIMIT)
    seen = f"store resized to {GROWN}"
    running.console.wait(lambda lines: any(seen in line.text for line in lines), PROTECT_LIMIT, seen)
    assert rig.protected(running, primary)["disks"]["bytes"] == GROWN
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)
