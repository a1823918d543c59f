"""The records of a PVH guest's checkpoint, other than memory, for a shell on the fake Xen."""

from __future__ import annotations

import struct

from checkpointd.hypervisor.xen.shell.loader import CONSOLE_PFN, STORE_PFN
from checkpointd.wire.stream.bodies import HvmParams, TscInfo
from checkpointd.wire.stream.records import HEADERS_SIZE, RecordType
from checkpointd.wire.stream.writer import record

STORE, CONSOLE = 798, 799  # the pfns of the rings


def entry(kind: int, vcpu: int, body: bytes) -> bytes:
    return struct.pack("<HHI", kind, vcpu, len(body)) + body


def msrs(vcpu: int, values: dict[int, int]) -> bytes:
    return entry(20, vcpu, struct.pack("<Q", len(values)) + b"".join(struct.pack("<QQ", *v) for v in values.items()))


FIRST, END = entry(1, 0, b"h" * 24), entry(0, 0, b"")
STATIC = bytes(HEADERS_SIZE) + record(RecordType.X86_CPUID_POLICY, bytes(48)) + record(RecordType.STATIC_DATA_END, b"")


def hvm_context(epoch: int) -> bytes:
    return FIRST + entry(2, 0, struct.pack("<Q", epoch)) + END


def tail(epoch: int, store: int = STORE) -> bytes:
    return (
        record(RecordType.X86_TSC_INFO, TscInfo(0, 1000, epoch, 1).pack())
        + record(RecordType.HVM_CONTEXT, hvm_context(epoch))
        + record(RecordType.HVM_PARAMS, HvmParams(((STORE_PFN, store), (CONSOLE_PFN, CONSOLE), (12, 4096))).pack())
    )
