"""The self-test: runs the engine's C code against a scratch domain with known behaviour (scratch/hypercall_guest.py).

It shows that this Xen and its libraries behave as the C code requires. It does not cover device models, backends, the
extended processor state, or a restore by xl.
"""

from __future__ import annotations

import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any, Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.core.context import CPU_RECORD, CheckpointContext, cpu_policy, entries
from checkpointd.hypervisor.xen.core.lib import EMULATORS, Xenstore, check, ffi, lib
from checkpointd.hypervisor.xen.core.versions import XenVersion
from checkpointd.hypervisor.xen.domain import STATIC_RECORDS_MAX
from checkpointd.hypervisor.xen.scratch import hypercall_guest
from checkpointd.hypervisor.xen.scratch.domain import MEMORY, ScratchDomain
from checkpointd.hypervisor.xen.scratch.hypercall_guest import COUNTER, UNUSED, Program
from checkpointd.hypervisor.xen.toolstack.lifecycle import runs_as_unit
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.stream.records import TYPE_SHIFT, PageType

VCPUS: Final = 2  # the second stays offline, so that the two counts of the domain information differ
ROUNDS: Final = 2  # the second shows that the first has rearmed the dirty log and the suspend
_PAGES: Final = (MEMORY << 20) // PAGE_SIZE
_HOLE: Final = 2 * _PAGES  # a pfn between the domain's memory and libxl's special pages below 4 GiB
_MAX_PFNS: Final = (8 << 30) // PAGE_SIZE  # the domain has no page above 4 GiB
_CONTEXT_MAX: Final = 1 << 16  # bytes; a vCPU needs 2 KiB, and up to 11 KiB for its extended state
_EBP: Final = struct.Struct("<544xI")  # in struct hvm_hw_cpu
_CANCELLED: Final = 1  # the result of a suspend hypercall after which the guest keeps its devices


def run(libs: Any, version: XenVersion) -> None:
    """Create a scratch domain, test Xen on it, and destroy it. Takes about a second, during which the domain uses one
    CPU. Raises HypervisorError with the first failure.
    """
    with ExitStack() as stack:
        scratch = ScratchDomain(libs, hypercall_guest.kernel(), {"type": "pvh", "vcpus": VCPUS}, unit=runs_as_unit())
        stack.callback(scratch.close, wait=True)
        test = _SelfTest(libs, scratch.wait(), stack)
        test.cpu_policy(version)
        test.start(version)
        test.domain_info()
        test.page_types()
        for _ in range(ROUNDS):
            test.dirty_log()
            test.checkpoint()
        test.ballooning()


def _require(condition: object, failure: str) -> None:
    if not condition:
        raise HypervisorError(failure)


