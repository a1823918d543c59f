"""Python bindings of the compiled hot path (csrc/). No other package calls it directly.

A *bitmap* has one bit for each pfn. A *pfn word* is the u64 that names a page in a PAGE_DATA record: page type in bits
63-60, pfn in bits 51-0. An *arena* is a preallocated buffer into which an epoch is copied as complete PAGE_DATA
records. Addresses are plain integers; the caller keeps the memory alive during the call.

Every call releases the GIL. The classes are not thread safe unless documented otherwise.

The inner loops (digest, zero test, bit count, page copy and delta) have a scalar and an AVX2 implementation with
bit-identical results. CHECKPOINTD_SIMD selects one by name. The default is the fastest that this CPU supports.
"""

from __future__ import annotations

from checkpointd.native.arena import Arena
from checkpointd.native.bitmap import Bitmap
from checkpointd.native.checkpoint import (
    TOO_MANY,
    CaptureResult,
    CopyThreads,
    LateSuspendState,
    count_dirty,
    default_copy_threads,
    pause,
    precopy,
    resume_late,
    suspend,
)
from checkpointd.native.checksums import PageChecksums
from checkpointd.native.digest import DIGEST_SIZE, DigestKey
from checkpointd.native.image import (
    audit,
    check_record,
    check_words,
    digest_image,
    drop_pages,
    map_file,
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
from checkpointd.native.page_cache import PageCache
from checkpointd.native.patching import BasePages, DeltaBaseError, check_deltas, patch, split_deltas
from checkpointd.native.selftest import self_test

__all__ = [
    "DIGEST_SIZE",
    "TOO_MANY",
    "Arena",
    "BasePages",
    "Bitmap",
    "CaptureResult",
    "CopyThreads",
    "DeltaBaseError",
    "DigestKey",
    "LateSuspendState",
    "MappingStats",
    "Mappings",
    "PageCache",
    "PageChecksums",
    "address_of",
    "audit",
    "check_deltas",
    "check_record",
    "check_up_to_date",
    "check_words",
    "count_dirty",
    "default_copy_threads",
    "digest_image",
    "drop_pages",
    "map_file",
    "mark",
    "mark_extents",
    "merge",
    "patch",
    "pause",
    "precopy",
    "prefault",
    "resume_late",
    "scatter",
    "self_test",
    "simd_name",
    "split_deltas",
    "suspend",
    "unmap_in_steps",
    "zero_pages",
]
