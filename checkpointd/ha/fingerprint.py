"""Distinguishes a host from a clone of its disks, by hardware identifiers that no disk image contains.

The comparison needs no network. So a clone is refused before it contacts etcd or a host, even while the original is
off. A clone with an equal fingerprint is detected by the heartbeat (cluster/agent/heartbeat.py).
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.devices.net.rtnetlink import Netlink

_SYSTEM_UUID: Final = Path("/sys/class/dmi/id/product_uuid")
# Firmware defaults, which many boards share. Linux omits a UUID in which all bits are equal.
_PLACEHOLDER_UUIDS: Final = {
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
}
_SHARED_MACS: Final = {"00:00:00:00:00:00", "fe:ff:ff:ff:ff:ff"}  # of every loopback interface, and every Xen backend


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The identifiers that distinguish a host from a clone of it: SMBIOS UUID, MAC addresses and state directory.

    The MAC addresses are compared only if the host has no unique UUID, because network cards are replaced.
    """

    system_uuid: str  # from SMBIOS; "": there is none, or this user may not read it
    macs: tuple[str, ...]  # the permanent addresses, which bonds and bridges do not change; in a container, all
    state_dir: str  # hosts with embedded guests can share a machine

    @classmethod
    def read(cls, state_dir: Path) -> Fingerprint:
        """Return the fingerprint of this host. Raises OSError."""
        system_uuid = ""
        with suppress(OSError):
            system_uuid = _SYSTEM_UUID.read_text("ascii").strip().lower()
        with Netlink() as kernel:
            macs = (kernel.macs(permanent=True) - _SHARED_MACS) or (kernel.macs(permanent=False) - _SHARED_MACS)
        return cls(system_uuid, tuple(sorted(macs)), str(state_dir.resolve()))

    def difference(self, present: Fingerprint) -> str | None:
        """Return why the fingerprint `present` is another host's, as a clause for a message, or else None."""
        if self.system_uuid and present.system_uuid and self.system_uuid != present.system_uuid:
            return "the system UUID differs"
        same_board = self.system_uuid == present.system_uuid and self.system_uuid not in ("", *_PLACEHOLDER_UUIDS)
        if not same_board and self.macs and set(self.macs).isdisjoint(present.macs):
            return "all MAC addresses differ"
        return None if self.state_dir == present.state_dir else f"the state directory was {self.state_dir}"
