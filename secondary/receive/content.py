"""What an epoch consists of. A Section describes one kind of content, and a Part has the content itself, by section.

A new kind of content is one more Section here, and one function that commits it (docs/design/overview.md).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from checkpointd import native
from checkpointd.secondary.disk import records
from checkpointd.stream.libxl import LibxlType
from checkpointd.stream.records import split_records
from checkpointd.util.errors import StreamError
from checkpointd.wire.compression import CompressedPayload, ZstdCodec, unpack
from checkpointd.wire.frames import AUDIT_ENTRY, FrameError, Kind
from checkpointd.wire.resync_state import ResumePoint

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.receive.budget import Reservation
    from checkpointd.util.domain import DomainInfo
    from checkpointd.wire.frames import BytesLike

Joined = TypeVar("Joined")


@dataclass(frozen=True, slots=True, eq=False)
class Section(Generic[Joined]):
    """One kind of content: how its frames are checked, and what they are joined to once their part is whole."""

    kind: Kind  # of its frames
    join: Callable[[list[Any]], Joined]  # gets a part's frames in their order; raises FrameError
    # Says what is wrong with a payload of this guest, None if nothing is.
    check: Callable[[BytesLike, DomainInfo], str | None] = lambda _, __: None
    # Makes what is kept of a checked payload. PART_END counts the frame by the length of that. Raises FrameError.
    keep: Callable[[BytesLike], Any] = lambda payload: payload
    final: bool = False  # only the final part of an epoch has this content
    needed: bool = False  # every final part has it
    prefetch: bool = False  # Replica.prefetch() gets its frames while the rest of their part arrives


class CompressedPages:
    """A frame of pages that came as their changes, or compressed. The expander makes the PAGE_DATA record of it."""

    __slots__ = ("length", "record", "reduced")

    def __init__(self, payload: BytesLike) -> None:
        """Parse the frame's payload. Raises FrameError."""
        self.reduced: CompressedPayload | None = unpack(payload)  # None once there is a record
        self.record: BytesLike | None = None  # set by the expander
        self.length = self.reduced.length

    def __len__(self) -> int:
        """Return the length of the PAGE_DATA record in bytes."""
        return self.length


def _words_fault(payload: BytesLike, info: DomainInfo, *, with_data: bool) -> str | None:
    return native.check_words(payload, info.nr_pfns, with_data=with_data)


def _audit_fault(payload: BytesLike, info: DomainInfo) -> str | None:
    """Say what is wrong with the payload of an AUDIT frame; None: nothing."""
    if len(payload) % AUDIT_ENTRY.size:
        return f"has {len(payload)} octets, which are no whole entries"
    for pfn, _ in AUDIT_ENTRY.iter_unpack(payload):
        if pfn >= info.nr_pfns:
            return f"names pfn {pfn:#x} of {info.nr_pfns:#x}"
    return None


def _records(frames: list[BytesLike]) -> bytes:
    """Join the frames of a context. Records may span frames, so only all frames together can be checked.
    Raises FrameError if they are no whole records.
    """
    records = b"".join(frames)
    try:
        split_records(records)
    except StreamError as error:
        raise FrameError("CONTEXT", f"is not whole records: {error}") from None
    return records


def _devices(frames: list[BytesLike]) -> bytes:
    """Decompress the state of the device model; b"": the guest has none. Raises FrameError unless the result is one
    EMULATOR_CONTEXT record.
    """
    if not frames:
        return b""
    state = ZstdCodec().decompress(b"".join(frames), "DEVICES")
    try:
        kinds = [kind for kind, _ in split_records(state)]
    except StreamError as error:
        raise FrameError("DEVICES", f"is no whole record: {error}") from None
    if kinds != [LibxlType.EMULATOR_CONTEXT]:
        raise FrameError("DEVICES", f"has records of the types {kinds}, and not one EMULATOR_CONTEXT")
    return state


PAGES: Section[list[BytesLike]] = Section(  # PAGE_DATA records
    Kind.PAGES, list, lambda payload, info: native.check_record(payload, info.nr_pfns), prefetch=True
)
COMPRESSED: Section[list[CompressedPages]] = Section(Kind.COMPRESSED, list, keep=CompressedPages, prefetch=True)
ZERO: Section[list[BytesLike]] = Section(Kind.ZERO, list, partial(_words_fault, with_data=True))  # pfn words
GONE: Section[list[BytesLike]] = Section(Kind.UNPOPULATED, list, partial(_words_fault, with_data=False))  # pfn words
CONTEXT: Section[bytes] = Section(
    Kind.CONTEXT, _records, final=True, needed=True
)  # registers, the hypervisor's devices
DEVICES: Section[bytes] = Section(Kind.DEVICES, _devices, final=True)  # the device model's state
AUDIT: Section[bytes] = Section(Kind.AUDIT, b"".join, _audit_fault, final=True)  # digests of clean pages
WRITES: Section[list[BytesLike]] = Section(  # records of writes to disks
    Kind.WRITES, list, lambda payload, info: records.fault(payload, info.disks)
)
UNCHANGED: Section[list[records.UnchangedRegion]] = Section(  # regions of disks that the primary leaves out
    Kind.UNCHANGED, lambda frames: [entry for frame in frames for entry in records.split_unchanged(frame)]
)
PROGRESS: Section[ResumePoint | None] = Section(  # how far a resync of the disks had come before this part
    Kind.PROGRESS,
    lambda frames: ResumePoint.unpack(bytes(frames[-1])) if frames else None,
    lambda payload, _: None if ResumePoint.unpack(bytes(payload)) else "is no resume point",
)

SECTIONS: dict[Kind, Section[Any]] = {
    section.kind: section
    for section in (PAGES, COMPRESSED, ZERO, GONE, CONTEXT, DEVICES, AUDIT, WRITES, UNCHANGED, PROGRESS)
}


@dataclass(slots=True)
class Part:
    """A whole part of an epoch, checked. `part[PAGES]` is its content of that section."""

    epoch: int
    number: int
    final: bool  # the part ends its epoch
    memory: Reservation  # released by the intake, once
    content: dict[Section[Any], Any] = field(default_factory=dict)

    def __getitem__(self, section: Section[Joined]) -> Joined:
        """Return the part's content of one section, or an empty value if it has none."""
        joined: Joined | None = self.content.get(section)
        if joined is None:
            joined = self.content[section] = section.join([])
        return joined
