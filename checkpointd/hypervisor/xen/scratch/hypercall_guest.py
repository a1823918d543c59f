"""The guest of the self-test: a program that makes each hypercall that dom0 writes into a *mailbox* page.

It runs in 32-bit mode without paging, as PVH starts it (Xen, docs/misc/pvh.pandoc). After each hypercall it increments
a counter in another page.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable
from typing import Any, Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.util.errors import HypervisorError

TIMEOUT: Final = 30.0  # s for each wait; it takes microseconds once the vCPU is scheduled
POLL: Final = 0.001  # s; the program has no event channel

# Pfns above the kernel and what libxl places after it. None is a canary of the dirty log (csrc/dirty_log.c).
_HYPERCALL_PAGE, _MAILBOX, COUNTER, UNUSED = 0x401, 0x402, 0x403, 0x404
# The mailbox, by index of its 32-bit words. The stack is at the end of the same page.
_CALL, _EBX, _ECX, _RESULT, _EBP, _DATA = range(6)
_STUB_SIZE: Final = 32  # bytes for each hypercall in the hypercall page

_CODE: Final = bytes.fromhex(
    "b8 02000040"  # mov eax, 0x40000002
    "0f a2"  # cpuid; ebx: the MSR that fills a hypercall page
    "89 d9"  # mov ecx, ebx
    "b8 00104000"  # mov eax, _HYPERCALL_PAGE
    "31 d2"  # xor edx, edx
    "0f 30"  # wrmsr
    "bc 00304000"  # mov esp, the end of _MAILBOX
    "be 00204000"  # mov esi, _MAILBOX
    "f3 90"  # idle: pause
    "8b 06"  # mov eax, [esi + _CALL]
    "85 c0"  # test eax, eax
    "74 f8"  # jz idle
    "8b 5e 04"  # mov ebx, [esi + _EBX]
    "8b 4e 08"  # mov ecx, [esi + _ECX]
    "ff d0"  # call eax
    "89 46 0c"  # mov [esi + _RESULT], eax
    "89 6e 10"  # mov [esi + _EBP], ebp
    "ff 05 00304000"  # inc dword [COUNTER]
    "83 26 00"  # and dword [esi + _CALL], 0
    "eb df"  # jmp idle
)

# Hypercalls and their commands: public/xen.h, memory.h, version.h and sched.h.
_MEMORY_OP, _DECREASE_RESERVATION = 12, 1
_XEN_VERSION, _VERSION = 17, 0
_SCHED_OP, _SHUTDOWN = 29, 2
_RESERVATION: Final = struct.Struct("<IIIIH2x")  # xen_memory_reservation_t of a 32-bit guest
_DOMID_SELF: Final = 0x7FF0


def kernel() -> bytes:
    """Return the self-test's guest program as an ELF file, from which xl can build a PVH domain."""
    return stub_kernel(_CODE)


def wait_until(condition: Callable[[], object], failure: str) -> None:
    """Poll `condition`. Raises HypervisorError after TIMEOUT seconds, with a message that starts with `failure`."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise HypervisorError(f"{failure} within {TIMEOUT:g} s.")
        time.sleep(POLL)


class Program:
    """Has the self-test's guest make hypercalls, through its mailbox page. The methods raise HypervisorError."""

    def __init__(self, libs: Any, domid: int) -> None:
        """Map the page that passes hypercalls to the self-test's guest `domid`, and zero its hypercall counter."""
        self.calls = 0  # the value that the counter must have
        self._libs = libs
        page = ffi.new("void **")
        check(lib.xen_map_page(libs, domid, COUNTER, page), "Cannot map a page writable")
        ffi.cast("uint32_t *", page[0])[0] = 0
        lib.xen_unmap_page(libs, page[0])
        check(lib.xen_map_page(libs, domid, _MAILBOX, page), "Cannot map a page writable")
        self._mailbox = ffi.cast("uint32_t *", page[0])
        self._mailbox[_CALL] = 0

    def xen_version(self) -> tuple[int, int]:
        """Return Xen's major and minor version, as the self-test's guest gets them from a hypercall."""
        self._start(_XEN_VERSION, _VERSION, b"")
        return divmod(self.result(), 1 << 16)

    def release(self, pfn: int) -> bool:
        """Make the self-test's guest free page `pfn`, as a balloon driver does. Returns whether that succeeded."""
        pfns = _address(_DATA) + _RESERVATION.size
        request = _RESERVATION.pack(pfns, 1, 0, 0, _DOMID_SELF) + pfn.to_bytes(4, "little")
        self._start(_MEMORY_OP, _DECREASE_RESERVATION, request)
        return self.result() == 1

    def start_suspend(self) -> None:
        """Make the self-test's guest suspend its domain, without waiting. Call result() after the resume."""
        self._start(_SCHED_OP, _SHUTDOWN, lib.XEN_SHUTDOWN_SUSPEND.to_bytes(4, "little"))

    def result(self) -> int:
        """Wait until the self-test's guest has completed the last requested hypercall, and return its result."""
        wait_until(lambda: not self._mailbox[_CALL], "The scratch domain has not completed a hypercall")
        self.calls += 1
        return int(self._mailbox[_RESULT])

    @property
    def ebp(self) -> int:
        """The EBP register of the self-test's guest after its last hypercall. Only a loaded context changes it."""
        return int(self._mailbox[_EBP])

    def close(self) -> None:
        lib.xen_unmap_page(self._libs, self._mailbox)

    def _start(self, hypercall: int, command: int, argument: bytes) -> None:
        ffi.memmove(self._mailbox + _DATA, argument, len(argument))
        self._mailbox[_EBX], self._mailbox[_ECX] = command, _address(_DATA)
        self._mailbox[_CALL] = _HYPERCALL_PAGE * PAGE_SIZE + hypercall * _STUB_SIZE  # last: it starts the call


def _address(index: int) -> int:
    """Return the guest address of the 32-bit word `index` in the page through which dom0 requests hypercalls."""
    return _MAILBOX * PAGE_SIZE + 4 * index
