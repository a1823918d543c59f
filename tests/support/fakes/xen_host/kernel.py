"""dom0's kernel: device-mapper with linear, mirror and era tables, and tc filters with their taps.

A block device is a symbolic link ROOT/dev/MAJOR:MINOR to its raw file. An interface is an entry of ROOT/sys/class/net.
A guest writes only to the first region. So an era map is ERA_MAP, and not the B-trees of dm-era.
"""

from __future__ import annotations

import itertools
import socket
import struct
import threading
import zlib
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from checkpointd.devices.block import dm
from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.devices.block.tracking import dm_era
from checkpointd.devices.net import tc
from checkpointd.devices.net.rtnetlink import INGRESS
from tests.support.fakes.nbd import WRITE, FakeKernel

LOOP, DM = 7, 253  # major numbers
ERA_MAP = struct.Struct("<III")  # regions, the current era, the era of the first region


def index_of(interface: str) -> int:
    return zlib.crc32(interface.encode()) >> 2


class HostKernel(FakeKernel):
    """The methods with an underscore are requests of patches.py."""

    def __init__(self, root: Path) -> None:
        self.tables: dict[str, dm.Table] = {}
        self._root = root
        self._minors: dict[str, int] = defaultdict(itertools.count().__next__)
        self._bytes = 0  # that guests have written
        self._io = threading.RLock()  # a table is not swapped during a write
        self._programs: dict[tuple[int, int], str] = {}  # the name of the filter, by interface and direction
        self._taps: list[socket.socket] = []
        super().__init__(root / "kernel")

    def close(self) -> None:
        super().close()
        for tap in self._taps:
            tap.close()

    # ------------------------------------------------------------ the guest's I/O

    def write(self, device: str, data: bytes) -> None:
        """Write to the start of a disk."""
        with self._io, self._path(dm.volume_of(table := self.tables[device])).open("r+b", 0) as volume:
            self._era(dm_era.name_of(device), 0, written=True)
            self._bytes += volume.write(data)
            if table.kind == "mirror":
                self._mirror(table, 0, data)

    def tap_of(self, interface: str) -> socket.socket | None:
        """Return the socket that sends the guest's frames and receives the released ones; None: they are not
        redirected.
        """
        name = self._programs.get((index_of(interface), INGRESS))
        return self._taps[int(name.rpartition(":")[2]) - 1] if name else None

    def _path(self, device: dm.Device) -> Path:
        return self._root / "dev/{}:{}".format(*device)

    def _mirror(self, table: dm.Table, offset: int, data: bytes) -> None:
        nbd = self.devices[int(table.params.split()[-4].partition(":")[2])]
        assert nbd.ask(WRITE, offset, data)[0] == 0

    # ------------------------------------------------------------ requests

    def _loop(self, file: str) -> int:
        with suppress(FileExistsError):
            self._path((LOOP, self._minors[file])).symlink_to(file)
        return self._minors[file]

    def _mapped(self) -> dict[str, Any]:
        return {name: (self._minors[name], table) for name, table in self.tables.copy().items()}

    def _load(self, name: str, *row: Any) -> None:
        """Activate a table. A mirror copies the regions that its log lists before this returns."""
        with self._io:
            table = self.tables[name] = dm.Table(*row)
            if table.kind == "era":
                self._era(name, 1)
                with suppress(FileExistsError):
                    self._path((DM, self._minors[name])).symlink_to(table.params.split()[1])
            elif table.params.startswith("disk"):
                in_sync = int.from_bytes((self._root / "mirror-log").read_bytes()[1024:], "little")
                content, step = self._path(dm.volume_of(table)).read_bytes()[: table.sectors * dm.SECTOR], 1 << 17
                for offset in range(0, len(content), step):
                    if not in_sync >> offset // REGION_BYTES & 1:
                        self._mirror(table, offset, content[offset : offset + step])

    def _era(self, name: str, advance: int, *, written: bool = False) -> int:
        """Update the map of an era device, and return its current era; 0: the device has been removed."""
        if (table := self.tables.get(name)) is None:
            return 0
        with self._io, (self._root / "dev" / table.params.split()[0]).open("r+b") as file:
            _, era, first = ERA_MAP.unpack(file.read(ERA_MAP.size))
            file.seek(0)
            file.write(
                ERA_MAP.pack(table.sectors * dm.SECTOR // REGION_BYTES, era + advance, era if written else first)
            )
            return int(era + advance)

    def _remove(self, name: str) -> None:
        self.tables.pop(name, None)

    def _written(self) -> int:
        return self._bytes

    def _tap(self, end: socket.socket) -> int:
        self._taps.append(end)
        return self._taps.index(end) + 1

    def _filters(self, index: int, side: int) -> list[tuple[int, str, str]]:
        name = self._programs.get((index, side))
        exists = any(index_of(path.name) == index for path in (self._root / "sys/class/net").iterdir())
        return [(tc.FIRST, "bpf", name)] if name and exists else []

    def _filter(self, index: int, side: int, name: str) -> None:
        self._programs[index, side] = name
