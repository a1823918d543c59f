"""The only package that calls the compiled hot path (csrc/): bitmaps, digests, mappings, arenas, the pause.

A *bitmap* has one bit for each pfn. A *pfn word* is the u64 that names a page in a PAGE_DATA record: page type in bits
63-60, pfn in bits 51-0. An *arena* is one block of memory, allocated at the start of the process, into which an epoch
is copied as complete PAGE_DATA records. Addresses are plain integers. Whoever passes one keeps the memory alive during
the call.

Every call releases the GIL. None of the classes is thread safe: the caller sees to it that one thread at a time uses an
object.

The *kernels* are the functions with the most work: digest, zero test, bit count, copy, and changes of a page. There is
one set in plain C and one for AVX2, with the same results, bit for bit. CHECKPOINTD_KERNEL demands one by name. Without
it the best that this CPU runs is taken.
"""

from __future__ import annotations

from checkpointd.native.arena import Arena
from checkpointd.native.bitmap import Bitmap
from checkpointd.native.checkpoint import TOO_MANY, Late, Outcome, let_go, live_round, pause
from checkpointd.native.copy_threads import Helpers, spare_processors
from checkpointd.native.delta import History, Reduction, body_size, expand
from checkpointd.native.digest import DIGEST_SIZE, DigestKey
from checkpointd.native.image import (
    check_record,
    check_words,
    drop_pages,
    map_ahead,
    mark,
    mark_extents,
    merge,
    scatter,
    unmap_slowly,
    zero_pages,
)
from checkpointd.native.library import address_of, kernel, refuse_stale
from checkpointd.native.mappings import Mappings, MappingStats
from checkpointd.native.selftest import self_test

__all__ = [
    "DIGEST_SIZE",
    "TOO_MANY",
    "Arena",
    "Bitmap",
    "DigestKey",
    "Helpers",
    "History",
    "Late",
    "MappingStats",
    "Mappings",
    "Outcome",
    "Reduction",
    "address_of",
    "body_size",
    "check_record",
    "check_words",
    "drop_pages",
    "expand",
    "kernel",
    "let_go",
    "live_round",
    "map_ahead",
    "mark",
    "mark_extents",
    "merge",
    "pause",
    "refuse_stale",
    "scatter",
    "self_test",
    "spare_processors",
    "unmap_slowly",
    "zero_pages",
]
