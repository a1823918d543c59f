"""The virtio devices in a guest's QEMU. Unlike Xen's backends, they follow neither xenstore nor the size of a disk."""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from io import BufferedRWPair
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block import dm
from checkpointd.hypervisor.xen.devices import virtio_config
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import text_or_empty
from checkpointd.util.problem import Problem

QMP_TIMEOUT: Final = 60.0  # s for each reply; a resize waits for the disk's requests in flight
_REPLY_MAX: Final = 1 << 20  # bytes; query-block returns about 1 KiB per disk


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
    """Return the guest's replicated disks, also detached ones, by the path that QEMU opens. Raises HypervisorError."""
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
            with connection.makefile("rwb") as stream:
                _execute(stream, "qmp_capabilities")
                for drive in _execute(stream, "query-block"):
                    if size := sizes.get(drive.get("inserted", {}).get("file")):
                        _execute(stream, "block_resize", device=drive["device"], size=size)
    except (OSError, ValueError) as error:
        raise HypervisorError(
            f"Cannot set the disk sizes in the guest's QEMU: {error}. The guest may still see the old sizes. Check "
            "QEMU's log in /var/log/xen, and repeat `checkpointd disk resize`."
        ) from error


def _execute(stream: BufferedRWPair, command: str, **arguments: object) -> Any:
    """Return the result of a QMP command. Skips the greeting and events. Raises OSError and ValueError."""
    stream.write(json.dumps({"execute": command, "arguments": arguments}).encode())
    stream.flush()
    while line := stream.readline(_REPLY_MAX):
        reply = json.loads(line)
        if "error" in reply:
            raise ValueError(reply["error"]["desc"])
        if "return" in reply:
            return reply["return"]
    raise ConnectionResetError("QEMU has closed the connection")
