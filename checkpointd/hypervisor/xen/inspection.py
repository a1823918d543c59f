"""Inspects this Xen host and its domains for the preflight checks, without lasting side effects.

This module calls Xen's libraries directly, because `checkpointd check` must work when the compiled extension does not
load. It uses only declarations that are identical in 4.17 and 4.20 (xenctrl.h, xenguest.h, public/sysctl.h), and opens
the libraries of the running release. ctypes suffices for a few slow calls; cffi would parse C at each start, or need
another compiled module.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, PAGE_TABLE_ENTRY
from checkpointd.hypervisor.capacity import MAPPED_WITH_MEMORY, mappable, pvh_mapping_cost
from checkpointd.hypervisor.xen.core import migration_detect, versions
from checkpointd.util.cpu_policy import LIMITS, WORDS, CpuPolicy
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import text_or_empty
from checkpointd.util.problem import Problem

PRIVCMD: Final = Path("/dev/xen/privcmd")
_GUEST_TYPE: Final = Path("/sys/hypervisor/guest_type")

_HVM_MAX: Final = 3  # XEN_SYSCTL_cpu_policy_hvm_max: Xen compares a guest's policy with this one at a restore
_HVM_DEFAULT: Final = 5  # XEN_SYSCTL_cpu_policy_hvm_default: a new domain starts with this one
_LOG_OFF, _LOG_ENABLE = 0, 2  # XEN_DOMCTL_SHADOW_OP_OFF, _ENABLE_LOGDIRTY
_ARCH_CAPS: Final = 0x10A  # MSR_ARCH_CAPABILITIES
_NO_SUBLEAF: Final = 0xFFFFFFFF  # XEN_CPUID_NO_SUBLEAF: marks a leaf that has no subleaves


class _Physinfo(ctypes.Structure):
    """Xen's xc_physinfo_t, padded for fields of later releases."""

    _fields_ = (
        ("counts", ctypes.c_uint32 * 7),
        ("capabilities", ctypes.c_uint32),
        ("arch_capabilities", ctypes.c_uint32),
        ("pad", ctypes.c_uint32),
        ("total_pages", ctypes.c_uint64),
        ("free_pages", ctypes.c_uint64),
        ("scrub_pages", ctypes.c_uint64),
        ("outstanding_pages", ctypes.c_uint64),
        ("max_mfn", ctypes.c_uint64),
        ("hw_cap", ctypes.c_uint32 * 8),
        ("reserved", ctypes.c_uint8 * 256),
    )


class _Leaf(ctypes.Structure):
    """Xen's xen_cpuid_leaf_t."""

    _fields_ = tuple((name, ctypes.c_uint32) for name in ("leaf", "subleaf", "a", "b", "c", "d"))


class _Msr(ctypes.Structure):
    """Xen's xen_msr_entry_t."""

    _fields_ = (("index", ctypes.c_uint32), ("flags", ctypes.c_uint32), ("value", ctypes.c_uint64))


_HANDLE: Final = ctypes.c_void_p
_U32: Final = ctypes.c_uint32
_U32_AT: Final = ctypes.POINTER(ctypes.c_uint32)
_U64_AT: Final = ctypes.POINTER(ctypes.c_uint64)
_CTRL: Final[dict[str, tuple[Any, ...]]] = {  # name: result, arguments
    "xc_interface_open": (_HANDLE, _HANDLE, _HANDLE, ctypes.c_uint),
    "xc_interface_close": (ctypes.c_int, _HANDLE),
    "xc_physinfo": (ctypes.c_int, _HANDLE, ctypes.POINTER(_Physinfo)),
    "xc_domain_get_pod_target": (ctypes.c_int, _HANDLE, _U32, _U64_AT, _U64_AT, _U64_AT),
    "xc_shadow_control": (ctypes.c_int, _HANDLE, _U32, ctypes.c_uint, _U32_AT, ctypes.c_uint),
}
_GUEST: Final[dict[str, tuple[Any, ...]]] = {
    "xc_cpu_policy_init": (_HANDLE,),
    "xc_cpu_policy_destroy": (None, _HANDLE),
    "xc_cpu_policy_get_domain": (ctypes.c_int, _HANDLE, _U32, _HANDLE),
    "xc_cpu_policy_get_system": (ctypes.c_int, _HANDLE, ctypes.c_uint, _HANDLE),
    "xc_cpu_policy_get_size": (ctypes.c_int, _HANDLE, _U32_AT, _U32_AT),
    "xc_cpu_policy_serialise": (
        *(ctypes.c_int, _HANDLE, _HANDLE),
        *(ctypes.POINTER(_Leaf), _U32_AT, ctypes.POINTER(_Msr), _U32_AT),
    ),
}


