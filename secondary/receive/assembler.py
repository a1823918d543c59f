"""Assembles received frames into complete parts (docs/reference/wire-protocol.md, section 4).

Each frame is decompressed and verified on arrival: first its digest, then its structure and bounds. The commit of a
complete part therefore cannot fail on its content.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import CONTEXT, SECTIONS, Part, Section
from checkpointd.util.domain_info import DomainInfo
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import U32_MAX, BytesLike, Digester, FrameError, Header, Kind, PartEnd, check_digest
from checkpointd.wire.messages import EVERYTHING, RANGES_MAX, Ack, Missing

# Bytes charged per frame for its header and Python objects, so that tiny frames cannot exceed the budget.
FRAME_OVERHEAD = 512
# MISSING ranges that name no frame. The primary then sends only PART_END, which it always includes.
PART_END_ONLY = ((U32_MAX, U32_MAX),)


class PartBuffer:
    """The received frames of one part, and their memory reservation."""

    def __init__(self, epoch: int, number: int, budget: Budget) -> None:
        self.epoch = epoch
        self.number = number
        self.frames: dict[int, tuple[Section[Any], Any]] = {}  # by sequence
        self.end: PartEnd | None = None  # None until PART_END arrives
        self.complete = False  # set by join(); the Part then owns the frames and the memory
        self.starved = False  # a frame was dropped for memory; none is kept until claim_rest() succeeds
        self.memory = Reservation(budget)
        self._size = 0  # bytes that the frames take
        self._limit = budget.limit

    def keep(self, sequence: int, section: Section[Any], payload: BytesLike, *, urgent: bool) -> None:
        """Store a verified frame of this part. If no memory can be reserved, drop the frame and set `starved`.
        `urgent`: the guest has a replica, which gives it precedence. Raises FrameError.
        """
        if self.end and sequence >= self.end.frames:
            if self.end.stripped:  # it has come late, on the previous connection
                return
            raise FrameError("sequence", f"is {sequence} of {self.end.frames} frames")
        size = self._size + len(payload) + FRAME_OVERHEAD
        if size > self._limit:
            raise FrameError("nbytes", f"of a part exceed the limit of {self._limit}")
        if not self.memory.claim(size, urgent=urgent):
            self.starved = True
            return
        self._size = size
        self.frames[sequence] = section, payload

    def finish(self, end: PartEnd) -> None:
        """Store `end`, the PART_END frame that gives this part's number of frames and bytes. Raises FrameError."""
        if _size(end) > self._limit:
            raise FrameError("nbytes", f"is {end.nbytes}, which exceeds the limit of {self._limit}")
        if self.end and self.end.stripped:  # the original one has come late
            return
        if end.stripped:
            self.frames = {sequence: frame for sequence, frame in self.frames.items() if sequence < end.frames}
            self._size = sum(len(payload) + FRAME_OVERHEAD for _, payload in self.frames.values())
            self.starved = False  # its frames are requested again, and may fit now
            self.memory.resize(self._size)
        if any(sequence >= end.frames for sequence in self.frames):
            raise FrameError("frames", f"is {end.frames}, but a later frame has arrived")
        self.end = end

    def claim_rest(self, *, urgent: bool) -> bool:
        """Reserve memory for the entire part, after some of its frames were dropped for lack of memory. Return whether
        that has succeeded.
        """
        assert self.end is not None, "its length is known"
        self.starved = not self.memory.claim(_size(self.end), urgent=urgent)
        return not self.starved

    def defer(self) -> None:
        """Drop this part's frames if they use memory that all guests share. The primary sends them again later."""
        if self.memory.is_charged:
            self._clear()
            self.memory.resize(0)

    def join(self, *, mirrors: bool) -> Part | None:
        """Return the Part once all frames have arrived, and pass it their memory reservation. `mirrors`: the session
        may have disk epochs. Raises FrameError.
        """
        end = self.end
        if end is None or len(self.frames) < end.frames:
            return None
        nbytes = sum(len(content) for _, content in self.frames.values())
        if nbytes != end.nbytes:
            raise FrameError("nbytes", f"is {end.nbytes}, but {nbytes} arrived")
        frames: dict[Section[Any], list[Any]] = {}
        for sequence in range(end.frames):
            section, content = self.frames[sequence]
            frames.setdefault(section, []).append(content)
        for section in SECTIONS.values():
            if section.final and not end.final and section in frames:
                raise FrameError(section.kind.name, "is allowed only in the final part")
        if not mirrors and end.final and CONTEXT not in frames:
            raise FrameError("CONTEXT", "is missing from the final part")
        if not mirrors and (end.stripped or end.trial):
            raise FrameError("flags of PART_END", "need a session with disk epochs")
        content = {each: each.join(frames[each]) for each in frames}
        part = Part(self.epoch, self.number, end.final, self.memory, content, end)
        self.memory.resize(self._size)  # claim_rest() may have reserved more
        self.complete = True
        self._clear()
        return part

    def gaps(self) -> tuple[tuple[int, int], ...]:
        """Return the first and last sequence number of each run of missing frames. PART_END counts as missing until it
        arrives.
        """
        gaps = []
        at = 0
        for sequence in sorted(self.frames):
            if sequence > at:
                gaps.append((at, sequence - 1))
            at = sequence + 1
        if self.end is None:
            gaps.append((at, U32_MAX))
        elif at < self.end.frames:
            gaps.append((at, self.end.frames - 1))
        if len(gaps) > RANGES_MAX:
            gaps = [*gaps[: RANGES_MAX - 1], (gaps[RANGES_MAX - 1][0], gaps[-1][1])]
        return tuple(gaps)

    def close(self) -> None:
        """Discard the frames, and release their memory unless a Part owns it."""
        self._clear()
        if not self.complete:
            self.memory.release()

    def _clear(self) -> None:
        self.frames = {}
        self._size = 0


