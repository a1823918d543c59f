"""Loads all of a checkpoint except its memory into a paused shell."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.core.context import CheckpointContext, cpu_policy, with_msrs_cleared
from checkpointd.hypervisor.xen.core.corrections import with_timers_armed
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, ffi, hvm_context, hvm_param, lib
from checkpointd.hypervisor.xen.toolstack.adjust_config import SLACK

# HVM parameters, public/hvm/params.h.
STORE_PFN, VM86_TSS, CONSOLE_PFN, VM_GENERATION_ID_ADDR, X87_FIP_WIDTH = 1, 15, 17, 34, 36
# The parameters that a PVH guest may set. A checkpoint omits those that are 0, so a domain that has run must be cleared
# first. VM86_TSS clears VM86_TSS_SIZED, for which Xen rejects 0.
_GUEST_PARAMS = {VM86_TSS: 0, VM_GENERATION_ID_ADDR: 0, X87_FIP_WIDTH: 0}
PAGE_KIB = PAGE_SIZE // 1024
MIB = 1024  # KiB


class ContextLoader:
    """Loads a checkpoint's CPU policy, clock and registers into one paused shell. Methods raise HypervisorError."""

    def __init__(self, libs: Any, domid: int) -> None:
        """Read the pfns of the shell's xenstore and console rings. `libs`: Xen's C libraries, from open_libs()."""
        self._libs = libs
        self._domid = domid
        # The pfns that xenstored and xenconsoled have mapped, by HVM parameter. They must not be freed or written.
        self.rings = {param: hvm_param(libs, domid, param) for param in (STORE_PFN, CONSOLE_PFN)}

    def set_cpu_policy(self, static_records: bytes) -> None:
        """Give the shell the guest's CPU policy. Xen refuses this after the first unpause."""
        cpuid, msrs = map(ffi.from_buffer, cpu_policy(static_records))
        self._check(
            lib.xen_set_cpu_policy(self._libs, self._domid, cpuid, len(cpuid), msrs, len(msrs)), "set the CPU policy"
        )

    def reset_vcpus(self) -> None:
        """Take all of the shell's vCPUs offline until load(). This also clears Xen's blocked flag of idle vCPUs, which
        load() alone would leave set.
        """
        for vcpu in range(_state(self._libs, self._domid).max_vcpu_id + 1):
            self._check(lib.xen_reset_vcpu(self._libs, self._domid, vcpu), f"reset vCPU {vcpu}")

    def has_rings_of(self, context: CheckpointContext) -> bool:
        """Return whether the checkpoint has its xenstore and console rings at the same pfns as the shell."""
        return all(context.params.get(param) == pfn for param, pfn in self.rings.items())

    def load(self, context: CheckpointContext) -> None:
        """Load a checkpoint's clock and registers into the shell. vCPUs that are offline in `context` stay offline."""
        libs, domid, tsc = self._libs, self._domid, context.tsc
        self._check(lib.xen_set_tsc(libs, domid, tsc.mode, tsc.khz, tsc.nsec, tsc.incarnation), "set the TSC")
        for param, value in (_GUEST_PARAMS | context.params).items():
            self._check(lib.xen_set_param(libs, domid, param, value), f"set HVM parameter {param}")
        hvm = with_msrs_cleared(with_timers_armed(context.hvm), hvm_context(libs, domid))
        self._check(lib.xen_set_context(libs, domid, ffi.from_buffer("uint8_t[]", hvm), len(hvm)), "load the registers")

    def follow_balloon(self, store: Xenstore) -> None:
        """Set the shell's balloon target to its present size, so that the guest does not resize itself when it resumes.
        A target that differs from that size by at most SLACK KiB is kept.
        """
        size = _state(self._libs, self._domid).tot_pages * PAGE_KIB
        if abs(_target(store, self._domid) - size) > SLACK:
            store.write(f"/local/domain/{self._domid}/memory/target", str(round(size / MIB) * MIB))

    def _check(self, rc: int, action: str) -> int:
        return check(rc, f"Cannot {action} of domain {self._domid}")


def end_loading(libs: Any, domid: int) -> None:
    """Set a shell's memory limit to libxl's usual value, and disable its dirty log. Call this before the shell is
    promoted; a later process may do so too. Idempotent. Raises HypervisorError.
    """
    with closing(Xenstore(libs)) as store:
        size = max(_target(store, domid), _state(libs, domid).tot_pages * PAGE_KIB)
    check(lib.xen_limit_memory(libs, domid, size + SLACK), f"Cannot set the memory limit of domain {domid}")
    check(lib.xen_log_off(libs, domid), f"Cannot disable the dirty log of domain {domid}")


def _state(libs: Any, domid: int) -> Any:
    info = ffi.new("struct xen_dominfo *")
    check(lib.xen_domain_state(libs, domid, info), f"Cannot query domain {domid}")
    return info


def _target(store: Xenstore, domid: int) -> int:
    """Return the domain's balloon target in KiB; 0 if it has none."""
    text = store.read(f"/local/domain/{domid}/memory/target") or ""
    return int(text) if text.isdecimal() else 0
