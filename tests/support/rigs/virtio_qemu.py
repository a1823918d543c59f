"""Runs Debian's QEMU for Xen as the device model of a virtio guest, without Xen (fakes/qemu_xen.c).

The real deploy/xen/qemu-checkpointd starts it with libxl's arguments. The test takes the place of the vCPUs, of the
network behind the NIC, and of the storage behind the disk.
"""

from __future__ import annotations

import mmap
import os
import select
import shlex
import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any

from cffi import FFI

from checkpointd.util import syscalls
from tests.support import ROOT
from tests.support.fakes.dom0 import RAM
from tests.support.fakes.library import CSRC, FLAGS, XEN
from tests.support.fakes.libxen import DOMID
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs import device_model

ROOT_VARIABLE = "TEST_QEMU_ROOT"  # a directory with another Debian system, whose QEMU is tested too
SCRIPT = ROOT / "deploy/xen/qemu-checkpointd"
INTERPOSER = ROOT / "checkpointd/qemu-interposer.so"
FAKE = ROOT / "tests/support/fakes/qemu_xen.c"
PAGE = 4096  # bytes
DISK_BYTES = 256 << 10
VCPUS = 2
# ioreq_t's flags, public/hvm/ioreq.h.
READY, READS = 0x01, 0x20
TIME_OFFSET = 7  # IOREQ_TYPE_TIMEOFFSET

ffi: Any = FFI()
ffi.cdef(FAKE.with_suffix(".h").read_text(encoding="ascii"))
constants = ffi.dlopen(None)


class Space(IntEnum):
    """The types of I/O requests."""

    PORT = 0
    MEMORY = 1
    CONFIG = 2


def system_roots() -> list[Path]:
    """Return the root directories of the systems whose QEMU is tested."""
    other = os.environ.get(ROOT_VARIABLE)
    return [Path("/"), *([Path(other).absolute()] if other else [])]


def compile_preload(library: Path, source: str) -> Path:
    """Build a library for QEMU. It gets no CFLAGS, because QEMU does not load the runtime of a sanitizer."""
    compiler, includes = os.environ.get("CC", "cc").split(), [f"-I{place}" for place in (FAKE.parent, CSRC, XEN)]
    command = [*compiler, *FLAGS, "-O0", *includes, "-x", "c", "-", "-o", str(library)]
    subprocess.run(command, input=source, text=True, check=True)
    return library


def planted_interposer(directory: Path, correct: str, faulty: str) -> Path:
    """Build the interposer with one piece of its source replaced."""
    source = (XEN / "interposer/interposer.c").read_text(encoding="ascii")
    assert source.count(correct) == 1, f"the interposer no longer has `{correct}` exactly once"
    return compile_preload(directory / "planted.so", source.replace(correct, faulty))


def install_script(prefix: Path, qemu: str) -> Path:
    """Return a copy of the script that searches `prefix`/usr instead of /usr. Its QEMU is the shell command `qemu`."""
    script, program = prefix / SCRIPT.name, prefix / device_model.PROGRAM.relative_to("/")
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\n{qemu}\n")
    script.write_text(SCRIPT.read_text(encoding="ascii").replace("/usr/", f"{prefix}/usr/"))
    for each in (script, program):
        each.chmod(0o755)
    return script


def install_interposer(prefix: Path, interposer: Path, directory: str = "usr/lib") -> Path:
    installed = prefix / directory / "checkpointd" / INTERPOSER.name
    installed.parent.mkdir(parents=True)
    installed.symlink_to(interposer)
    return installed


@dataclass(frozen=True)
class QemuBuild:
    """The QEMU of the system at `root`. `fake`: the compiled qemu_xen.c."""

    root: Path
    fake: Path

    @property
    def command(self) -> list[str]:
        program = str(self.root / device_model.PROGRAM.relative_to("/"))
        if self.root == Path("/"):
            return [program]
        libraries = self.root / "usr/lib/x86_64-linux-gnu"
        firmware = [word for name in ("qemu", "seabios") for word in ("-L", f"{self.root}/usr/share/{name}")]
        return [f"{libraries}/ld-linux-x86-64.so.2", "--library-path", str(libraries), program, *firmware]


def libxl_arguments(directory: Path, wire: int, devices: Sequence[str]) -> list[str]:
    """Return what libxl__build_device_model_args_new() does. Only the NIC's backend differs: a tap needs privileges."""
    libxl, engine = device_model.sockets_in(directory)
    return [
        *("-xen-domid", str(DOMID), "-no-shutdown"),
        *("-chardev", f"socket,id=libxl-cmd,path={libxl},server=on,wait=off"),
        *("-mon", "chardev=libxl-cmd,mode=control"),
        *("-chardev", f"socket,id=libxenstat-cmd,path={engine},server=on,wait=off"),
        *("-mon", "chardev=libxenstat-cmd,mode=control"),
        *("-nodefaults", "-no-user-config", "-name", "shop", "-vnc", "none", "-display", "none", "-serial", "pty"),
        *("-boot", "order=cda", "-smp", f"{VCPUS},maxcpus={VCPUS}"),
        *("-device", "virtio-net,id=nic0,netdev=net0,mac=00:16:3e:00:00:02"),
        *("-netdev", f"type=socket,id=net0,fd={wire}"),
        *("-machine", "pc,accel=xen,suppress-vmdesc=on", "-m", "64"),
        *device_model.ide_disk(str(directory / "disk")),
        *devices,
    ]


