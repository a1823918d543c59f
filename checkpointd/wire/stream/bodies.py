"""Packs and unpacks the bodies of libxc records: a dataclass for each, with `pack() -> bytes` and `unpack(body)`.

unpack() raises StreamError if the body's size is impossible; rules.py checks the content. Reserved fields are not
kept: receivers ignore them, and senders write 0. Source: Xen, docs/specs/libxc-migration-stream.pandoc, revision 3.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Protocol, Self

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.records import (
    PAGE_SIZE,
    PFN_MASK,
    RECORD_HEADER,
    TYPE_SHIFT,
    TYPES_WITH_DATA,
    BytesLike,
    RecordType,
    check_size,
)


class Body(Protocol):
    def pack(self) -> bytes: ...

    @classmethod
    def unpack(cls, body: BytesLike) -> Self: ...


@dataclass(frozen=True, slots=True)
class Opaque:
    """A body that only the hypervisor interprets (HVM_CONTEXT, SHARED_INFO), or an empty one."""

    data: bytes = b""

    def pack(self) -> bytes:
        return self.data

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(bytes(body))


@dataclass(frozen=True, slots=True)
class PvInfo:
    """X86_PV_INFO: whether a PV guest has 32 bits (width 4, 3 levels) or 64 bits (width 8, 4 levels)."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct("<BB6x")

    guest_width: int  # bytes of a guest's word
    pt_levels: int  # levels of its page tables

    def pack(self) -> bytes:
        return self.FORMAT.pack(self.guest_width, self.pt_levels)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(*_unpack(cls.FORMAT, body, "X86_PV_INFO"))


@dataclass(frozen=True, slots=True)
class P2mFrames:
    """X86_PV_P2M_FRAMES: where a PV guest keeps its p2m. `frames` are the pfns of the pages that hold the p2m's entries
    for `start_pfn` to `end_pfn` (inclusive).
    """

    start_pfn: int
    end_pfn: int
    frames: tuple[int, ...]

    def pack(self) -> bytes:
        return struct.pack(f"<II{len(self.frames)}Q", self.start_pfn, self.end_pfn, *self.frames)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        start, end = _head(body, 8, "X86_PV_P2M_FRAMES")
        return cls(start, end, _words(body, "X86_PV_P2M_FRAMES"))


@dataclass(frozen=True, slots=True)
class Vcpu:
    """X86_PV_VCPU_BASIC, _EXTENDED, _XSAVE and _MSRS: a vcpu's number and its opaque state."""

    vcpu_id: int
    data: bytes

    def pack(self) -> bytes:
        return RECORD_HEADER.pack(self.vcpu_id, 0) + self.data

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        vcpu_id, _ = _head(body, 1, "X86_PV_VCPU_*")
        return cls(vcpu_id, bytes(body[8:]))


@dataclass(frozen=True, slots=True)
class TscInfo:
    """X86_TSC_INFO: the guest's time stamp counter. Every epoch needs it, or the guest's time jumps at failover."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct("<IIQI4x")

    mode: int
    khz: int
    nsec: int
    incarnation: int

    def pack(self) -> bytes:
        return self.FORMAT.pack(self.mode, self.khz, self.nsec, self.incarnation)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(*_unpack(cls.FORMAT, body, "X86_TSC_INFO"))


@dataclass(frozen=True, slots=True)
class HvmParams:
    """HVM_PARAMS: (index, value) of each parameter that is not zero."""

    params: tuple[tuple[int, int], ...]

    def pack(self) -> bytes:
        flat = [number for pair in self.params for number in pair]
        return struct.pack(f"<II{len(flat)}Q", len(self.params), 0, *flat)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        count, _ = _head(body, 16, "HVM_PARAMS")
        words = _words(body, "HVM_PARAMS")
        if 2 * count != len(words):
            raise StreamError(f"HVM_PARAMS declares {count} parameters but contains {len(words) // 2}")
        return cls(tuple(zip(words[::2], words[1::2], strict=True)))


@dataclass(frozen=True, slots=True)
class CpuidPolicy:
    """X86_CPUID_POLICY: (leaf, subleaf, a, b, c, d) of each leaf."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct("<6I")

    leaves: tuple[tuple[int, ...], ...]

    def pack(self) -> bytes:
        return b"".join(self.FORMAT.pack(*leaf) for leaf in self.leaves)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(_table(cls.FORMAT, body, "X86_CPUID_POLICY"))


@dataclass(frozen=True, slots=True)
class MsrPolicy:
    """X86_MSR_POLICY: (index, flags, value) of each MSR."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct("<IIQ")

    entries: tuple[tuple[int, ...], ...]

    def pack(self) -> bytes:
        return b"".join(self.FORMAT.pack(*entry) for entry in self.entries)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(_table(cls.FORMAT, body, "X86_MSR_POLICY"))


@dataclass(frozen=True, slots=True)
class DirtyPfnList:
    """CHECKPOINT_DIRTY_PFN_LIST: the pfns of the pages that COLO's secondary VM has written, in any order."""

    pfns: tuple[int, ...]

    def pack(self) -> bytes:
        return struct.pack(f"<{len(self.pfns)}Q", *self.pfns)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        return cls(tuple(pfn for (pfn,) in _table(struct.Struct("<Q"), body, "DIRTY_PFN_LIST")))


