"""Finds the domains of a guest on this host, and pauses, unpauses, shrinks or destroys them."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import uuid as uuids
from collections.abc import Sequence
from typing import Any

from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, each_domain, ffi, lib
from checkpointd.hypervisor.xen.core.migration_detect import SECONDARY_VM
from checkpointd.hypervisor.xen.devices.attached import interfaces_of
from checkpointd.hypervisor.xen.restore.receiver import DomainEntry
from checkpointd.hypervisor.xen.toolstack.adjust_config import SLACK
from checkpointd.util.errors import HypervisorError

log = logging.getLogger(__name__)

KILL_TIMEOUT = 1.0  # s; a killed xl exits immediately unless it hangs in the kernel


class LocalXenDomains:
    """Implements DomainControl with Xen, xenstored and xl. Each method raises HypervisorError on failure."""

    def __init__(self, libs: Any) -> None:
        """Connect to xenstored. `libs`: the result of lib.open_libs()."""
        self._libs = libs
        self._store = Xenstore(libs)

    def all_of(self, uuid: str) -> list[DomainEntry]:
        """Return the domains with this UUID that are not dying, oldest first. The toolstack allows several domains
        with one UUID if their names differ.
        """
        handle = uuids.UUID(uuid).bytes
        return [
            DomainEntry(info.domain, self._name(info), bool(info.flags & lib.XEN_STATE_PAUSED))
            for info in each_domain(self._libs)
            if bytes(ffi.buffer(info.handle)) == handle and not info.flags & lib.XEN_STATE_DYING
        ]

    def has_name(self, name: str) -> bool:
        return any(self._name(info) == name for info in each_domain(self._libs))

    def _name(self, info: Any) -> str:
        return self._store.read(f"/local/domain/{info.domain}/name") or ""

    def pause(self, domid: int) -> None:
        """Increment the domain's pause count."""
        check(lib.xen_pause(self._libs, domid), f"Cannot pause domain {domid}")

    def unpause(self, domid: int) -> None:
        """Decrement the domain's pause count. The domain runs when it reaches zero."""
        check(lib.xen_unpause(self._libs, domid), f"Cannot unpause domain {domid}")

    def drop_pages(self, domid: int, pfns: Sequence[int]) -> None:
        """Free these pfns, all of which must be populated (XENMEM_decrease_reservation)."""
        frames = ffi.new("unsigned long[]", list(pfns))
        check(
            lib.xen_free_pages(self._libs, domid, frames, len(pfns)), f"Cannot free {len(pfns)} pages of domain {domid}"
        )

    def interfaces(self, domid: int) -> dict[str, str]:
        """Map each dom0 interface of the domain to the guest's MAC address."""
        return interfaces_of(self._store, domid)

    def lower_target(self, domid: int, pages: int) -> None:
        """Lower the balloon target to the guest's current `pages`, so that the guest does not grow. Leaves a target
        unchanged that is higher only by rounding and libxl's slack.
        """
        text = self._store.read(f"/local/domain/{domid}/memory/target") or ""
        target = int(text) if text.isdecimal() else 0  # KiB; 0: no target
        size = pages * PAGE_SIZE // 1024 // 1024 * 1024  # KiB; libxl needs a multiple of 1 MiB
        if target > size + 2 * SLACK:
            self._store.write(f"/local/domain/{domid}/memory/target", str(size))
            log.warning(
                "Domain %d stays ballooned at %d MiB. It had %d MiB at session start. Use `xl mem-set` to grow it.",
                domid,
                size // 1024,
                target // 1024,
            )

    def destroy(self, domid: int, timeout: float) -> None:
        """Run `xl destroy`. After `timeout` seconds, kill xl without waiting for it, because it may be stuck in the
        kernel.
        """
        self._disconnect_overlay(domid)
        try:
            process = subprocess.Popen(
                ("xl", "destroy", str(domid)),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                start_new_session=True,  # a separate process group, so that its scripts are killed with it
            )
        except OSError as error:
            raise HypervisorError(f"Cannot run xl: {error.strerror}. Install xen-utils.") from None
        assert process.stderr is not None
        try:
            _, stderr = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(KILL_TIMEOUT)
            raise HypervisorError(
                f"`xl destroy {domid}` did not finish within {timeout:g} s and was killed. Run it manually."
            ) from None
        finally:
            process.stderr.close()
        if process.returncode:
            text = stderr.decode(errors="replace").strip()
            raise HypervisorError(
                f"`xl destroy {domid}` failed: {text.removesuffix('.')}. If `xl list` still shows the domain, run the "
                "command manually."
            )

    def _disconnect_overlay(self, domid: int) -> None:
        """Fail the disk requests of a secondary VM. Its backends could not close while they wait for a dead server."""
        if not (self._store.read(f"/local/domain/{domid}/name") or "").endswith(SECONDARY_VM):
            return
        uuid = (self._store.read(f"/local/domain/{domid}/vm") or "").removeprefix("/vm/")
        try:
            OverlayDevices(uuid).disconnect()
        except OSError as error:
            raise HypervisorError(
                f"Cannot disconnect the disks of domain {domid}: {error}. Check `dmsetup info` and the kernel log."
            ) from error

    def close(self) -> None:
        self._store.close()
