"""The engine's part in the audit: digests of clean pages, taken in pauses and sent later (invariant 10). Pure.

Each pause takes digests of some pages that are clean by the dirty log. But others write to a guest's memory while the
guest stands still: a backend in dom0 puts a packet into a buffer, or a disk request brings its data piece by piece. A
later log names such pages, those of a disk request once it is done. So digests wait for as long as a request may take,
and are sent without those of pages that have changed since.

Times are nanoseconds of the driver's clock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.native import Bitmap
from checkpointd.wire.frames import AUDIT_ENTRY

if TYPE_CHECKING:
    from collections.abc import Container

    from checkpointd.native import DigestKey

# Digests are collected for 5 s, and then wait for as long: a disk that takes longer for a request is in trouble itself.
WAIT_NS = 5_000_000_000
MAX_BATCH_BYTES = 1024 * AUDIT_ENTRY.size  # bytes of digests sent at once: the secondary compares them in half a ms


class AuditQueue:
    """Keeps the digests that pauses have taken, and says which of them to send with an epoch."""

    def __init__(self, nr_pfns: int, unlogged: Container[int] = (), *, wait_ns: int = WAIT_NS) -> None:
        """`unlogged`: pfns of pages that others write to without a trace in the dirty log. They are never audited."""
        self._unlogged = unlogged
        self._wait_ns = wait_ns
        self._waiting = bytearray()  # AUDIT entries
        self._changed = Bitmap(nr_pfns)  # pages that changed since the first waiting digest was taken
        self._first = self._last = 0  # when the first and the last waiting digest were taken
        self._key: DigestKey | None = None  # under which the waiting digests were taken

    def changed(self, pages: Bitmap) -> None:
        """Note which pages an epoch or a live round has found dirty. Their digests that still wait are not sent."""
        if self._waiting:
            self._changed.update(pages)

    def gathers(self, key: DigestKey, now: int) -> bool:
        """Return whether epoch() would keep digests that a pause takes now. If not, the pause need not take any."""
        if key is not self._key or not self._waiting or now - self._last >= self._wait_ns:
            return True
        return len(self._waiting) < MAX_BATCH_BYTES and now - self._first <= self._wait_ns

    def epoch(self, taken: bytes, key: DigestKey, now: int) -> bytes:
        """Return the AUDIT entries to send with an epoch. Call changed() with the epoch's dirty pages first. `taken`:
        the entries that the epoch's own pause has taken, which are sent with a later one.
        """
        if key is not self._key:
            self._key = key
            self._forget()
        due = b""
        if self._waiting and now - self._last >= self._wait_ns:
            due = b"".join(
                AUDIT_ENTRY.pack(pfn, digest)
                for pfn, digest in AUDIT_ENTRY.iter_unpack(self._waiting)
                if pfn not in self._changed and pfn not in self._unlogged
            )
            self._forget()
        if not self._waiting:
            self._first = now
        if len(self._waiting) < MAX_BATCH_BYTES and now - self._first <= self._wait_ns:
            self._waiting += taken
            self._last = now
        return due

    def _forget(self) -> None:
        self._waiting.clear()
        self._changed.clear()
