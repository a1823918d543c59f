"""The Xen backend's p2m code on the fake Xen (p2m.c), with the native checkpoint code and a replica."""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from checkpointd import native
from checkpointd.native import TOO_MANY, Arena, Bitmap, CaptureResult, Mappings
from tests.support.fakes.hypervisor import EXTENT, KEY, PAGE, SECOND, ZERO, staged, words_of
from tests.support.fakes.library import declared
from tests.support.fakes.libxen import backend_sources, compile_fake_xen

OUT, IN, OUT_IN, LEAVE = range(4)  # enum change


def compile_fake_p2m(directory: Path) -> Any:
    """Build the backend's p2m code and the fake in `directory`. Return (ffi, lib)."""
    source = Path(__file__).with_suffix(".c")
    text = source.read_text(encoding="ascii")
    return compile_fake_xen(
        directory / "fake_p2m.so",
        [
            source,
            *backend_sources("p2m", "invalidation", "dirty_log", "hvm_context", "async_call", "hypercall", "libs"),
        ],
        declared["types"](text) + declared["functions"](text),
    )


@dataclass
class XenGuest:
    """A guest on the fake Xen, the native checkpoint code, and the resulting replica."""

    fake: Any
    nr_pfns: int = 2 * EXTENT + 100
    nr_frames: int = 1600  # half of them back the first pfns
    capacity: int = 600
    budget: int = 64  # extents
    marks: bool = False
    ignore_changes: bool = False
    keep_log: bool = False
    gone: bool = False  # the domain was destroyed
    replica: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.ffi, self.lib = self.fake
        self.facts = self.lib.guest
        table = self.lib.fake_new(self.nr_pfns, self.nr_frames, self.marks)
        assert table, "there is another guest"
        self.server = self.lib.fake_begin(self.ignore_changes)
        assert self.server >= 0
        assert self.lib.fake_watch() == 0
        self.table = int(self.ffi.cast("uintptr_t", table))
        self.mappings = Mappings(self.table, self.nr_pfns, self.budget * EXTENT * PAGE)
        self.pending, self.carried = Bitmap(self.nr_pfns), Bitmap(self.nr_pfns)
        self.arena = Arena(self.capacity, self.nr_pfns, 4096, 4)
        self.pending.fill()
        self.cursor = 0

    def out(self, pfn: int) -> None:
        assert self.lib.fake_out(pfn), "the vcpu was never answered"

    def put(self, pfn: int, value: int) -> bool:
        """Populate a pfn. False: it is already populated, or the guest has no free frame."""
        return bool(self.lib.fake_give(pfn, value))

    def write(self, pfn: int, value: int) -> None:
        self.lib.fake_write(pfn, value)

    def value(self, pfn: int) -> int:
        """Return the first 8 bytes of a page; -1: unpopulated."""
        return int(self.lib.fake_value(pfn))

    def memory(self) -> dict[int, int]:
        return {pfn: self.value(pfn) for pfn in range(self.nr_pfns) if self.value(pfn) >= 0}

    def precopy(self) -> CaptureResult:
        outcome = native.precopy(self.table, self.mappings, self.pending, self.carried, self.arena, cursor=self.cursor)
        self.cursor = outcome.cursor
        return self._take(outcome)

    def pause(self) -> CaptureResult:
        return self._take(
            native.pause(
                self.table,
                self.mappings,
                self.pending,
                self.carried,
                self.arena,
                key=KEY,
                suspend_timeout_ns=SECOND,
                keep_log=self.keep_log,
            )
        )

    def _take(self, outcome: CaptureResult) -> CaptureResult:
        """Acknowledge and apply the staged pages immediately."""
        if outcome.status == 0:
            pages = staged(self.arena) | dict.fromkeys(words_of(self.arena.zero_pfns), ZERO)
            self.replica |= {pfn: struct.unpack_from("<q", page)[0] for pfn, page in pages.items()}
        self.carried.clear()
        return outcome

    def epoch(self) -> None:
        """Run pre-copy iterations until the remaining pages fit, and take a checkpoint."""
        while (outcome := self.pause()).status == TOO_MANY:
            while self.precopy().remaining > self.capacity // 2:
                pass
        assert outcome.status == 0, outcome

    def wrong(self) -> dict[int, tuple[int, int | None]]:
        """Return the pages that differ, as (guest's value, replica's value)."""
        return {
            pfn: (value, self.replica.get(pfn))
            for pfn, value in self.memory().items()
            if self.replica.get(pfn) != value
        }

    def close(self) -> None:
        self.mappings.close()
        self.arena.close()
        ended = self.lib.fake_end()
        assert not self.facts.mapped, "extents are still mapped"
        assert ended == 0
        assert self.gone or not self.facts.server, "the ioreq server is still there"
