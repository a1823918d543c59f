"""Says which Xen guests cannot be protected, and why: one row for each reason (pure).

The engine refuses to attach to such a guest, and `checkpointd check` shows the same reasons.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

# How the PV drivers of a Windows guest name themselves in xenstore: maker, module, version.
_XENBUS: Final = re.compile(r"\bXENBUS (\d+)\.(\d+)\.")
_KNOWS_CANCELLED: Final = (8, 2)  # the first release of that driver that knows a suspend that was cancelled

# The remedy for DomainInfo.p2m_problem.
SMALLER_P2M: Final = "restart the guest, and find out which driver or firmware in it maps a page at such a high address"


@dataclass(frozen=True, slots=True)
class Build:
    """How a domain is built, as far as that decides whether it can be protected."""

    kind: str  # "pvh", "hvm" or "pv"
    vnuma_nodes: int = 0
    nested: bool = False  # the guest may run guests of its own
    altp2m: bool = False  # the guest may have several maps of its memory
    stubdomain: bool = False  # the device model of an HVM guest runs in a domain of its own
    traditional: bool = False  # the device model of an HVM guest is the old one of Xen's own, before QEMU 1.0
    unsupported: tuple[str, ...] = ()  # devices and settings that are not on the allow-list (supported_settings.py)
    ungated: bool = False  # the guest has a network, and none of its hotplug scripts calls the start gate


class Unfit(NamedTuple):
    """One reason why a guest cannot be protected."""

    item: str  # name of its line in `checkpointd check`
    why: str
    remedy: str


def reasons(build: Build) -> list[Unfit]:
    """Return every reason why this guest cannot be protected. Empty: it can be."""
    return [reason for applies, reason in rows(build) if applies]


def rows(build: Build) -> tuple[tuple[bool, Unfit], ...]:
    """Return every reason that this adapter knows, each after a bool that says whether it applies to this guest."""
    return (
        (
            build.kind == "pv",
            Unfit(
                "type",
                "a PV guest: its page tables hold addresses of the machine's own memory, and current releases of Xen "
                "have no dirty log for it",
                'write type="pvh" in its configuration, and create it anew. Linux since 4.20 runs so; for any other '
                "kernel add pvshim=1, and some 32 MiB of memory",
            ),
        ),
        (
            build.kind not in ("pv", "hvm", "pvh"),
            Unfit("type", f"{build.kind}: not known", "protect PVH and HVM guests"),
        ),
        (
            build.stubdomain,
            Unfit(
                "device model",
                "its device model runs in a domain of its own (stub domain), where its state cannot be reached",
                "take `device_model_stubdomain_override` out of the guest's configuration, and create it anew",
            ),
        ),
        (
            build.traditional,
            Unfit(
                "device model",
                "its device model is the old qemu-xen-traditional, which does not give its state away in an epoch",
                "take `device_model_version` out of the guest's configuration, and create it anew",
            ),
        ),
        (
            build.vnuma_nodes > 0,
            Unfit(
                "vNUMA",
                f"{build.vnuma_nodes} virtual NUMA nodes: the stream has no place for them",
                "take `vnuma` out of the guest's configuration",
            ),
        ),
        (
            build.nested,
            Unfit(
                "nested virtualization",
                "it may run a hypervisor itself, with guests whose state the stream does not have",
                "take `nestedhvm` out of the guest's configuration",
            ),
        ),
        (
            build.altp2m,
            Unfit(
                "altp2m",
                "it may have several maps of its memory, and the stream has one",
                "take `altp2m` and `altp2mhvm` out of the guest's configuration",
            ),
        ),
        (
            bool(build.unsupported),
            Unfit(
                "settings",
                f"its configuration has {', '.join(build.unsupported)}: their I/O or state would bypass the "
                "checkpoints, or their behaviour in a failover is unknown",
                "remove these settings from the guest's configuration, and restart the guest",
            ),
        ),
        (
            build.ungated,
            Unfit(
                "start gate",
                "none of its hotplug scripts calls the start gate, so it could be booted while the standby runs it",
                "on Open vSwitch, set script=vif-openvswitch-checkpointd for a vif, and restart the guest. For a "
                "custom script see docs/ownership.md",
            ),
        ),
    )


def reconnects(drivers: Iterable[str]) -> str:
    """Return the name of a Windows driver that takes the end of each pause for a start on another host; "": there is
    none. `drivers`: what the guest says of its PV drivers in xenstore.
    """
    for driver in drivers:
        found = _XENBUS.search(driver)
        if found and (int(found[1]), int(found[2])) < _KNOWS_CANCELLED:
            return "".join(filter(str.isprintable, driver)).strip()  # the guest wrote it, and it goes to a terminal
    return ""
