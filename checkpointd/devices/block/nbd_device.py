"""Connects the kernel's NBD devices to servers on this host, by generic netlink.

The constants are named as in <linux/nbd-netlink.h>, <linux/nbd.h> and <linux/genetlink.h>.
"""

from __future__ import annotations

import socket
import struct
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from checkpointd.util.errors import HypervisorError
from checkpointd.util.netlink import NetlinkSocket, attribute

_NETLINK_GENERIC = 16
_GENL_ID_CTRL, _CTRL_CMD_GETFAMILY = 16, 3
_CTRL_ATTR_FAMILY_ID, _CTRL_ATTR_FAMILY_NAME = 1, 2
_NBD_CMD_CONNECT, _NBD_CMD_DISCONNECT, _NBD_CMD_RECONFIGURE = 1, 2, 3
_INDEX, _SIZE_BYTES, _BLOCK_SIZE_BYTES, _TIMEOUT, _SERVER_FLAGS = 1, 2, 3, 4, 5
_SOCKETS, _DEAD_CONN_TIMEOUT, _BACKEND_IDENTIFIER = 7, 8, 10
_SOCK_ITEM = _SOCK_FD = 1
_NBD_FLAG_HAS_FLAGS, _NBD_FLAG_SEND_FLUSH = 1, 4  # no device supports discard

_MESSAGE = struct.Struct("=BBxx")  # struct genlmsghdr: command, version
_VERSION = 1

BLOCK: Final = 512  # bytes; the mirror takes the larger one of this and the sector size of the guest's volume
# s; the kernel drops a server that does not reply within this time, and resends the request to the next one. This is
# the smallest value that it accepts.
TIMEOUT: Final = 1
# s for which the kernel queues requests while there is no server. Then they fail, and the mirror blocks the guest's
# writes until the disk gets another table.
DEAD_TIMEOUT: Final = 30
# Bytes of zeros before and after the disk on its NBD device. The disk itself cannot be read there. The kernel, udev and
# LVM probe the first and last few MiB of every block device, and would log I/O errors without these margins.
MARGIN: Final = 16 << 20
# KiB in one request. Backpressure admits at least one whole request per delay, so larger ones fill the ring sooner.
# This is the default of Linux 6.1; that of 6.12 is ten times as large.
REQUEST_KIB: Final = 128


class NbdDevices(Protocol):
    """The NBD devices of a host, by index: 0 is /dev/nbd0. Methods raise OSError, and HypervisorError if the kernel has
    no NBD driver.
    """

    def find(self, prefix: str) -> dict[str, int]:
        """Return the index of each device whose name starts with `prefix`, by the rest of its name."""
        ...

    def connect(self, server: socket.socket, size: int, name: str) -> int:
        """Connect a free device of `size` bytes to the server at the other end of a socket, and return its index."""
        ...

    def reconnect(self, index: int, server: socket.socket, name: str) -> None:
        """Give a connected device a new server. If the kernel has not yet noticed that the previous one is gone, it
        closes the socket without reporting an error.
        """
        ...

    def limit_requests(self, index: int) -> None:
        """Limit a device's requests to REQUEST_KIB. The kernel waits for those in flight, so its server must run."""
        ...

    def disconnect(self, index: int) -> None:
        """Free a device. Requests in flight fail. Idempotent."""
        ...

    def number(self, index: int) -> tuple[int, int]:
        """Return the device's major and minor number."""
        ...


