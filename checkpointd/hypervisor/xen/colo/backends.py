"""Disconnects the backends of a paused domain's devices, and prepares them for the guest's next connection.

This module writes the frontends' xenbus states on behalf of the guest. No hotplug script runs, so vifs and disks keep
their host side. Source: Xen, public/io/xenbus.h; Linux, frontend_changed() of xen-blkback and xen-netback.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from checkpointd.hypervisor.xen.colo.interruptible_wait import Waiter
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, lib
from checkpointd.hypervisor.xen.devices.attached import DISK
from checkpointd.util.errors import HypervisorError

INITIALISING, INIT_WAIT, CLOSING, CLOSED = "1", "2", "5", "6"  # enum xenbus_state


@dataclass(frozen=True, slots=True)
class _Device:
    kind: str
    frontend: str  # xenstore directories
    backend: str


class Backends:
    """Closes and reopens the backends of one domain's devices, except its consoles. Methods raise HypervisorError."""

    def __init__(self, libs: Any, store: Xenstore, domid: int, waiter: Waiter) -> None:
        self._libs = libs
        self._store = store
        self._domid = domid
        self._waiter = waiter
        listed = f"/libxl/{domid}/device"  # the guest cannot write this
        self._devices = [
            _Device(kind, f"/local/domain/{domid}/device/{kind}/{ident}", backend)
            for kind in store.list(listed)
            if kind != "console"
            for ident in store.list(f"{listed}/{kind}")
            if (backend := store.read(f"{listed}/{kind}/{ident}/backend"))
        ]

    def disconnect(self) -> None:
        """Close all devices, and revoke the guest's grants. On return no I/O is in flight, and no backend can access
        the domain's memory.
        """
        self._switch(self._devices, CLOSED)
        self._waiter.until(self._revoke_grants, "the backends did not complete their I/O")

    def begin_connect(self) -> None:
        """Make the closed backends prepare for a new connection. Does not wait."""
        for device in self._devices:
            self._store.write(f"{device.frontend}/state", INITIALISING)

    def wait_ready(self) -> None:
        """Wait until every backend accepts a connection."""
        self._wait(self._devices, INIT_WAIT)

    def _revoke_grants(self) -> bool:
        """Revoke the guest's grants and return True, unless a backend still maps one. In that case, close the disks
        again and return False. blkback keeps its ring mapped if it was closed with requests in flight.
        """
        mapped = lib.xen_revoke_grants(self._libs, self._domid)
        if mapped == -errno.EOPNOTSUPP:
            raise HypervisorError(
                f"Domain {self._domid} uses version 2 of the grant table, so it cannot be rolled back. Set "
                "max_grant_version=1 in the guest's configuration."
            )
        if not check(mapped, f"Cannot read the grant table of domain {self._domid}"):
            return True
        disks = [device for device in self._devices if device.kind == DISK]
        self._switch(disks, CLOSING)
        self._switch(disks, CLOSED)
        return False

    def _switch(self, devices: Sequence[_Device], state: str) -> None:
        for device in devices:
            self._store.write(f"{device.frontend}/state", state)
        self._wait(devices, state)

    def _wait(self, devices: Sequence[_Device], state: str) -> None:
        for device in devices:
            self._wait_for(f"{device.backend}/state", state)

    def _wait_for(self, node: str, state: str) -> None:
        self._waiter.until(lambda: self._store.read(node) == state, f"{node} did not become {state}")
