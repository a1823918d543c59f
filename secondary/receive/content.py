"""The content of an epoch. A Section describes one kind of content, and a Part holds the content by section.

A new kind of content needs a Section here and a function that commits it (docs/design/secondary.md).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Any, Generic, TypeVar

from checkpointd import native
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native.write_log import check_records
from checkpointd.secondary.receive import disk_records
from checkpointd.secondary.receive.budget import Reservation
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import StateError, StreamError
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.device_state import DeviceDelta
from checkpointd.wire.frames import AUDIT_ENTRY, BytesLike, FrameError, Kind, PartEnd
from checkpointd.wire.resync_state import ResumePoint
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.records import split_records

Joined = TypeVar("Joined")

DELTA_WORK = 4  # bytes of the replica that one byte of deltas touches: a changed word costs a cache line


@dataclass(frozen=True, slots=True, eq=False)
class Section(Generic[Joined]):
    """One kind of content: how its frames are verified, and how they are joined once their part is complete."""

    kind: Kind  # of its frames
    join: Callable[[list[Any]], Joined]  # receives a part's frames in order; raises FrameError
    # Returns the text of the FrameError for an invalid payload.
    check: Callable[[BytesLike, DomainInfo], str | None] = lambda _, __: None
    _: KW_ONLY
    final: bool = False  # only the final part of an epoch has this content


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.codec = ZstdCodec()  # not thread-safe, and too costly to create for each epoch


_thread = _PerThread()


def _words_fault(payload: BytesLike, info: DomainInfo, *, with_data: bool) -> str | None:
    return native.check_words(payload, info.nr_pfns, with_data=with_data)


def _audit_fault(payload: BytesLike, info: DomainInfo) -> str | None:
    if len(payload) % AUDIT_ENTRY.size:
        return f"has {len(payload)} bytes, which is not a multiple of the entry size"
    for pfn, _ in AUDIT_ENTRY.iter_unpack(payload):
        if pfn >= info.nr_pfns:
            return f"names pfn {pfn:#x} of {info.nr_pfns:#x}"
    return None


def _bitmap_fault(payload: BytesLike, info: DomainInfo) -> str | None:
    try:
        disk = 0 if payload == peer_bitmaps.MARKER else peer_bitmaps.unpack(bytes(payload))[0]
    except ValueError as error:
        return str(error)
    return None if disk < len(info.disks) else f"names disk {disk}, which does not exist"


def _records(frames: list[BytesLike]) -> bytes:
    """Join a part's CONTEXT frames, and return the Xen stream records in them. Raises FrameError if one is cut off."""
    records = b"".join(frames)
    try:
        split_records(records)
    except StreamError as error:
        raise FrameError("CONTEXT", f"has an incomplete record: {error}") from None
    return records


def _devices(frames: list[BytesLike]) -> bytes:
    """Decompress the state of the device model; b"": the guest has none. Raises FrameError unless the result is one
    EMULATOR_CONTEXT record.
    """
    if not frames:
        return b""
    state = _thread.codec.decompress(b"".join(frames), "DEVICES")
    try:
        kinds = [kind for kind, _ in split_records(state)]
    except StreamError as error:
        raise FrameError("DEVICES", f"has an incomplete record: {error}") from None
    if kinds != [LibxlType.EMULATOR_CONTEXT]:
        raise FrameError("DEVICES", f"has records of the types {kinds}, instead of one EMULATOR_CONTEXT")
    return state


def _regions_section(kind: Kind) -> Section[list[RegionSet]]:
    return Section(
        kind,
        lambda frames: [*map(RegionSet.unpack, frames)],
        lambda payload, info: disk_records.regions_fault(payload, info.disks),
    )


