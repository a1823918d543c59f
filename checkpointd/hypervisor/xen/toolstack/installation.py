"""Finds the hotplug scripts, firmware and QEMU that the installed libxl uses.

These paths are chosen when Xen is built (tools/configure.ac), and differ between distributions. libxl has no function
that returns them, so they are read from the strings in its library.
"""

from __future__ import annotations

import contextlib
import glob
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.xen.core import libraries

_PATH: Final = re.compile(rb"(?<=\0)/[\w.+/-]+(?=\0)")  # a C string that is an absolute path, and not a format
_SCRIPTS: Final = r"/scripts$"
_QEMU: Final = r"/[^/]*qemu-(system-[^/]*|kvm)$"
_SEABIOS: Final = r"(?i)seabios|/bios[^/]*\.bin$"
_OVMF: Final = r"(?i)ovmf"
_PROGRAMS: Final = r"/xen[^/]*/bin$"


@dataclass(frozen=True, slots=True)
class XenPaths:
    """Where libxl has its files. The tuples are glob patterns, relative to the root directory. The defaults are the
    paths of Debian, and then those of a build from source.
    """

    scripts: str = "/etc/xen/scripts"
    qemu: tuple[str, ...] = (
        "usr/libexec/xen-qemu-system-*",
        "usr/lib*/xen*/bin/qemu-system-*",
        "usr/local/lib*/xen*/bin/qemu-system-*",
        "usr/bin/qemu-system-*86*",
    )
    seabios: tuple[str, ...] = (
        "usr/share/seabios/*.bin",
        "usr/lib*/xen*/boot/seabios*",
        "usr/local/lib*/xen*/boot/seabios*",
    )
    ovmf: tuple[str, ...] = ("usr/share/ovmf/OVMF.fd", "usr/lib*/xen*/boot/ovmf*", "usr/local/lib*/xen*/boot/ovmf*")
    programs: tuple[str, ...] = ("usr/lib*/xen*/bin", "usr/local/lib*/xen*/bin")  # the directory of pygrub

    def firmware(self, bios: str) -> tuple[str, ...]:
        """Return the glob patterns of the firmware file for `bios`, a value of that setting in xl.cfg(5)."""
        return {"seabios": self.seabios, "ovmf": self.ovmf}.get(bios, ())


def paths_in(library: bytes) -> XenPaths:
    """Extract the script, QEMU and firmware paths from the bytes of libxenlight.so. A missing one keeps its default."""
    strings = [path.decode() for path in _PATH.findall(library)]

    def patterns(kind: str) -> tuple[str, ...]:
        return tuple(glob.escape(path.lstrip("/")) for path in strings if re.search(kind, path))

    default = XenPaths()
    return XenPaths(
        next((path for path in strings if re.search(_SCRIPTS, path)), default.scripts),
        patterns(_QEMU) or default.qemu,
        patterns(_SEABIOS) or default.seabios,
        patterns(_OVMF) or default.ovmf,
        patterns(_PROGRAMS) or default.programs,
    )


def installed(root: Path, process: Path = libraries.SELF) -> XenPaths:
    """Return the paths of the running release's libxl, which is beside the libxenctrl that this process has loaded.
    Returns the defaults if there is no such file below `root`. Reads about 1 MiB.
    """
    with contextlib.suppress(OSError):
        for path in libraries.loaded(process):
            if found := re.match(r"libxenctrl(\.so\.\d+\.\d+)", path.name):
                return paths_in((root / path.parent.relative_to("/") / f"libxenlight{found[1]}").read_bytes())
    return XenPaths()
