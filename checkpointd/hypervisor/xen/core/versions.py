"""Detects dom0 and the running Xen release, and lists the releases that are supported.

libxenctrl and libxenguest have no stable ABI. So a release that the lab tests do not run on must pass a self-test on
the host (tested_releases.py).
"""

from __future__ import annotations

import platform
from dataclasses import dataclass
from pathlib import Path

from checkpointd.util.errors import HypervisorError

OLDEST = (4, 17)  # the first release whose headers were compared with csrc/libs.h
TESTED = ((4, 17), (4, 20))  # Debian 12 and 13
SYSFS = Path("/sys/hypervisor")  # Linux, Documentation/ABI/stable/sysfs-hypervisor-xen
_XAPI_SYSTEMS = {"xcp-ng": "XCP-ng", "xenenterprise": "XenServer or XCP-ng"}  # by ID in os-release(5)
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
    """Return whether this is dom0. Uses sysfs, because /proc/xen is mounted late at boot and is hidden in a sandbox."""
    try:
        return bool(int((sys_hypervisor / "properties" / "features").read_text(encoding="ascii"), 16) & _DOM0)
    except (OSError, ValueError):
        return False


def running(sys_hypervisor: Path = SYSFS) -> XenVersion:
    """Return the running Xen release. Raises HypervisorError if Xen is not detected."""
    try:
        kind = (sys_hypervisor / "type").read_text(encoding="ascii").strip()
        numbers = [int((sys_hypervisor / "version" / name).read_text(encoding="ascii")) for name in ("major", "minor")]
    except (OSError, ValueError) as error:
        raise HypervisorError(f"Xen was not detected: {error}. Run checkpointd in dom0 of a Xen host.") from error
    if kind != "xen":
        raise HypervisorError(f"The hypervisor is {kind!r}, not Xen. Run checkpointd in dom0 of a Xen host.")
    return XenVersion(*numbers)


def require_supported(version: XenVersion) -> None:
    """Raise HypervisorError for a release before OLDEST."""
    if version < (oldest := XenVersion(*OLDEST)):
        raise HypervisorError(
            f"Xen {version} is older than {oldest}, so checkpointd cannot use its libraries. Upgrade Xen, and check "
            "the running release with `xl info xen_version`."
        )


def refuse_xapi() -> None:
    """Raise HypervisorError on XCP-ng and XenServer, whose Xen has the version number of a tested release."""
    try:
        system = platform.freedesktop_os_release()["ID"]
    except OSError:
        return
    if system in _XAPI_SYSTEMS:
        raise HypervisorError(
            f"checkpointd cannot run on {_XAPI_SYSTEMS[system]}. Each checkpoint suspends the guest, and xenopsd shuts "
            "down a guest that it has not suspended itself. Use a host whose guests are managed by xl."
        )
