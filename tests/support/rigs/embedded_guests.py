"""Helpers for embedded guests: namespaces, snapshots of a guest's state, and clients."""

from __future__ import annotations

import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.base import PAGE_SIZE, Domain, DomainInfo
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.lib import ffi
from checkpointd.util import syscalls
from deploy.demos import embedded
from deploy.demos.kv import RETRY, KvClient, UdpTransport
from tests.support.rigs.host_processes import PATIENCE, SECOND, free_port, wait_exit


@dataclass
class Image:
    """A guest's complete state, read through the native table while it was suspended."""

    memory: bytes
    populated: bytes
    context: bytes
    devices: bytes
    static: bytes

    @property
    def step(self) -> int:
        return int.from_bytes(self.memory[8:16], "little")

    def memfd(self) -> int:
        fd = syscalls.memfd_create("test-replica")
        with open(fd, "wb", closefd=False) as file:
            file.write(self.memory)
        return fd


def capture(domain: Domain, *, resume: bool = True) -> Image:
    table = ffi.cast("struct ck_hypervisor *", domain.table)
    nr = domain.info.nr_pfns
    assert table.suspend(table.domain, 10 * SECOND) == 0
    memory, populated = bytearray(nr * PAGE_SIZE), bytearray((nr + 63) // 64 * 8)
    base = ffi.new("void **")
    for first in range(0, nr, 512):
        count = min(512, nr - first)
        words = ffi.new("uint64_t[]", list(range(first, first + count)))
        assert table.types(table.domain, words, count) == 0
        assert table.map(table.domain, first, count, base) == 0
        for index, word in enumerate(words):
            if word >> 60 == 0:
                pfn = first + index
                address = ffi.cast("uint8_t *", base[0]) + index * PAGE_SIZE
                memory[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE] = ffi.buffer(address, PAGE_SIZE)
                populated[pfn // 8] |= 1 << pfn % 8
        assert table.unmap(table.domain, base[0], count) == 0

    def state(write: Any) -> bytes:
        buffer = ffi.new("uint8_t[]", 4096)
        size = write(table.domain, buffer, 4096)
        assert size > 0
        return bytes(ffi.buffer(buffer, size))

    context, devices = state(table.context), state(table.devices)
    if resume:
        assert table.resume(table.domain) == 0
    return Image(bytes(memory), bytes(populated), context, devices, domain.static_records())


class Side:
    """A namespace whose guests are killed when it is closed."""

    def __init__(self, run_dir: Path, namespace: str) -> None:
        self.hypervisor = EmbeddedHypervisor(namespace, run_dir)
        self.processes: list[subprocess.Popen[str]] = []

    def guest(self, program: str = "kv", pages: int = 1024, **options: Any) -> DomainInfo:
        options = {"address": f"127.0.0.1:{free_port()}", **options}
        guest = BootConfig(str(self.hypervisor.namespace), program, pages * PAGE_SIZE, **options)
        process, info = embedded.create(guest)
        self.processes.append(process)
        return info

    def log(self, info: DomainInfo) -> Path:
        return self.hypervisor.namespace / str(info.domid) / "input.log"

    def close(self) -> None:
        for info in self.hypervisor.domains():
            wait_exit(info.host.pid, signal.SIGKILL)
        for process in self.processes:
            process.communicate(timeout=PATIENCE)


def client_of(info: DomainInfo, transports: list[UdpTransport], name: str = "c", *, retry: float = RETRY) -> KvClient:
    """Each retry is another step of the guest. A test that counts steps passes PATIENCE as `retry`."""
    transports.append(UdpTransport(str(info.config["address"])))
    return KvClient(transports[-1], name, retry=retry, timeout=PATIENCE)
