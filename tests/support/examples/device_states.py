"""Device states that real QEMUs have saved for the scripted virtio guest.

Run this module to record the state of each QEMU that the tests would use (rigs/virtio_qemu.py).
"""

from __future__ import annotations

import gzip
import tempfile
from contextlib import closing
from pathlib import Path

from checkpointd.util import syscalls
from tests.support import ROOT
from tests.support.fakes.dom0 import RAM
from tests.support.harness.processes import until
from tests.support.rigs.virtio_guest import BLOCK, VirtioGuest
from tests.support.rigs.virtio_qemu import FAKE, PAGE, QemuBuild, VirtioQemu, compile_preload, system_roots

DIRECTORY = ROOT / "tests/support/data/device_states"
# Of the NIC's receive, transmit and control queues, and of the controller's control, event and request queues.
INDEXES = 1, 2, 0, 0, 0, 3


def recorded() -> dict[str, bytes]:
    """Return the states by QEMU's release, such as "7.2"."""
    return {path.stem: gzip.decompress(path.read_bytes()) for path in sorted(DIRECTORY.glob("*.gz"))}


def record(root: Path, directory: Path) -> None:
    build = QemuBuild(root, compile_preload(directory / "fake.so", FAKE))
    with open(syscalls.memfd_create("guest"), "r+b") as memory:
        memory.truncate(RAM * PAGE)
        qemu = VirtioQemu(build, directory, memory.fileno())
    with closing(qemu):
        guest = VirtioGuest(qemu)
        guest.boot()
        guest.inject(b"request")
        for block in range(2):
            guest.transmit(b"reply")
            guest.write(block, bytes(BLOCK))
        until(lambda: tuple(queue.completed for queue in guest.queues) == INDEXES, "the requests")
        qemu.ask("stop")
        qemu.ask("xen-save-devices-state", filename=str(directory / "state"), live=False)
        name = "{}.{}.gz".format(*qemu.release)
    (DIRECTORY / name).write_bytes(gzip.compress((directory / "state").read_bytes(), mtime=0))


if __name__ == "__main__":
    for each in system_roots():
        with tempfile.TemporaryDirectory() as temporary:
            record(each, Path(temporary))
