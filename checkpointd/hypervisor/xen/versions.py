"""Tells whether this is the dom0 of a Xen host, which release runs, and whether the adapter was tested on it.

libxenctrl and libxenguest promise no stable ABI. Their declarations in csrc/libs.h were compared with the headers of
the releases listed here, and the lab runs the adapter on them. Any other release is refused unless a user allows it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from checkpointd.util.errors import HypervisorError

TESTED = ((4, 17), (4, 20))  # Debian 12's and Debian 13's
SYSFS = Path("/sys/hypervisor")  # sysfs-hypervisor-xen, in the documents of the kernel's ABI
_DOM0 = 1 << 11  # XENFEAT_dom0 (public/features.h)


@dataclass(frozen=True, slots=True, order=True)
class XenVersion:
    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"

    @property
    def tested(self) -> bool:
        return (self.major, self.minor) in TESTED


def is_dom0(sys_hypervisor: Path = SYSFS) -> bool:
    """Tell whether this is the dom0 of a Xen host. Reads sysfs and not /proc/xen, because an init script mounts that
    some time after the start, and a sandbox hides it.
    """
    try:
        return bool(int((sys_hypervisor / "properties" / "features").read_text(encoding="ascii"), 16) & _DOM0)
    except (OSError, ValueError):
        return False


def running(sys_hypervisor: Path = SYSFS) -> XenVersion:
    """Return the release of Xen that this host runs on. Raises HypervisorError if it runs on none, or hides it."""
    try:
        kind = (sys_hypervisor / "type").read_text(encoding="ascii").strip()
        numbers = [int((sys_hypervisor / "version" / name).read_text(encoding="ascii")) for name in ("major", "minor")]
    except (OSError, ValueError) as error:
        raise HypervisorError(
            f"this machine does not run on Xen, or hides it ({error}): run checkpointd in dom0 of a Xen host"
        ) from error
    if kind != "xen":
        raise HypervisorError(f"the hypervisor here is {kind!r}, not Xen: run checkpointd in dom0 of a Xen host")
    return XenVersion(*numbers)


def require_tested(version: XenVersion, *, untested: bool) -> None:
    """Raise HypervisorError for a release that no test has run on, unless `untested` allows it."""
    if not version.tested and not untested:
        known = " and ".join(f"{major}.{minor}" for major, minor in TESTED)
        raise HypervisorError(
            f"Xen {version} is not among the releases that checkpointd was tested on ({known}): "
            "run one of those, or demand it by --unsafe-untested-xen"
        )
