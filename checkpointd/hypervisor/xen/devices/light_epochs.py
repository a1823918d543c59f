"""Reports a virtio guest's light epochs, and explains its full ones. csrc/light.c decides which is which."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final, NamedTuple

from checkpointd.daemon.status import LightEpochStatus
from checkpointd.hypervisor.xen.core.lib import ffi, lib
from checkpointd.util.problem import Problem

_RUNBOOK: Final = "See `checkpointd runbook full-epochs`."
_NEW_QEMU: Final = "run `checkpointd switchover GUEST`, which starts a new QEMU"


class _Cause(NamedTuple):
    """Why an epoch is a full one. `reason` may contain {device} and {access}."""

    name: str  # in the status and the metrics
    reason: str = ""  # "": such epochs are expected, or `status` reports their cause separately
    remedy: str = ""


_CAUSES: Final = {
    lib.XEN_FULL_PERIODIC: _Cause("periodic"),
    lib.XEN_FULL_LONG_SUSPEND: _Cause("long-suspend"),
    lib.XEN_FULL_MISMATCH: _Cause("mismatch"),
    lib.XEN_FULL_NO_INTERPOSER: _Cause(
        "no-interposer",
        "its QEMU was started without the interposer of this release",
        f"Install the interposer on each host, and {_NEW_QEMU}. Without any, QEMU 10 can also lose writes in a power "
        "failure.",
    ),
    lib.XEN_FULL_UNKNOWN_DEVICE: _Cause(
        "unknown-device",
        "its device `{device}` may write to its memory at any time",
        "Remove that device from the guest's configuration, and restart the guest.",
    ),
    lib.XEN_FULL_DRIVER: _Cause(
        "driver",
        "its driver for {device} is not ready, or does not use MSI-X",
        "Wait until the guest has booted. If this persists, remove pci=nomsi from its kernel's command line.",
    ),
    lib.XEN_FULL_SERIAL_PORT: _Cause(
        "serial-port",
        "it keeps using its serial port",
        "Stop what prints to the guest's console. If nothing does, its kernel polls the port: remove `serial` from its "
        "configuration, and restart it.",
    ),
    lib.XEN_FULL_CD_DRIVE: _Cause(
        "cd-drive", "it keeps using its CD drive", "Remove the drive, or stop the program that polls it."
    ),
    lib.XEN_FULL_MONITOR: _Cause(
        "monitor", "a program in dom0 keeps sending commands to its QEMU", "Run `xl list -l` and the like less often."
    ),
    lib.XEN_FULL_OTHER_ACCESS: _Cause(
        "other-access",
        "it keeps accessing {access}",
        "Find the device in the guest's /proc/ioports, /proc/iomem or /proc/interrupts, and unload its driver.",
    ),
    lib.XEN_FULL_CONTROL_QUEUE: _Cause(
        "control-queue",
        "it keeps reconfiguring a virtio device",
        "Find what changes its multicast addresses or resets its disks.",
    ),
    lib.XEN_FULL_BUSY: _Cause(
        "busy",
        "its QEMU does not complete its requests within 5 ms",
        "Check the latency of its volumes, and the CPU load of dom0.",
    ),
    lib.XEN_FULL_UNRESPONSIVE: _Cause(
        "unresponsive", "its QEMU does not reply within a second", "Check the CPU load and the memory of dom0."
    ),
    lib.XEN_FULL_LONG_PAUSE: _Cause(
        "long-pause", "its pauses last longer than a second", "Check the CPU load and the memory of dom0."
    ),
    lib.XEN_FULL_MEMORY_MAP: _Cause("memory-map", "its memory map keeps changing", "Stop resizing its memory."),
}
_NO_WRITE_CACHE: Final = Problem(
    "no-write-cache",
    "Each disk write of the guest waits for a flush of its volume, which is slow on storage with a volatile cache. The "
    "guest has booted under checkpointd 0.3, was saved or migrated by xl, or has set the cache mode of a disk.",
    "Reboot the guest to give it a write cache. See `checkpointd runbook no-write-cache`.",
)
# By enum xen_access_kind (csrc/interposer.h).
_ACCESSES: Final = {0: "the I/O port {:#x}", 1: "the device memory at {:#x}", 2: "the device with IRQ {}"}


class LightEpochs:
    """Counts one engine's light epochs, and its full epochs by cause. Any thread may read the counts, also after the
    domain is closed.
    """

    def __init__(self) -> None:
        self.stats: Any = ffi.new("struct xen_light_stats *")  # for xen_light_enable()

    def status(self) -> LightEpochStatus:
        counts = list(self.stats.epochs)
        return LightEpochStatus(
            light=counts[lib.XEN_EPOCH_LIGHT],
            full={cause.name: counts[kind] for kind, cause in _CAUSES.items()},
            audits=self.stats.audits,
            mismatches=self.stats.mismatches,
            advice=self._advice() or (_NO_WRITE_CACHE if self.stats.flushes_each_write else None),
        )

    def mismatch(self) -> Problem | None:
        """Return a warning if QEMU's saved state has differed from a light epoch's prediction, possibly under an
        earlier engine; otherwise None.
        """
        if not self.stats.ended:
            return None
        section = f" ({self._device})" if self.stats.mismatches else ""
        return Problem(
            "light-epoch-mismatch",
            f"The state of the guest's devices{section} has differed from its prediction, so light epochs have ended "
            "for this QEMU. A full epoch has corrected the replica. The guest is protected, with a higher latency.",
            "Report this as a bug, with the version of QEMU. See `checkpointd runbook light-epoch-mismatch`.",
        )

    @property
    def _device(self) -> str:
        return str(ffi.string(self.stats.device).decode("ascii", "replace")) or "unnamed"

    def _advice(self) -> Problem | None:
        """Return a warning with the most frequent cause of full epochs, if more than half of the recent epochs were
        full for a cause that an operator can remove; otherwise None.
        """
        recent = list(self.stats.recent)
        causes = Counter(_CAUSES[kind] for kind in recent if kind in _CAUSES and _CAUSES[kind].reason)
        if 2 * causes.total() <= len(recent):
            return None
        ((cause, _),) = causes.most_common(1)
        if cause is _CAUSES[lib.XEN_FULL_BUSY] and self.stats.flushes_each_write:
            return _NO_WRITE_CACHE
        access = _ACCESSES.get(self.stats.access_kind, "an emulated device").format(self.stats.access_address)
        reason = cause.reason.format(device=self._device, access=access)
        message = f"Most checkpoints have to stop the guest's QEMU, which raises its latency, because {reason}."
        return Problem("full-epochs", message, f"{cause.remedy} {_RUNBOOK}")
