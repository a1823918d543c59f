"""Audit digests are delayed until the dirty log confirms that their pages have not changed."""

from __future__ import annotations

from checkpointd.native import Bitmap, DigestKey
from checkpointd.primary.memory.audit import AuditQueue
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
    assert audit.epoch(b"", KEY, 9) == b""
    assert audit.epoch(entries(2), KEY, 14) == entries(1, 5)
    assert audit.epoch(b"", KEY, 15) == entries(6)
    assert audit.epoch(b"", KEY, 40) == entries(2), "this digest is newer than the change"


def test_every_digest_of_a_clean_page_is_sent() -> None:
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    assert b"".join(audit.epoch(entries(now), KEY, now) for now in range(100)) == entries(*range(100 - WAIT))


def test_audit_without_clean_pages_starts_later() -> None:
    """For example, after the full sync of a guest that writes to all of its memory."""
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    for now in range(0, 5 * WAIT, 2 * WAIT):
        assert audit.epoch(b"", KEY, now) == b""
    assert audit.epoch(entries(1), KEY, 6 * WAIT) == b""
    assert audit.epoch(entries(2), KEY, 8 * WAIT) == entries(1)
    assert audit.epoch(b"", KEY, 10 * WAIT) == entries(2)


def test_page_that_is_sampled_again_restarts_its_delay_only_after_a_change() -> None:
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    audit.epoch(entries(1, 2), KEY, 0)
    audit.changed(pages(1))
    newer = AUDIT_ENTRY.pack(1, b"n" * 16)
    audit.epoch(newer + entries(2), KEY, 5)
    assert audit.epoch(b"", KEY, WAIT) == entries(2)
    assert audit.epoch(b"", KEY, WAIT + 5) == newer


def test_new_session_discards_waiting_digests() -> None:
    audit = AuditQueue(PFNS, wait_ns=WAIT)
    audit.epoch(entries(1), KEY, 0)
    other = DigestKey(b"\1" * 32)
    assert audit.epoch(entries(2), other, WAIT) == b""
    assert audit.epoch(b"", other, 2 * WAIT) == entries(2)
