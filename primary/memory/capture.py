"""Copies a guest's dirty pages into arenas with one native call, and turns them into frames.

Arenas, bitmaps and the mapping cache are allocated at startup, so that a pause allocates nothing. Only the part by
which an arena has grown takes page faults, once.

The delta cache has pages as the replica will have them after all staged parts. So each part is either applied, in
order, or passed to requeue() or requeue_all(), which clear the cache. The same applies to the device model's state.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import CaptureResult, DigestKey
from checkpointd.native.arena import MAX_AUDIT_PAGES
from checkpointd.native.checkpoint import SCAN_LIMIT
from checkpointd.primary.machine.pacer import Pacer
from checkpointd.primary.machine.sizing import Sizes
from checkpointd.primary.memory.audit import AuditQueue
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.primary.memory.working_set import WorkingSet
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.wire import device_state
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.frames import Kind

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

# Maximum size of a frame of pfns. It equals that of a frame of pages, so that no larger limit is needed.
LIST_FRAME_BYTES = 1 << 20
# A part's overhead on the secondary. The pfn lists take 24 bytes per page, and headers 0.6 KiB per MiB: together less
# than 1/64. Context, devices and audit take less than 3 MiB.
OVERHEAD_DIVISOR = 64
TAIL_BYTES = 3 << 20
# Between two audit samples. Each costs a hypercall and a frame, so most epochs should have none.
AUDIT_PERIOD_NS = 1_000_000_000
AUDIT_BATCH = 10  # samples that one checkpoint may take; those of COLO are 10 s apart by default
CACHE_AUDIT_SHARE = 0.1  # of the delta cache, in each sample; for an idle guest this costs as much as the clean pages
MAX_CACHE_AUDIT = 1 << 15  # pages per checkpoint; their entries take 3/4 of a frame, and their digests about 30 ms


def part_bytes(arena_pages: int, ring_bytes: int = 0) -> int:
    """Return the most bytes that one part takes on the secondary. `ring_bytes`: the capacity of the write log."""
    payload = arena_pages * PAGE_SIZE + ring_bytes
    return payload + payload // OVERHEAD_DIVISOR + TAIL_BYTES


def arena_pages_within(limit_bytes: int, ring_bytes: int) -> int:
    """Return the largest arena, in pages, whose parts take at most `limit_bytes` on the secondary."""
    return ((limit_bytes - TAIL_BYTES) * OVERHEAD_DIVISOR // (OVERHEAD_DIVISOR + 1) - ring_bytes) // PAGE_SIZE


@dataclass(frozen=True, slots=True)
class Frame:
    """One frame of a staged part, before it is compressed and gets its header."""

    kind: Kind
    payload: memoryview
    digest: bytes  # b"": computed at the first transmission


class MemoryCapture:
    """Owns one guest's arenas, dirty set and caches, and captures its memory. Epoch loop thread only."""

    def __init__(
        self,
        table: int,
        nr_pfns: int,
        key: DigestKey,
        *,
        arenas: int,
        arena_pages: int,
        mapping_budget: int,
        audit_pages: int,
        suspend_timeout_ns: int,
        cache_pages: int = 0,
        most: Sizes | None = None,
        sealed: bool = True,
        unlogged: Container[int] = (),
        prefault: bool = True,
        clock: Clock = MONOTONIC,
    ) -> None:
        """Allocate the arenas and the caches. `table` is the address of the backend's native function table.

        `audit_pages`: the pages to audit per second. `cache_pages`: the size of the delta cache; 0: there is none.
        `most`: the largest sizes that resize() may set. `sealed`: compute each frame's digest when it is staged.
        `unlogged`: the pfns whose changes the dirty log misses. Without `prefault`, arenas take memory only when used.
        """
        self._clock = clock
        self._table = table
        self.key = key  # for digests; replaced with each session
        self.suspend_timeout_ns = suspend_timeout_ns
        self._with_digests = sealed
        self.mappings = native.Mappings(table, nr_pfns, mapping_budget)
        self._copy_threads = native.CopyThreads(native.default_copy_threads())
        most = most or Sizes(arena_pages, cache_pages)
        self._arena_pages = arena_pages  # of the next part
        self.arenas = [
            native.Arena(arena_pages if prefault else 1, nr_pfns, audit_pages=MAX_AUDIT_PAGES, max_pages=most.arena)
            for _ in range(arenas)
        ]
        self._cache = native.PageCache(cache_pages, nr_pfns, max_pages=most.cache) if cache_pages else None
        self.working_set = WorkingSet(nr_pfns, clock())
        self.dirty = DirtySet(nr_pfns, arenas)
        # Digests of the secondary's pages, which the pre-copy of a full sync skips. The first checkpoint clears them,
        # because the secondary then receives newer versions.
        self.known: WriteableBuffer | None = None
        self._parts: list[Sequence[Frame]] = [()] * arenas
        self._codec = ZstdCodec()
        self._devices_base = b""  # the device model's state in the last staged epoch; b"": the next one is sent whole
        self._precopy_cursor = 0
        self._audit = AuditQueue(nr_pfns, unlogged)
        self.audit_rate = audit_pages  # pages/s
        self._audit_pacer = Pacer(AUDIT_PERIOD_NS, AUDIT_BATCH)
        self._audit_cursor = 0
        # A suspend request may be pending: one that has timed out, or, at startup, one of a crashed engine.
        self._suspend_pending = True

    def take(
        self,
        index: int,
        outputs: Sequence[int] = (),
        *,
        stay: bool = False,
        keep_log: bool = False,
        hot: int = 0,
        timeout_ns: int | None = None,
        output_waiting: bool = False,
    ) -> CaptureResult:
        """Suspend the guest, copy all dirty pages into arena `index`, and resume the guest unless `stay` is set.

        `outputs`: the addresses of the native buffers whose epoch ends in this pause. `keep_log`: do not clean the
        dirty log. `hot`: the number of hot pages that the last pause has left in that log. `timeout_ns` can shorten the
        suspend timeout. `output_waiting` postpones the audit.
        """
        arena = self._emptied(index)
        samples = self._audit_pacer.take(self._clock(), output_waiting=output_waiting)
        arena.limit_audit(samples * self.audit_rate)
        outcome = native.pause(
            self._table,
            self.mappings,
            self.dirty.pending,
            self.dirty.carried[index],
            arena,
            key=self.key,
            cache=self._cache,
            keep_log=keep_log,
            hot=hot,
            audit_cursor=self._audit_cursor,
            suspend_timeout_ns=self._timeout_ns(timeout_ns),
            outputs=outputs,
            keep_suspended=stay,
            copy_threads=self._copy_threads,
        )
        self._suspend_pending = outcome.step == "suspend"
        if outcome.status == 0:
            self.known = None
            self._audit_cursor = outcome.cursor
            self.working_set.add(self.dirty.carried[index], outcome.dirty)
            self._audit.changed(self.dirty.carried[index])
            due = self._audit_entries(arena, samples) if samples else b""
            devices = [self._encode_devices(bytes(state))] if (state := arena.devices) else []
            tail = [(Kind.CONTEXT, arena.context), *devices, (Kind.AUDIT, memoryview(due))]
            self._seal(index, [(kind, content) for kind, content in tail if content])
        else:  # or a guest that overflows the arena at each first attempt would never be audited
            self._audit_pacer.put_back(samples)
        return outcome

    def suspend(self, timeout_ns: int | None) -> CaptureResult:
        """Suspend the guest until resume() or take() resumes it. Wait for at most `timeout_ns` or --suspend-timeout."""
        outcome = native.suspend(self._table, self._timeout_ns(timeout_ns))
        self._suspend_pending = outcome.step == "suspend"
        return outcome

    def resume(self) -> None:
        """Resume the guest if suspend() or take() has left it suspended. Raises HypervisorError."""
        native.resume_late(self._table)

    def precopy(
        self, index: int, max_pages: int | None = None, *, max_scan: int | None = None, skip_log: bool = False
    ) -> CaptureResult:
        """Copy as many dirty pages into arena `index` as fit, or about `max_pages`. The guest may be running.

        `max_scan`: the most pages to examine. `skip_log`: take only pages that are already known to be dirty.
        """
        outcome = native.precopy(
            self._table,
            self.mappings,
            self.dirty.pending,
            self.dirty.carried[index],
            self._emptied(index),
            key=self.key,
            cache=self._cache,
            cursor=self._precopy_cursor,
            known=self.known,
            page_limit=max_pages or 0,
            scan_limit=max_scan or SCAN_LIMIT,
            skip_log=skip_log,
            copy_threads=self._copy_threads,
        )
        if outcome.status == 0:
            self._precopy_cursor = outcome.cursor
            self._audit.changed(self.dirty.carried[index])
            self._seal(index, [])
        return outcome

    def count_dirty(self) -> int:
        """Return the number of pages that a checkpoint would examine now, including hot ones."""
        return native.count_dirty(self._table, self.dirty.pending)

    def count_new(self) -> int:
        """Return the number of pages that the guest has dirtied since the dirty log was last cleaned."""
        new = native.Bitmap(self.dirty.pending.nr_bits)
        count = native.count_dirty(self._table, new)
        self.dirty.pending.update(new)
        return count

    def requeue(self, index: int) -> None:
        """Undo the newest part, in arena `index`: mark its pages as still to be sent, and clear the delta cache."""
        self.dirty.requeue(index)
        self._clear_cache()

    def requeue_all(self) -> None:
        """Undo all parts whose epoch is not acked: mark their pages as still to be sent, and clear the delta cache."""
        self.dirty.requeue_all()
        self._clear_cache()

    def clear_frames(self, index: int) -> None:
        """Leave arena `index` empty, for a part that contains only disk writes."""
        self._parts[index] = ()

    def maintain(self) -> None:
        """Resume a guest that has suspended after the timeout. Then unmap ballooned-out pages: while they are mapped,
        Xen charges them to the guest, which then cannot grow.

        Call this periodically between checkpoints. Raises HypervisorError; the call can be retried.
        """
        if self._suspend_pending:
            self._suspend_pending = native.resume_late(self._table) is native.LateSuspendState.PENDING
        self.mappings.refresh()

    def resize(self, sizes: Sizes) -> int:
        """Resize the arenas and the delta cache to `sizes`, and return the pages that they now take. An arena whose
        part is not acked shrinks only at a later call, or before its next part.
        """
        self._arena_pages = sizes.arena
        for arena, carried in zip(self.arenas, self.dirty.carried, strict=True):
            if sizes.arena > arena.capacity or (sizes.arena < arena.capacity and not carried):
                arena.resize(sizes.arena)
        if self._cache:
            self._cache.resize(sizes.cache)
        return sum(arena.capacity for arena in self.arenas) + sizes.cache

    def release(self) -> None:
        """Unmap the guest, and free the memory of the arenas and the delta cache until they are used again. No part in
        flight may have pages. Raises HypervisorError.
        """
        buffers: list[native.Arena | native.PageCache | None] = [*self.arenas, self._cache]
        for buffer in filter(None, buffers):
            pages = buffer.capacity
            buffer.resize(1)
            buffer.resize(pages)
        self.mappings.invalidate_all()

    def part(self, index: int) -> Sequence[Frame]:
        """Return the frames of the part that is staged in arena `index`."""
        return self._parts[index]

    def close(self) -> None:
        self._parts = []
        self._copy_threads.close()
        for arena in self.arenas:
            arena.close()
        if self._cache:
            self._cache.close()
        self.mappings.close()

    def _emptied(self, index: int) -> native.Arena:
        arena, self._parts[index] = self.arenas[index], ()
        if arena.capacity != self._arena_pages:
            arena.resize(self._arena_pages)
        return arena

    def _encode_devices(self, state: bytes) -> tuple[Kind, memoryview]:
        kind, payload = device_state.encode(state, self._devices_base, self.key, self._codec)
        if self._cache:
            self._devices_base = state
        return kind, memoryview(payload)

    def _clear_cache(self) -> None:
        self._devices_base = b""
        if self._cache:
            self._cache.clear()

    def _audit_entries(self, arena: native.Arena, samples: int) -> bytes:
        """Return the page digests that an epoch's audit sends: those of sampled clean pages, which are held back in
        case a late write marks them dirty, and those of cached pages.

        Hot pages are never clean, so their copies in the delta cache are audited. No backend writes to those, so their
        digests need no delay.
        """
        hot = self._cache.audit(self.key, samples * CACHE_AUDIT_SHARE, MAX_CACHE_AUDIT) if self._cache else b""
        return self._audit.epoch(bytes(arena.audit), self.key, self._clock()) + hot

    def _timeout_ns(self, limit_ns: int | None) -> int:
        return min(self.suspend_timeout_ns, limit_ns or self.suspend_timeout_ns)

    def _seal(self, index: int, tail: list[tuple[Kind, memoryview]]) -> None:
        arena = self.arenas[index]
        contents = [(Kind.DELTAS, part) for part in arena.deltas]
        for kind, pfns in (Kind.ZERO, arena.zero_pfns), (Kind.UNPOPULATED, arena.gone_pfns):
            if pfns:
                contents += [(kind, part) for part in _slices(pfns)]
        contents += tail
        frames = [Frame(kind, view, self.key.digest(view) if self._with_digests else b"") for kind, view in contents]
        # Records are the bulk of a large part, so each is digested while the previous one is on the wire.
        self._parts[index] = [Frame(Kind.PAGES, record, b"") for record in arena.records] + frames


def _slices(view: memoryview) -> list[memoryview]:
    data = view.cast("B")
    return [data[at : at + LIST_FRAME_BYTES] for at in range(0, len(data), LIST_FRAME_BYTES)]
