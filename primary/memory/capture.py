"""Takes epochs: stops the guest and copies its pages by a native call, and makes frames of what was copied.

Arenas, bitmaps and the mapping cache are made once, at start: the pause allocates nothing.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.primary.memory.audit import AuditQueue
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.frames import Kind

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from _typeshed import WriteableBuffer

    from checkpointd.native import CaptureResult, DigestKey

# Bytes of a frame that lists pfns: as large as a frame of pages, so that nothing needs a bigger limit.
LIST_FRAME_BYTES = 1 << 20
# What a part takes at the secondary beside its pages and its writes to disks: 24 bytes a page in the lists of pfns and
# 0.6 KiB in each MiB for heads and frames, together less than a 64th; and context, devices and audit, less than 3 MiB.
PART_SHARE = 64
PART_TAIL = 3 << 20


def part_bytes(arena_pages: int, ring_bytes: int = 0) -> int:
    """Return how many bytes of the secondary's memory one part may take. `ring_bytes`: of records of writes to disks
    that there can be at a time.
    """
    most = arena_pages * PAGE_SIZE + ring_bytes
    return most + most // PART_SHARE + PART_TAIL


@dataclass(frozen=True, slots=True)
class Frame:
    """One bulk frame. Its digest is taken as soon as the guest runs again, so that any later change of the arena is
    noticed.
    """

    kind: Kind
    payload: memoryview
    digest: bytes  # b"" unless frames are sealed


class MemoryCapture:
    """Copies one guest's dirty pages into arenas, in a pause or while it runs, and makes frames of them. Owns the
    arenas, the dirty set and the mapping cache. Only the epoch loop's thread may use it.
    """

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
        sealed: bool = True,
        unlogged: Container[int] = (),
    ) -> None:
        """`sealed`: frames have digests. `unlogged`: pfns of pages whose changes the dirty log misses
        (Domain.unlogged).
        """
        self._table = table
        self._nr_pfns = nr_pfns
        self.key = key  # for digests; each new session sets its own
        self._suspend_timeout_ns = suspend_timeout_ns
        self._with_digests = sealed
        self.mappings = native.Mappings(table, nr_pfns, mapping_budget)
        self._helpers = native.CopyThreads(native.default_copy_threads())
        self.arenas = [native.Arena(arena_pages, nr_pfns, audit_pages=audit_pages) for _ in range(arenas)]
        self.dirty = DirtySet(nr_pfns, arenas)
        # Digests of the pages that the secondary has. Set by the epoch loop for a first copy, whose live rounds leave
        # out pages that match; cleared by the first pause, from when on the secondary gets other versions.
        self.known: WriteableBuffer | None = None
        self._sealed: list[list[Frame]] = [[] for _ in range(arenas)]
        self._codec = ZstdCodec()
        self._round_cursor = 0
        self._audit = AuditQueue(nr_pfns, unlogged)
        self._audit_cursor = 0
        # The guest may still obey a suspend that nobody waits for: that of a pause that was given up, or, at first, of
        # an earlier engine that has died. maintain() clears it once the guest has stopped, or will not.
        self._may_stop_yet = True
        self._came = False  # the guest has stopped so, and maintain() has not returned True since

    def take(
        self, index: int, outputs: Sequence[int] = (), *, stay: bool = False, timeout_ns: int | None = None
    ) -> CaptureResult:
        """Pause the guest and copy all dirty pages into arena `index`. With `stay` the guest stays suspended.
        `outputs` are closed at the same instant: addresses, as native.pause() takes them. `timeout_ns`: the guest has
        to stop within this time, if it is shorter than the usual one.
        """
        arena = self.arenas[index]
        self._sealed[index] = []
        arena.audits = self._audit.gathers(self.key, time.monotonic_ns())
        outcome = native.pause(
            self._table,
            self.mappings,
            self.dirty.pending,
            self.dirty.carried[index],
            arena,
            key=self.key,
            audit_cursor=self._audit_cursor,
            suspend_timeout_ns=min(self._suspend_timeout_ns, timeout_ns or self._suspend_timeout_ns),
            outputs=outputs,
            keep_suspended=stay,
            copy_threads=self._helpers,
        )
        self._may_stop_yet = outcome.step == "suspend"
        if outcome.status == 0:
            self.known = None
            self._audit_cursor = outcome.cursor
            self._audit.changed(self.dirty.carried[index])
            due = self._audit.epoch(bytes(arena.audit), self.key, time.monotonic_ns())
            # Most of a device model's state is zeros, and all of it is sent with each epoch.
            devices = self._codec.compress(arena.devices) if arena.devices else b""
            tail = [(Kind.CONTEXT, arena.context), (Kind.DEVICES, memoryview(devices)), (Kind.AUDIT, memoryview(due))]
            self._seal(index, [(kind, content) for kind, content in tail if content])
        return outcome

    def live_round(self, index: int) -> CaptureResult:
        """Copy as many dirty pages into arena `index` as fit, while the guest runs."""
        self._sealed[index] = []
        outcome = native.precopy(
            self._table,
            self.mappings,
            self.dirty.pending,
            self.dirty.carried[index],
            self.arenas[index],
            key=self.key,
            cursor=self._round_cursor,
            known=self.known,
        )
        if outcome.status == 0:
            self._round_cursor = outcome.cursor
            self._audit.changed(self.dirty.carried[index])
            self._seal(index, [])
        return outcome

    def clear_frames(self, index: int) -> None:
        """Leave arena `index` empty: its part has no memory."""
        self._sealed[index] = []

    def maintain(self) -> bool:
        """Let a guest run on that has stopped too late, after its pause had given up: there may be no next pause. Then
        unmap pages that the guest has ballooned out: as long as the engine maps them, Xen counts them as the guest's,
        which then cannot grow. Call this now and then between pauses.

        Returns True if the guest has stopped too late and runs again. Raises HypervisorError; nothing is lost then.
        """
        late = native.resume_late(self._table) if self._may_stop_yet else native.LateSuspendState.GONE
        self._may_stop_yet = late is native.LateSuspendState.PENDING
        self._came |= late is native.LateSuspendState.RESUMED
        self.mappings.refresh()
        came, self._came = self._came, False
        return came

    def frames(self, index: int) -> list[Frame]:
        """Return the frames of arena `index`, in the order of their sequence numbers."""
        return self._sealed[index]

    def close(self) -> None:
        self._sealed = []
        self._helpers.close()
        for arena in self.arenas:
            arena.close()
        self.mappings.close()

    def _seal(self, index: int, tail: list[tuple[Kind, memoryview]]) -> None:
        arena = self.arenas[index]
        contents = [(Kind.PAGES, record) for record in arena.records]
        contents += [(Kind.ZERO, part) for part in _slices(arena.zero_pfns)]
        contents += [(Kind.UNPOPULATED, part) for part in _slices(arena.gone_pfns)]
        contents += tail
        self._sealed[index] = [
            Frame(kind, view, self.key.digest(view) if self._with_digests else b"") for kind, view in contents
        ]


def _slices(view: memoryview) -> list[memoryview]:
    data = view.cast("B")
    return [data[at : at + LIST_FRAME_BYTES] for at in range(0, len(data), LIST_FRAME_BYTES)]
