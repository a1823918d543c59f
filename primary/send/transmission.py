"""Divides a part into bulk messages (docs/reference/wire-protocol.md, sections 1 and 2)."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.util import failpoints
from checkpointd.wire.frames import (
    BULK_PAYLOAD_MAX,
    FLAG,
    MESSAGE_FRAMES_MAX,
    BulkFrames,
    BytesLike,
    Header,
    Kind,
    PartEnd,
)

if TYPE_CHECKING:
    from checkpointd.native import DigestKey
    from checkpointd.primary.machine.events import SendPart
    from checkpointd.primary.memory.capture import Frame
    from checkpointd.primary.send.compressor import Compressor


@dataclass(frozen=True, slots=True)
class SendSession:
    """The session's number, term and digest key, which the headers of its bulk frames need."""

    number: int
    term: int
    key: DigestKey  # for the digests of frames and pages


class Transmission:
    """One transmission of a part: divides the frames that a SendPart names, and then PART_END, into messages.

    The frames' memory is read only by next_message().
    """

    def __init__(
        self, session: SendSession, send: SendPart, frames: Sequence[Frame], digests: dict[int, bytes]
    ) -> None:
        """Prepare to send those of a part's `frames` that `send` selects.

        `digests` caches the frames' digests by sequence number. Pass the same dict to each transmission of a part: a
        digest that was computed again would hide corruption of the frame since its first transmission.
        """
        self.send = send
        self.nbytes = sum([len(frame.payload) for frame in frames])  # of the entire part
        self.has_message = True
        self.is_flagged = send.ranges is not None  # its messages request a BULK_ACK
        self.is_complete = send.ranges is None  # no frame of the part is skipped
        self._session, self._frames, self._digests = session, frames, digests
        self._end = PartEnd(len(frames), send.final, self.nbytes, stripped=send.stripped, trial=send.trial).pack()
        self._left = deque(range(len(frames)))  # sequence numbers
        if send.ranges is not None:
            self._left = deque(n for n in self._left if any(first <= n <= last for first, last in send.ranges))

    def next_message(self, compressor: Compressor) -> tuple[BulkFrames, int, int]:
        """Return the part's next message, and the bytes of its payloads before and after compression.

        BULK_PAYLOAD_MAX limits the size before compression, which bounds the time that a message takes on both hosts.
        """
        session, left = self._session, self._left
        position = session.number, session.term, self.send.epoch, self.send.part
        message: list[tuple[Header, BytesLike]] = []
        staged = sent = 0
        while left and len(message) < MESSAGE_FRAMES_MAX - 1:
            frame = self._frames[left[0]]
            if message and staged + len(frame.payload) > BULK_PAYLOAD_MAX:
                break
            failpoints.point("send.frame")
            sequence = left.popleft()
            if not (digest := frame.digest or self._digests.get(sequence)):
                digest = self._digests[sequence] = session.key.digest(frame.payload)
            kind, payload = compressor.compress(frame)
            message.append((Header(kind, *position, sequence, 0, len(payload), digest), payload))
            staged, sent = staged + len(frame.payload), sent + len(payload)
        end = self._end
        if not left and staged + len(end) <= BULK_PAYLOAD_MAX:
            failpoints.point("send.end")
            message.append(
                (Header(Kind.PART_END, *position, len(self._frames), 0, len(end), session.key.digest(end)), end)
            )
            staged, sent = staged + len(end), sent + len(end)
            self.has_message = False
        self.is_flagged |= self.has_message
        message[-1][0].flags = FLAG * self.is_flagged
        return message, staged, sent

    def request_confirmation(self) -> None:
        """Flag the part's PART_END frame so that the secondary confirms its arrival with BULK_ACK. If PART_END was
        already sent without that flag, it is sent again.
        """
        if not self.is_flagged:
            self.is_flagged = self.has_message = True

    def abort(self) -> None:
        """Skip the remaining frames, except PART_END."""
        self._left.clear()
        self.is_complete = False
        self.request_confirmation()