@dataclass(frozen=True, slots=True)
class XenHostFacts:
    """What this Xen host offers to guests: free memory and processor features."""

    guest_memory_free: int  # bytes
    xen: str  # version of the running Xen
    cpu: CpuPolicy  # the maximum CPU policy for guests
    mapping_cost: int  # see Capacity


@dataclass(frozen=True, slots=True)
class XenDomainFacts:
    """Facts about one domain that DomainInfo does not have."""

    pod_pages: int  # outstanding populate-on-demand entries
    dirty_log_problem: Problem | None  # None: the log can be enabled, or an engine is attached
    cpu: CpuPolicy
    host_cpu: CpuPolicy = field(default_factory=CpuPolicy)  # as in XenHostFacts


class _Xen:
    """libxenctrl and libxenguest of the running release, with an interface to the hypervisor."""

    def __init__(self) -> None:
        version = versions.running()
        try:
            self.ctrl = _load(f"libxenctrl.so.{version}", _CTRL)
            self.guest = _load(f"libxenguest.so.{version}", _GUEST)
        except (OSError, AttributeError) as error:
            raise HypervisorError(
                f"Cannot load the libraries of the running Xen {version}: {error}. Install them (Debian: "
                f"libxenmisc{version}), or boot the installed Xen release."
            ) from None
        self.handle = self.ctrl.xc_interface_open(None, None, 0)
        if not self.handle:
            raise HypervisorError(f"Cannot open the hypercall interface: {_reason()}. Run as root in dom0.")


def _load(name: str, functions: dict[str, tuple[Any, ...]]) -> ctypes.CDLL:
    library = ctypes.CDLL(name, use_errno=True)
    for function, (result, *arguments) in functions.items():
        declared = getattr(library, function)
        declared.restype, declared.argtypes = result, arguments
    return library


def _reason() -> str:
    return os.strerror(ctypes.get_errno())


@contextmanager
def _opened() -> Iterator[_Xen]:
    xen = _Xen()
    try:
        yield xen
    finally:
        xen.ctrl.xc_interface_close(xen.handle)


def inspect_host() -> XenHostFacts:
    """Inspect this host. Raises HypervisorError."""
    with _opened() as xen:
        return XenHostFacts(_free_memory(xen), str(versions.running()), _host_policy(xen), mapping_cost())


def free_memory() -> int:
    """Return the bytes that Xen has not assigned to any domain. Raises HypervisorError."""
    with _opened() as xen:
        return _free_memory(xen)


def _free_memory(xen: _Xen) -> int:
    info = _Physinfo()
    if xen.ctrl.xc_physinfo(xen.handle, ctypes.byref(info)) < 0:
        raise HypervisorError(
            f"Cannot query Xen for the host's physical memory: {_reason()}. Check that `xl info` works, and run as "
            "root in dom0."
        )
    return int(max(0, info.free_pages - info.outstanding_pages)) * PAGE_SIZE


def mapping_limit(nr_pfns: int, wanted: int | None) -> int:
    """Return how many bytes of a guest with `nr_pfns` pages an engine may keep mapped. `wanted`: the requested bytes;
    None: the entire guest in a PV dom0, otherwise MAPPED_WITH_MEMORY. The result is at most what one process can map.
    """
    if wanted is None:
        wanted = max(nr_pfns, EXTENT_PAGES) * PAGE_SIZE if is_pv_dom0() else MAPPED_WITH_MEMORY
    return min(wanted, mappable())


def mapping_cost() -> int:
    """Return the bytes of dom0's memory that each mapped page of a guest takes."""
    return PAGE_TABLE_ENTRY if is_pv_dom0() else pvh_mapping_cost(Path(f"/boot/config-{os.uname().release}"))


def is_pv_dom0() -> bool:
    return text_or_empty(_GUEST_TYPE) == "PV"  # False is the safe default: it only raises the memory estimate


def inspect_domain(domid: int, *, engine_attached: bool) -> XenDomainFacts:
    """Inspect a domain. Also probes its dirty log, unless an engine is attached. Raises HypervisorError."""
    with _opened() as xen:
        total, cached, entries = (ctypes.c_uint64() for _ in range(3))
        status = xen.ctrl.xc_domain_get_pod_target(
            xen.handle, domid, ctypes.byref(total), ctypes.byref(cached), ctypes.byref(entries)
        )
        return XenDomainFacts(
            entries.value if status >= 0 else 0,  # a PV guest has none: EINVAL
            None if engine_attached else _probe_dirty_log(xen, domid),
            _policy(xen, xen.guest.xc_cpu_policy_get_domain, domid),
            _host_policy(xen),
        )