@dataclass(frozen=True, slots=True)
class PageData:
    """PAGE_DATA: pages of the guest and their pfn words, as views into the record's body. No page is copied.

    `words` holds u64 pfn words, `pages` PAGE_SIZE bytes for each word whose type has data, in order.
    """

    words: memoryview
    pages: memoryview

    def pack(self) -> bytes:
        return page_data_head(self.words) + bytes(self.pages)

    @classmethod
    def unpack(cls, body: BytesLike) -> Self:
        count, _ = _head(body, 1, "PAGE_DATA")
        view = memoryview(body)
        if len(view) < 8 + 8 * count:
            raise StreamError(f"PAGE_DATA declares {count} entries but is too short for them")
        data = cls(view[8 : 8 + 8 * count], view[8 + 8 * count :])
        wanted = data.count_pages().pages * PAGE_SIZE
        if len(data.pages) != wanted:
            raise StreamError(f"PAGE_DATA has {len(data.pages)} bytes of pages, but its entries need {wanted}")
        return data

    def count_pages(self) -> PageCounts:
        return count_pages(self.words)

    def __iter__(self) -> Iterator[tuple[int, int, memoryview | None]]:
        """Yield (pfn, type, page) for each word, in order. `page` is a view, or None if the type has no data."""
        at = 0
        for word in iter_words(self.words):
            page_type = word >> TYPE_SHIFT
            if page_type in TYPES_WITH_DATA:
                yield word & PFN_MASK, page_type, self.pages[at : at + PAGE_SIZE]
                at += PAGE_SIZE
            else:
                yield word & PFN_MASK, page_type, None


@dataclass(frozen=True, slots=True)
class PageCounts:
    """The number of entries of each page type in a PAGE_DATA record, or in a part of one."""

    types: dict[int, int]  # type (0-15) -> number of entries; only the types that occur
    reserved: bool  # some entry has a reserved bit set (59-52)

    @property
    def pages(self) -> int:
        """The number of PAGE_DATA entries whose page type is one that comes with the page's content."""
        return sum(count for kind, count in self.types.items() if kind in TYPES_WITH_DATA)


def count_pages(words: memoryview) -> PageCounts:
    """Count the entries of a PAGE_DATA record by page type. `words` has a u64 for each, with its pfn and type.

    The result also shows whether any word has a reserved bit set. A record may have 16 million words, so only two bytes
    of each are read: byte 7 has the type and the reserved bits 59-56, and byte 6 the reserved bits 55-52.
    """
    top = words[7::8].tobytes()
    types = {kind: count for kind in range(16) if (count := top.count(kind << 4))}
    strays = len(top) - sum(types.values())
    if strays:  # reserved bits set: rare, so this may be slow
        types = {}
        for byte in top:
            types[byte >> 4] = types.get(byte >> 4, 0) + 1
    return PageCounts(types, bool(strays) or max(words[6::8].tobytes(), default=0) > 0x0F)


def iter_words(words: BytesLike) -> Iterator[int]:
    """Yield each u64 in `words` as an integer."""
    return (word for (word,) in struct.iter_unpack("<Q", words))


def words_of(record: BytesLike) -> memoryview:
    """Return the pfn words of a complete, validated PAGE_DATA record."""
    view = memoryview(record).cast("B")
    first = 2 * RECORD_HEADER.size  # after the record header, the count and the reserved field
    (count,) = struct.unpack_from("<I", view, RECORD_HEADER.size)
    return view[first : first + count * 8]


def page_data_head(words: BytesLike | Sequence[int]) -> bytes:
    """Return the start of a PAGE_DATA body: count, reserved field and pfn words."""
    if not isinstance(words, (bytes, bytearray, memoryview)):
        words = struct.pack(f"<{len(words)}Q", *words)
    return RECORD_HEADER.pack(len(words) // 8, 0) + bytes(words)


BODIES: dict[int, type[Body]] = {
    RecordType.PAGE_DATA: PageData,
    RecordType.X86_PV_INFO: PvInfo,
    RecordType.X86_PV_P2M_FRAMES: P2mFrames,
    RecordType.X86_PV_VCPU_BASIC: Vcpu,
    RecordType.X86_PV_VCPU_EXTENDED: Vcpu,
    RecordType.X86_PV_VCPU_XSAVE: Vcpu,
    RecordType.X86_PV_VCPU_MSRS: Vcpu,
    RecordType.X86_TSC_INFO: TscInfo,
    RecordType.HVM_PARAMS: HvmParams,
    RecordType.CHECKPOINT_DIRTY_PFN_LIST: DirtyPfnList,
    RecordType.X86_CPUID_POLICY: CpuidPolicy,
    RecordType.X86_MSR_POLICY: MsrPolicy,
}


def decode(record_type: int, body: BytesLike) -> Body:
    """Return the body of a record as the dataclass for its type, or as Opaque if there is none. Raises StreamError if
    the body has an impossible size.
    """
    return BODIES.get(record_type, Opaque).unpack(body)


def _unpack(form: struct.Struct, data: BytesLike, name: str) -> tuple[int, ...]:
    check_size(form, data, name)
    return form.unpack(data)


def _head(body: BytesLike, unit: int, name: str) -> tuple[int, int]:
    """Return the first two u32 of a record's body. Raises StreamError, with the record's `name`, unless a multiple of
    `unit` bytes follows them.
    """
    if len(body) < 8 or (len(body) - 8) % unit:
        raise StreamError(f"{name} has {len(body)} bytes, not 8 and a multiple of {unit}")
    first, second = RECORD_HEADER.unpack_from(body)
    return first, second


def _words(body: BytesLike, name: str) -> tuple[int, ...]:
    return tuple(word for (word,) in _table(struct.Struct("<Q"), memoryview(body)[8:], name))


def _table(form: struct.Struct, body: BytesLike, name: str) -> tuple[tuple[int, ...], ...]:
    if len(body) % form.size:
        raise StreamError(f"{name} has {len(body)} bytes, not a multiple of {form.size}")
    rows: Iterable[tuple[int, ...]] = form.iter_unpack(body)
    return tuple(rows)