class VirtioQemu(device_model.QemuProcess):
    """A running QEMU. `directory` must be new, and have a short path. `memory`: the file with the guest's RAM.
    `devices`: further arguments. `state`: a device state to load.
    """

    def __init__(
        self,
        build: QemuBuild,
        directory: Path,
        memory: int,
        *,
        interposer: Path | None = INTERPOSER,
        devices: Sequence[str] = (),
        state: bytes = b"",
    ) -> None:
        self.build, self.devices = build, devices
        self.disk = directory / "disk"
        self.disk.write_bytes(bytes(DISK_BYTES))
        self.memory = mmap.mmap(memory, RAM * PAGE)
        qemu = f'LD_PRELOAD="${{LD_PRELOAD-}}:{build.fake}" exec {shlex.join(build.command)} "$@"'
        script = install_script(directory, qemu)
        if interposer:
            install_interposer(directory, interposer)
        with ExitStack() as inherited:
            ours, theirs = zip(*(socket.socketpair() for _ in range(3)), strict=True)
            self._events, self._flushes, self.wire = ours
            for each in ours:
                each.settimeout(TIMEOUT)
            events, flushes, wire = (inherited.enter_context(each).fileno() for each in theirs)
            shared, incoming = (syscalls.memfd_create(name) for name in ("shared", "state"))
            for each in (shared, incoming):
                inherited.callback(os.close, each)
            os.pwrite(incoming, state, 0)
            self._share(shared, memory=memory, events=events, flushes=flushes)
            process = subprocess.Popen(
                [script, *libxl_arguments(directory, wire, devices), *(("-incoming", f"fd:{incoming}") * bool(state))],
                stdin=subprocess.DEVNULL,
                pass_fds=(memory, events, flushes, wire, shared, incoming),
                env={**os.environ, "QEMU_XEN_FD": str(shared)},
            )
        try:
            super().__init__(directory, process)
            until(self._has_started, "the start of QEMU")
        except BaseException:
            self.close()
            raise

    def _share(self, file: int, **descriptors: int) -> None:
        os.ftruncate(file, ffi.sizeof("struct shared"))
        self.shared = ffi.from_buffer("struct shared *", mmap.mmap(file, 0))
        self.shared[0] = {"ram_pages": RAM, **descriptors}
        for vcpu in range(VCPUS):
            self.shared.requests[vcpu].port = constants.FIRST_PORT + vcpu

    def _has_started(self) -> bool:
        assert self.process.poll() is None, "QEMU has exited; see its output"
        with suppress(OSError, ValueError):  # it does not listen yet, or is exiting
            return self.runs
        return False

    def close(self) -> None:
        self.kill()
        for each in (self._events, self._flushes, self.wire, self.memory):
            each.close()
        del self.shared

    @property
    def release(self) -> tuple[int, int]:
        version = self.ask("query-version")["qemu"]
        return version["major"], version["minor"]

    # ------------------------------------------------------------ the vCPUs

    def io(self, space: Space, address: int, size: int, value: int | None = None, *, vcpu: int = 0) -> int:
        """Write `size` bytes, or read them if `value` is None. Returns after QEMU's reply."""
        request = self.shared.requests[vcpu]
        request.address, request.size, request.count, request.type = address, size, 1, space
        request.data, request.flags = (0, READY | READS) if value is None else (value, READY)
        port = bytes([constants.LOCAL_PORTS + request.port])
        self._events.sendall(port)
        assert self._events.recv(1) == port, "QEMU has exited; see its output"
        request.flags = 0
        return int(request.data)

    def change_rtc_offset(self) -> None:
        """Send a buffered request, which gets no reply. Returns when QEMU has read it."""
        self.shared.buffered[self.shared.buffered_write] = TIME_OFFSET
        self.shared.buffered_write += 1
        self._events.sendall(bytes([constants.LOCAL_PORTS + constants.BUFFERED_PORT]))
        until(lambda: self.shared.buffered_read == self.shared.buffered_write, "the end of the buffered request")

    @property
    def interrupts(self) -> list[int]:
        """The number of MSIs so far, by their vector."""
        return list(self.shared.interrupts)

    # ------------------------------------------------------------ the storage, if `shared.holds_flushes`

    @property
    def is_flushing(self) -> bool:
        return bool(select.select([self._flushes], [], [], 0)[0])

    def end_flush(self, error: int = 0) -> None:
        """Wait for a call of fdatasync(), and let it return. `error`: an errno, or 0."""
        assert self._flushes.recv(1)
        self._flushes.sendall(bytes([error]))
