"""A guest's memory, disks and network, and the QEMU that currently runs it."""

from __future__ import annotations

import fcntl
import mmap
import os
import re
import shlex
import socket
import struct
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from checkpointd.util.closing import Closing
from checkpointd.util.syscalls import memfd_create
from tests.support.fakes.library import compile_library
from tests.support.harness.prerequisites import missing
from tests.support.lab import emulator, requirements
from tests.support.rigs import device_model, network
from tests.support.rigs.virtio_qemu import INTERPOSER_SOURCES, SCRIPT, command_of, install_interposer, install_script

HERE = Path(__file__).parent
MEMORY = 256 << 20  # bytes
KERNEL_OPTIONS = "console=ttyS0 quiet panic=-1 tsc=reliable no_timer_check mitigations=off cryptomgr.notests"
TIMEOUT = 300.0  # s for a reply of QEMU or of the guest; a boot takes a minute on a busy machine
MAX_PACKET = 1 << 17  # bytes; more than one with segmentation offload has
TUNSETIFF, TAP_FLAGS = 0x400454CA, 0x5002  # <linux/if_tun.h>: IFF_TAP, IFF_NO_PI, IFF_VNET_HDR

# The state's sections of the processors, their clock, and the devices that Xen emulates itself.
XEN_SECTIONS = {b"timer", b"cpu_common", b"cpu", b"kvm-tpr-opt", b"apic", b"ioapic", b"i8259", b"i8254", b"mc146818rtc"}
# QEMU_VM_SECTION_FULL, the ID, the name with its length, the instance and the version.
SECTION_HEADER = re.compile(rb"\x04\0\0\0.(.)([!-~]{2,})\0\0..\0\0\0", re.DOTALL)


class QemuExitedError(Exception):
    """QEMU has exited by itself. The message is its output."""


def unsupported_reason(root: Path = Path("/")) -> str | None:
    """Return why this machine cannot run such a guest in the QEMU of the system at `root`, or None."""
    qemu = root / emulator.PROGRAM.relative_to("/")
    return requirements.unsupported_reason() or missing(str(qemu)) or network.skip_reason()


def mac_of(nic: int) -> str:
    """Return the address that a NIC has at the boot."""
    return f"00:16:3e:00:{nic:02x}:02"


def with_context(devices: bytes, present: bytes) -> bytes:
    """Return the state `devices`, with the XEN_SECTIONS of the state `present`. They are what Xen's context has."""
    pairs = zip(_sections(devices), _sections(present), strict=True)
    return b"".join(new if name in XEN_SECTIONS else old for (name, old), (_, new) in pairs)


def _sections(state: bytes) -> list[tuple[bytes, bytes]]:
    """Split a state into names and contents. The first has the file's header and no name."""
    headers = [found for found in SECTION_HEADER.finditer(state) if found[1][0] == len(found[2])]
    names, starts = [b"", *(found[2] for found in headers)], [0, *(found.start() for found in headers)]
    return [(name, state[start:end]) for name, start, end in zip(names, starts, [*starts[1:], None], strict=True)]


