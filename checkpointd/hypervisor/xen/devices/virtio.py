"""The virtio devices in a guest's QEMU. Unlike Xen's backends, they follow neither xenstore nor the size of a disk."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Mapping, Sequence
from io import BufferedRWPair
from pathlib import Path
from typing import Any, Final

from checkpointd.util.errors import HypervisorError

QMP_TIMEOUT: Final = 60.0  # s for each reply; a resize waits for the disk's requests in flight
_REPLY_MAX: Final = 1 << 20  # bytes; query-block returns about 1 KiB per disk
# Arguments of QEMU, from libxl and deploy/xen/qemu-checkpointd.
_NIC: Final = re.compile(r"virtio-net(?:-pci)?,id=nic(\d+),")
_DRIVE: Final = re.compile(r"file=([^,]+),")


def detached(arguments: Sequence[str], config: str, devices: Mapping[str, str]) -> list[str]:
    """Return the names of the disks and NICs that QEMU has in its `arguments`, but `config` (libxl's JSON) has lost.
    `devices`: the name of each replicated disk, by the path of its device.
    """
    fields = json.loads(config)
    configured = {
        *(disk["vdev"] for disk in fields.get("disks", ())),
        *(f"vif{nic.get('devid', 0)}" for nic in fields.get("nics", ())),
    }
    used = [devices[found[1]] for found in map(_DRIVE.match, arguments) if found and found[1] in devices]
    used += [f"vif{found[1]}" for found in map(_NIC.match, arguments) if found]
    return [name for name in used if name not in configured]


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
