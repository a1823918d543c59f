"""The records of a PVH guest's checkpoint, other than memory, for a shell on the fake Xen."""

from __future__ import annotations

import struct
from typing import Any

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
    return with_context(hvm_context(epoch), {STORE_PFN: store, 12: 4096}, epoch)


def with_context(context: bytes, params: dict[int, int] | None = None, epoch: int = 1) -> bytes:
    """Return the records that end an epoch, with this HVM context, and these HVM parameters besides the rings."""
    values = {STORE_PFN: STORE, CONSOLE_PFN: CONSOLE} | (params or {})
    return (
        record(RecordType.X86_TSC_INFO, TscInfo(0, 1000, epoch, 1).pack())
        + record(RecordType.HVM_CONTEXT, context)
        + record(RecordType.HVM_PARAMS, HvmParams(tuple(values.items())).pack())
    )


def timers(*vcpus: tuple[int, int]) -> bytes:
    """Return an HVM context with the local APICs of `vcpus`: each one's LVT timer register and TSC deadline."""
    hidden = [entry(5, n, struct.pack("<QIIQ", 0xFEE00900, 0, 1, deadline)) for n, (_, deadline) in enumerate(vcpus)]
    registers = [entry(6, n, struct.pack("<800xI220x", lvt)) for n, (lvt, _) in enumerate(vcpus)]
    return b"".join((FIRST, *hidden, *registers, END))


def acpi_events(pending: int, enabled: int) -> bytes:
    """Return the context of an HVM guest that has these bits in its ACPI registers PM1a_STS and PM1a_EN."""
    return FIRST + entry(13, 0, struct.pack("<IHH", 77, pending, enabled)) + END


def viridian(domain: tuple[int, int], *vcpus: tuple[int, int]) -> bytes:
    """Return an HVM context with the MSRs of the `domain`'s hypercall and reference TSC pages, and with those of each
    vCPU's APIC assist and message pages. The other fields are odd, as an enabled MSR is.
    """
    hypercall, reference_tsc = domain
    own = entry(15, 0, struct.pack("<4Q", hypercall, 0x1001, 0x1001, reference_tsc))
    others = [entry(17, n, struct.pack("<27Q", a, 1, simp, *[0x1001] * 24)) for n, (a, simp) in enumerate(vcpus)]
    return b"".join((FIRST, own, *others, END))


def enabled(pfn: int) -> int:
    """Return the value of a Viridian MSR that enables the page at `pfn`."""
    return pfn << 12 | 1


def set_context(guest: Any, context: bytes) -> None:
    """Give the guest of the fake Xen this HVM context."""
    guest.context[0 : len(context)] = context
    guest.context_size = len(context)
