"""Reads the state of a drill's copy from Xen and xenstore, and completes the hotplug of its vifs."""

from __future__ import annotations

import errno
from contextlib import closing
from typing import Any, Final

from checkpointd.devices.net import tc
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, end_reason, ffi, hvm_context, lib
from checkpointd.hypervisor.xen.devices.attached import DISK, EMULATED, NETWORK, Device, devices_of
from checkpointd.hypervisor.xen.drill.evidence import Sample, is_in_user_mode
from checkpointd.util.proc import is_exiting

_CONNECTED: Final = "4"  # enum xenbus_state
_ENDS: Final = {
    EndReason.CRASH: "it has crashed",
    EndReason.REBOOT: "it has tried to reboot",
    EndReason.POWEROFF: "it has powered off",
    EndReason.DESTROYED: "its domain was destroyed",
}


class CopyState:
    """Queries the domain of a drill's copy. The constructor and the methods raise HypervisorError."""

    def __init__(self, libs: Any, domid: int) -> None:
        """List the domain's disks and vifs. It must not have run yet, because a guest can change its xenstore nodes."""
        self._libs, self._domid = libs, domid
        self._ends: dict[Device, tuple[str, str]] = {}  # the directories of the backend and the frontend
        with closing(Xenstore(libs)) as store:
            self._qemu = int(store.read(f"/local/domain/{domid}/image/device-model-pid") or 0)
            for device in devices_of(store, domid):
                entry = f"/libxl/{domid}/device/{device.kind}/{device.ident}"
                backend, frontend = (store.read(f"{entry}/{end}") or "" for end in ("backend", "frontend"))
                # PV drivers leave a CD drive to the emulation.
                if device.kind in (DISK, NETWORK) and store.read(f"{frontend}/device-type") != "cdrom":
                    self._ends[device] = backend, frontend

    def interfaces(self) -> list[str]:
        """Return the names of the vifs and of the emulated NICs in dom0."""
        vifs = [device.interface for device in self._ends if device.kind == NETWORK]
        return vifs + [vif + EMULATED for vif in vifs if tc.index_of(vif + EMULATED)]

    def complete_hotplug(self) -> None:
        """Mark each vif as connected in xenstore. xen-netback waits for that, and the copy runs no vif script."""
        with closing(Xenstore(self._libs)) as store:
            for device, (backend, _) in self._ends.items():
                if device.kind == NETWORK:
                    store.write(f"{backend}/hotplug-status", "connected")

    def ended(self) -> str | None:
        """Return why the copy no longer runs, such as "it has crashed"; None while it runs."""
        info = self._query()
        if reason := end_reason(info.flags):
            return _ENDS[reason]
        if info.flags & (lib.XEN_STATE_SHUTDOWN | lib.XEN_STATE_PAUSED):
            return "it was paused or suspended"
        return "its QEMU has exited" if self._qemu and is_exiting(self._qemu) else None

    def sample(self) -> Sample:
        """Return the CPU time, vCPU activity and device connections of the drill's copy. Unless the domain is idle, Xen
        pauses it briefly to read its registers.
        """
        libs, domid, info = self._libs, self._domid, self._query()
        outside_kernel = bool(info.flags & lib.XEN_STATE_BLOCKED)
        if not outside_kernel and info.flags & lib.XEN_STATE_HVM:  # a PV guest has no such context
            outside_kernel = is_in_user_mode(hvm_context(libs, domid))
        # No checkpoint has the event channel callback. PV drivers register it again before they enable interrupts.
        has_drivers = not lib.xen_has_emulator(info) or bool(
            check(lib.xen_can_self_suspend(libs, domid), f"Cannot query domain {domid}")
        )
        with closing(Xenstore(libs)) as store:
            connected = {
                device.name: all(store.read(f"{end}/state") == _CONNECTED for end in ends)
                for device, ends in self._ends.items()
            }
        return Sample(int(info.cpu_time), outside_kernel=outside_kernel, has_drivers=has_drivers, connected=connected)

    def _query(self) -> Any:
        """Return the domain's `struct xen_dominfo *`. One that is gone is reported as dying."""
        info = ffi.new("struct xen_dominfo *")
        if (rc := lib.xen_domain_state(self._libs, self._domid, info)) == -errno.ESRCH:
            info.flags = lib.XEN_STATE_DYING
        else:
            check(rc, f"Cannot query domain {self._domid}")
        return info
