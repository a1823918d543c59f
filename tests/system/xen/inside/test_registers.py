"""In dom0: an epoch preserves the guest's registers, including those that libxc's resume clears (csrc/resume.c)."""

from __future__ import annotations

import ctypes
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, ffi, open_libs
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor

NAME = "registers"
LIMIT = 300.0  # s for any operation; emulation next to other hosts is slow
SET, GET = 62, 63  # XEN_DOMCTL_{set,get}vcpuextstate
PAGES = 4  # size of the hypercall buffer
# The buffer starts with two 8-byte masks: the XSAVE components in use, and those ever used. An XSAVE area follows, with
# its component mask at PRESENT and the protection keys at PKRU. The AVX registers are kept or lost together with these,
# but enabling AVX under emulation crashes dom0.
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


class Domctl(ctypes.Structure):
    """struct xen_domctl."""

    _fields_ = (
        ("command", ctypes.c_uint32),
        ("version", ctypes.c_uint32),
        ("domain", ctypes.c_uint64),
        ("vcpu", ctypes.c_uint64),
        ("features", ctypes.c_uint64),
        ("size", ctypes.c_uint64),
        ("memory", ctypes.c_void_p),
        ("padding", ctypes.c_uint8 * 96),
    )


class Registers:
    """The extended registers of vcpu 0, accessed directly through libxc."""

    def __init__(self, domid: int) -> None:
        self._xc: Any = ctypes.CDLL(f"libxenctrl.so.{versions.running()}", use_errno=True)
        self._ctrl = ctypes.c_void_p(int(ffi.cast("uintptr_t", open_libs().ctrl)))
        self._buffer = Buffer(user=-1)
        self._xc.xc__hypercall_buffer_alloc_pages.restype = ctypes.c_void_p
        memory = self._xc.xc__hypercall_buffer_alloc_pages(self._ctrl, ctypes.byref(self._buffer), PAGES)
        self._domctl = Domctl(domain=domid)
        self._domctl.memory = memory
        self.data = memoryview((ctypes.c_uint8 * (PAGES * 4096)).from_address(memory)).cast("B")

    def _call(self, command: int) -> None:
        self._domctl.command = command
        assert self._xc.xc_domctl(self._ctrl, ctypes.byref(self._domctl)) == 0, ctypes.get_errno()

    def get(self) -> int:
        """Read the registers into `data`, and return their size in bytes."""
        memory, self._domctl.memory = self._domctl.memory, None
        self._domctl.size = self._domctl.features = 0
        self._call(GET)  # queries the maximum size
        self._domctl.memory = memory
        self._call(GET)
        return int(self._domctl.size)

    def set(self, size: int) -> None:
        self._domctl.size = size
        self._call(SET)

    def close(self) -> None:
        self._xc.xc__hypercall_buffer_free_pages(self._ctrl, ctypes.byref(self._buffer), PAGES)


@pytest.fixture
def domid() -> Iterator[int]:
    extra = "console=hvc0 quiet rdinit=/init pages=64 rate=1"
    subprocess.run(
        ["xl", "create", "-q", "/root/pvh.cfg", f'name="{NAME}"', f'extra="{extra}"'], check=True, timeout=LIMIT
    )
    found = int(subprocess.run(["xl", "domid", NAME], check=True, capture_output=True, text=True).stdout)
    store, deadline = Xenstore(open_libs()), time.monotonic() + LIMIT
    while store.read(f"/local/domain/{found}/control/feature-suspend") != "1":
        assert time.monotonic() < deadline, "the guest did not announce suspend support"
        time.sleep(0.1)
    store.close()
    yield found
    subprocess.run(["xl", "destroy", NAME], check=True, timeout=LIMIT)


def test_epoch_preserves_registers_beyond_sse(tmp_path: Path, domid: int) -> None:
    domain = XenHypervisor(tmp_path, UnsafeOptions(disk=True, output=True, untested=False)).attach(domid)
    registers = Registers(domid)
    table: Any = ffi.cast("struct ck_hypervisor *", domain.table)
    check(table.suspend(table.domain, int(LIMIT * 1e9)), "suspend")
    # Mark the components as enabled, because under emulation Xen does not see the guest do that.
    size, given = HEADER + PKRU + 8, bytes((1, 2, 3, 4, 0, 0, 0, 0))
    registers.get()
    for place in (0, 8, HEADER + PRESENT):
        registers.data[place : place + 8] = X87_SSE_PKRU
    registers.data[HEADER + PKRU : size] = given
    registers.set(size)

    domain.pause()  # so that the guest cannot change them
    check(table.resume(table.domain), "resume")
    registers.data[:] = bytes(len(registers.data))
    assert registers.get() == size
    assert bytes(registers.data[HEADER + PRESENT :][:8]) == X87_SSE_PKRU
    assert bytes(registers.data[HEADER + PKRU : size]) == given
    domain.unpause()
    registers.close()
    domain.close()
