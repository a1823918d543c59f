"""Audit digests are delayed until the dirty log confirms that their pages have not changed."""

from __future__ import annotations

from checkpointd.native import Bitmap, DigestKey
from checkpointd.primary.memory.audit import MAX_BATCH_BYTES, AuditQueue
from checkpointd.wire.frames import AUDIT_ENTRY

KEY = DigestKey(bytes(32))
PFNS = 4096
WAIT = 10


def entries(*pfns: int) -> bytes:
    return b"".join(AUDIT_ENTRY.pack(pfn, pfn.to_bytes(16)) for pfn in pfns)


def pages(*pfns: int) -> Bitmap:
    bitmap = Bitmap(PFNS)
    for pfn in pfns:
        bitmap.add(pfn)
    return bitmap


def test_digests_are_delayed_and_omit_changed_pages() -> None:
    """A packet arrives in page 2 after the log was read, and a disk request completes on page 4."""
    audit = AuditQueue(PFNS, unlogged={3}, wait_ns=WAIT)
    audit.changed(pages(1))  # before
    assert audit.epoch(entries(1, 2, 3, 4, 5), KEY, 0) == b""
    audit.changed(pages(2))
    assert audit.epoch(entries(6), KEY, 5) == b""
    audit.changed(pages(4))
    assert audit.epoch(entries(7), KEY, 14) == b"", "the last of them has not waited long enough"
    assert audit.epoch(entries(8), KEY, 15) == entries(1, 5, 6)
    assert audit.epoch(b"", KEY, 24) == b""
    assert audit.epoch(b"", KEY, 40) == entries(8), "earlier changes are cleared with their batch"


def test_gathers_is_false_when_digests_would_be_dropped() -> None:
    """Otherwise the audit cursor would skip those pages until its next pass, which might skip them again."""
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    took: list[int] = []
    gave: list[int] = []
    for now in range(100):
        taken = b""
        if audit.gathers(KEY, now):
            took.append(now)
            taken = entries(now)
        gave += [pfn for pfn, _ in AUDIT_ENTRY.iter_unpack(audit.epoch(taken, KEY, now))]
    assert len(took) > 40
    assert gave == took[: len(gave)]
    assert len(took) - len(gave) <= WAIT + 1, "these are still waiting"


def test_audit_without_clean_pages_starts_later() -> None:
    """For example, after the full sync of a guest that writes to all of its memory."""
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    for now in range(0, 5 * WAIT, 2 * WAIT):
        assert audit.epoch(b"", KEY, now) == b""
    assert audit.epoch(entries(1), KEY, 6 * WAIT) == b""
    assert audit.epoch(entries(2), KEY, 8 * WAIT) == entries(1)
    assert audit.epoch(b"", KEY, 10 * WAIT) == entries(2)


def test_batch_size_is_limited() -> None:
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    many = entries(*range(MAX_BATCH_BYTES // AUDIT_ENTRY.size))
    audit.epoch(many, KEY, 0)
    audit.epoch(entries(PFNS - 1), KEY, 1)
    assert audit.epoch(b"", KEY, WAIT) == many


def test_new_session_discards_waiting_digests() -> None:
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    audit.epoch(entries(1), KEY, 0)
    other = DigestKey(b"\1" * 32)
    assert audit.epoch(entries(2), other, WAIT) == b""
    assert audit.epoch(b"", other, 2 * WAIT) == entries(2)
