"""Makes whole parts of the frames that arrive (docs/reference/wire-protocol.md, section 4).

Each frame is checked when it arrives, its digest first, then structure and bounds. So nothing is left that could go
wrong in the commit of a whole part.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from checkpointd.secondary.receive.budget import Reservation
from checkpointd.secondary.receive.content import SECTIONS, Part
from checkpointd.wire.frames import U32_MAX, FrameError, Kind, PartEnd, check_digest
from checkpointd.wire.messages import EVERYTHING, RANGES_MAX, Ack, Missing

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.receive.content import Section
    from checkpointd.util.domain import DomainInfo
    from checkpointd.wire.frames import BytesLike, Digester, Header

# Bytes counted for each frame beside its payload: header, objects and their places in tables. They keep a peer that
# sends the smallest frames there are within the budget.
FRAME_OVERHEAD = 512
# Ranges of MISSING that name no frame: the primary then ships PART_END alone, as it ships that every time.
PART_END_ONLY = ((U32_MAX, U32_MAX),)
# Queries in vain, one each half second, after which a part counts as stuck: others have had their turn by then.
MAX_DEFERRALS = 10


class PartBuffer:
    """The frames of one part that have arrived, their memory, and all else that goes when the part is thrown away."""

    def __init__(self, epoch: int, number: int, budget: Budget) -> None:
        self.epoch = epoch
        self.number = number
        self.frames: dict[int, tuple[Section[Any], Any]] = {}  # by sequence
        self.end: PartEnd | None = None  # None until PART_END arrives
        self.whole = False  # set by join(): the Part that it made has the frames and the memory now
        # Set when a frame is dropped for want of memory, cleared by claim_rest(). Until then no frame is kept.
        self.starved = False
        self.in_vain = 0  # queries that found no memory for the part since it is starved
        self.to_prefetch: deque[Any] = deque()  # content that the replica's thread has not prepared
        self.memory = Reservation(budget)
        self._size = 0  # bytes that the frames take
        self._limit = budget.limit

    def keep(self, sequence: int, section: Section[Any], payload: BytesLike, *, urgent: bool) -> None:
        """Keep a checked frame. If there is no memory for it, drop it and mark the part as `starved`. Raises
        FrameError.
        """
        if self.end and sequence >= self.end.frames:
            raise FrameError("sequence", f"is {sequence} of {self.end.frames} frames")
        content = section.keep(payload)
        # A reduced frame counts as the pages it stands for: what it came as is dropped once it is expanded.
        size = self._size + max(len(content), len(payload)) + FRAME_OVERHEAD
        if size > self._limit:
            raise FrameError("nbytes", f"of a part exceed the limit of {self._limit}")
        if not self.memory.claim(size, urgent=urgent):
            self.starved = True
            return
        self._size = size
        self.frames[sequence] = section, content
        if section.prefetch:
            self.to_prefetch.append(content)

    def finish(self, end: PartEnd) -> None:
        """Take PART_END, which says how long the part is. Raises FrameError."""
        if _size(end) > self._limit:
            raise FrameError("nbytes", f"is {end.nbytes}, which exceeds the limit of {self._limit}")
        if any(sequence >= end.frames for sequence in self.frames):
            raise FrameError("frames", f"is {end.frames}, but a frame beyond came")
        self.end = end

    def claim_rest(self, *, urgent: bool) -> bool:
        """Reserve memory for all of a starved part. False: the part has to wait for its turn."""
        assert self.end is not None, "its length is known"
        self.starved = not self.memory.claim(_size(self.end), urgent=urgent)
        if not self.starved:
            self.in_vain = 0
        return not self.starved

    def put_off(self) -> None:
        """Drop all frames and their memory, while other parts have their turn. The primary sends the frames again."""
        self._clear()
        self.memory.resize(0)

    def join(self) -> Part | None:
        """Make a Part of the frames once all are here; the memory is then the Part's. Raises FrameError."""
        end = self.end
        if end is None or len(self.frames) < end.frames:
            return None
        nbytes = sum(len(content) for _, content in self.frames.values())
        if nbytes != end.nbytes:
            raise FrameError("nbytes", f"is {end.nbytes}, but {nbytes} came")
        frames: dict[Section[Any], list[Any]] = {}
        for sequence in range(end.frames):
            section, content = self.frames[sequence]
            frames.setdefault(section, []).append(content)
        for section in SECTIONS.values():
            if section.final and not end.final and section in frames:
                raise FrameError(section.kind.name, "came in a part that is not the final one")
            if section.needed and end.final and section not in frames:
                raise FrameError(section.kind.name, "is missing from the final part")
        part = Part(self.epoch, self.number, end.final, self.memory, {each: each.join(frames[each]) for each in frames})
        self.memory.resize(self._size)  # claim_rest() may have reserved more
        self.whole = True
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
        """Throw the frames away. Their memory is released unless a whole Part has it now."""
        self._clear()
        if not self.whole:
            self.memory.release()

    def _clear(self) -> None:
        self.frames = {}
        self.to_prefetch.clear()
        self._size = 0


