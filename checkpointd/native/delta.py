"""Delta encoding (csrc/delta.h). The primary encodes each PAGE_DATA record as a shorter *body*, and the secondary
decodes it against the pages of its replica.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.image import fault_text
from checkpointd.native.library import ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from checkpointd.native.bitmap import Bitmap

_PFN_MASK = (1 << 52) - 1  # CK_PFN_MASK; the upper bits of a pfn word have its type


def base_pfns(body: ReadableBuffer) -> list[int]:
    """Return the pfns of the pages that decode_delta() reads for `body`. They are not verified, and a truncated body
    has none.
    """
    try:
        (count,) = struct.unpack_from("<8xI", body)
        *words, bits = struct.unpack_from(f"<16x{count}Q{(count + 7) // 8}s", body)
    except struct.error:
        return []
    return [word & _PFN_MASK for at, word in enumerate(words) if bits[at // 8] >> at % 8 & 1]


def decode_delta(
    body: ReadableBuffer,
    out: WriteableBuffer,
    nr_pfns: int,
    image: tuple[int, Bitmap],
    precopy: tuple[int, Bitmap] | None = None,
) -> str | None:
    """Decode `body` into `out`, which must have the record's length. Returns a description of the defect, or None if
    the body is valid; the record then passes check_record().

    `image` and `precopy` hold the secondary's pages. Each is the address of pfn 0 and the bitmap of the pages present.
    The pre-copy buffer takes precedence.
    """
    base = ffi.new("struct ck_delta_base *")
    base.image, base.populated = ffi.cast("uint8_t *", image[0]), handle_of(image[1], nr_pfns)
    if precopy is not None:
        base.precopy, base.precopied = (ffi.cast("uint8_t *", precopy[0]), handle_of(precopy[1], nr_pfns))
    source, at = ffi.from_buffer("uint8_t[]", body), ffi.new("uint64_t *")
    target = ffi.from_buffer("uint8_t[]", out, require_writable=True)
    code = lib.ck_delta_decode(base, nr_pfns, source, len(source), target, len(target), at)
    return fault_text(code, at[0])
