"""The process of an HVM guest's device model, and its use of dom0's memory.

QEMU leaks a timer of 64 bytes whenever it continues a Xen guest (xen_main_loop_prepare), and so at each checkpoint.
That is 276 MB a day at 50 checkpoints a second.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.capacity import available_memory, total_memory
from checkpointd.util.check_result import MIB, mib
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import anonymous_memory

if TYPE_CHECKING:
    from checkpointd.hypervisor.xen.core.lib import Xenstore

MIN_BYTES: Final = 128 * MIB  # replacing a smaller QEMU would free little
LOW_SHARE: Final = 0.2  # of dom0's memory. Many device models can exhaust it together, while each is small


def pid_of(store: Xenstore, domid: int) -> int:
    """Return the pid of the QEMU that libxl has started for a domain; 0: unknown. Raises HypervisorError."""
    pid = store.read(f"/local/domain/{domid}/image/device-model-pid") or ""
    return int(pid) if pid.isdecimal() else 0


def check_memory(pid: int) -> Problem | None:
    """Return a warning if this QEMU has grown, and dom0 is running out of memory. None also if it has exited."""
    try:
        if (used := anonymous_memory(pid)) < MIN_BYTES:
            return None
        available = available_memory()
    except (OSError, HypervisorError):
        return None
    if available >= max(used, LOW_SHARE * total_memory()):
        return None
    return Problem(
        "device-model-memory",
        f"The guest's QEMU uses {mib(used)}, and grows with each checkpoint. dom0 has {mib(available)} left. When that "
        "is exhausted, the kernel may kill QEMU, which ends the guest.",
        "Run `checkpointd switchover GUEST`, which starts a new QEMU. See `checkpointd runbook device-model-memory`.",
    )
