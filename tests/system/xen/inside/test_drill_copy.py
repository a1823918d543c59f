"""In dom0: a drill's copy of a saved guest with a disk and a network. The tour has the other guest types."""

from __future__ import annotations

import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.hypervisor.base import AllowLists, DomainInfo, HostIdentity, UnsafeOptions
from checkpointd.hypervisor.drill import CopySpec, DrillCopy, EpochState
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.native import Bitmap
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.stream.file_io import read_chunks
from checkpointd.wire.stream.libxl import LibxlType, XlHeader
from checkpointd.wire.stream.reader import Record, StreamReader
from checkpointd.wire.stream.records import DomainHeader, ImageHeader, Layer, RecordType
from checkpointd.wire.stream.writer import encode
from tests.support.lab.console import CONSOLES
from tests.support.lab.drills import COPY_POINTS, INVENTORY
from tests.support.lab.guests import ADDRESS, MAC, STORE, STORE_UUID, Guest

LIMIT = 600.0  # s for the boot of an emulated guest, which is the slowest step
HUNG = 20.0  # s after which a damaged copy counts as hung
NR_PFNS = 1 << 20  # a small guest has its last pages just below 4 GiB
SIZE = 16 << 20  # bytes of the disk
GUEST = Guest("drilled", pages=64, rate=5, network=True, service=True, store=True, requests=4)
# It has both a device model and PV devices. A direct kernel boot is faster than the firmware's.
CONFIG = GUEST.config() + 'type="hvm"\nvncunused=0\n'


def shell(command: str) -> str:
    return subprocess.run(("sh", "-c", command), stdout=subprocess.PIPE, text=True, timeout=LIMIT, check=True).stdout


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, shell(INVENTORY)
        time.sleep(2)


def consoles() -> str:
    return "".join(path.read_text(errors="replace") for path in Path(CONSOLES).glob(f"guest-{GUEST.name}*"))


def hypervisor() -> XenHypervisor:
    allow = UnsafeOptions(
        disk=False, output=False, untested=False, lists=AllowLists(("serial=*", "disk=*"), ("/root",))
    )
    return XenHypervisor(Path("/run/checkpointd"), allow)


class Saved:
    """A saved guest in the place of a replica. Implements CommittedDisks."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.volume = folder, folder / "volume"
        self._static = self._context = self._devices = b""
        self._pages: list[tuple[list[int], memoryview]] = []
        self._populated = Bitmap(NR_PFNS)
        reader = StreamReader()
        for event in (event for chunk in read_chunks(str(folder / "saved")) for event in reader.feed(chunk)):
            match event.content:
                case XlHeader() as header:
                    self._config = header.optional_data[4:-1].decode()
                case ImageHeader() | DomainHeader() as header:
                    self._static += header.pack()
                case Record() as record:
                    self._add(record, b"".join(encode(record)))

    def _add(self, record: Record, data: bytes) -> None:
        if record.layer is not Layer.LIBXC:
            self._devices += data * (record.type == LibxlType.EMULATOR_CONTEXT)
        elif record.type == RecordType.PAGE_DATA:
            (count,) = struct.unpack_from("<I", data, 8)
            pfns = [pfn for pfn in struct.unpack_from(f"<{count}Q", data, 16) if pfn < NR_PFNS]  # the others are holes
            self._pages.append((pfns, memoryview(data)[16 + 8 * count :]))
            for pfn in pfns:
                self._populated.add(pfn)
        elif not self._pages:
            self._static += data
        elif record.type != RecordType.END:
            self._context += data

    def geometry(self, disk: str) -> Geometry:
        return Geometry(SIZE, 512)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        with self.volume.open("rb") as file:
            return bytearray(os.pread(file.fileno(), length, offset))

    @contextmanager
    def started(self, *, damaged: bool = False) -> Iterator[tuple[DrillCopy, DiskOverlay]]:
        """Provide a running copy. `damaged`: all of its memory is zero."""
        disks = {disk["vdev"]: SIZE for disk in json.loads(self._config)["disks"]}
        pages, host = self._populated.count(), HostIdentity("lab", 0, 0)
        info = DomainInfo(STORE_UUID, 1, GUEST.name, NR_PFNS, pages, "xen", host, {"xl": self._config}, disks=disks)
        with (
            closing(DiskOverlay(self, 2 * SIZE)) as overlay,
            closing(hypervisor().drills.copy(CopySpec(info, self._static, pages, overlay))) as copy,
        ):
            copy.create()
            failpoints.point("drill.created")
            for pfns, data in self._pages:
                copy.write(pfns, bytes(len(data)) if damaged else bytes(data))
            copy.start(EpochState(1, self._context, self._devices, self._populated))
            yield copy, overlay


def save(folder: Path) -> None:
    """Boot a guest, and save it once it uses its disk."""
    (folder / "guest.cfg").write_text(CONFIG.replace(STORE, f"{folder}/volume"))
    shell(f"cd {folder}; rm -f {CONSOLES}/guest-{GUEST.name}*; truncate -s {SIZE} volume; xl create -q guest.cfg")
    try:
        until(lambda: "stored 2 " in consoles())
        shell(f"xl save {GUEST.name} {folder}/saved")
    finally:
        shell(f"xl destroy {GUEST.name} 2>/dev/null; rm -f /var/lib/checkpointd/guests/{STORE_UUID}.*")


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Saved]:
    folder = tmp_path_factory.mktemp("saved")
    save(folder)
    yield Saved(folder)
    (folder / "saved").unlink()


@pytest.fixture(autouse=True)
def inventory(saved: Saved) -> Iterator[str]:
    """Checks that a test leaves nothing behind, and that the copy has reached neither the volume nor dom0's network."""
    before, content = shell(INVENTORY), saved.volume.read_bytes()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(3)) as frames:
        frames.setsockopt(socket.SOL_SOCKET, 33, 32 << 20)  # SO_RCVBUFFORCE; it receives from every interface
        yield before
        until(lambda: shell(INVENTORY) == before)
        with suppress(BlockingIOError):
            while True:
                assert frames.recv(12)[6:].hex(":") != MAC
    assert saved.volume.read_bytes() == content


