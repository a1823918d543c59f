"""The Xen backend's suspend, dirty log and context code on the fake Xen (pause.c), with its guest."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.fakes.hypervisor import SECOND
from tests.support.fakes.library import TABLE, XEN, declared
from tests.support.fakes.libxen import NODE, backend_sources, compile_fake_xen
from tests.support.fakes.plain_bitmap import PlainBitmap

PARTS = (
    *("domain", "suspend", "refusal", "resume", "async_call", "dirty_log", "context", "emulator", "qmp"),
    *("libs", "light", "device_state", "hvm_context"),
)
PEEK, CLEAN, FINAL = 0, 1, 2  # CK_HARVEST_*


def compile_fake_pause(directory: Path) -> Any:
    """Build the backend's PARTS and the fake in `directory`. Return (ffi, lib)."""
    header = XEN / "domain.h"
    return compile_fake_xen(
        directory / "fake_pause.so",
        [Path(__file__).with_suffix(".c"), *backend_sources(*PARTS)],
        TABLE
        + declared["struct"]("xen_status", header)
        + declared["functions"](header.read_text(encoding="ascii"))
        + "void *fake_attach(uint64_t nr_pfns, const char *emulators); void fake_detach(void);"
        + "void fake_request(void);",
    )


class SuspendRig:
    """A guest of 1000 pages, of which 0, 256, 512 and 768 may be canaries."""

    NR_PFNS = 1000

    def __init__(self, fake: Any, emulators: Path | None = None) -> None:
        self.ffi, self.lib = fake
        self.facts = self.lib.guest
        self.domain = self.lib.fake_attach(self.NR_PFNS, bytes(emulators) if emulators else self.ffi.NULL)
        assert self.domain != self.ffi.NULL
        self.table = self.lib.xen_domain_table(self.domain)
        self._asked = self.ffi.new("uint64_t *")
        self.lib.xen_domain_set_marker(self.domain, self._asked)

    def suspend(self, timeout_ns: int = 10 * SECOND) -> int:
        return int(self.table.suspend(self.domain, timeout_ns))

    def resume(self) -> int:
        return int(self.table.resume(self.domain))

    def begin_log(self) -> int:
        return int(self.lib.xen_log_start(self.domain))

    def harvest(self, mode: int = CLEAN, nr_pfns: int = NR_PFNS) -> tuple[int, set[int]]:
        bitmap = PlainBitmap(self.ffi, nr_pfns)
        status = int(self.table.harvest(self.domain, bitmap.pointer, mode))
        return status, bitmap.bits()

    def context(self, capacity: int = 4096) -> bytes | int:
        buffer = self.ffi.new("uint8_t[]", capacity)
        size = int(self.table.context(self.domain, buffer, capacity))
        return bytes(self.ffi.buffer(buffer, size)) if size >= 0 else size

    def static_records(self, capacity: int = 4096) -> bytes | int:
        buffer = self.ffi.new("uint8_t[]", capacity)
        size = int(self.lib.xen_static_records(self.domain, 4, 17, buffer, capacity))
        return bytes(self.ffi.buffer(buffer, size)) if size >= 0 else size

    @property
    def node(self) -> bytes:
        """The value of control/shutdown."""
        return bytes(self.ffi.string(self.lib.fake_get(NODE.encode())))

    def ask(self, word: bytes) -> None:
        """Write control/shutdown as another program would. b"" is the guest's acknowledgement."""
        self.lib.fake_put(NODE.encode(), word)

    def inherit(self) -> None:
        """Simulate a dead engine's pending suspend request."""
        self._asked[0] = 10 * SECOND
        self.lib.xen_domain_set_marker(self.domain, self._asked)

    @property
    def asked(self) -> int:
        """The timeout of the pending suspend request in ns; 0: none is pending."""
        return int(self._asked[0])

    @property
    def foreign(self) -> bool:
        return bool(self._status().foreign)

    @property
    def late(self) -> bool:
        return bool(self._status().late)

    @property
    def suspicions(self) -> int:
        return int(self._status().suspicions)

    @property
    def thefts(self) -> int:
        return int(self._status().thefts)

    def _status(self) -> Any:
        status = self.ffi.new("struct xen_status *")
        self.lib.xen_domain_status(self.domain, status)
        return status
