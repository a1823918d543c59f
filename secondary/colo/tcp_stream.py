"""What the secondary VM has sent and acknowledged on one TCP connection (docs/design/comparator.md).

A *position* is a sequence number that does not wrap: the integer with the same low 32 bits that is nearest to the
highest position so far.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from enum import Enum, auto
from operator import itemgetter
from typing import Final, NamedTuple

from checkpointd.devices.net.packets import ACK, FIN, RST, SYN, Segment

# Bytes charged for each stored frame or chunk besides its data. More than Python needs, so that a limit in bytes also
# limits the number of frames, and thereby the time to process them.
ITEM_COST: Final = 1024
_RANGES_MAX: Final = 32  # disjoint ranges per direction; SACK reports at most 4 at a time
_VARIANTS_MAX: Final = 4  # paths and resets per connection; normally there is one
_COOKIE_SLACK: Final = 8  # bytes; a SYN cookie encodes the MSS in up to 3 bits, so nearby sequence numbers pass too
_MASK: Final = 0xFFFF_FFFF
_HALF: Final = 0x8000_0000
_BEGINNING: Final = -(1 << 62)  # before every position
_END_OF_CHUNK: Final = itemgetter(1)


def distance(number: int, reference: int) -> int:
    """Return by how many bytes a sequence number is after `reference`; negative if it is before (RFC 1982)."""
    return ((number - reference + _HALF) & _MASK) - _HALF


def end_of(segment: Segment) -> int:
    """Return the sequence number after the segment. SYN and FIN take one each."""
    flags = segment.flags
    return (segment.seq + len(segment.payload) + (flags & FIN) + (flags >> 1 & 1)) & _MASK


class Verdict(Enum):
    MATCH = auto()
    WAIT = auto()  # more output of the secondary VM may still produce a match
    OTHER_PAYLOAD = auto()
    OTHER_END = auto()  # one VM closed the stream where the other continued it


class SentState(NamedTuple):
    """A summary of the TCP segments that the primary VM has sent on one connection. A guest that is restored from a
    later checkpoint has sent at least these.
    """

    end: int  # the highest sequence number sent, plus one
    last: Segment  # for its path, ack and SACK blocks; without payload
    syn: tuple[int, int] | None  # the sequence and ack numbers of the SYN
    fin: bool  # `end` includes a FIN

    def is_continued_by(self, segment: Segment) -> bool:
        """Return whether a segment belongs to this connection, rather than to a later one with the same ports.

        The record of the later connection's SYN may have been lost, so the segment's sequence or ack number must match
        exactly.
        """
        if segment.flags & SYN:
            return self.syn == (segment.seq, segment.ack) and segment.path == self.last.path
        return segment.seq == self.end or segment.ack == self.last.ack or end_of(segment) == self.end

    def permits_replay(self, segment: Segment) -> bool:
        """Return whether a remote peer's segment may be delivered to the secondary VM again. The guest must not have
        acknowledged it, and a duplicate must be harmless even if the guest has since closed the connection unnoticed.
        """
        if self.last.flags & SYN or distance(segment.seq, self.last.ack) < 0:
            return False
        # As a SYN cookie, it would open the connection again. Linux checks only the difference of the two numbers.
        if self.syn and abs(distance(segment.ack - segment.seq, self.syn[0] + 1 - self.syn[1])) < _COOKIE_SLACK:
            return False
        # The last ack of a connection would cause a reset.
        return not (self.fin and segment.ack == self.end and end_of(segment) == segment.seq)


def summarize(state: SentState | None, segment: Segment) -> SentState:
    """Return a connection's summary, updated with a segment of the primary VM. The segment must not be a reset."""
    vlan, source, destination, path, seq, ack, flags, sacks, payload = segment
    end = end_of(segment)
    last = (
        Segment(
            vlan,
            source=source,
            destination=destination,
            path=path,
            seq=seq,
            ack=ack,
            flags=flags,
            sacks=sacks,
            payload=b"",
        )
        if payload
        else segment
    )
    if state is None or not state.is_continued_by(segment):
        return SentState(end, last, (seq, ack) if flags & SYN else None, bool(flags & FIN))
    if distance(end, state.end) > 0:
        return SentState(end, last, state.syn, bool(flags & FIN))
    return SentState(state.end, last, state.syn, state.fin or (bool(flags & FIN) and end == state.end))


def _reset_after(reset: int | None, segment: Segment) -> int | None:
    """Return the sequence number at which a VM has reset the connection, or None if `segment`, its latest, is not a
    reset. `reset` is the previous result. A reset without an ack only answers a stray segment, and so does not replace
    an earlier reset.
    """
    if not segment.flags & RST:
        return None
    return segment.seq if reset is None or segment.flags & ACK else reset


