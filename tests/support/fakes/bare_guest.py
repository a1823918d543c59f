"""An embedded guest without a host, and hand-built input logs."""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path

from checkpointd.hypervisor.embedded import inputlog
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.util import syscalls
from deploy.demos.replay import ReplayedGuest

UUID = "12345678-9abc-4ef0-8123-456789abcdef"


class Guest:
    """A guest that runs one step for each input."""

    def __init__(self, program: str = "kv", nr_pfns: int = 64, disk_blocks: int = 0) -> None:
        fd = syscalls.memfd_create("test-guest")
        os.truncate(fd, nr_pfns * 4096)
        self.machine = lib.machine_new(fd, nr_pfns, ffi.NULL, 1)
        os.close(fd)
        assert lib.guest_boot(self.machine, program.encode(), bytes(16), disk_blocks) == 0
        self.memory = ReplayedGuest(self.machine, disk_blocks)
        self.result = ffi.new("struct step_result *")

    def step(self, kind: int, data: bytes = b"") -> str:
        """Give the guest an input, and return its answer."""
        assert lib.guest_step(self.machine, kind, data, len(data), self.result) == 0
        return bytes(ffi.buffer(self.result.reply, self.result.reply_bytes)).decode("latin-1")

    def ask(self, data: bytes | str) -> str:
        return self.step(lib.STEP_DATAGRAM, data.encode() if isinstance(data, str) else data)


def entry(step: int, kind: int, data: bytes) -> bytes:
    """Return an input log entry, built from the documented format independently of the host's code."""
    sender = bytes(10) + b"\xff\xff\x7f\0\0\1"
    head = struct.pack("<4sHHQ16sII", b"CKIN", kind, 5000, step, sender, len(data), zlib.crc32(data))
    return head + struct.pack("<II", zlib.crc32(head), 0) + data


def write_log(
    path: Path, entries: Iterable[bytes], *, program: str = "kv", nr_pfns: int = 64, base: int = 0, disk_blocks: int = 0
) -> Path:
    path.write_bytes(inputlog.header(UUID, base, nr_pfns, program, disk_blocks) + b"".join(entries))
    return path
