"""Bitmaps with one bit for each pfn, shared with the native pause."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Self

from checkpointd.native.library import MAX_PFNS, ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd._native import CData


class Bitmap:
    """A set of pfns below nr_bits (csrc/bitmap.h). Scanning a sparse bitmap is nearly free."""

    def __init__(self, nr_bits: int) -> None:
        if not 0 < nr_bits <= MAX_PFNS:
            raise ValueError(f"a bitmap of {nr_bits} bits: must be 1 to {MAX_PFNS}")
        self.nr_bits = nr_bits
        self._memory = ffi.new("uint64_t[]", lib.ck_bitmap_size(nr_bits) // 8)
        self.handle = ffi.new("struct ck_bitmap *")
        lib.ck_bitmap_init(self.handle, self._memory, nr_bits)

    @property
    def address(self) -> int:
        """Address of the `struct ck_bitmap`, for another compiled module."""
        return int(ffi.cast("uintptr_t", self.handle))

    @property
    def _nbytes(self) -> int:
        """Size in bytes of the u64 words that hold the bits."""
        return (self.nr_bits + 63) // 64 * 8

    @classmethod
    def from_bytes(cls, nr_bits: int, data: ReadableBuffer) -> Self:
        """Create a bitmap from the bytes() of one of the same size. Raises ValueError."""
        bitmap = cls(nr_bits)
        with memoryview(data) as view:
            if view.nbytes != bitmap._nbytes:
                raise ValueError(f"{view.nbytes} bytes for a bitmap of {nr_bits} bits")
        ffi.memmove(bitmap._memory, data, bitmap._nbytes)
        lib.ck_bitmap_loaded(bitmap.handle)
        return bitmap

    def __bytes__(self) -> bytes:
        """Return the bits as little endian u64 words, with bit p in word p // 64."""
        return bytes(ffi.buffer(self._memory, self._nbytes))

    def count(self) -> int:
        return lib.ck_bitmap_count(self.handle)

    def __bool__(self) -> bool:
        """Return whether any bit is set."""
        return lib.ck_bitmap_any(self.handle)

    def add(self, first: int, count: int = 1) -> None:
        if not (first >= 0 and 0 <= count <= self.nr_bits - first):
            raise ValueError(f"bits {first} to {first + count} of a bitmap of {self.nr_bits}")
        lib.ck_bitmap_add(self.handle, first, count)

    def discard(self, bit: int) -> None:
        if 0 <= bit < self.nr_bits:
            lib.ck_bit_clear(self.handle, bit)

    def fill(self) -> None:
        lib.ck_bitmap_fill(self.handle)

    def clear(self) -> None:
        lib.ck_bitmap_clear(self.handle)

    def update(self, other: Bitmap) -> None:
        """Add all bits of `other`, which must have the same size."""
        lib.ck_bitmap_or(self.handle, handle_of(other, self.nr_bits))

    def __and__(self, other: Bitmap) -> Bitmap:
        """Return the bits that are also in `other`, which must have the same size."""
        return self._selected(other, common=True)

    def __sub__(self, other: Bitmap) -> Bitmap:
        """Return the bits that are not in `other`, which must have the same size."""
        return self._selected(other, common=False)

    def _selected(self, other: Bitmap, *, common: bool) -> Bitmap:
        result = Bitmap(self.nr_bits)
        lib.ck_bitmap_select(result.handle, self.handle, handle_of(other, self.nr_bits), common)
        return result

    def batches(self, size: int, first: int = 0) -> Iterator[Any]:
        """Yield the set bits from `first` on, ascending, as C arrays of 1 to `size` uint64_t. The caller may overwrite
        an array, and must not use it after it has requested the next one or dropped the iterator.
        """
        chunk = ffi.new("uint64_t[]", size)
        while found := lib.ck_bitmap_list(self.handle, first, self.nr_bits, chunk, size):
            first = chunk[found - 1] + 1
            yield chunk[0:found]

    def pfn_words(self) -> Iterator[bytes]:
        """Yield the set bits, ascending, as packed pfn words (u64, page type normal), in chunks of up to 64 KiB."""
        for batch in self.batches(8192):
            yield bytes(ffi.buffer(batch))

    def __contains__(self, bit: int) -> bool:
        return 0 <= bit < self.nr_bits and bool(self._memory[bit // 64] >> (bit % 64) & 1)

    def __iter__(self) -> Iterator[int]:
        """Yield the set bits, ascending. A bit that is added meanwhile below the current position is not yielded."""
        chunk = ffi.new("uint64_t[]", 1024)  # bits per call
        first = 0
        while found := lib.ck_bitmap_list(self.handle, first, self.nr_bits, chunk, len(chunk)):
            bits = ffi.unpack(chunk, found)
            yield from bits
            first = bits[-1] + 1

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Bitmap):
            return NotImplemented
        return self.nr_bits == other.nr_bits and bytes(self) == bytes(other)

    __hash__ = None  # type: ignore[assignment]  # not hashable, because it changes, like a set

    def __repr__(self) -> str:
        return f"<Bitmap: {self.count()} of {self.nr_bits}>"


def handle_of(bitmap: Bitmap, nr_pfns: int) -> CData:
    """Return the bitmap's C struct. Raises ValueError unless it has nr_pfns bits, because C does not check bounds."""
    if bitmap.nr_bits != nr_pfns:
        raise ValueError(f"a bitmap of {bitmap.nr_bits} bits where one of {nr_pfns} is needed")
    return bitmap.handle
