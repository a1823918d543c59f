"""In dom0: a guest has its registers after an epoch, also those that libxc's own resume empties (csrc/resume.c)."""

from __future__ import annotations

import ctypes
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen import versions
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.lib import Xenstore, check, ffi, open_libs

NAME = "registers"
LIMIT = 300.0  # s, for anything; software emulation beside other hosts is slow
SET, GET = 62, 63  # XEN_DOMCTL_{set,get}vcpuextstate
PAGES = 4  # of memory for them
# XSAVE's components that a guest uses now, and has ever used, 8 bytes each; then an XSAVE area: from PRESENT on which
# of them are in it, and from PKRU on the rights of protection keys. AVX's registers are kept or lost with them, but in
# software emulation dom0 does not live long by those.
HEADER, PRESENT, PKRU = 16, 512, 2688
X87_SSE_PKRU = (0x203).to_bytes(8, "little")


class Buffer(ctypes.Structure):
    """xc_hypercall_buffer_t."""

    _fields_ = (
        ("memory", ctypes.c_void_p),
        ("shadow", ctypes.c_void_p),
        ("direction", ctypes.c_int),
        ("user", ctypes.c_void_p),
        ("size", ctypes.c_size_t),
    )


class Order(ctypes.Structure):
    """struct xen_domctl."""

    _fields_ = (
        ("command", ctypes.c_uint32),
        ("version", ctypes.c_uint32),
        ("domain", ctypes.c_uint64),
        ("vcpu", ctypes.c_uint64),
        ("features", ctypes.c_uint64),
        ("size", ctypes.c_uint64),
        ("memory", ctypes.c_void_p),
        ("room", ctypes.c_uint8 * 96),
    )


class Registers:
    """The extended ones of vcpu 0, past the adapter."""

    def __init__(self, domid: int) -> None:
        self._xc: Any = ctypes.CDLL(f"libxenctrl.so.{versions.running()}", use_errno=True)
        self._ctrl = ctypes.c_void_p(int(ffi.cast("uintptr_t", open_libs().ctrl)))
        self._buffer = Buffer(user=-1)
        self._xc.xc__hypercall_buffer_alloc_pages.restype = ctypes.c_void_p
        memory = self._xc.xc__hypercall_buffer_alloc_pages(self._ctrl, ctypes.byref(self._buffer), PAGES)
        self._order = Order(domain=domid)
        self._order.memory = memory
        self.data = memoryview((ctypes.c_uint8 * (PAGES * 4096)).from_address(memory)).cast("B")

    def _call(self, command: int) -> None:
        self._order.command = command
        assert self._xc.xc_domctl(self._ctrl, ctypes.byref(self._order)) == 0, ctypes.get_errno()

    def get(self) -> int:
        """Read the registers into `data`; their length in bytes."""
        memory, self._order.memory = self._order.memory, None
        self._order.size = self._order.features = 0
        self._call(GET)  # what there may be
        self._order.memory = memory
        self._call(GET)
        return int(self._order.size)

    def set(self, size: int) -> None:
        self._order.size = size
        self._call(SET)

    def close(self) -> None:
        self._xc.xc__hypercall_buffer_free_pages(self._ctrl, ctypes.byref(self._buffer), PAGES)


@pytest.fixture
def domid() -> Iterator[int]:
    words = "console=hvc0 quiet rdinit=/init pages=64 rate=1"
    subprocess.run(
        ["xl", "create", "-q", "/root/pvh.cfg", f'name="{NAME}"', f'extra="{words}"'], check=True, timeout=LIMIT
    )
    found = int(subprocess.run(["xl", "domid", NAME], check=True, capture_output=True, text=True).stdout)
    store, deadline = Xenstore(open_libs()), time.monotonic() + LIMIT
    while store.read(f"/local/domain/{found}/control/feature-suspend") != "1":
        assert time.monotonic() < deadline, "it never listens"
        time.sleep(0.1)
    store.close()
    yield found
    subprocess.run(["xl", "destroy", NAME], check=True, timeout=LIMIT)


@pytest.mark.skipif(
    "xsave" not in Path("/proc/cpuinfo").read_text(encoding="ascii"),
    reason="this host has no registers beyond SSE's (docs/reports/lab.md, Registers)",
)
def test_a_guest_has_its_registers_beyond_sse_after_an_epoch(tmp_path: Path, domid: int) -> None:
    domain = XenHypervisor(tmp_path, UnsafeOptions(disk=True, output=True, untested=False)).attach(domid)
    registers = Registers(domid)
    table: Any = ffi.cast("struct ck_hypervisor *", domain.table)
    check(table.suspend(table.domain, int(LIMIT * 1e9)), "suspend")
    # As if it had switched them on: in software emulation Xen does not see a guest do that.
    size, given = HEADER + PKRU + 8, bytes((1, 2, 3, 4, 0, 0, 0, 0))
    registers.get()
    for place in (0, 8, HEADER + PRESENT):
        registers.data[place : place + 8] = X87_SSE_PKRU
    registers.data[HEADER + PKRU : size] = given
    registers.set(size)

    domain.pause()  # so that it does not run, and use them
    check(table.resume(table.domain), "resume")
    registers.data[:] = bytes(len(registers.data))
    assert registers.get() == size
    assert bytes(registers.data[HEADER + PRESENT :][:8]) == X87_SSE_PKRU
    assert bytes(registers.data[HEADER + PKRU : size]) == given
    domain.unpause()
    registers.close()
    domain.close()