class EpochAssembler:
    """Makes whole parts of one session's frames, one part at a time.

    Invariant 2: a partial epoch leaves no trace. Frames are kept here, and only here, until their part is whole. A
    frame of a higher epoch, a new session or a fault throws them away. A whole part leaves as one Part, once. The next
    part begins when acked() is called, so no frame is taken before the part in front of its own is acked.
    """

    def __init__(
        self,
        info: DomainInfo,
        key: Digester,
        budget: Budget,
        *,
        first_epoch: int,
        urgent: Callable[[], bool] = lambda: False,
    ) -> None:
        """`first_epoch`: frames of earlier epochs are ignored. `urgent`: whether the guest has a replica."""
        self._info = info
        self._key = key
        self._budget = budget
        self._urgent = urgent
        self._making = PartBuffer(first_epoch, 0, budget)
        self._last: Ack | None = None  # of the last epoch that was acked
        self.discarded = 0  # partial epochs thrown away

    @property
    def under_way(self) -> tuple[int, int]:
        """The numbers of the epoch and the part in the making."""
        return self._making.epoch, self._making.number

    def frame(self, header: Header, payload: BytesLike) -> Part | Missing | Ack | None:
        """Take one bulk frame of this session and term.

        Return the Part that the frame makes whole, or an answer to the primary: Missing after a PART_END with gaps, Ack
        for a part whose ack was lost. Raises FrameError; the caller then calls restart_part().
        """
        at = header.epoch, header.part
        ends = header.kind is Kind.PART_END
        if at < self.under_way:
            return self._acked_before(*at) if ends else None
        if header.epoch > self._making.epoch:
            self._give_up(header.epoch)
        making = self._making
        if header.part > making.number:
            raise FrameError("part", f"is {header.part}, but part {making.number} is not acked yet")
        if making.whole:
            return None
        if ends:
            check_digest(header, payload, self._key)
            making.finish(PartEnd.unpack(header, payload))
            # A starved part is not asked for at once: there would be no memory for it again.
            return making.join() or (None if making.starved else Missing(*at, making.gaps()))
        section = SECTIONS.get(header.kind)
        if section is None:
            raise FrameError(header.kind.name, "does not belong in a part")
        starved = making.starved
        self._keep(section, header, payload)
        if making.starved and not starved:
            return Missing(*at, ())  # the primary need not ship the rest now
        return making.join()

    def query(self, epoch: int, part: int) -> Missing | Ack | None:
        """Return the answer to QUERY: the frames that are missing of this part, or its ack. None: the part is whole,
        and is acked once its commit cannot fail.
        """
        making = self._making
        if (epoch, part) < self.under_way:
            return self._acked_before(epoch, part)
        if (epoch, part) != self.under_way:
            return Missing(epoch, part, EVERYTHING)
        if making.whole:
            return None
        if making.starved and making.end is None:
            return Missing(epoch, part, PART_END_ONLY)  # its size is not known
        if making.starved and not making.claim_rest(urgent=self._urgent()):
            making.in_vain += 1
            making.put_off()
            return Missing(epoch, part, ())
        return Missing(epoch, part, making.gaps())

    def turn(self) -> Missing | None:
        """Ask for a starved part once there is memory for it. To be called at each tick."""
        making = self._making
        if making.starved and making.end and making.claim_rest(urgent=self._urgent()):
            return Missing(making.epoch, making.number, making.gaps())
        if making.starved and making.memory.is_behind_urgent:
            making.put_off()  # now, because users may wait for what the other part holds up
        return None

    @property
    def is_stuck(self) -> bool:
        """Whether the part in the making has waited for too long, maybe for memory of its own epoch's live parts. The
        limit is higher for each part that waits before it: what the first of them gives up may do for all.
        """
        making = self._making
        return making.number > 0 and self._urgent() and making.in_vain >= MAX_DEFERRALS + making.memory.place

    def next_to_prefetch(self) -> tuple[int, Any] | None:
        """Return epoch and content of the next frame that the replica's thread may prepare; None: there is none now.
        Each frame is returned once.
        """
        frames = self._making.to_prefetch
        return (self._making.epoch, frames.popleft()) if frames else None

    def acked(self, epoch: int, part: int, *, final: bool) -> None:
        """Begin the next part, because this one was acked."""
        if (epoch, part) != self.under_way:
            return  # the primary has given it up meanwhile
        if final:
            self._last = Ack(epoch, part, final)
            self._begin(epoch + 1, 0)
        else:
            self._begin(epoch, part + 1)

    def restart_part(self) -> None:
        """Throw away the frames of the part in the making. Earlier parts of its epoch stay acked."""
        self._begin(*self.under_way)

    def leave(self) -> None:
        """Drop a silent primary's partial part if others wait for memory. Otherwise the part stays, or a host that is
        slow to answer would never get one across.
        """
        if not self._making.whole and self._making.memory.is_wanted:
            self.restart_part()

    def discard(self) -> None:
        """Throw away all frames."""
        self._give_up(self._making.epoch)

    # ------------------------------------------------------------ parts

    def _keep(self, section: Section[Any], header: Header, payload: BytesLike) -> None:
        making = self._making
        check_digest(header, payload, self._key)
        if making.starved or header.sequence in making.frames:
            return
        if fault := section.check(payload, self._info):
            raise FrameError(header.kind.name, fault)
        making.keep(header.sequence, section, payload, urgent=self._urgent())

    def _give_up(self, next_epoch: int) -> None:
        """Drop the epoch in the making, which will never be whole, and begin `next_epoch`."""
        if self._making.frames or self._making.number or self._making.whole:
            self.discarded += 1
        self._begin(next_epoch, 0)

    def _begin(self, epoch: int, number: int) -> None:
        self._making.close()
        self._making = PartBuffer(epoch, number, self._budget)

    def _acked_before(self, epoch: int, part: int) -> Ack | None:
        """Return the ack of an earlier part once more; None: it was not acked, or is too old."""
        if epoch == self._making.epoch:
            return Ack(epoch, part, final=False)
        if self._last and epoch == self._last.epoch and part <= self._last.part:
            return Ack(epoch, part, final=part == self._last.part)
        return None


def _size(end: PartEnd) -> int:
    """Return how many bytes of memory the whole part takes."""
    return end.nbytes + end.frames * FRAME_OVERHEAD
