"""The image of the tour's guest: Debian 12 with systemd, PostgreSQL, sshd and GRUB's packages, on one partition.

It is built on this machine, and cached in the lab's directory. Only files that the guest never reads are removed,
because each sync has to copy them.
"""

from __future__ import annotations

import lzma
import os
import shutil
import struct
from collections.abc import Callable
from pathlib import Path

from tests.support.lab import image, requirements
from tests.support.lab.guests import VIRTIO_MODULES
from tests.support.lab.paths import ROOT, Place, digest
from tests.support.lab.requirements import run

FILES = ROOT / "tests/system/tour/guest"
SUITE = "bookworm"
PACKAGES = "linux-image-amd64,grub-pc,systemd-sysv,udev,dbus,ifupdown,busybox,zstd,openssh-server,postgresql-15"
UNUSED = """
    usr/share/doc/* usr/share/man/* usr/share/info/* usr/share/locale/* usr/share/i18n usr/share/postgresql/*/man
    usr/share/zoneinfo/right usr/share/grub/*.pf2 boot/grub/*.pf2 usr/lib/*/gconv usr/lib/*/libLLVM* usr/lib/*/libz3*
    usr/lib/postgresql/*/lib/bitcode usr/lib/udev/hwdb.* usr/lib/*/perl/*/auto/Encode/?? usr/lib/*/perl/*/auto/Unicode
    usr/share/perl/*/Unicode var/cache/debconf/*-old etc/systemd/system/timers.target.wants
"""
BOOT_MODULES = ("xen-blkfront", "ext4")
MODULES = (*BOOT_MODULES, "xen-netfront", "autofs4", "ata_piix", "8139cp", "xen_wdt", "8021q", *VIRTIO_MODULES)
FILE_SYSTEM = "5d1c0a52-77e1-4b0e-8f0a-2b6d9c3e7a10"  # its UUID, as in etc/fstab
SECTOR = 512  # bytes
PARTITION = 1 << 20  # bytes from the start of the disk; GRUB needs the gap
SIZE = 480 << 20  # bytes of the disk; about 100 MiB are free for GRUB and for the steps
FIRST_EXTENT = 1 << 20  # bytes from the start of an LVM physical volume, by default
DATA = "/var/lib/postgresql/15/main"
POSTGRES = "/usr/lib/postgresql/15/bin/postgres"
SCHEMA = "CREATE EXTENSION amcheck; CREATE TABLE commits (number int PRIMARY KEY);"


def ensure(place: Place, log: Callable[[str], None]) -> Path:
    """Return the image's directory. Builds it if necessary, which takes two minutes and needs root.

    It has the guest's files in root/, `vmlinuz` and `initrd.img` for a boot as PVH, and `storage.img`. That has the
    guest's disk where LVM will put the first logical volume, so that no emulated processor has to copy it.
    """
    image.ensure_identity(place)
    public_key = place.identity.with_suffix(".pub")
    path = place.path / f"debian-{digest([FILES, Path(__file__), public_key])}"
    with place.locked("debian"):
        if not path.exists():
            log("building the tour's guest")
            requirements.install()
            for old in place.path.glob("debian-*"):
                shutil.rmtree(old)
            (unfinished := path.with_suffix(".unfinished")).mkdir()
            _install(unfinished / "root", public_key)
            _export_kernel(unfinished)
            _write_storage(unfinished)
            unfinished.rename(path)
    return path


def query_offline(root: Path, data: str, sql: str) -> str:
    """Run one line of SQL with the guest's PostgreSQL, on this machine. `data`: a data directory within `root`."""
    server = f"{POSTGRES} --single -c config_file=/etc/postgresql/15/main/postgresql.conf -c data_directory={data}"
    options = "-c exit_on_error=on -c fsync=off -c dynamic_shared_memory_type=mmap"
    return run("chroot", "--userspec=postgres:postgres", root, "sh", "-c", f'echo "$0" | {server} {options}', sql)


def _install(root: Path, public_key: Path) -> None:
    source = f"deb {image.archive()} {SUITE} main"
    options = ("--mode=root", "--variant=minbase", f"--include={PACKAGES}", *image.QUICK_INSTALLATION)
    run("mmdebstrap", *options, SUITE, root, source)
    run("chroot", "--userspec=postgres:postgres", root, Path(POSTGRES).with_name("pg_resetwal"), "--wal-seg=1", DATA)
    run("cp", "-r", "--no-target-directory", FILES, root)
    run("install", "-D", "--mode=600", public_key, root / "root/.ssh/authorized_keys")
    run("chroot", root, "systemd-machine-id-setup")
    query_offline(root, DATA, SCHEMA)

    run("rm", "-rf", *(path for pattern in UNUSED.split() for path in root.glob(pattern)))
    (kernel,) = (root / "lib/modules").iterdir()
    needed = run("chroot", root, "modprobe", "-S", kernel.name, "--show-depends", "-a", *MODULES)
    for module in kernel.rglob("*.ko"):
        if f"/{module.name}" not in needed:
            module.unlink()
    run("find", kernel, "-type", "d", "-empty", "-delete")
    run("chroot", root, "depmod", kernel.name)
    (root / "etc/initramfs-tools/modules").write_text("".join(f"{name}\n" for name in BOOT_MODULES))
    run("chroot", root, "update-initramfs", "-u")


def _export_kernel(directory: Path) -> None:
    """Decompress the kernel, which would take libxl half a minute at each boot."""
    compressed = (directory / "root/vmlinuz").read_bytes()
    # Documentation/x86/boot.rst of Linux: setup_sects and payload_offset.
    start = (compressed[0x1F1] + 1) * SECTOR + struct.unpack_from("<I", compressed, 0x248)[0]
    (directory / "vmlinuz").write_bytes(lzma.LZMADecompressor().decompress(compressed[start:]))
    shutil.copyfile(directory / "root/initrd.img", directory / "initrd.img")


def _write_storage(directory: Path) -> None:
    storage, size = directory / "storage.img", SIZE - PARTITION
    entry = struct.pack("<B3xB3xII", 0x80, 0x83, PARTITION // SECTOR, size // SECTOR)  # active, Linux
    storage.write_bytes(bytes(FIRST_EXTENT + 446) + entry.ljust(64, b"\0") + b"\x55\xaa")
    os.truncate(storage, FIRST_EXTENT + SIZE)
    layout = ("-b", "4096", "-N", "20000", "-E", f"offset={FIRST_EXTENT + PARTITION},lazy_itable_init=0")
    run("mke2fs", "-qF", "-t", "ext4", "-U", FILE_SYSTEM, *layout, "-d", directory / "root", storage, f"{size >> 10}k")