class _Ranges:
    """A set of positions, as the sorted edges of disjoint half-open ranges."""

    __slots__ = ("edges",)

    def __init__(self) -> None:
        self.edges: list[int] = []

    def add(self, start: int, end: int) -> bool:
        """Add a non-empty range, and return True. Return False, and change nothing, if it would exceed _RANGES_MAX."""
        edges = self.edges
        low, high = bisect_left(edges, start), bisect_right(edges, end)
        if low == high and not low & 1 and len(edges) >= 2 * _RANGES_MAX:
            return False
        edges[low:high] = (start, end)[low & 1 : 2 - (high & 1)]
        return True

    def covers(self, start: int, end: int) -> bool:
        index = bisect_right(self.edges, start)
        return bool(index & 1) and end <= self.edges[index]

    def gaps(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the parts of a range that are not in the set."""
        low, high = bisect_right(self.edges, start), bisect_left(self.edges, end)
        edges = [start, *self.edges[low:high], end]
        return [(edges[index], edges[index + 1]) for index in range(low & 1, len(edges) - 1, 2)]


class TcpStream:
    """Records the secondary VM's segments on one TCP connection since its base checkpoint, and compares the primary
    VM's segments with them. `size` is the memory that it holds, in bytes.
    """

    __slots__ = (
        "_acked", "_chunks", "_data_end", "_end", "_fin", "_incomparable", "_paths", "_primary_end", "_primary_reset",
        "_received", "_reset", "_resets", "_sent", "base", "reopened", "size",
    )  # fmt: skip

    def __init__(self, base: SentState | None) -> None:
        self.base = base  # what the base checkpoint contains, if it is the same connection
        self.reopened = False  # the VM may have a new connection with these ports, whose segments prove nothing
        self.size = 0
        self._paths: list[bytes] = []  # empty until anything is known
        self._resets: list[tuple[int, int, int, bytes]] = []
        self._end = 0  # the highest position sent, plus one
        self._fin: int | None = None  # the position of the FIN
        self._sent = _Ranges()  # payload that the VM has sent. Whatever is not in _chunks is known to be equal
        self._chunks: list[tuple[int, int, bytes]] = []  # start, end, data: sent but not compared; sorted, disjoint
        self._acked: int | None = None  # the position of the cumulative ack
        self._received = _Ranges()  # what the VM's SACK blocks have covered
        # For output that only the secondary VM sends.
        self._data_end: int | None = None  # the position after its highest payload or FIN
        self._primary_end: int | None = None  # the sequence number after the primary VM's highest, compared or not
        self._reset: int | None = None  # see _reset_after()
        self._primary_reset: int | None = None  # the same for the primary VM
        self._incomparable = False  # it has sent a new SYN, or payload or FIN while `reopened`

    @property
    def progress(self) -> int | None:
        """The position after the secondary VM's last payload or FIN, for is_followed(); None if it has sent neither."""
        return self._data_end

    def is_followed(self, progress: int | None) -> bool:
        """Return whether the primary VM has caught up with the secondary VM on this connection: it has sent all bytes
        up to `progress`, an earlier value of `self.progress`, and any TCP reset that the secondary VM has sent.
        """
        if self._incomparable or self._reset not in (None, self._primary_reset):
            return False
        end = self.base.end if self._primary_end is None and self.base else self._primary_end
        return progress is None or (end is not None and distance(end, progress) >= 0)

    def add_primary(self, segment: Segment) -> None:
        """Record how far the primary VM has sent, or that it has reset the connection, as soon as its `segment`
        arrives. This compares nothing: pass the segment to compare() once all earlier frames have matched.
        """
        self._primary_reset = _reset_after(self._primary_reset, segment)
        if self._primary_reset is None:
            self._inherit(segment)
            self._raise_primary_end(end_of(segment))

    def _raise_primary_end(self, end: int) -> None:
        if self._primary_end is None or distance(end, self._primary_end) > 0:
            self._primary_end = end

    def is_opened_by(self, syn: Segment) -> bool:
        """Return whether a peer's SYN is a duplicate of the one that opened this connection."""
        return self.base is not None and self.base.syn is not None and self.base.syn[1] == (syn.seq + 1) & _MASK

    def add(self, segment: Segment) -> None:
        """Record a segment that the secondary VM has sent, so that compare() can match the primary VM's against it."""
        _, _, _, path, seq, ack, flags, _, payload = segment
        if flags & RST:
            self._reset = _reset_after(self._reset, segment)
            reset = (seq, ack, flags, path)
            if reset not in self._resets:
                self._resets = [*self._resets[1 - _VARIANTS_MAX :], reset]
            return
        if flags & SYN:
            self._incomparable |= self.base is None or not self.base.is_continued_by(segment)
            self.reopened |= self._incomparable
            return
        if self.reopened:
            self._incomparable |= bool(payload or flags & FIN)
            return
        self._reset = None  # any reset was the reply to a stray segment
        start = self._note(segment, seq)
        end = start + len(payload)
        if flags & FIN:
            self._fin = end
        self._end = max(self._end, end + (flags & FIN))
        if payload or flags & FIN:
            self._data_end = self._end
        if not payload:
            return
        edges = self._sent.edges
        if edges and edges[-1] == start:  # in order, as nearly always
            edges[-1] = end
            self._chunks.append((start, end, payload))
            self.size += len(payload) + ITEM_COST
            return
        gaps = self._sent.gaps(start, end)
        if self._sent.add(start, end):
            for low, high in gaps:
                insort(self._chunks, (low, high, payload[low - start : high - start]))
                self.size += high - low + ITEM_COST

    def compare(self, segment: Segment) -> Verdict:
        """Decide whether the secondary VM could have sent this segment of the primary VM.

        Bytes that match are freed, and count as equal from then on. So do not pass a later segment until this one has
        matched.
        """
        _, _, _, path, seq, ack, flags, sacks, payload = segment
        if flags & RST:
            return Verdict.MATCH if (seq, ack, flags, path) in self._resets else Verdict.WAIT
        if flags & SYN:
            return Verdict.MATCH if self.base is not None and self.base.is_continued_by(segment) else Verdict.WAIT
        if not self._paths:
            return Verdict.WAIT
        start = self._end + distance(seq, self._end)
        end = start + len(payload)
        if self._reset not in (None, self._primary_reset):
            return Verdict.WAIT
        # After a FIN of only the secondary VM, nothing matches but the data before it.
        is_closed = self._fin is not None and not self.is_followed(self._fin + 1)
        if is_closed and not flags & FIN and not self._is_uncompared(start, end):
            return Verdict.WAIT
        if payload:
            if self._chunks and not self._consume(start, end, payload):
                return Verdict.OTHER_PAYLOAD
            if self._fin is not None and end > self._fin:
                return Verdict.OTHER_END
            if not self._sent.covers(start, end):
                return Verdict.WAIT
        if flags & FIN and self._fin != end:
            return Verdict.WAIT if self._fin is None and self._end <= end else Verdict.OTHER_END
        # A peer ignores window updates with a lower sequence number than the last one, so `start` matters in a pure
        # ack.
        acked = self._acked
        if start > self._end or path not in self._paths or acked is None or distance(ack, acked) > 0:
            return Verdict.WAIT
        for left, right in sacks:
            low, high = acked + max(distance(left, acked), 0), acked + distance(right, acked)
            if high > acked and not self._received.covers(low, high):
                return Verdict.WAIT
        return Verdict.MATCH

    def _is_uncompared(self, start: int, end: int) -> bool:
        """Return whether the range overlaps payload of the secondary VM that has not been compared yet."""
        index = bisect_right(self._chunks, start, key=_END_OF_CHUNK)
        return index < len(self._chunks) and self._chunks[index][0] < end

    def _inherit(self, segment: Segment) -> None:
        """Count what the primary VM sent before the base checkpoint as sent by the secondary VM too. This happens once,
        when a `segment` of the primary VM proves that the checkpoint has the same connection.
        """
        base = self.base
        if base is None or self._sent.edges[:1] == [_BEGINNING] or not base.is_continued_by(segment):
            return
        end = self._note(base.last, base.end)
        self._end = max(self._end, end)
        self._sent.add(_BEGINNING, end)
        self._raise_primary_end(base.end)
        if base.fin:
            self._fin = end - 1

    def _note(self, segment: Segment, seq: int) -> int:
        """Record a segment's network path and the bytes that it acknowledges. Return `seq`, unwrapped from 32 bits."""
        if segment.path not in self._paths:
            if not self._paths:
                self._end = seq
            self._paths = [*self._paths[1 - _VARIANTS_MAX :], segment.path]
        if segment.flags & ACK:
            acked = segment.ack if self._acked is None else self._acked + max(distance(segment.ack, self._acked), 0)
            self._acked = acked
            if segment.sacks:
                self._received.add(_BEGINNING, acked)  # merges the ranges that no longer matter
                for left, right in segment.sacks:
                    low, high = acked + distance(left, acked), acked + distance(right, acked)
                    if low < high:
                        self._received.add(low, high)
        return self._end + distance(seq, self._end)

    def _consume(self, start: int, end: int, payload: bytes) -> bool:
        """Compare the primary VM's payload with the secondary VM's stored bytes at the same positions. If they are
        equal, free those bytes and return True.
        """
        chunks = self._chunks
        first = last = bisect_right(chunks, start, key=_END_OF_CHUNK)
        rest = []
        freed = 0
        while last < len(chunks) and chunks[last][0] < end:
            low, high, data = chunks[last]
            last += 1
            freed += high - low + ITEM_COST
            if high > end:
                rest.append((end, high, data[end - low :]))
                data = data[: end - low]
            if low < start:
                rest.insert(0, (low, start, data[: start - low]))
                data, low = data[start - low :], start
            if not payload.startswith(data, low - start):
                return False
        chunks[first:last] = rest
        for low, high, _ in rest:
            freed -= high - low + ITEM_COST
        self.size -= freed
        return True
