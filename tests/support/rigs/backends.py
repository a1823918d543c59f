"""The rig and helpers for the conformance tests of the hypervisor interface."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from checkpointd.hypervisor.base import PAGE_SIZE, Domain, DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.lib import ffi, lib
from tests.support.fakes.plain_bitmap import PlainBitmap
from tests.support.harness.processes import stop_process, until
from tests.support.rigs.embedded_guests import Side
from tests.support.rigs.host_processes import PATIENCE, SECOND, wait_step

PEEK, CLEAN, FINAL = lib.CK_HARVEST_PEEK, lib.CK_HARVEST_CLEAN, lib.CK_HARVEST_FINAL
NOTAB, XTAB = 0x0, 0xF
CONTEXT_MAX = 1 << 16  # bytes; a Xen guest needs about 2 KiB per vCPU


@contextmanager
def dying_engine(script: str, run_dir: Path, info: DomainInfo) -> Iterator[None]:
    """Run a script in a separate process, with the run directory and the domid as arguments, until it prints "ready".
    Kill it at the end of the `with` block.
    """
    with subprocess.Popen(
        [sys.executable, "-c", script, str(run_dir), str(info.domid)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as engine:
        assert engine.stdout is not None
        assert engine.stdout.readline() == "ready\n"
        yield
        engine.kill()


class Table:
    """Calls the native function table as the checkpoint code does."""

    def __init__(self, domain: Domain) -> None:
        self.table = ffi.cast("struct ck_hypervisor *", domain.table)
        self.nr_pfns = domain.info.nr_pfns
        self.output: Any = domain.output.table and ffi.cast("struct ck_output *", domain.output.table)

    def suspend(self, timeout_ns: int = 10 * SECOND) -> int:
        return int(self.table.suspend(self.table.domain, timeout_ns))

    def resume(self) -> int:
        return int(self.table.resume(self.table.domain))

    def harvest(self, mode: int, into: PlainBitmap | None = None) -> set[int]:
        bitmap = into or self.bitmap()
        assert self.table.harvest(self.table.domain, bitmap.pointer, mode) == 0
        return bitmap.bits()

    def harvest_status(self, mode: int, nr_pfns: int | None = None) -> int:
        bitmap = PlainBitmap(ffi, nr_pfns or self.nr_pfns)
        return int(self.table.harvest(self.table.domain, bitmap.pointer, mode))

    def p2m_changes(self) -> set[int]:
        bitmap = self.bitmap()
        count = self.table.p2m_changes(self.table.domain, bitmap.pointer)
        assert count == len(bitmap.bits())
        return bitmap.bits()

    def types(self, *pfns: int) -> list[int]:
        words = ffi.new("uint64_t[]", list(pfns))
        assert self.table.types(self.table.domain, words, len(pfns)) == 0
        assert [word & ((1 << 52) - 1) for word in words] == list(pfns)
        return [word >> 60 for word in words]

    def map(self, first: int, count: int) -> Any:
        base = ffi.new("void **")
        status = self.table.map(self.table.domain, first, count, base)
        assert status == 0, os.strerror(-status)
        return base[0]

    def unmap(self, base: Any, count: int) -> int:
        return int(self.table.unmap(self.table.domain, base, count))

    def context(self) -> bytes:
        buffer = ffi.new("uint8_t[]", CONTEXT_MAX)
        size = self.table.context(self.table.domain, buffer, CONTEXT_MAX)
        assert size > 0
        return bytes(ffi.buffer(buffer, size))

    def close_output(self) -> int:
        closed = ffi.new("uint64_t *")
        assert self.output.close(self.output.self, closed) == 0
        return int(closed[0])

    def epoch(self) -> int:
        assert self.suspend() == 0
        closed = self.close_output()
        assert self.resume() == 0
        return closed

    def bitmap(self) -> PlainBitmap:
        return PlainBitmap(ffi, self.nr_pfns)


def page(base: Any, index: int) -> bytes:
    return bytes(ffi.buffer(ffi.cast("uint8_t *", base) + index * PAGE_SIZE, PAGE_SIZE))


class EmbeddedRig(Side):
    """The embedded hypervisor with the toolstack that the tests need."""

    def __init__(self, run_dir: Path) -> None:
        super().__init__(run_dir, "primary")
        self.domains: list[Domain] = []

    def attach(self, info: DomainInfo) -> tuple[Domain, Table]:
        domain = self.hypervisor.attach(info.domid)
        self.domains.append(domain)
        return domain, Table(domain)

    def stop(self, info: DomainInfo) -> None:
        """Stop the guest's host process until cont()."""
        stop_process(info.host.pid)

    def cont(self, info: DomainInfo) -> None:
        os.kill(info.host.pid, signal.SIGCONT)

    def wait_running(self, info: DomainInfo) -> None:
        wait_step(info, toolstack.query(info).step + 100)

    def ask(self, info: DomainInfo, request: str) -> str:
        """Send a request to a guest that runs `kv`, and return the reply."""
        host, _, port = str(info.config["address"]).rpartition(":")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(PATIENCE)
            client.sendto(request.encode(), (host, int(port)))
            return client.recv(2048).decode()

    def end(self, info: DomainInfo, how: str) -> None:
        """Make the guest terminate itself: "poweroff", "reboot" or "crash"."""
        host, _, port = str(info.config["address"]).rpartition(":")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(f"toolstack 1 {how}".encode(), (host, int(port)))

    def destroy(self, info: DomainInfo) -> None:
        toolstack.destroy(info)

    @staticmethod
    def timeless(context: bytes) -> object:
        """Return the part of a context that is constant while the guest is suspended."""
        return context

    def close(self) -> None:
        for domain in self.domains:
            domain.close()
        for process in self.processes:
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGCONT)
                process.terminate()
            process.communicate(timeout=PATIENCE)
        assert self.hypervisor.domains() == []


def sender(client: socket.socket, port: int) -> Callable[[str], None]:
    return lambda text: (client.sendto(text.encode(), ("127.0.0.1", port)), None)[1]


def wait_buffered(domain: Domain, packets: int) -> None:
    until(lambda: domain.output.stats().buffered_packets >= packets, f"{packets} buffered packets")


def nothing_received(client: socket.socket) -> bool:
    return not select.select([client], [], [], 0)[0]