PAGES: Section[list[BytesLike]] = Section(  # PAGE_DATA records
    Kind.PAGES, list, lambda payload, info: native.check_record(payload, info.nr_pfns)
)
DELTAS: Section[list[BytesLike]] = Section(  # the changed words of pages that the secondary has
    Kind.DELTAS, list, lambda payload, info: native.check_deltas(payload, info.nr_pfns)
)
ZERO: Section[list[BytesLike]] = Section(Kind.ZERO, list, partial(_words_fault, with_data=True))  # pfn words
UNPOPULATED: Section[list[BytesLike]] = Section(
    Kind.UNPOPULATED, list, partial(_words_fault, with_data=False)
)  # pfn words
CONTEXT: Section[bytes] = Section(Kind.CONTEXT, _records, final=True)  # registers, platform devices
DEVICES: Section[bytes] = Section(Kind.DEVICES, _devices, final=True)  # the device model's state
DEVICES_DELTA: Section[DeviceDelta | None] = Section(  # its changes; the admission converts them to DEVICES
    Kind.DEVICES_DELTA,
    lambda frames: DeviceDelta.unpack(b"".join(frames), _thread.codec) if frames else None,
    final=True,
)
AUDIT: Section[bytes] = Section(Kind.AUDIT, b"".join, _audit_fault, final=True)  # digests of clean pages
WRITES: Section[list[BytesLike]] = Section(  # records of writes to disks
    Kind.WRITES, list, lambda payload, info: check_records(payload, [*info.disks.values()])
)
UNCHANGED: Section[list[disk_records.UnchangedRegion]] = Section(  # disk regions that a resync skips
    Kind.UNCHANGED, lambda frames: [entry for frame in frames for entry in disk_records.split_unchanged(frame)]
)
RESYNC = _regions_section(Kind.RESYNC)  # disk regions that are out of sync before this part
HOLES = _regions_section(Kind.HOLES)  # disk regions that a resync skips, because they are holes on both hosts
PROGRESS: Section[ResumePoint | None] = Section(  # the position of the disk resync before this part
    Kind.PROGRESS,
    lambda frames: ResumePoint.unpack(bytes(frames[-1])) if frames else None,
    lambda payload, _: None if ResumePoint.unpack(bytes(payload)) else "is not a resume point",
)
BITMAPS: Section[list[bytes]] = Section(  # the dirty bitmaps of the owner's other peers, or the marker before them
    Kind.BITMAPS, lambda frames: [*map(bytes, frames)], _bitmap_fault
)

SECTIONS: dict[Kind, Section[Any]] = {
    section.kind: section
    for section in (
        PAGES,
        DELTAS,
        ZERO,
        UNPOPULATED,
        CONTEXT,
        DEVICES,
        DEVICES_DELTA,
        AUDIT,
        WRITES,
        UNCHANGED,
        RESYNC,
        HOLES,
        PROGRESS,
        BITMAPS,
    )
}


class PagesDroppedError(StateError):
    """A part cannot be admitted after Part.drop_pages(). The primary has to send it again."""


@dataclass(slots=True)
class Part:
    """A complete, verified part of an epoch. `part[PAGES]` is its content in that section."""

    epoch: int
    number: int
    final: bool  # the last part of its epoch; the others are pre-copy parts
    memory: Reservation  # released by EpochReceiver, once
    content: dict[Section[Any], Any] = field(default_factory=dict)
    end: PartEnd = PartEnd(0, False, 0)  # noqa: RUF009 - frozen
    _: KW_ONLY
    has_memory: bool = True  # its pages are applied, and a final part is a checkpoint; set by the admission
    _keeps_pages: bool | None = field(default=None, init=False)  # None: before keep_pages() or drop_pages()
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False, compare=False)  # for that field

    def keep_pages(self) -> None:
        """Keep this part's pages from being freed for other guests by drop_pages(). Raises PagesDroppedError if they
        already were. Thread-safe.
        """
        with self._lock:
            if self._keeps_pages is False:
                raise PagesDroppedError(
                    "Other guests needed its memory while the guest's storage did not respond. Check that storage."
                )
            self._keeps_pages = True

    def drop_pages(self) -> None:
        """Free the part's pages and their reservation for other guests, unless keep_pages() was called. Thread-safe."""
        with self._lock:
            if self._keeps_pages is None:
                self._keeps_pages = False
                freed = sum(len(frame) for section in (PAGES, DELTAS) for frame in self.content.pop(section, ()))
                self.memory.resize(self.memory.size - freed)

    @property
    def work(self) -> int:
        """An estimate of the bytes that the part's admission and commit read or write."""
        listed = sum(map(len, self[ZERO])) // 8 + len(self[AUDIT]) // AUDIT_ENTRY.size
        return self.memory.size + listed * PAGE_SIZE + DELTA_WORK * sum(map(len, self[DELTAS]))

    def __getitem__(self, section: Section[Joined]) -> Joined:
        """Return the part's content of one section, or an empty value if it has none."""
        joined: Joined | None = self.content.get(section)
        if joined is None:
            joined = self.content[section] = section.join([])
        return joined
