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
import struct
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
INTERPOSER_SOURCES = XEN / "device_state.c", *sorted(XEN.glob("interposer/*.c"))
FAKE = ROOT / "tests/support/fakes/qemu_xen.c"
PAGE = 4096  # bytes
DISK_BYTES = 256 << 10
VCPUS = 2
STORAGE_CALL = struct.Struct("qq")
FLUSH = slice(None)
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


def command_of(root: Path, qemu: Path) -> list[str]:
    """Return the command that runs the program `qemu` of the system at `root`, with its libraries and firmware."""
    program = str(root / qemu.relative_to("/"))
    if root == Path("/"):
        return [program]
    libraries = root / "usr/lib/x86_64-linux-gnu"
    firmware = [word for name in ("qemu", "seabios") for word in ("-L", f"{root}/usr/share/{name}")]
    return [f"{libraries}/ld-linux-x86-64.so.2", "--library-path", str(libraries), program, *firmware]


def compile_preload(library: Path, *sources: Path) -> Path:
    """Build a library for QEMU. It gets no CFLAGS, because QEMU does not load the runtime of a sanitizer."""
    includes = [f"-I{place}" for place in (FAKE.parent, CSRC, XEN, XEN / "interposer")]
    subprocess.run([*os.environ.get("CC", "cc").split(), *FLAGS, "-O0", *includes, *sources, "-o", library], check=True)
    return library


def planted_interposer(directory: Path, correct: str, faulty: str) -> Path:
    """Build the interposer with one piece of its source replaced."""
    texts = {directory / source.name: source.read_text(encoding="ascii") for source in INTERPOSER_SOURCES}
    assert "".join(texts.values()).count(correct) == 1, f"the interposer no longer has `{correct}` exactly once"
    for copy, text in texts.items():
        copy.write_text(text.replace(correct, faulty))
    return compile_preload(directory / "planted.so", *texts)


def install_script(prefix: Path, qemu: str, source: Path = SCRIPT) -> Path:
    """Return a copy of the script `source` that searches `prefix`/usr instead of /usr. Its QEMU is the shell command
    `qemu`.
    """
    script, program = prefix / SCRIPT.name, prefix / device_model.PROGRAM.relative_to("/")
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\n{qemu}\n")
    script.write_text(source.read_text(encoding="ascii").replace("/usr/", f"{prefix}/usr/"))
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
    """The QEMU of the system at `root`. `fake`: the compiled qemu_xen.c. `script` starts it."""

    root: Path
    fake: Path
    script: Path = SCRIPT

    @property
    def command(self) -> list[str]:
        return command_of(self.root, device_model.PROGRAM)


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
        script = install_script(directory, qemu, build.script)
        if interposer:
            install_interposer(directory, interposer)
        with ExitStack() as inherited:
            ours, theirs = zip(*(socket.socketpair() for _ in range(3)), strict=True)
            self._events, self._storage, self.wire = ours
            for each in ours:
                each.settimeout(TIMEOUT)
            events, storage, wire = (inherited.enter_context(each).fileno() for each in theirs)
            shared, incoming = (syscalls.memfd_create(name) for name in ("shared", "state"))
            for each in (shared, incoming):
                inherited.callback(os.close, each)
            os.pwrite(incoming, state, 0)
            self._share(shared, memory=memory, events=events, storage=storage)
            process = subprocess.Popen(
                [script, *libxl_arguments(directory, wire, devices), *(("-incoming", f"fd:{incoming}") * bool(state))],
                stdin=subprocess.DEVNULL,
                pass_fds=(memory, events, storage, wire, shared, incoming),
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
        for each in (self._events, self._storage, self.wire, self.memory):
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

    # ------------------------------------------------------------ the storage

    def hold_storage(self, *, held: bool = True) -> None:
        """Let each later flush and write-back wait for end_storage_call()."""
        self.shared.holds_flushes = self.shared.holds_write_backs = held

    @property
    def storage_call(self) -> slice | None:
        """The bytes of the disk that the waiting write-back covers, or FLUSH. None: no call waits."""
        if not select.select([self._storage], [], [], 0)[0]:
            return None
        offset, length = STORAGE_CALL.unpack(self._storage.recv(STORAGE_CALL.size, socket.MSG_PEEK))
        return slice(offset, offset + length) if length else FLUSH

    def end_storage_call(self, error: int = 0) -> None:
        """Wait for a flush or a write-back, and let it return. `error`: an errno, or 0."""
        assert self._storage.recv(STORAGE_CALL.size)
        self._storage.sendall(bytes([error]))