class _SelfTest:
    """Tests this host's Xen on a scratch domain. The public methods are the steps, and run in their order."""

    def __init__(self, libs: Any, domid: int, stack: ExitStack) -> None:
        """Attach to the paused scratch domain as an engine does. Closing `stack` detaches from it."""
        self._libs, self._domid = libs, domid
        self._store = stack.enter_context(closing(Xenstore(libs)))
        self._program = stack.enter_context(closing(Program(libs, domid)))
        out = ffi.new("struct xen_domain **")
        check(lib.xen_domain_new(libs, domid, _MAX_PFNS, EMULATORS, out), "Cannot attach to the scratch domain")
        self._domain = out[0]
        stack.callback(lib.xen_domain_free, self._domain)
        check(lib.xen_p2m_init(self._domain, False, ffi.new("uint16_t *")), "Cannot create an ioreq server")
        stack.callback(lib.xen_p2m_destroy, self._domain)
        check(lib.xen_p2m_watch(self._domain), "Cannot enable the ioreq server")
        self._nr_pfns = int(lib.xen_domain_nr_pfns(self._domain))
        self._p2m_changed()  # the first call reports every page
        check(lib.xen_map(self._domain, COUNTER, 1, page := ffi.new("void **")), "Cannot map a page")
        stack.callback(lib.xen_unmap, self._domain, page[0], 1)
        self._counter = ffi.cast("uint32_t *", page[0])

    def cpu_policy(self, version: XenVersion) -> None:
        """Check that Xen accepts the CPU policy that it has reported. The domain must not have run yet."""
        buffer = ffi.new("uint8_t[]", STATIC_RECORDS_MAX)
        size = lib.xen_static_records(self._domain, version.major, version.minor, buffer, len(buffer))
        cpuid, msrs = cpu_policy(bytes(ffi.buffer(buffer, check(size, "Cannot read the CPU policy"))))
        _require(cpuid, "The CPU policy has no CPUID leaves.")
        policy = ffi.from_buffer(cpuid), len(cpuid), ffi.from_buffer(msrs), len(msrs)
        check(lib.xen_set_cpu_policy(self._libs, self._domid, *policy), "Cannot set the CPU policy")

    def start(self, version: XenVersion) -> None:
        _require(self._info().flags & lib.XEN_STATE_PAUSED, "A paused domain is not reported as paused.")
        check(lib.xen_unpause(self._libs, self._domid), "Cannot unpause the scratch domain")
        _require(self._program.xen_version() == (version.major, version.minor), "A hypercall has a wrong result.")
        check(lib.xen_log_start(self._domain), "Cannot enable the dirty log")

    def domain_info(self) -> None:
        info = self._info()
        state = lib.XEN_STATE_DYING | lib.XEN_STATE_HVM | lib.XEN_STATE_SHUTDOWN | lib.XEN_STATE_PAUSED
        _require(
            info.flags & state == lib.XEN_STATE_HVM
            and (info.nr_online_vcpus, info.max_vcpu_id) == (1, VCPUS - 1)
            and _PAGES // 2 < info.tot_pages <= info.max_pages < 2 * _PAGES
            and info.cpu_time
            and info.emulated
            and not lib.xen_has_emulator(info),
            "The domain information does not describe the scratch domain.",
        )

    def page_types(self) -> None:
        _require(self._type(UNUSED) == PageType.NOTAB, "A page with memory is not reported as such.")
        _require(self._type(_HOLE) == PageType.XTAB, "A page without memory is not reported as such.")

    def dirty_log(self) -> None:
        """Test that a guest's write appears in the dirty log and through a mapping of its page, and that cleaned and
        unwritten pages are not in the log.
        """
        self._harvest(lib.CK_HARVEST_CLEAN)
        _require(COUNTER not in self._harvest(lib.CK_HARVEST_PEEK), "Cleaning the dirty log leaves a page dirty.")
        self._program.xen_version()
        dirty = self._harvest(lib.CK_HARVEST_PEEK)
        _require(COUNTER in dirty, "The dirty log misses a write of the guest.")
        _require(UNUSED not in dirty, "The dirty log has a page that was not written.")
        _require(self._counter[0] == self._program.calls, "A mapping does not show a write of the guest.")

    def checkpoint(self) -> None:
        """Test a checkpoint: suspend the domain, read its dirty log and context, change a register, and resume."""
        self._suspend()
        _require(COUNTER in self._harvest(lib.CK_HARVEST_FINAL), "The final dirty log misses a write of the guest.")
        kept = self._harvest(lib.CK_HARVEST_FINAL | lib.CK_HARVEST_CLEAN)
        _require(COUNTER in kept, "Reading the dirty log also cleans it.")
        buffer = ffi.new("uint8_t[]", _CONTEXT_MAX)
        size = check(lib.xen_context(self._domain, buffer, len(buffer)), "Cannot read the HVM context")
        context = CheckpointContext.parse(bytes(ffi.buffer(buffer, size))).hvm
        cpu = next((body for kind, _, body in entries(context) if kind == CPU_RECORD), b"")
        ebp = self._program.ebp
        _require(len(cpu) >= _EBP.size and _EBP.unpack_from(cpu) == (ebp,), "The HVM context has wrong registers.")
        changed = bytearray(context)
        ebp = (ebp + 0x01020304) & 0xFFFFFFFF
        struct.pack_into("<I", changed, context.index(cpu) + _EBP.size - 4, ebp)
        rc = lib.xen_set_context(self._libs, self._domid, ffi.from_buffer("uint8_t[]", changed), len(changed))
        check(rc, "Cannot load the HVM context")
        check(lib.xen_resume_own(self._domain), "Cannot resume the scratch domain")
        _require(self._program.result() == _CANCELLED, "After a resume, the suspend is not reported as cancelled.")
        _require(self._program.ebp == ebp, "The guest does not continue with the HVM context that was loaded.")

    def ballooning(self) -> None:
        """Check that Xen notifies the ioreq server when the guest releases a page, and that the page is then gone."""
        _require(not self._p2m_changed(), "The memory map is reported as changed, although it is not.")
        requests = lib.xen_p2m_requests(self._domain)
        _require(self._program.release(UNUSED), "The guest cannot release a page.")
        _require(lib.xen_p2m_requests(self._domain) > requests, "Xen does not report a page that the guest releases.")
        _require(self._p2m_changed() and self._type(UNUSED) == PageType.XTAB, "A released page still has memory.")

    def _suspend(self) -> None:
        """Suspend the scratch domain. Its program has no xenstore driver, so this thread acknowledges the request."""
        node = f"/local/domain/{self._domid}/control/shutdown"
        with ThreadPoolExecutor(1) as pool:
            suspend = pool.submit(lib.xen_suspend, self._domain, int(hypercall_guest.TIMEOUT * 1e9))
            hypercall_guest.wait_until(lambda: suspend.done() or self._store.read(node), "No suspend was requested")
            self._store.write(node, "")
            self._program.start_suspend()
            check(suspend.result(), "Cannot suspend the scratch domain")

    def _info(self) -> Any:
        info = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, self._domid, info), "Cannot query the scratch domain")
        return info

    def _type(self, pfn: int) -> int:
        words = ffi.new("uint64_t[]", [pfn])
        check(lib.xen_types_now(self._domain, words, 1), "Cannot query the type of a page")
        return int(words[0]) >> TYPE_SHIFT

    def _harvest(self, flags: int) -> Bitmap:
        dirty = Bitmap(self._nr_pfns)
        rc = lib.xen_harvest(self._domain, ffi.cast("struct ck_bitmap *", dirty.address), flags)
        check(rc, "Cannot read the dirty log")
        return dirty

    def _p2m_changed(self) -> bool:
        changed = Bitmap(self._nr_pfns)
        rc = lib.xen_p2m_changes(self._domain, ffi.cast("struct ck_bitmap *", changed.address))
        return check(rc, "Cannot query the changes of the memory map") > 0
