"""The native half of an engine with an image of the guest's memory, and that memory as Xen itself shows it. Tests in
dom0 compare the two, page by page.

The reference bypasses the backend: it queries types and maps pages directly through Xen's libraries.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import subprocess
import time
from typing import Final

from checkpointd import native
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.lib import EMULATORS, check, ffi, lib, open_libs
from checkpointd.native import TOO_MANY, Arena, Bitmap, CaptureResult, DigestKey, Mappings, PageCache

PAGE: Final = 4096
MIB: Final = 1 << 20
# s; Linux abandons a suspend if it cannot freeze its tasks within 20 s, for example while ballooning on a slow host.
# The request is then repeated.
FREEZE: Final = 30.0
LIMIT: Final = 300.0  # s for any action of the guest; an emulated host may stall for seconds
ARENA: Final = 144 * MIB // PAGE  # pages; half of it holds the pages dirtied between two iterations
_MAP_NORESERVE: Final = 0x4000  # asm-generic/mman.h; Python names it from 3.12 on


class Engine:
    """The native half of an engine, and an image of the guest's memory."""

    def __init__(self, domid: int, *, ignore_changes: bool = False, keep_log: bool = False) -> None:
        """`keep_log`: pauses keep the dirty log, and stage deltas."""
        self.domid = domid
        self._keep_log = keep_log
        self.cache: PageCache | None = None
        out, server = ffi.new("struct xen_domain **"), ffi.new("uint16_t *")
        check(lib.xen_domain_new(open_libs(), domid, 1 << 36, EMULATORS, out), "attach")
        self.domain = out[0]
        self.memory: mmap.mmap | None = None
        try:
            check(lib.xen_emulator_start_log(self.domain), "the device model's log")
            check(lib.xen_p2m_init(self.domain, ignore_changes, server), "ioreq server")
            self.server = int(server[0])
            check(lib.xen_p2m_watch(self.domain), "enable")
            check(lib.xen_log_start(self.domain), "log-dirty")
            self._allocate()
        except BaseException:
            self.close()
            raise

    def _allocate(self) -> None:
        nr_pfns = ffi.new("uint64_t *")
        check(lib.xen_nr_pfns(open_libs(), self.domid, nr_pfns), "nr_pfns")
        self.nr_pfns = int(nr_pfns[0])
        self.table = int(ffi.cast("uintptr_t", lib.xen_domain_table(self.domain)))
        self.mappings = Mappings(self.table, self.nr_pfns, 1 << 30)
        self.pending, self.carried = Bitmap(self.nr_pfns), Bitmap(self.nr_pfns)
        self.populated = Bitmap(self.nr_pfns)
        self.arena = Arena(ARENA, self.nr_pfns, 1 << 18, 16)
        self.cache = PageCache(32 * MIB // PAGE, self.nr_pfns) if self._keep_log else None
        # Sparse: only pages that the guest has take memory.
        self.memory = mmap.mmap(-1, self.nr_pfns * PAGE, mmap.MAP_PRIVATE | _MAP_NORESERVE)
        self.image = int(ffi.cast("uintptr_t", ffi.from_buffer(self.memory)))
        self.key = DigestKey(bytes(32))
        self.cursor = 0
        self.pending.fill()

    def static_records(self) -> bytes:
        version, buffer = versions.running(), ffi.new("uint8_t[]", 1 << 16)
        size = check(lib.xen_static_records(self.domain, version.major, version.minor, buffer, len(buffer)), "static")
        return bytes(ffi.buffer(buffer, size))

    def precopy(self) -> CaptureResult:
        outcome = native.precopy(
            self.table,
            self.mappings,
            self.pending,
            self.carried,
            self.arena,
            cursor=self.cursor,
            key=self.key,
            cache=self.cache,
        )
        self.cursor = outcome.cursor
        assert outcome.status in (0, -errno.EAGAIN), outcome
        return self._apply(outcome)

    def pause(self, *, stay: bool = False) -> CaptureResult:
        end = time.monotonic() + LIMIT
        while True:
            outcome = native.pause(
                self.table,
                self.mappings,
                self.pending,
                self.carried,
                self.arena,
                key=self.key,
                cache=self.cache,
                keep_log=self.cache is not None,
                suspend_timeout_ns=int(FREEZE * 1e9),
                keep_suspended=stay,
            )
            if outcome.status in (0, TOO_MANY):
                return self._apply(outcome)
            assert outcome.status in (-errno.ETIMEDOUT, -errno.EINPROGRESS, -errno.ECANCELED), outcome
            assert time.monotonic() < end, outcome
            if outcome.status == -errno.ECANCELED:  # raise the log level, so that the console names the task next time
                subprocess.run(["xl", "sysrq", str(self.domid), "8"], check=True)

    def epoch(self, *, stay: bool = False) -> None:
        """Run pre-copy iterations until the rest fits, then the pause. `stay` leaves the guest suspended."""
        while self.pause(stay=stay).status == TOO_MANY:
            while self.precopy().remaining > self.arena.capacity // 2:
                pass

    def _apply(self, outcome: CaptureResult) -> CaptureResult:
        if outcome.status == 0:
            for record in self.arena.records:
                native.scatter(self.image, self.nr_pfns, self.populated, record)
            for payload in self.arena.deltas:
                native.patch(self.image, payload)
            native.zero_pages(self.image, self.nr_pfns, self.populated, self.arena.zero_pfns)
            native.drop_pages(self.image, self.nr_pfns, self.populated, self.arena.gone_pfns)
        self.carried.clear()
        return outcome

    def close(self) -> None:
        if self.memory is not None:
            self.mappings.close()
            self.arena.close()
        if self.cache is not None:
            self.cache.close()
        lib.xen_resume_own(self.domain)
        ended = lib.xen_p2m_destroy(self.domain)
        lib.xen_log_off(open_libs(), self.domid)
        lib.xen_domain_free(self.domain)
        assert ended == 0


class Truth:
    """The guest's current memory, read through separately opened Xen libraries."""

    def __init__(self, domid: int) -> None:
        self._ctrl = ctypes.CDLL(f"libxenctrl.so.{versions.running()}", use_errno=True)
        self._memory = ctypes.CDLL("libxenforeignmemory.so.1", use_errno=True)
        self._ctrl.xc_interface_open.restype = ctypes.c_void_p
        self._memory.xenforeignmemory_open.restype = ctypes.c_void_p
        self._memory.xenforeignmemory_map.restype = ctypes.c_void_p
        self._xch = ctypes.c_void_p(self._ctrl.xc_interface_open(None, None, 0))
        self._handle = ctypes.c_void_p(self._memory.xenforeignmemory_open(None, 0))
        self._domid = domid

    def present(self, nr_pfns: int) -> list[int]:
        found = []
        for first in range(0, nr_pfns, 1024):
            count = min(1024, nr_pfns - first)
            pfns = (ctypes.c_ulong * count)(*range(first, first + count))
            assert self._ctrl.xc_get_pfn_type_batch(self._xch, self._domid, count, pfns) == 0
            found += [first + i for i, word in enumerate(pfns) if word >> 28 != 0xF]
        return found

    def wrong(self, engine: Engine) -> list[int]:
        """Return the pfns whose memory differs from the image."""
        present = self.present(engine.nr_pfns)
        assert engine.memory is not None
        wrong = [pfn for pfn in present if pfn not in engine.populated]
        for i in range(0, len(present), 512):
            part = present[i : i + 512]
            pfns, errors = (ctypes.c_ulong * len(part))(*part), (ctypes.c_int * len(part))()
            base = self._memory.xenforeignmemory_map(
                self._handle, self._domid, mmap.PROT_READ, ctypes.c_size_t(len(part)), pfns, errors
            )
            assert base, os.strerror(ctypes.get_errno())
            assert not any(errors)
            for k, pfn in enumerate(part):
                theirs = (ctypes.c_char * PAGE).from_address(base + k * PAGE)
                ours = engine.memory[pfn * PAGE : (pfn + 1) * PAGE]
                if theirs.raw != ours:
                    wrong.append(pfn)
            self._memory.xenforeignmemory_unmap(self._handle, ctypes.c_void_p(base), ctypes.c_size_t(len(part)))
        return wrong

    def close(self) -> None:
        self._memory.xenforeignmemory_close(self._handle)
        self._ctrl.xc_interface_close(self._xch)
