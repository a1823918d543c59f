"""Corrects the state of a guest that Xen, or a checkpoint of checkpointd 0.3.0, has recorded incompletely.

The firmware of an HVM guest moves the ACPI event block and PM timer from port 0x1f40 to 0xb000, by setting the HVM
parameter ACPI_IOPORTS_LOCATION. The checkpoints of 0.3.0 omit that parameter if the engine had attached before the
firmware ran. A guest that is restored without it cannot see its power button.
"""

from __future__ import annotations

import logging
import struct
from contextlib import suppress
from typing import Any, Final

from checkpointd.hypervisor.xen.core.context import entries
from checkpointd.hypervisor.xen.core.lib import check, ffi, hvm_context, hvm_param, lib
from checkpointd.util.errors import HypervisorError, StreamError
from checkpointd.wire.stream.bodies import HvmParams
from checkpointd.wire.stream.records import RecordType, split_records
from checkpointd.wire.stream.writer import record

log = logging.getLogger(__name__)

ACPI_PORTS: Final = 19  # HVM_PARAM_ACPI_IOPORTS_LOCATION, public/hvm/params.h
_MOVED: Final = 1  # its value for port 0xb000
_PM_TIMER: Final = 13  # HVM_SAVE_CODE(PMTIMER)
_EVENTS: Final = struct.Struct("<4xHH")  # struct hvm_hw_pmtimer: the pending and the enabled ACPI events


def with_timers_armed(context: bytes) -> bytes:
    """Return the HVM `context` without a lost TSC deadline interrupt; see csrc/hvm_context.h."""
    armed = bytearray(context)
    lib.xen_arm_deadline_timers(ffi.from_buffer("uint8_t[]", armed), len(armed))
    return bytes(armed)


def corrected(records: bytes) -> bytes:
    """Return the `records` that end an epoch, with the guest's deadline timers armed and its ACPI ports in place. A
    record that is malformed stays unchanged, for Xen to reject. Raises StreamError if they are not records.
    """
    bodies = [(kind, bytes(body)) for kind, body in split_records(records)]
    context = dict(bodies).get(RecordType.HVM_CONTEXT, b"")
    result = b""
    for kind, body in bodies:
        if kind == RecordType.HVM_CONTEXT:
            result += record(kind, with_timers_armed(body))
        elif kind == RecordType.HVM_PARAMS and _uses_acpi_ports(context):
            result += record(kind, _with_acpi_ports(body))
        else:
            result += record(kind, body)
    return result


def correct_acpi_ports(libs: Any, domid: int) -> None:
    """Move the ACPI ports of a running HVM guest back to where it uses them, if a restore has left them at their
    initial address. Raises HypervisorError.
    """
    if not hvm_param(libs, domid, ACPI_PORTS) and _uses_acpi_ports(hvm_context(libs, domid)):
        check(lib.xen_set_param(libs, domid, ACPI_PORTS, _MOVED), f"Cannot move the ACPI ports of domain {domid}")
        log.info("Moved the ACPI ports of domain %d back to 0xb000, after an earlier failover had reset them.", domid)


def _uses_acpi_ports(context: bytes) -> bool:
    """Return whether the HVM `context` shows that the guest's ACPI ports belong at 0xb000.

    Only an operating system enables ACPI events, and it runs after the firmware has moved the ports. An event that is
    still pending prevents the move: the guest would obey a press of its power button that may be weeks old.
    """
    with suppress(HypervisorError):
        for kind, _, body in entries(context):
            if kind == _PM_TIMER and len(body) >= _EVENTS.size:
                pending, enabled = _EVENTS.unpack_from(body)
                return bool(enabled) and not pending & enabled
    return False


def _with_acpi_ports(params: bytes) -> bytes:
    try:
        return HvmParams(tuple((dict(HvmParams.unpack(params).params) | {ACPI_PORTS: _MOVED}).items())).pack()
    except StreamError:
        return params
