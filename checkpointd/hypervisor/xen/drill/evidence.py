"""Decides from samples of a copy's state whether the guest has resumed or booted in it (pure).

CPU time alone is no evidence, because a kernel that has panicked spins. But such a kernel neither runs processes nor
wakes up and becomes idle again, so the samples must show one of these. Network frames are no evidence either, because
QEMU announces an emulated NIC by itself, and firmware may try to boot from the network.

A boot also needs a write to a disk, as by the mount of a file system: firmware that finds nothing to boot is idle too,
and so is an initramfs that waits for its root.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Final

from checkpointd.hypervisor.xen.core.context import CPU_RECORD, entries

SAMPLES: Final = 5  # that must show progress; the first alone may still show the checkpoint's own state
_CODE_SELECTOR: Final = struct.Struct("<736xI")  # cs_sel of struct hvm_hw_cpu (Xen, public/arch-x86/hvm/save.h)
_USER: Final = 3  # the privilege level, in the two low bits of that selector


@dataclass(frozen=True, slots=True)
class Sample:
    """The CPU time, vCPU activity and device connections of a drill's running copy at one moment."""

    cpu_time: int  # ns, of all vCPUs
    _: KW_ONLY
    outside_kernel: bool  # all vCPUs are idle, or one is in user mode
    has_drivers: bool  # the guest has PV drivers
    connected: Mapping[str, bool]  # whether both ends of each disk and vif are connected, by its name


class Evidence:
    """Collects samples of a drill's copy, until they show that its kernel runs and its PV devices have reconnected."""

    def __init__(self, *, boots: bool = False) -> None:
        self._boots = boots
        self.summary = "it has not been sampled"  # a clause: the evidence, or what is missing
        self._progress: set[int] = set()  # the CPU times of the samples that count

    def add(self, sample: Sample, *, has_written: bool = False) -> bool:
        """Add a sample, update `summary`, and return whether the samples so far show that the guest has resumed or
        booted. `has_written`: the copy has written to a disk.
        """
        devices, verb = sample.connected if sample.has_drivers else {}, "connected" if self._boots else "reconnected"
        if self._boots and not has_written:
            self.summary = "it has not written to a disk"
            return False
        if missing := [name for name, connected in devices.items() if not connected]:
            self._progress.clear()
            self.summary = f"it has not {verb} {', '.join(missing)}"
            return False
        if sample.outside_kernel:
            self._progress.add(sample.cpu_time)
        if len(self._progress) < SAMPLES:
            self.summary = "its kernel hangs, or runs no process" if sample.cpu_time else "no vCPU has run"
            return False
        self.summary = "it has booted and written to a disk, and " * self._boots + "its kernel runs"
        self.summary += f", and has {verb} {', '.join(devices)}" if devices else ""
        return True


def is_in_user_mode(context: bytes) -> bool:
    """Return whether a vCPU of this HVM context runs a process. Raises HypervisorError if the context is malformed."""
    vcpus = (body for kind, _, body in entries(context) if kind == CPU_RECORD and len(body) >= _CODE_SELECTOR.size)
    return any(_CODE_SELECTOR.unpack_from(body)[0] & _USER == _USER for body in vcpus)