def test_copy_runs_and_serves_the_probe(saved: Saved) -> None:
    with socket.create_server(("127.0.0.1", 5900)), saved.started() as (copy, overlay):  # the guest's VNC port
        assert copy.verify(LIMIT) == "its kernel runs, and has reconnected xvda, vif0"
        shell(f"nsenter --net={copy.probe_access('').namespace} ping -c 1 -w 60 {ADDRESS}")
        written = overlay.fill
        until(lambda: overlay.fill > written)
        assert not hypervisor().domains()
        assert copy.ended() is None
        assert "CORRUPT" not in consoles()
        shell(f"xl reboot {GUEST.name}--drill")
        until(copy.ended)
        assert copy.ended() == "it has tried to reboot"


def test_damaged_copy_gives_no_evidence(saved: Saved) -> None:
    with saved.started(damaged=True) as (copy, _), pytest.raises(HypervisorError, match="has not resumed"):
        copy.verify(HUNG)


def run_killed(saved: Saved, fault: str) -> None:
    variables = {failpoints.ENVIRONMENT: fault, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run((sys.executable, __file__, saved.folder), env=os.environ | variables, timeout=LIMIT)
    assert done.returncode == -signal.SIGKILL


@pytest.mark.parametrize("point", ["drill.created", *COPY_POINTS, "drill.verified"])
def test_copy_of_a_killed_process_is_removed(saved: Saved, point: str) -> None:
    run_killed(saved, f"{point}=kill")


def test_orphan_stays_isolated_until_the_next_process_removes_it(saved: Saved) -> None:
    run_killed(saved, "drill.verified=kill-watchdog+kill")
    vif = Path(f"/sys/class/net/vif{int(shell(f'xl domid {GUEST.name}--drill'))}.0")
    until(vif.exists)
    assert (vif / "operstate").read_text() == "down\n"
    assert not (vif / "master").exists()
    hypervisor().drills.remove_orphans()


if __name__ == "__main__":
    with Saved(Path(sys.argv[1])).started() as (running, _):
        running.verify(LIMIT)
        failpoints.register_target("watchdog", int(shell(f"pgrep -P {os.getpid()} -f 'drill[.]removal'")))
        failpoints.point("drill.verified")
