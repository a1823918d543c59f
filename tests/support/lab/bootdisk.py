"""Makes the disk that an HVM guest boots from: firmware reads a disk far faster than a kernel out of a file of dom0."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from lab.needs import run

if TYPE_CHECKING:
    from pathlib import Path

SIZE: Final = 16  # MiB; kernel and ramdisk take 11
# Each starts the kernel at once, and waits for no key: the first for syslinux, the second for the shell of UEFI.
SCRIPTS: Final = {
    "syslinux.cfg": "DEFAULT guest\nPROMPT 0\nLABEL guest\n LINUX vmlinuz\n INITRD initrd.gz\n APPEND {line}\n",
    "startup.nsh": "fs0:\\vmlinuz initrd=\\initrd.gz {line}\r\n",
}


def make(path: Path, kernel: Path, ramdisk: Path, line: str) -> None:
    """Write a disk image from which BIOS and UEFI boot `kernel` and `ramdisk`. `line`: the kernel's command line."""
    run("mformat", "-C", "-i", path, "-T", str(SIZE << 11), "-h", "16", "-s", "63", "::")
    run("mcopy", "-i", path, kernel, "::vmlinuz")
    run("mcopy", "-i", path, ramdisk, "::initrd.gz")
    for name, text in SCRIPTS.items():
        script = path.with_name(name)
        script.write_text(text.format(line=line))
        run("mcopy", "-i", path, script, "::")
        script.unlink()
    run("syslinux", "--install", path)
