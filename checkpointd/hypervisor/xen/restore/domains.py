"""Finds the domains of a guest on this host, and pauses, populates, maps or destroys them."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import signal
import subprocess
import uuid as uuids
from typing import Any

from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import temporary
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, each_domain, ffi, lib
from checkpointd.hypervisor.xen.core.migration_detect import SECONDARY_VM
from checkpointd.hypervisor.xen.devices.attached import interfaces_of
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.hypervisor.xen.toolstack.adjust_config import SLACK, balloon_target
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError

log = logging.getLogger(__name__)

PAGE_KIB = PAGE_SIZE // 1024
QMP_TIMEOUT = 60.0  # s; as long as libxl waits for a device model's start
KILL_TIMEOUT = 1.0  # s; a killed xl exits immediately unless it hangs in the kernel


class LocalXenDomains:
    """Implements DomainControl with Xen, xenstored and xl. Each method raises HypervisorError on failure."""

    def __init__(self, libs: Any) -> None:
        """Connect to xenstored. `libs`: Xen's loaded C libraries, from lib.open_libs()."""
        self._libs = libs
        self._store = Xenstore(libs)

    def all_of(self, uuid: str) -> list[DomainEntry]:
        """Return the domains with this UUID that are not dying, oldest first. The toolstack allows several domains
        with one UUID if their names differ.
        """
        handle = uuids.UUID(uuid).bytes
        return [
            DomainEntry(
                info.domain,
                self._name(info),
                paused=bool(info.flags & lib.XEN_STATE_PAUSED),
                shut_down=bool(info.flags & lib.XEN_STATE_SHUTDOWN),
            )
            for info in each_domain(self._libs, temporary.kind_of(handle))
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

    def resume_device_model(self, domid: int) -> None:
        """Continue the QEMU of a fully restored domain, if it has one, as `xl unpause` does. With `dm_restrict`, libxl
        starts it stopped. Idempotent.
        """
        qmp = ffi.new("struct xen_qmp *", {"fd": -1})
        rc = lib.xen_emulator_release(self._libs, domid, xen.EMULATORS, qmp, int(QMP_TIMEOUT * 1e9))
        if qmp.fd >= 0:
            os.close(qmp.fd)
        check(rc, f"Cannot resume the device model of domain {domid} (see /var/log/xen/qemu-dm-*.log)")

    def has_run(self, domid: int) -> bool:
        """Return whether a vCPU has ever been scheduled. A destroyed domain can be queried while it is mapped."""
        return bool(self._state(domid).cpu_time)

    def _state(self, domid: int) -> Any:
        info = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, domid, info), f"Cannot query domain {domid}")
        return info

    def nr_pfns(self, domid: int) -> int:
        """Return the size of the domain's address space, in pages."""
        end = ffi.new("uint64_t *")
        check(lib.xen_nr_pfns(self._libs, domid, end), f"Cannot query domain {domid}")
        return int(end[0])

    def populate(self, domid: int, pfns: range) -> None:
        """Allocate memory for these empty pfns of one 2 MiB extent, as a superpage if possible, and raise the domain's
        memory limit for them. Their content is unknown. After an error, some may be allocated.
        """
        self._limit(domid, (self._state(domid).tot_pages + len(pfns)) * PAGE_KIB + SLACK)
        if len(pfns) == EXTENT_PAGES and lib.xen_populate_superpage(self._libs, domid, pfns.start) == 0:
            return
        rc = lib.xen_populate_missing(self._libs, domid, ffi.new("uint64_t[]", list(pfns)), len(pfns))
        if rc == -errno.ENOMEM and not self._state(domid).flags & lib.XEN_STATE_DYING:
            raise HypervisorError(
                f"Xen has no free memory for domain {domid}. Check `xl info free_memory` on the secondary, and stop or "
                "shrink another domain there."
            )
        check(rc, f"Cannot allocate memory for domain {domid}")

    def map_pages(self, domid: int, pfns: range, address: int) -> None:
        """Map `pfns` (within one 2 MiB extent) writable at `address`. Any mapping there is lost, even on error."""
        check(
            lib.xen_map_frames(self._libs, domid, address, pfns.start, len(pfns)),
            f"Cannot map the memory of domain {domid}",
        )

    def map_present(self, domid: int, pfns: range) -> tuple[int, bytes] | None:
        """Map those of `pfns` that have memory, read-only; all lie in one 2 MiB extent. Returns the address, and a byte
        for each pfn: 1 if it may be read, otherwise 0. None: no pfn has memory, and nothing is mapped.
        """
        address, present = ffi.new("uintptr_t *"), ffi.new("uint8_t[]", len(pfns))
        check(
            lib.xen_map_present(self._libs, domid, pfns.start, len(pfns), address, present),
            f"Cannot map the memory of domain {domid}",
        )
        return (int(address[0]), bytes(ffi.buffer(present))) if address[0] else None

    def free_pages(self, domid: int, pfns: Bitmap) -> None:
        """Free the domain's memory at `pfns` (XENMEM_decrease_reservation). Pfns without memory are skipped."""
        for batch in pfns.batches(lib.XEN_BATCH):
            check(lib.xen_free_present(self._libs, domid, batch, len(batch)), f"Cannot free memory of domain {domid}")

    def interfaces(self, domid: int) -> dict[str, str]:
        """Map each dom0 interface of the domain to the guest's MAC address."""
        return interfaces_of(self._store, domid)

    def set_memory(self, domid: int, pages: int | None = None) -> None:
        """Set the balloon target and the memory limit of a restored domain for a size of `pages`; None: its present
        size. The guest may have ballooned since its configuration was read, and would otherwise return to the old size.
        """
        size = (self._state(domid).tot_pages if pages is None else pages) * PAGE_KIB
        target, video, most = (self._kib(domid, key) for key in ("target", "videoram", "static-max"))
        if target and (wanted := balloon_target(size, target, video, most)) != target:
            self._store.write(f"/local/domain/{domid}/memory/target", str(wanted))
            log.info("Domain %d stays ballooned at %d MiB instead of %d MiB.", domid, wanted // 1024, target // 1024)
            target = wanted
        self._limit(domid, max(size, target + video + SLACK))

    def _kib(self, domid: int, key: str) -> int:
        text = self._store.read(f"/local/domain/{domid}/memory/{key}") or ""
        return int(text) if text.isdecimal() else 0

    def _limit(self, domid: int, kib: int) -> None:
        check(lib.xen_limit_memory(self._libs, domid, kib), f"Cannot set the memory limit of domain {domid}")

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
        """If the domain is a secondary VM, disconnect its disk overlay, which fails its pending requests. Its backends
        could not close while they wait for a dead NBD server.
        """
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