def _probe_dirty_log(xen: _Xen, domid: int) -> Problem | None:
    """Enable and disable the dirty log, to check that it is available.

    If the log is in use, ENABLE fails without effect. An engine that starts during the probe gets an error and loses
    nothing. A save or migration gets no error: on EINVAL, libxenguest disables the log and enables its own
    (xg_sr_save.c, enable_logdirty()), which must stay enabled. So check for a save both before ENABLE and before OFF. A
    small race remains between the second check and OFF.
    """
    if saver := migration_detect.helper_of(domid):
        return _in_use_by(saver)
    if xen.ctrl.xc_shadow_control(xen.handle, domid, _LOG_ENABLE, None, 0) >= 0:
        if saver := migration_detect.helper_of(domid):
            return _in_use_by(saver)
        if xen.ctrl.xc_shadow_control(xen.handle, domid, _LOG_OFF, None, 0) < 0:
            raise HypervisorError(
                f"Cannot disable the dirty log of domain {domid} after probing it: {_reason()}. "
                f"Run `checkpointd recover --domid {domid} --force`."
            )
        return None
    match ctypes.get_errno():
        case errno.EOPNOTSUPP:
            return Problem(
                "dirty-log-unsupported",
                "This Xen has no dirty log for this guest type. PV guests need a Xen built with shadow paging.",
                "Use a PVH or HVM guest.",
            )
        case errno.EINVAL:
            return Problem(
                "dirty-log-in-use",
                "The dirty log is in use: a save or migration of this guest is running, or was interrupted.",
                f"If none is running, run `checkpointd recover --domid {domid} --force`.",
            )
        case number:
            message = f"Cannot enable the dirty log: {os.strerror(number)}."
            return Problem("dirty-log-failed", message, "See `xl dmesg` for the cause.")


def _in_use_by(pid: int) -> Problem:
    message = f"The dirty log is in use by a save or migration of this guest (process {pid})."
    return Problem("dirty-log-in-use", message, "Try again afterwards.")


def _host_policy(xen: _Xen) -> CpuPolicy:
    most, default = (_policy(xen, xen.guest.xc_cpu_policy_get_system, index) for index in (_HVM_MAX, _HVM_DEFAULT))
    return replace(most, native=default.leaves)


def _policy(xen: _Xen, get: Callable[..., int], whose: int) -> CpuPolicy:
    """Return the CPU policy that the libxenguest function `get` reports for `whose`: a domid, or the index of a system
    policy. Empty if there is none; for example, a Xen built without HVM has no HVM policy.
    """
    policy = xen.guest.xc_cpu_policy_init()
    if not policy:
        return CpuPolicy()
    try:
        nr_leaves, nr_msrs = _U32(), _U32()
        counts = ctypes.byref(nr_leaves), ctypes.byref(nr_msrs)
        if xen.guest.xc_cpu_policy_get_size(xen.handle, *counts) < 0:
            return CpuPolicy()
        leaves, msrs = (_Leaf * nr_leaves.value)(), (_Msr * nr_msrs.value)()
        if (
            get(xen.handle, whose, policy) < 0
            or xen.guest.xc_cpu_policy_serialise(xen.handle, policy, leaves, counts[0], msrs, counts[1]) < 0
        ):
            return CpuPolicy()
        return cpu_policy(
            {
                (leaf.leaf, 0 if leaf.subleaf == _NO_SUBLEAF else leaf.subleaf): {
                    register: getattr(leaf, register) for register in "abcd"
                }
                for leaf in leaves[: nr_leaves.value]
            },
            next((msr.value for msr in msrs[: nr_msrs.value] if msr.index == _ARCH_CAPS), 0),
        )
    finally:
        xen.guest.xc_cpu_policy_destroy(policy)


def cpu_policy(leaves: Mapping[tuple[int, int], Mapping[str, int]], arch_caps: int) -> CpuPolicy:
    """Build a CpuPolicy from CPUID and MSR values. `leaves`: the registers "a" to "d" by (leaf, subleaf). `arch_caps`:
    the value of MSR_ARCH_CAPABILITIES.
    """

    def word(leaf: int, subleaf: int, register: str) -> int:
        return leaves.get((leaf, subleaf), {}).get(register, 0)

    features, limits = (tuple(word(*place) for place in places) for places in (WORDS, LIMITS))
    vendor, model, bits = word(0, 0, "b"), word(1, 0, "a"), word(0x80000008, 0, "a") & 0xFF
    return CpuPolicy(features, limits, vendor=vendor, arch_caps=arch_caps, model=model, address_bits=bits)
