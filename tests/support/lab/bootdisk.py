"""Builds the boot disk of an HVM guest. Firmware loads a kernel far faster from a disk than from a file in dom0."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final

from tests.support.lab.requirements import run

SIZE: Final = 16  # MiB; kernel and ramdisk take 11
SECTOR: Final = 512  # bytes
MBR: Final = Path("/usr/lib/SYSLINUX/mbr.bin")  # loads the active partition
MENU: Final = "DEFAULT guest\nPROMPT 0\nLABEL guest\n LINUX vmlinuz\n INITRD initrd.gz\n APPEND {line}\n"
# A boot sector that chain-loads that of another disk. It enters the BIOS so that the call returns to 0:7c00.
CHAIN: Final = (
    "31c0 8ed8 8ec0"  # ds = es = 0
    "9c 50 bb007c 53"  # push flags, 0 and bx = 0x7c00
    "b80102 b90100 ba{drive:02x}00"  # read one sector, the first of the drive, to es:bx
    "ff2e4c00"  # jump through the vector of interrupt 0x13
)


def make_chain(path: Path, disk: int) -> None:
    """Write a disk image of 1 MiB that chain-loads another disk. `disk`: that disk's number, from 0."""
    sector = bytes.fromhex(CHAIN.format(drive=0x80 + disk))
    path.write_bytes((sector.ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0"))


def make(path: Path, kernel: Path, ramdisk: Path, line: str) -> None:
    """Write a disk image from which a BIOS boots `kernel` and `ramdisk`. `line`: the kernel's command line."""
    run("mformat", "-C", "-i", path, "-T", str(SIZE << 11), "-h", "16", "-s", "63", "::")
    (menu := path.with_suffix(".menu")).write_text(MENU.format(line=line))
    for source, name in ((kernel, "vmlinuz"), (ramdisk, "initrd.gz"), (menu, "syslinux.cfg")):
        run("mcopy", "-i", path, source, f"::{name}")
    menu.unlink()
    run("syslinux", "--install", path)


def append_partition(drive: Path, partition: Path) -> None:
    """Make a drive that holds only ext4 boot from an image of make(). ext4 leaves its first sector unused."""
    first, count = (path.stat().st_size // SECTOR for path in (drive, partition))
    entry = struct.pack("<B3xB3xII", 0x80, 0x0E, first, count)  # active, FAT16 with LBA
    with drive.open("r+b") as file:
        file.write(MBR.read_bytes().ljust(446, b"\0") + entry.ljust(64, b"\0") + b"\x55\xaa")
        file.seek(first * SECTOR)
        file.write(partition.read_bytes())
