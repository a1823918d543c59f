"""The primary's side of the audit: digests of clean pages, taken at checkpoints and sent later (invariant 10). Pure.

Each checkpoint hashes some pages that the dirty log shows as clean. But dom0 backends write to guest memory even while
the guest is suspended, for example to deliver a packet or the data of a disk request. The dirty log reports such a page
only later, for a disk request on its completion. So digests are delayed for as long as a request may take, and those of
pages that have changed meanwhile are dropped.

Times are nanoseconds.
"""

from __future__ import annotations

from collections.abc import Container

from checkpointd.native import Bitmap, DigestKey
from checkpointd.wire.frames import AUDIT_ENTRY

# Digests are collected for 5 s, and then delayed for another 5 s. A slower disk request indicates a faulty disk.
WAIT_NS = 5_000_000_000
MAX_BATCH_BYTES = 1024 * AUDIT_ENTRY.size  # the secondary verifies one batch in 0.5 ms


class AuditQueue:
    """Delays audit digests, and selects those to send with an epoch."""

    def __init__(self, nr_pfns: int, unlogged: Container[int] = (), *, wait_ns: int = WAIT_NS) -> None:
        """`unlogged`: pfns whose changes the dirty log misses. They are never audited."""
        self._unlogged = unlogged
        self._wait_ns = wait_ns
        self._waiting = bytearray()  # AUDIT entries
        self._changed = Bitmap(nr_pfns)  # pages that changed since the first waiting digest was taken
        self._first = self._last = 0  # when the first and the last waiting digest were taken
        self._key: DigestKey | None = None  # the key of the waiting digests

    def changed(self, pages: Bitmap) -> None:
        """Record dirty pages. Their waiting digests are not sent."""
        if self._waiting:
            self._changed.update(pages)

    def gathers(self, key: DigestKey, now: int) -> bool:
        """Return whether epoch() would keep digests taken now. If not, the checkpoint can skip them."""
        if key is not self._key or not self._waiting or now - self._last >= self._wait_ns:
            return True
        return len(self._waiting) < MAX_BATCH_BYTES and now - self._first <= self._wait_ns

    def epoch(self, taken: bytes, key: DigestKey, now: int) -> bytes:
        """Return the AUDIT entries to send with an epoch, and queue the entries `taken` by its checkpoint. Call
        changed() with the epoch's dirty pages first.
        """
        if key is not self._key:
            self._key = key
            self._clear()
        due = b""
        if self._waiting and now - self._last >= self._wait_ns:
            due = b"".join(
                AUDIT_ENTRY.pack(pfn, digest)
                for pfn, digest in AUDIT_ENTRY.iter_unpack(self._waiting)
                if pfn not in self._changed and pfn not in self._unlogged
            )
            self._clear()
        if not self._waiting:
            self._first = now
        if len(self._waiting) < MAX_BATCH_BYTES and now - self._first <= self._wait_ns:
            self._waiting += taken
            self._last = now
        return due

    def _clear(self) -> None:
        self._waiting.clear()
        self._changed.clear()
