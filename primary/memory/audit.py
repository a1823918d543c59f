"""The primary's side of the audit: digests of clean pages, taken at checkpoints and sent later (invariant 10). Pure.

One checkpoint a second hashes some pages that the dirty log shows as clean.

But dom0 backends write to guest memory even while the guest is suspended, for example to deliver a packet or the data
of a disk request. The dirty log reports such a page only later, for a disk request on its completion. So digests are
delayed for as long as a request may take, and those of pages that have changed meanwhile are dropped.

Times are nanoseconds.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import takewhile

from checkpointd.native import Bitmap, DigestKey
from checkpointd.wire.frames import AUDIT_ENTRY

WAIT_NS = 5_000_000_000  # the delay of a digest; a slower disk request indicates a faulty disk


class AuditQueue:
    """Delays audit digests, and selects those to send with an epoch."""

    def __init__(self, nr_pfns: int, unlogged: Container[int] = (), *, wait_ns: int = WAIT_NS) -> None:
        """Create an empty queue that delays audit digests by `wait_ns`.

        `unlogged`: pfns whose changes the dirty log misses. They are never audited.
        """
        self._unlogged = unlogged
        self._wait_ns = wait_ns
        self._waiting: dict[int, tuple[int, bytes]] = {}  # by pfn, oldest first: when it is due, and the digest
        self._changed = Bitmap(nr_pfns)  # pages that have changed since their last digest was taken
        self._key: DigestKey | None = None  # the key of the waiting digests

    def changed(self, pages: Bitmap) -> None:
        """Record that `pages` were written. Their queued audit digests are now outdated, and will be dropped."""
        if self._waiting:
            self._changed.update(pages)

    def epoch(self, taken: bytes, key: DigestKey, now: int) -> bytes:
        """Queue the page digests that a checkpoint has `taken`. Return the earlier ones whose delay has passed and
        whose pages are unchanged, to send with this epoch. Both are packed AUDIT entries.

        Call changed() with the epoch's dirty pages first. A new `key` drops all queued digests.
        """
        waiting = self._waiting
        if key is not self._key:
            self._key = key
            waiting.clear()
        entries = []
        for pfn in list(takewhile(lambda pfn: waiting[pfn][0] <= now, waiting)):
            _, digest = waiting.pop(pfn)
            if pfn not in self._changed and pfn not in self._unlogged:
                entries.append(AUDIT_ENTRY.pack(pfn, digest))
        for pfn, digest in AUDIT_ENTRY.iter_unpack(taken):
            if pfn in self._changed:
                self._changed.discard(pfn)
                waiting.pop(pfn, None)
            # A pass over a small guest takes less than the delay, so the older digest must keep its place.
            waiting.setdefault(pfn, (now + self._wait_ns, digest))
        return b"".join(entries)
