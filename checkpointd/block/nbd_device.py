"""Connects the kernel's NBD devices to servers on this host, by generic netlink.

Numbers have the names of <linux/nbd-netlink.h>, <linux/nbd.h> and <linux/genetlink.h>.
"""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from checkpointd.util.errors import HypervisorError
from checkpointd.util.netlink import NetlinkSocket, attribute, read_attributes

if TYPE_CHECKING:
    import socket

_NETLINK_GENERIC = 16
_GENL_ID_CTRL, _CTRL_CMD_GETFAMILY = 16, 3
_CTRL_ATTR_FAMILY_ID, _CTRL_ATTR_FAMILY_NAME = 1, 2
_NBD_CMD_CONNECT, _NBD_CMD_DISCONNECT, _NBD_CMD_RECONFIGURE, _NBD_CMD_STATUS = 1, 2, 3, 5
_INDEX, _SIZE_BYTES, _BLOCK_SIZE_BYTES, _TIMEOUT, _SERVER_FLAGS = 1, 2, 3, 4, 5
_SOCKETS, _DEAD_CONN_TIMEOUT, _DEVICE_LIST, _BACKEND_IDENTIFIER = 7, 8, 9, 10
_SOCK_ITEM = _SOCK_FD = _DEVICE_ITEM = _DEVICE_INDEX = 1
_DEVICE_CONNECTED = 2
_NBD_FLAG_HAS_FLAGS = 1  # and no others: the device has no cache to flush, and takes no discards

_MESSAGE = struct.Struct("=BBxx")  # struct genlmsghdr: command, version
_VERSION = 1

BLOCK: Final = 512  # bytes; the mirror takes the larger one of this and the sector size of the guest's volume
# s; a server that owes an answer for so long counts as dead, and the kernel sends the request to the next one. It takes
# no smaller value.
TIMEOUT: Final = 1
# s; the kernel keeps all requests for so long while there is no server. Then they fail, and the mirror holds what the
# guest writes until the disk gets another table.
DEAD_TIMEOUT: Final = 30
# Bytes of zeros before and after the disk on its NBD device. The disk itself cannot be read there. The kernel, udev and
# LVM probe the first and last few MiB of every block device, and would log I/O errors without these margins.
MARGIN: Final = 16 << 20


class Nbd(NetlinkSocket):
    """The NBD devices of this host. Each is known by its index, as /dev/nbd0 is by 0. All calls raise OSError with the
    kernel's reason.
    """

    def __init__(self) -> None:
        """Raises HypervisorError if this kernel has no NBD."""
        super().__init__(_NETLINK_GENERIC)
        try:
            self._family = self._find_family()
        except FileNotFoundError:
            loaded = subprocess.run(["modprobe", "nbd"], capture_output=True, text=True, check=False)
            if loaded.returncode:
                self.close()
                raise HypervisorError(
                    f"the kernel has no network block devices, by which disks are recorded: {loaded.stderr.strip()}"
                ) from None
            self._family = self._find_family()

    def _find_family(self) -> int:
        body = _MESSAGE.pack(_CTRL_CMD_GETFAMILY, _VERSION) + attribute(_CTRL_ATTR_FAMILY_NAME, b"nbd\0")
        ((_, found),) = self.query(_GENL_ID_CTRL, 0, body, _MESSAGE.size)
        return int(struct.unpack("=H", found[_CTRL_ATTR_FAMILY_ID])[0])

    def connect(self, server: socket.socket, size: int, name: str) -> int:
        """Make a free device a disk of `size` bytes that is served at the other end of this socket, and return its
        index. `name` says whose it is, for find().
        """
        body = (
            _MESSAGE.pack(_NBD_CMD_CONNECT, _VERSION)
            + attribute(_SIZE_BYTES, struct.pack("=Q", size))
            + attribute(_BLOCK_SIZE_BYTES, struct.pack("=Q", BLOCK))
            + attribute(_SERVER_FLAGS, struct.pack("=Q", _NBD_FLAG_HAS_FLAGS))
            + attribute(_TIMEOUT, struct.pack("=Q", TIMEOUT))
            + attribute(_DEAD_CONN_TIMEOUT, struct.pack("=Q", DEAD_TIMEOUT))
            + _served_at(server, name)
        )
        ((_, found),) = self.query(self._family, 0, body, _MESSAGE.size)
        return int(struct.unpack("=I", found[_INDEX])[0])

    def reconnect(self, index: int, server: socket.socket, name: str) -> None:
        """Give a connected device another server. If the kernel has not noticed yet that the one before is gone, it
        lets go of this socket at once, and says nothing.
        """
        body = _MESSAGE.pack(_NBD_CMD_RECONFIGURE, _VERSION) + attribute(_INDEX, struct.pack("=I", index))
        self.execute(self._family, 0, body + _served_at(server, name))

    def disconnect(self, index: int) -> None:
        """Free a device. Requests that are under way fail. Does nothing if it is free."""
        body = _MESSAGE.pack(_NBD_CMD_DISCONNECT, _VERSION) + attribute(_INDEX, struct.pack("=I", index))
        self.execute(self._family, 0, body)

    def is_connected(self, index: int) -> bool:
        """Return whether a device is somebody's disk, though its server may be gone."""
        body = _MESSAGE.pack(_NBD_CMD_STATUS, _VERSION) + attribute(_INDEX, struct.pack("=I", index))
        ((_, found),) = self.query(self._family, 0, body, _MESSAGE.size)
        devices = read_attributes(found[_DEVICE_LIST])
        return bool(read_attributes(devices[_DEVICE_ITEM])[_DEVICE_CONNECTED][0]) if devices else False

    def find(self, name: str) -> int | None:
        """Return the index of the device that was connected with this name; None: there is none."""
        for file in Path("/sys/block").glob("nbd*/backend"):
            if file.read_text(encoding="utf-8").strip() == name:
                return int(file.parent.name.removeprefix("nbd"))
        return None

    def number(self, index: int) -> tuple[int, int]:
        """Return the device's major and minor number."""
        major, minor = Path(f"/sys/block/nbd{index}/dev").read_text(encoding="ascii").split(":")
        return int(major), int(minor)


def _served_at(server: socket.socket, name: str) -> bytes:
    item = attribute(_SOCK_ITEM, attribute(_SOCK_FD, struct.pack("=I", server.fileno())))
    return attribute(_SOCKETS, item) + attribute(_BACKEND_IDENTIFIER, name.encode() + b"\0")