class EpochAssembler:
    """Assembles one session's frames into parts, one part at a time.

    Invariant 2: a partial epoch leaves no trace. Frames are kept only here until their part is complete. A frame of a
    higher epoch, a new session or a protocol error discards them. Each Part is returned once, and only after acked()
    for the one before. While a pre-copy part waits for its ack, the frames of the next are kept, so that the link stays
    busy.
    """

    def __init__(
        self,
        info: DomainInfo,
        key: Digester,
        budget: Budget,
        *,
        first_epoch: int,
        urgent: Callable[[], bool] = lambda: False,
        mirrors: bool = False,
    ) -> None:
        """Start at `first_epoch`, and ignore the frames of earlier epochs. `urgent` returns whether the guest has a
        replica, which gives its parts precedence in `budget`, the memory that all guests share for received frames.
        `mirrors`: as in the session's HELLO.
        """
        self._info = info
        self._key = key
        self._codec = FrameCodec()
        self._budget = budget
        self._urgent = urgent
        self._mirrors = mirrors
        self._current = PartBuffer(first_epoch, 0, budget)
        self._next: PartBuffer | None = None  # only while `_current` is complete
        self._last: Ack | None = None  # of the last epoch that was acked
        self._steps = budget.steps  # at the last query
        self._shared_steps: int | None = None  # the same
        self.discarded = 0  # aborted epochs

    @property
    def current(self) -> tuple[int, int]:
        """The epoch and number of the part that is being assembled."""
        return self._current.epoch, self._current.number

    def frame(self, header: Header, payload: BytesLike) -> Part | Missing | Ack | None:
        """Verify one bulk frame of this session and term, and add it to its part.

        Return the Part if that is now complete. Otherwise return None or a reply for the primary: Missing if frames are
        missing or lack memory, or Ack if the part's ack was lost. Raises FrameError; then call restart_part().
        """
        at = header.epoch, header.part
        ends = header.kind is Kind.PART_END
        if at < self.current:
            return self._acked_before(*at) if ends else None
        if header.epoch > self._current.epoch:
            self._abort_epoch(header.epoch)
        buffer = self._current
        if header.part > buffer.number:
            if header.part > buffer.number + 1 or (buffer.end and buffer.end.final):
                raise FrameError("part", f"is {header.part}, but part {buffer.number} is not acked yet")
            if not buffer.complete:
                return None  # the primary sends it again after the retransmission of the current part
            buffer = self._next = self._next or PartBuffer(*at, self._budget)
        elif buffer.complete:
            return None
        starved = buffer.starved
        if ends:
            check_digest(header, payload, self._key)
            buffer.finish(PartEnd.unpack(header, payload))
        else:
            self._keep(buffer, header, payload)
        if buffer.starved and not starved:
            return Missing(*at, ())  # stops the primary from sending the rest
        if buffer is self._next:
            return None
        return self._completed() if ends else buffer.join(mirrors=self._mirrors)

    def query(self, epoch: int, part: int) -> Missing | Ack | None:
        """Return the reply to the primary's QUERY about a part: its missing frames, or its ack.

        If the part waits for memory or for its admission, the reply is a Missing without ranges, which restarts the
        primary's timeouts. If the awaited work has not advanced since the last query, return None instead, so that
        those timeouts can expire.
        """
        buffer, budget, deferred = self._current, self._budget, Missing(epoch, part, ())
        advanced, others_advanced = budget.steps != self._steps, budget.shared_steps != self._shared_steps
        self._steps, self._shared_steps = budget.steps, budget.shared_steps
        if (epoch, part) < self.current:
            return self._acked_before(epoch, part)
        if (epoch, part) != self.current:
            return Missing(epoch, part, EVERYTHING)
        if buffer.complete:
            return deferred if advanced else None
        if buffer.starved and buffer.end is None:
            return Missing(epoch, part, PART_END_ONLY)  # its size is not known
        if buffer.starved and not buffer.claim_rest(urgent=self._urgent()):
            buffer.defer()
            return deferred if advanced or (others_advanced and not buffer.memory.awaits_own_guest) else None
        return Missing(epoch, part, buffer.gaps())

    def tick(self) -> Missing | None:
        """Retry the memory reservation of the current part. If it now succeeds, return the request to resend its
        dropped frames. If other guests wait for memory, also drop any frames of the next part that have arrived early.
        """
        if (early := self._next) and early.memory.is_wanted and (early.starved or early.memory.is_charged):
            early.starved = True
            early.close()  # also leaves the queue, where it would block the others until the ack
        buffer = self._current
        if buffer.starved and buffer.end and buffer.claim_rest(urgent=self._urgent()):
            return Missing(buffer.epoch, buffer.number, buffer.gaps())
        if buffer.starved and buffer.memory.is_behind:
            buffer.defer()  # immediately, because the part ahead may delay a guest's output
        return None

    def acked(self, ack: Ack) -> Part | Missing | None:
        """Advance to the next part after an ack. If the next part's PART_END has already arrived, return the complete
        Part, or the request for its missing frames.
        """
        epoch, part = ack.epoch, ack.part
        if (epoch, part) != self.current:
            return None  # the primary has aborted that epoch meanwhile
        if ack.final:
            self._last = ack
            self._begin(epoch + 1, 0)
            return None
        self._current.close()
        self._current, self._next = self._next or PartBuffer(epoch, part + 1, self._budget), None
        try:
            return self._completed() if self._current.end else None
        except FrameError:  # frame() raises it when the part is sent again
            self.restart_part()
            return Missing(*self.current, EVERYTHING)

    def restart_part(self) -> None:
        """Discard the frames of the current part. Earlier parts of its epoch stay acked."""
        self._begin(*self.current)

    def yield_memory(self) -> None:
        """Drop the frames of the incomplete current part, if other guests wait for memory. Call this only while the
        primary is unreachable, because a slow but reachable primary would otherwise never complete a part.
        """
        if not self._current.complete and self._current.memory.is_wanted:
            self.restart_part()

    def discard(self) -> None:
        """Discard all frames that are being assembled, and expect the current epoch again from its first part."""
        self._abort_epoch(self._current.epoch)

    # ------------------------------------------------------------ parts

    def _completed(self) -> Part | Missing | None:
        """Return the current part if it is complete after its PART_END, or else the request for its missing frames.
        Return None while it waits for memory.
        """
        buffer = self._current
        return buffer.join(mirrors=self._mirrors) or (None if buffer.starved else Missing(*self.current, buffer.gaps()))

    def _keep(self, buffer: PartBuffer, header: Header, payload: BytesLike) -> None:
        kind = header.kind
        if kind is Kind.COMPRESSED:
            kind, payload = self._codec.unpack(payload)
        if (section := SECTIONS.get(kind)) is None:
            raise FrameError(kind.name, "does not belong in a part")
        check_digest(header, payload, self._key)
        if buffer.starved or header.sequence in buffer.frames:
            return
        if fault := section.check(payload, self._info):
            raise FrameError(kind.name, fault)
        buffer.keep(header.sequence, section, payload, urgent=self._urgent())

    def _abort_epoch(self, next_epoch: int) -> None:
        """Discard the current epoch, and start `next_epoch`."""
        if self._current.frames or self._current.number or self._current.complete:
            self.discarded += 1
        self._begin(next_epoch, 0)

    def _begin(self, epoch: int, number: int) -> None:
        self._current.close()
        if self._next:
            self._next.close()
        self._current, self._next = PartBuffer(epoch, number, self._budget), None

    def _acked_before(self, epoch: int, part: int) -> Ack | None:
        """Return the ack of an earlier part again; None: that part was not acked, or is too old."""
        if epoch == self._current.epoch:
            return Ack(epoch, part, final=False)
        if self._last and epoch == self._last.epoch and part <= self._last.part:
            return self._last if part == self._last.part else Ack(epoch, part, final=False)
        return None


def _size(end: PartEnd) -> int:
    """Return the bytes of memory that the complete part takes."""
    return end.nbytes + end.frames * FRAME_OVERHEAD
