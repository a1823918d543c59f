"""Describes the progress of a disk resync, so that another session can resume it. Pure.

The primary sends a *resume point* (PROGRESS) with each part that has disk data. It describes the secondary's volumes
once all earlier parts are on them. It stays true whichever of the later writes reach them, because the write log
assigns a later epoch to every region that those writes touch. The secondary stores the point with the data and returns
it in HELLO_ACK.
"""

from __future__ import annotations

import struct
from itertools import pairwise
from typing import Final, NamedTuple

# Each interruption can add a span. With more than this, older progress is merged and some regions are sent twice.
SPANS_MAX: Final = 4
_SESSION: Final = struct.Struct("<Q")
_SPAN: Final = struct.Struct("<QQ")
PACKED_MIN: Final = _SESSION.size + _SPAN.size  # bytes
PACKED_MAX: Final = _SESSION.size + SPANS_MAX * _SPAN.size  # bytes


class Span(NamedTuple):
    """A run of regions that are equally up to date on the secondary. It starts at the end of the previous span.

    Regions are numbered across all disks of the guest.
    """

    end: int  # the first region after the span
    closed: int  # the secondary has all writes to the span up to this epoch of the write log; 0: its content is unknown


class ResumePoint(NamedTuple):
    """How far a disk resync has progressed: for each run of regions, up to which epoch the secondary has its writes."""

    session: int  # random and not 0; only the write log that has stored this number can interpret the epochs
    spans: tuple[Span, ...]  # they cover all regions, and their epochs do not increase

    @property
    def known(self) -> int:
        """The number of leading regions whose content on the secondary is known, so that they need no comparison."""
        return max((span.end for span in self.spans if span.closed), default=0)

    def advanced(self, end: int, closed: int) -> ResumePoint:
        """Return a copy that records further progress of the resync: the secondary has all writes to the regions before
        `end`, up to the write log's epoch `closed`.
        """
        if not end:
            return self
        rest = [span for span in self.spans if span.end > end]
        return self._replace(spans=(Span(end, closed), *rest[1 - SPANS_MAX :]))

    def pack(self) -> bytes:
        """Return the payload of a PROGRESS frame."""
        return _SESSION.pack(self.session) + b"".join(_SPAN.pack(*span) for span in self.spans)

    @classmethod
    def unpack(cls, packed: bytes) -> ResumePoint | None:
        """Return the point that pack() has encoded. None: `packed` is empty or malformed."""
        if not PACKED_MIN <= len(packed) <= PACKED_MAX or (len(packed) - _SESSION.size) % _SPAN.size:
            return None
        (session,) = _SESSION.unpack_from(packed)
        spans = tuple(Span(*span) for span in _SPAN.iter_unpack(packed[_SESSION.size :]))
        ordered = all(first.end < second.end and first.closed >= second.closed for first, second in pairwise(spans))
        return cls(session, spans) if session and ordered else None