class Machine(Closing):
    """A guest with two vCPUs, whose QEMU the device model script starts with the interposer.

    The memory and the disks are files that outlast each QEMU. So a failover gets them as they are at the kill. The NIC
    number N is connected to tapN in the network namespace `host`. `terminal` is the guest's second serial port.
    """

    def __init__(self, directory: Path, *, nics: int = 1) -> None:
        self.root, self.script = Path("/"), SCRIPT  # the system and the script of the next QEMU
        self._directory = directory
        self._interposer = compile_library(directory / "light_failovers_interposer.so", INTERPOSER_SOURCES)
        self._hypervisor = compile_library(directory / "light_failovers_hypervisor.so", [HERE / "hypervisor.c"])
        self._disks: list[str] = []  # QEMU's arguments
        with ExitStack() as stack:
            self._stack = stack
            self._memory_file = self._create_file("memory", MEMORY)
            with self._memory_file.open("r+b") as file:
                self.memory = stack.enter_context(mmap.mmap(file.fileno(), MEMORY))
            self.terminal, self._serial_port = map(stack.enter_context, socket.socketpair())
            self.terminal.settimeout(TIMEOUT)
            self.host = stack.enter_context(network.Host())
            self.host.disable_ipv6()
            self._taps = [self._create_tap(f"tap{nic}") for nic in range(nics)]
            self._qemu = stack.enter_context(ExitStack())
            self._stack = stack.pop_all()

    def _create_file(self, name: str, size: int) -> Path:
        file = memfd_create(name)
        self._stack.callback(os.close, file)
        os.ftruncate(file, size)
        return Path(f"/proc/{os.getpid()}/fd/{file}")

    def _create_tap(self, name: str) -> int:
        with self.host.entered():
            tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._stack.callback(os.close, tap)
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_FLAGS))
        self.host.ip(f"link set {name} up")
        return tap

    def add_disk(self, vdev: str, size: int = 0, *, read_only: bool = False) -> Path:
        """Add a disk of `size` bytes before the boot, and return its file. `vdev`: hda to hdd, or sda to sdp."""
        path = self._create_file(vdev, size)
        self._disks += device_model.disk_arguments(str(path), vdev, read_only=read_only)
        return path

    def boot(self, kernel: Path, initrd: Path) -> None:
        """Start a QEMU that boots the guest."""
        self._start(["-kernel", str(kernel), "-initrd", str(initrd), "-append", KERNEL_OPTIONS])

    def restore(self, state: bytes) -> None:
        """Start a QEMU that continues the guest from this state. Raises QemuExitedError if it rejects that."""
        (path := self._directory / "incoming").write_bytes(state)
        with path.open("rb") as file:
            self._start(["-incoming", f"fd:{file.fileno()}"], file.fileno())

    def _start(self, arguments: list[str], *descriptors: int) -> None:
        self._control, theirs = socket.socketpair()
        self._qemu.enter_context(self._control).settimeout(TIMEOUT)
        environment = {
            "PATH": os.defpath,
            "HYPERVISOR_SOCKET": str(theirs.fileno()),
            "HYPERVISOR_STATE": str(self._directory / "present"),
        }
        with theirs, (self._directory / "qemu.log").open("wb") as log:
            self.process = subprocess.Popen(
                [self._install_script(), *self._arguments(), *arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stderr=log,
                pass_fds=(theirs.fileno(), self._serial_port.fileno(), *self._taps, *descriptors),
            )
        self._qemu.callback(self.process.wait)
        self._qemu.callback(self.process.kill)
        self._await_reply()

    def _install_script(self) -> Path:
        prefix = Path(tempfile.mkdtemp(dir=self._directory))
        install_interposer(prefix, self._interposer)
        qemu = shlex.join(command_of(self.root, emulator.PROGRAM))
        return install_script(prefix, f'LD_PRELOAD="$LD_PRELOAD:{self._hypervisor}" exec {qemu} "$@"', self.script)

    def _arguments(self) -> list[str]:
        nics = " ".join(
            f"-device virtio-net,id=nic{nic},netdev=net{nic},mac={mac_of(nic)} -netdev tap,id=net{nic},fd={tap}"
            for nic, tap in enumerate(self._taps)
        )
        # The format of the state is as under Xen. One thread for both vCPUs does not spin while the other has no core.
        return f"""
            -nodefaults -display none -no-reboot -accel tcg,thread=single -smp 2 -m {MEMORY >> 20}
            -machine pc,memory-backend=memory,suppress-vmdesc=on,hpet=off,vmport=off,smm=off
            -global migration.send-configuration=off -global migration.send-section-footer=off
            -object memory-backend-file,id=memory,size={MEMORY},share=on,mem-path={self._memory_file}
            -trace memory_region_ops_* -trace x86_gsi_interrupt
            -qmp unix:{self._directory}/qmp-libxenstat-0,server=on,wait=off
            -qmp unix:{self._directory}/qmp-libxl-0,server=on,wait=off
            -chardev file,id=console,path={self._directory}/console,append=on -serial chardev:console
            -chardev socket,id=terminal,fd={self._serial_port.fileno()} -serial chardev:terminal
            {nics} {" ".join(self._disks)}
        """.split()

    def ask(self, command: str, **arguments: object) -> None:
        """Run a QMP command, as libxl does."""
        device_model.ask(self._directory / "qmp-libxl-0", command, **arguments)

    def suspend(self) -> None:
        """Stop the vCPUs and their clock. QEMU's main loop continues."""
        self._execute(b"s")

    def resume(self) -> None:
        self._execute(b"r")

    def present_state(self) -> bytes:
        """Return the state of the suspended guest and of all devices. It needs nothing of QEMU's main loop."""
        self._execute(b"w")
        return (self._directory / "present").read_bytes()

    def _execute(self, command: bytes) -> None:
        with suppress(ConnectionError):
            self._control.sendall(command)
        self._await_reply()

    def _await_reply(self) -> None:
        with suppress(ConnectionError):
            if self._control.recv(1):
                return
        raise QemuExitedError((self._directory / "qemu.log").read_text(errors="replace"))

    def kill(self) -> None:
        """Kill QEMU, if one runs, and drop the packets that it has not yet read."""
        self._qemu.close()
        for tap in self._taps:
            with suppress(BlockingIOError):
                while os.read(tap, MAX_PACKET):
                    pass

    def console(self) -> str:
        return (self._directory / "console").read_text(errors="replace")

    def close(self) -> None:
        self._qemu.close()
        self._stack.close()
