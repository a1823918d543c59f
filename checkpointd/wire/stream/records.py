"""Records of the libxc migration stream, versions 2 and 3: types, limits, headers.

Source: Xen, docs/specs/libxc-migration-stream.pandoc, revision 3; where spec and code differ, the code
(tools/libs/guest/xg_sr_*). Integers are little endian, except in the image header. A record is `u32 type, u32 length,
body`, zero-padded to a multiple of 8 bytes. `length` covers only the body. See docs/reference/stream.md.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import ClassVar, Self

from checkpointd.util.errors import StreamError

BytesLike = bytes | bytearray | memoryview

PAGE_SIZE = 4096  # bytes: page_shift 12 is the only one a receiver accepts
PAGE_SHIFT = 12

# Maximum body size. Xen's reader compares the length without padding, and its writer the length with padding. They
# agree at this value, which is a multiple of 8. It also bounds StreamReader's memory.
RECORD_MAX = 128 << 20

# Entries per PAGE_DATA record. Xen's sender never exceeds this, and its receiver's superpage logic expects 4 MiB
# chunks.
BATCH_MAX = 1024

OPTIONAL = 1 << 31  # type bit: a receiver skips the record if its type is unknown


class Layer(StrEnum):
    """The nested formats of a migration stream, from the outermost to the innermost. libxc may also occur alone."""

    XL = "xl"
    LIBXL = "libxl"
    LIBXC = "libxc"


class RecordType(IntEnum):
    """Types of libxc records (spec, section Record)."""

    END = 0x00
    PAGE_DATA = 0x01
    X86_PV_INFO = 0x02
    X86_PV_P2M_FRAMES = 0x03
    X86_PV_VCPU_BASIC = 0x04
    X86_PV_VCPU_EXTENDED = 0x05
    X86_PV_VCPU_XSAVE = 0x06
    SHARED_INFO = 0x07
    X86_TSC_INFO = 0x08
    HVM_CONTEXT = 0x09
    HVM_PARAMS = 0x0A
    TOOLSTACK = 0x0B  # deprecated: no sender since Xen 4.6
    X86_PV_VCPU_MSRS = 0x0C
    VERIFY = 0x0D  # from here on PAGE_DATA is compared with the guest's memory, not written to it
    CHECKPOINT = 0x0E
    CHECKPOINT_DIRTY_PFN_LIST = 0x0F  # back channel of COLO only
    STATIC_DATA_END = 0x10  # v3
    X86_CPUID_POLICY = 0x11  # v3
    X86_MSR_POLICY = 0x12  # v3


V3_ONLY = frozenset({RecordType.STATIC_DATA_END, RecordType.X86_CPUID_POLICY, RecordType.X86_MSR_POLICY})


class DomainType(IntEnum):
    PV = 1
    HVM = 2  # PVH too


class PageType(IntEnum):
    """The type of a page, which is in bits 63-60 of its pfn word. 5 to 8 are reserved."""

    NOTAB = 0x0  # an ordinary page
    L1TAB = 0x1
    L2TAB = 0x2
    L3TAB = 0x3
    L4TAB = 0x4
    L1TAB_PINNED = 0x9
    L2TAB_PINNED = 0xA
    L3TAB_PINNED = 0xB
    L4TAB_PINNED = 0xC
    BROKEN = 0xD
    XALLOC = 0xE  # populated without data; only senders of Xen 4.2 to 4.5
    XTAB = 0xF  # the guest has no memory at this pfn


TYPES_WITH_DATA = frozenset(PageType) - {PageType.BROKEN, PageType.XALLOC, PageType.XTAB}
PFN_MASK = (1 << 52) - 1
TYPE_SHIFT = 60


def type_name(record_type: int) -> str:
    """Return the name of a libxc record type, or its number and whether it is optional if the type is unknown."""
    try:
        return RecordType(record_type).name
    except ValueError:
        kind = "optional" if record_type & OPTIONAL else "unknown"
        return f"{kind} {record_type:#x}"


def padding_of(length: int) -> int:
    """Return how many bytes of padding follow a body of `length` bytes."""
    return -length % 8


# -- headers --------------------------------------------------------------------------------------

IMAGE_MARKER = b"\xff" * 8
IMAGE_ID = 0x58454E46  # "XENF"
IMAGE_OPTION_BE = 1  # bit 0: the rest of the stream is big endian; no receiver accepts it


@dataclass(frozen=True, slots=True)
class ImageHeader:
    """The header that begins every libxc stream: 24 bytes, big endian."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct(">8sIIHHI")

    version: int = 3
    options: int = 0
    reserved: tuple[int, int] = (0, 0)
    marker: bytes = IMAGE_MARKER
    ident: int = IMAGE_ID

    def pack(self) -> bytes:
        return self.FORMAT.pack(self.marker, self.ident, self.version, self.options, *self.reserved)

    @classmethod
    def unpack(cls, data: BytesLike) -> Self:
        check_size(cls.FORMAT, data, "image header")
        marker, ident, version, options, reserved, reserved2 = cls.FORMAT.unpack(data)
        return cls(version, options, (reserved, reserved2), marker, ident)


@dataclass(frozen=True, slots=True)
class DomainHeader:
    """The header that follows the image header and describes the domain: 16 bytes."""

    FORMAT: ClassVar[struct.Struct] = struct.Struct("<IHHII")

    type: int
    page_shift: int = PAGE_SHIFT
    reserved: int = 0
    xen_major: int = 4  # 0: made by the converter of streams older than v2
    xen_minor: int = 17

    def pack(self) -> bytes:
        return self.FORMAT.pack(self.type, self.page_shift, self.reserved, self.xen_major, self.xen_minor)

    @classmethod
    def unpack(cls, data: BytesLike) -> Self:
        check_size(cls.FORMAT, data, "domain header")
        return cls(*cls.FORMAT.unpack(data))


HEADERS_SIZE = ImageHeader.FORMAT.size + DomainHeader.FORMAT.size  # 40 bytes
RECORD_HEADER = struct.Struct("<II")  # type, length


def split_records(buffer: BytesLike) -> list[tuple[int, memoryview]]:
    """Split a buffer of complete, padded records, such as the tail of an epoch, into pairs (type, view of the body).

    Raises StreamError, which names the faulty byte, if the buffer contains anything else.
    """
    view = memoryview(buffer).toreadonly()
    found = []
    at = 0
    while at < len(view):
        if len(view) - at < RECORD_HEADER.size:
            raise StreamError(f"byte {at}: {len(view) - at} bytes left, too few for a record")
        record_type, length = RECORD_HEADER.unpack_from(view, at)
        end = at + RECORD_HEADER.size + length
        if length > RECORD_MAX or end + padding_of(length) > len(view):
            raise StreamError(
                f"byte {at}: record {type_name(record_type)} of {length} bytes does not fit"
                f" into the {len(view) - at} bytes left"
            )
        if any(view[end : end + padding_of(length)]):
            raise StreamError(f"byte {end}: padding of {type_name(record_type)} is not zero")
        found.append((record_type, view[at + RECORD_HEADER.size : end]))
        at = end + padding_of(length)
    return found


def check_size(form: struct.Struct, data: BytesLike, name: str) -> None:
    if len(data) != form.size:
        raise StreamError(f"{name} has {len(data)} bytes, not {form.size}")
