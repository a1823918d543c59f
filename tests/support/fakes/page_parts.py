"""Parts with pages, and a replica in local memory to commit them to."""

from __future__ import annotations

import random
import struct
import tempfile
from pathlib import Path

from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import AUDIT, CONTEXT, DELTAS, DEVICES, PAGES, UNPOPULATED, ZERO, Part
from checkpointd.secondary.replica import Replica
from checkpointd.secondary.replica.precopy import PrecopySpace
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.parts import part

KEY = DigestKey(bytes(range(32)))
XTAB = 0xF << 60
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 8)
MODEL = record(LibxlType.EMULATOR_CONTEXT, b"a device model's state")

Pages = dict[int, bytes]  # the oracle: contents of each populated pfn


def words(pfns: list[int]) -> bytes:
    return struct.pack(f"<{len(pfns)}Q", *pfns)


def page(seed: int) -> bytes:
    return random.Random(seed).randbytes(4096)


def load(
    epoch: int,
    number: int = 0,
    *,
    final: bool = True,
    data: Pages | None = None,
    zero: list[int] | None = None,
    gone: list[int] | None = None,
    deltas: bytes = b"",
    audit: bytes = b"",
) -> Part:
    ending = {CONTEXT: TAIL, DEVICES: MODEL, AUDIT: audit} if final else {}
    made = part(epoch, number, ending, final=final)
    if data:
        body = struct.pack("<II", len(data), 0) + words(list(data)) + b"".join(data.values())
        made[PAGES].append(record(RecordType.PAGE_DATA, body))
    if deltas:
        made[DELTAS].append(deltas)
    if zero:
        made[ZERO].append(words(zero))
    if gone:
        made[UNPOPULATED].append(words([XTAB | pfn for pfn in gone]))
    return made


def commit(replica: Replica, part: Part) -> tuple[int, tuple[int, ...]]:
    replica.admit(part, KEY)
    return replica.commit(part, KEY)


def entries(pages: Pages) -> bytes:
    return b"".join(struct.pack("<Q", pfn) + KEY.digest(data) for pfn, data in pages.items())


SPILL_DIR = Path(tempfile.gettempdir())


def space_of(budget: Budget) -> PrecopySpace:
    return PrecopySpace(budget, SPILL_DIR, budget.progressed)


def local_replica(name: str, nr_pfns: int, budget: Budget) -> Replica:
    return Replica(name, nr_pfns, space_of(budget), LocalMemory(name, nr_pfns))
