"""Detects hotplug of a virtio guest's devices, and resizes its disks through QMP. Unlike Xen's backends, QEMU's virtio
devices follow neither xenstore nor the size of a disk.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block import dm
from checkpointd.hypervisor.xen.devices import device_model, virtio_config
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import text_or_empty
from checkpointd.util.problem import Problem

QMP_TIMEOUT: Final = 60.0  # s for all replies; a resize waits for the disk's requests in flight


def check_hotplug(info: DomainInfo, pid: int) -> Problem | None:
    """Return a problem if xl has attached or detached devices of a virtio guest. `pid`: of its QEMU. Raises
    HypervisorError.
    """
    config = json.loads(info.restore_config or "{}")
    if not virtio_config.is_virtio(config) or any(virtio_config.corrections(config)):
        return None
    command = text_or_empty(Path(f"/proc/{pid}/cmdline"))
    if not command:  # QEMU has exited, which XenDomain reports
        return None
    if names := virtio_config.changed_devices(config, command.split("\0"), disk_devices(info)):
        return Problem(
            "virtio-hotplug",
            f"xl has attached or detached {', '.join(names)}, but a virtio guest keeps the devices with which it was "
            "started. A failover could fail or lose writes.",
            "Detach what was added, or shut down the guest and start it with the devices that it needs.",
        )
    return None


def disk_devices(info: DomainInfo) -> dict[str, str]:
    """Map the device path that QEMU opens to the name of each replicated disk, including disks that xl has detached.
    Raises HypervisorError.
    """
    prefix = dm.device_name(info.uuid, "")
    try:
        return {dm.path_of(dm.number(name)): name.removeprefix(prefix) for name in dm.names(prefix)}
    except OSError as error:
        raise HypervisorError(
            f"Cannot list the disks of domain {info.domid}: {error}. Check `dmsetup ls --tree`, then retry."
        ) from error


def set_disk_sizes(monitor: Path, sizes: Mapping[str, int]) -> None:
    """Make QEMU report these sizes to its guest. Idempotent. `monitor`: a QMP socket. `sizes`: the present size of each
    device in bytes, by its path. Raises HypervisorError.
    """
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(QMP_TIMEOUT)
            connection.connect(str(monitor))
            _resize(connection, sizes)
    except (OSError, ValueError) as error:
        raise HypervisorError(
            f"Cannot set the disk sizes in the guest's QEMU: {error}. The guest may still see the old sizes. Check "
            "QEMU's log in /var/log/xen, and repeat `checkpointd disk resize`."
        ) from error


def _resize(connection: socket.socket, sizes: Mapping[str, int]) -> None:
    """Send QMP's block_resize for each drive whose path is in `sizes` (bytes). Raises OSError and ValueError."""
    lines = device_model.qmp_lines(connection, QMP_TIMEOUT)

    def execute(command: str, **arguments: object) -> Any:
        connection.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
        reply = next(each for each in map(json.loads, lines) if "return" in each or "error" in each)  # not an event
        if "error" in reply:
            raise ValueError(reply["error"]["desc"])
        return reply["return"]

    try:
        execute("qmp_capabilities")
        for drive in execute("query-block"):
            if size := sizes.get(drive.get("inserted", {}).get("file")):
                execute("block_resize", device=drive["device"], size=size)
    except (LookupError, TypeError, AttributeError, RecursionError):
        raise ValueError("QEMU has sent an invalid reply") from None
