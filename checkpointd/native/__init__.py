"""The only package that calls the compiled hot path (csrc/): bitmaps, digests, mappings, arenas, the pause.

A *bitmap* has one bit for each pfn. A *pfn word* is the u64 that names a page in a PAGE_DATA record: page type in bits
63-60, pfn in bits 51-0. An *arena* is one block of memory, allocated at the start of the process, into which an epoch
is copied as complete PAGE_DATA records. Addresses are plain integers. Whoever passes one keeps the memory alive during
the call.

Every call releases the GIL. None of the classes is thread safe: the caller sees to it that one thread at a time uses an
object.

The *kernels* are the functions with the most work: digest, zero test, bit count, copy, and changes of a page. There is
one set in plain C and one for AVX2, with the same results, bit for bit. CHECKPOINTD_SIMD demands one by name. Without
it the best that this CPU runs is taken.
"""

from __future__ import annotations

from checkpointd.native.arena import Arena
from checkpointd.native.bitmap import Bitmap
from checkpointd.native.checkpoint import (
    TOO_MANY,
    CaptureResult,
    CopyThreads,
    LateSuspendState,
    default_copy_threads,
    pause,
    precopy,
    resume_late,
)
from checkpointd.native.delta import DeltaResult, PageCache, body_size, decode_delta
from checkpointd.native.digest import DIGEST_SIZE, DigestKey
from checkpointd.native.image import (
    check_record,
    check_words,
    drop_pages,
    mark,
    mark_extents,
    merge,
    prefault,
    scatter,
    unmap_in_steps,
    zero_pages,
)
from checkpointd.native.library import address_of, check_up_to_date, simd_name
from checkpointd.native.mappings import Mappings, MappingStats
from checkpointd.native.selftest import self_test

__all__ = [
    "DIGEST_SIZE",
    "TOO_MANY",
    "Arena",
    "Bitmap",
    "CaptureResult",
    "CopyThreads",
    "DeltaResult",
    "DigestKey",
    "LateSuspendState",
    "MappingStats",
    "Mappings",
    "PageCache",
    "address_of",
    "body_size",
    "check_record",
    "check_up_to_date",
    "check_words",
    "decode_delta",
    "default_copy_threads",
    "drop_pages",
    "mark",
    "mark_extents",
    "merge",
    "pause",
    "precopy",
    "prefault",
    "resume_late",
    "scatter",
    "self_test",
    "simd_name",
    "unmap_in_steps",
    "zero_pages",
]
