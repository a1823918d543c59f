"""Parses a checkpoint's CPU and platform records, and prepares its HVM context for a domain that has run (pure).

Source: Xen, public/arch-x86/hvm/save.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass

from checkpointd.util.errors import BUG_HINT, HypervisorError, StreamError
from checkpointd.wire.stream.bodies import HvmParams, TscInfo
from checkpointd.wire.stream.records import HEADERS_SIZE, RecordType, split_records

_DESCRIPTOR = struct.Struct("<HHI")  # struct hvm_save_descriptor: type, vCPU, length
_MSR_COUNT = struct.Struct("<I4x")  # the start of struct hvm_msr
_MSR = struct.Struct("<I4xQ")  # index, value
_END, CPU_RECORD, _MSRS = 0, 2, 20  # HVM_SAVE_CODE(END), HVM_SAVE_CODE(CPU), CPU_MSR_CODE


@dataclass(frozen=True, slots=True)
class CheckpointContext:
    """The CPU and platform state of a checkpoint: the TSC, HVM parameter and HVM context records that end an epoch."""

    tsc: TscInfo
    params: dict[int, int]  # the HVM parameters that are not 0
    hvm: bytes  # the body of HVM_CONTEXT

    @classmethod
    def parse(cls, records: bytes) -> CheckpointContext:
        """Parse the records that end an epoch. Raises HypervisorError if a record is missing or malformed."""
        try:
            bodies = dict(split_records(records))
            return cls(
                TscInfo.unpack(bodies[RecordType.X86_TSC_INFO]),
                dict(HvmParams.unpack(bodies[RecordType.HVM_PARAMS]).params),
                bytes(bodies[RecordType.HVM_CONTEXT]),
            )
        except KeyError as error:
            raise _malformed(f"it has no {RecordType(error.args[0]).name} record") from None
        except StreamError as error:
            raise _malformed(str(error)) from error


def cpu_policy(static_records: bytes) -> tuple[bytes, bytes]:
    """Return the bodies of X86_CPUID_POLICY and X86_MSR_POLICY; b"" for a missing one. Raises HypervisorError."""
    try:
        bodies = dict(split_records(static_records[HEADERS_SIZE:]))
    except StreamError as error:
        raise _malformed(str(error)) from error
    return bytes(bodies.get(RecordType.X86_CPUID_POLICY, b"")), bytes(bodies.get(RecordType.X86_MSR_POLICY, b""))


def with_msrs_cleared(context: bytes, current: bytes) -> bytes:
    """Return the saved HVM `context` with added entries, so that loading it first zeroes each MSR that is in `current`,
    the domain's present context. Raises HypervisorError.

    A saved context omits the MSRs that are 0, so loading it unchanged would keep the domain's old values for them. A
    fixed list of MSRs would not do: Xen rejects those that are not in the guest's CPU policy.
    """
    cleared = b""
    for kind, vcpu, body in entries(current):
        if kind == _MSRS:
            if len(body[_MSR_COUNT.size :]) % _MSR.size:
                raise _malformed("HVM_CONTEXT has an incomplete MSR")
            zeros = [_MSR.pack(index, 0) for index, _ in _MSR.iter_unpack(body[_MSR_COUNT.size :])]
            entry = _MSR_COUNT.pack(len(zeros)) + b"".join(zeros)
            cleared += _DESCRIPTOR.pack(_MSRS, vcpu, len(entry)) + entry
    for _, _, header in entries(context):  # the header must stay first
        at = _DESCRIPTOR.size + len(header)
        return context[:at] + cleared + context[at:]
    raise _malformed("HVM_CONTEXT is empty")


def entries(context: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, vCPU and body of each entry of an HVM context. Raises HypervisorError."""
    at = 0
    while at + _DESCRIPTOR.size <= len(context):
        kind, vcpu, length = _DESCRIPTOR.unpack_from(context, at)
        if kind == _END:
            return
        at += _DESCRIPTOR.size + length
        if at <= len(context):
            yield kind, vcpu, context[at - length : at]
    raise _malformed("HVM_CONTEXT is truncated")


def _malformed(why: str) -> HypervisorError:
    return HypervisorError(f"The checkpoint cannot be loaded into a domain: {why}. {BUG_HINT}")
