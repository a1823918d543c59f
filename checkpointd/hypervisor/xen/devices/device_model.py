"""The process of an HVM guest's device model: its exit, its version, and its use of dom0's memory.

QEMU leaks a timer of 64 bytes whenever it continues a Xen guest (xen_main_loop_prepare), and so at each full epoch.
That is 276 MB a day at 50 full epochs a second.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.capacity import available_memory, total_memory
from checkpointd.hypervisor.xen.devices import virtio_config
from checkpointd.util.check_result import MIB, mib
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import anonymous_memory, is_exiting, start_time

if TYPE_CHECKING:
    from checkpointd.hypervisor.xen.core.lib import Xenstore

MIN_BYTES: Final = 128 * MIB  # replacing a smaller QEMU would free little
LOW_SHARE: Final = 0.2  # of dom0's memory; less is low. Many small device models can exhaust it together
RENEWAL_MARGIN: Final = 1.5  # 43 MiB or more before the warning: hours, in which ten guests can move in turn
# s; the minimum age of a QEMU that is replaced, so that a guest whose QEMU is large from its start does not switch over
# all the time. The leak adds 69 MB in this time.
RENEWAL_AGE: Final = 6 * 3600.0
GREETING_TIMEOUT: Final = 10.0  # s; QEMU serves one client at a time, and libxl allows each of its commands this long
_REPLY_MAX: Final = 1 << 20  # bytes; query-block returns about 1 KiB per disk


def pid_of(store: Xenstore, domid: int) -> int:
    """Return the pid of the QEMU that libxl has started for a domain; 0: unknown. Raises HypervisorError."""
    pid = store.read(f"/local/domain/{domid}/image/device-model-pid") or ""
    return int(pid) if pid.isdecimal() else 0


def has_exited(store: Xenstore, domid: int) -> bool:
    """Return whether the domain's QEMU is known to have exited. Raises HypervisorError.

    `xl destroy` pauses a domain before it kills QEMU. So an exit is a fault only if a later query shows that the domain
    is not paused.
    """
    pid = pid_of(store, domid)
    return pid != 0 and is_exiting(pid)


def kill(store: Xenstore, domid: int) -> None:
    """Kill the QEMU of a paused domain that is about to be destroyed. libxl only sends SIGHUP, so a hung QEMU would
    keep the guest's memory and volumes. Raises HypervisorError.
    """
    pid = pid_of(store, domid)
    with suppress(OSError):  # it has exited
        if f"\0-xen-domid\0{domid}\0".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():  # pids are reused
            os.kill(pid, signal.SIGKILL)


def running_version(monitor: Path) -> str:
    """Return the version of the QEMU at this QMP socket, such as "7.2.22"; "": it does not respond. The installed
    program may have been upgraded since that process started.
    """
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(GREETING_TIMEOUT)
            connection.connect(str(monitor))
            greeting = json.loads(next(qmp_lines(connection, GREETING_TIMEOUT)))
        return ".".join(f"{greeting['QMP']['version']['qemu'][part]:d}"[:9] for part in ("major", "minor", "micro"))
    except (OSError, ValueError, LookupError, TypeError, RecursionError):
        return ""


def has_unversioned_machine(config: str) -> bool:
    """Return whether libxl starts this guest with the QEMU machine `pc`, an alias for a different machine type in each
    release series. The alias `xenfv` and the machine of a virtio guest do not change. `config`: libxl's JSON.
    """
    fields = json.loads(config)
    hvm = fields.get("b_info", {}).get("type.hvm", {})
    return hvm.get("xen_platform_pci") == "False" and not virtio_config.is_virtio(fields)


def qmp_lines(connection: socket.socket, timeout: float) -> Iterator[bytes]:
    """Yield the lines that QEMU sends on a QMP connection, and raise OSError after `timeout` s in total. The socket's
    own timeout is not enough, because a guest can cause endless events.
    """
    deadline, rest = time.monotonic() + timeout, b""
    while time.monotonic() < deadline and len(rest) < _REPLY_MAX:
        if not (data := connection.recv(_REPLY_MAX)):
            raise ConnectionResetError("QEMU has closed the connection")
        *lines, rest = (rest + data).split(b"\n")
        yield from lines
    raise TimeoutError("QEMU has not completed its reply")


def needs_renewal(pid: int) -> bool:
    """Return whether this QEMU has leaked so much of dom0's memory that a switchover should replace it. This becomes
    true before check_memory() warns. False if QEMU has exited, or is younger than RENEWAL_AGE seconds.
    """
    if not _shortage(pid, RENEWAL_MARGIN) or (started := start_time(pid)) is None:
        return False
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started / os.sysconf("SC_CLK_TCK") >= RENEWAL_AGE


def _shortage(pid: int, margin: float = 1.0) -> tuple[int, int] | None:
    """Return the bytes that QEMU uses and the bytes that dom0 has left, if QEMU is large and dom0's memory is low;
    otherwise None. A `margin` above 1 relaxes both thresholds by that factor.
    """
    try:
        if margin * (used := anonymous_memory(pid)) < MIN_BYTES:
            return None
        available = available_memory()
    except (OSError, HypervisorError):
        return None
    return (used, available) if available < margin * max(used, LOW_SHARE * total_memory()) else None


def check_memory(pid: int) -> Problem | None:
    """Return a warning if this QEMU has grown, and dom0 is running out of memory. None also if it has exited."""
    if not (shortage := _shortage(pid)):
        return None
    used, available = shortage
    return Problem(
        "device-model-memory",
        f"The guest's QEMU uses {mib(used)}, and grows with each checkpoint. dom0 has {mib(available)} left. When that "
        "is exhausted, the kernel may kill QEMU, which ends a guest without a replica.",
        "Run `checkpointd switchover GUEST`, which starts a new QEMU. See `checkpointd runbook device-model-memory`.",
    )