class KernelNbd:
    """Implements NbdDevices with the kernel's driver, which is loaded on first use."""

    def find(self, prefix: str) -> dict[str, int]:
        found = {}
        for file in Path("/sys/block").glob("nbd*/backend"):
            with suppress(OSError):  # the device was just freed
                if (name := file.read_text(encoding="utf-8").strip()).startswith(prefix):
                    found[name.removeprefix(prefix)] = int(file.parent.name.removeprefix("nbd"))
        return found

    def connect(self, server: socket.socket, size: int, name: str) -> int:
        return self._connect(
            server, size, name, block=BLOCK, flags=_NBD_FLAG_HAS_FLAGS, timeout=TIMEOUT, dead=DEAD_TIMEOUT
        )

    def connect_disk(self, server: socket.socket, size: int, sector: int, name: str) -> int:
        """Connect a free NBD device that takes the place of a volume, and return its index. Sizes are in bytes.

        Unlike with connect(), its server is never replaced, and requests never time out.

        The device has a write cache. xen-blkback checks for one only when it opens a disk, and otherwise a guest would
        send no flushes even after the disk has moved to its volume.
        """
        return self._connect(
            server, size, name, block=sector, flags=_NBD_FLAG_HAS_FLAGS | _NBD_FLAG_SEND_FLUSH, timeout=0, dead=0
        )

    @staticmethod
    def _connect(
        server: socket.socket, size: int, name: str, *, block: int, flags: int, timeout: int, dead: int
    ) -> int:
        body = (
            _MESSAGE.pack(_NBD_CMD_CONNECT, _VERSION)
            + attribute(_SIZE_BYTES, struct.pack("=Q", size))
            + attribute(_BLOCK_SIZE_BYTES, struct.pack("=Q", block))
            + attribute(_SERVER_FLAGS, struct.pack("=Q", flags))
            + attribute(_TIMEOUT, struct.pack("=Q", timeout))
            + attribute(_DEAD_CONN_TIMEOUT, struct.pack("=Q", dead))
            + _served_at(server, name)
        )
        with _NbdNetlink() as netlink:
            ((_, found),) = netlink.query(netlink.family, 0, body, _MESSAGE.size)
        return int(struct.unpack("=I", found[_INDEX])[0])

    def reconnect(self, index: int, server: socket.socket, name: str) -> None:
        with _NbdNetlink() as netlink:
            netlink.execute(netlink.family, 0, _command(_NBD_CMD_RECONFIGURE, index) + _served_at(server, name))

    def limit_requests(self, index: int) -> None:
        limit = Path(f"/sys/block/nbd{index}/queue/max_sectors_kb")
        if int(limit.read_text(encoding="ascii")) > REQUEST_KIB:
            limit.write_text(str(REQUEST_KIB), encoding="ascii")

    def disconnect(self, index: int) -> None:
        with _NbdNetlink() as netlink:
            netlink.execute(netlink.family, 0, _command(_NBD_CMD_DISCONNECT, index))

    def number(self, index: int) -> tuple[int, int]:
        major, minor = Path(f"/sys/block/nbd{index}/dev").read_text(encoding="ascii").split(":")
        return int(major), int(minor)


class _NbdNetlink(NetlinkSocket):
    """A generic netlink socket, and the number of the NBD driver's family."""

    def __init__(self) -> None:
        super().__init__(_NETLINK_GENERIC)
        try:
            self.family = self._find_family()
        except FileNotFoundError:
            loaded = subprocess.run(["modprobe", "nbd"], capture_output=True, text=True, check=False)
            if loaded.returncode:
                self.close()
                raise HypervisorError(
                    f"Cannot load the kernel module nbd: {loaded.stderr.strip()}. Disk replication requires it. "
                    "Install the modules of the running kernel, and check that `modprobe nbd` succeeds."
                ) from None
            self.family = self._find_family()

    def _find_family(self) -> int:
        body = _MESSAGE.pack(_CTRL_CMD_GETFAMILY, _VERSION) + attribute(_CTRL_ATTR_FAMILY_NAME, b"nbd\0")
        ((_, found),) = self.query(_GENL_ID_CTRL, 0, body, _MESSAGE.size)
        return int(struct.unpack("=H", found[_CTRL_ATTR_FAMILY_ID])[0])


def _command(command: int, index: int) -> bytes:
    return _MESSAGE.pack(command, _VERSION) + attribute(_INDEX, struct.pack("=I", index))


def _served_at(server: socket.socket, name: str) -> bytes:
    item = attribute(_SOCK_ITEM, attribute(_SOCK_FD, struct.pack("=I", server.fileno())))
    return attribute(_SOCKETS, item) + attribute(_BACKEND_IDENTIFIER, name.encode() + b"\0")
