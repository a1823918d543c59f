"""A guest's memory, disk and network, and the QEMU that currently runs it."""

from __future__ import annotations

import fcntl
import mmap
import os
import re
import shutil
import socket
import struct
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from string import Template

from checkpointd.util.closing import Closing
from checkpointd.util.syscalls import memfd_create
from tests.support import ROOT
from tests.support.fakes.library import compile_library
from tests.support.harness.prerequisites import missing
from tests.support.lab import emulator, ramdisk, requirements
from tests.support.lab.paths import Place
from tests.support.rigs import network
from tests.support.rigs.virtio_qemu import INTERPOSER_SOURCES
from tests.support.tour import debian

HERE = Path(__file__).parent
SCRIPT = ROOT / "deploy/xen/qemu-checkpointd"
MEMORY = 256 << 20  # bytes
GUEST, CLIENT = "10.77.0.2", "10.77.0.3"  # the first is also in `init`
GUEST_MAC = "00:16:3e:00:00:02"
MODULES = ("virtio_pci", "virtio_scsi", "sd_mod", "virtio_net", "crc32c_generic", "ext4")
BUSYBOX_LIBRARIES = (
    "lib64/ld-linux-x86-64.so.2",
    "lib/x86_64-linux-gnu/libc.so.6",
    "lib/x86_64-linux-gnu/libresolv.so.2",
)
KERNEL_OPTIONS = "console=ttyS0 quiet panic=-1 tsc=reliable no_timer_check mitigations=off cryptomgr.notests"
TIMEOUT = 300.0  # s for a reply of QEMU or of the guest; a boot takes a minute on a busy machine
DISCARD_PORT = 9
MAX_PACKET = 1 << 17  # bytes; more than one with segmentation offload has
TUNSETIFF, TAP_FLAGS = 0x400454CA, 0x5002  # <linux/if_tun.h>: IFF_TAP, IFF_NO_PI, IFF_VNET_HDR

# The state's sections of the processors, their clock, and the devices that Xen emulates itself.
XEN_SECTIONS = {b"timer", b"cpu_common", b"cpu", b"kvm-tpr-opt", b"apic", b"ioapic", b"i8259", b"i8254", b"mc146818rtc"}
# QEMU_VM_SECTION_FULL, the ID, the name with its length, the instance and the version.
SECTION_HEADER = re.compile(rb"\x04\0\0\0.(.)([!-~]{2,})\0\0..\0\0\0", re.DOTALL)


class QemuExitedError(Exception):
    """QEMU has exited by itself. The message is its output."""


def unsupported_reason() -> str | None:
    """Return why this machine cannot run such a guest, or None."""
    if reason := requirements.unsupported_reason() or missing(str(emulator.PROGRAM)) or network.skip_reason():
        return reason
    if "version 7.2." not in requirements.run(emulator.PROGRAM, "--version"):
        return "needs QEMU 7.2 of Debian 12, whose internal functions hypervisor.c calls"
    return None


def with_context(devices: bytes, present: bytes) -> bytes:
    """Return the state `devices`, with the XEN_SECTIONS of the state `present`. They are what Xen's context has."""
    pairs = zip(_sections(devices), _sections(present), strict=True)
    return b"".join(new if name in XEN_SECTIONS else old for (name, old), (_, new) in pairs)


def _sections(state: bytes) -> list[tuple[bytes, bytes]]:
    """Split a state into names and contents. The first has the file's header and no name."""
    headers = [found for found in SECTION_HEADER.finditer(state) if found[1][0] == len(found[2])]
    names, starts = [b"", *(found[2] for found in headers)], [0, *(found.start() for found in headers)]
    return [(name, state[start:end]) for name, start, end in zip(names, starts, [*starts[1:], None], strict=True)]


def _script_variables() -> dict[str, str]:
    """Return the machine type and the devices' options that SCRIPT assigns."""
    variables: dict[str, str] = {}
    for name, value in re.findall(r"^([A-Z]+)=(\S+)$", SCRIPT.read_text(encoding="utf-8"), re.MULTILINE):
        variables[name] = Template(value).substitute(variables)
    return variables


class Machine(Closing):
    """The tour's guest with two vCPUs. Builds its image if necessary. `host` is the network namespace of its clients.

    The memory and the disk are files that outlast each QEMU. So a failover gets them as they are at the kill.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._image = debian.ensure(Place.open(), print)
        self._libraries = [
            compile_library(directory / "light_failovers_interposer.so", INTERPOSER_SOURCES),
            compile_library(directory / "light_failovers_hypervisor.so", [HERE / "hypervisor.c"]),
        ]
        self._write_ramdisk()
        with ExitStack() as stack:
            self._qemu = stack.enter_context(ExitStack())
            self._memory_file = stack.enter_context(open(memfd_create("memory"), "r+b"))
            self._memory_file.truncate(MEMORY)
            self.memory = stack.enter_context(mmap.mmap(self._memory_file.fileno(), MEMORY))
            self._disk_file = stack.enter_context(open(memfd_create("disk"), "r+b"))
            self.disk = Path(f"/proc/{os.getpid()}/fd/{self._disk_file.fileno()}")
            with (self._image / "storage.img").open("rb") as storage:
                storage.seek(debian.FIRST_EXTENT + debian.PARTITION)
                shutil.copyfileobj(storage, self._disk_file)
            self._disk_file.flush()
            self.host = stack.enter_context(network.Host())
            with self.host.entered():
                self._tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            stack.callback(os.close, self._tap)
            self._configure_tap()
            self._datagrams = stack.enter_context(self.host.socket_of(socket.AF_INET, socket.SOCK_DGRAM))
            self._stack = stack.pop_all()

    def _write_ramdisk(self) -> None:
        tree, root = self._directory / "tree", self._image / "root"
        ramdisk.plant(tree, root, HERE / "init", MODULES)
        for library in BUSYBOX_LIBRARIES:
            (tree / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(root / "lib/x86_64-linux-gnu" / Path(library).name, tree / library)
        requirements.compile_static(HERE / "block_server.c", tree / "block_server")
        (self._directory / "initrd").write_bytes(ramdisk.pack(tree))

    def _configure_tap(self) -> None:
        fcntl.ioctl(self._tap, TUNSETIFF, struct.pack("16sH22x", b"tap0", TAP_FLAGS))
        self.host.disable_ipv6()
        self.host.ip(f"address add {CLIENT}/24 dev tap0")
        self.host.ip("link set tap0 up")
        self.host.ip(f"neighbour add {GUEST} lladdr {GUEST_MAC} dev tap0")

    def boot(self) -> None:
        """Start a QEMU that boots the guest from its disk."""
        self._start(
            ["-kernel", f"{self._image}/vmlinuz", "-initrd", f"{self._directory}/initrd", "-append", KERNEL_OPTIONS]
        )

    def restore(self, state: bytes) -> None:
        """Start a QEMU that continues the guest from this state. Raises QemuExitedError if it rejects that."""
        (path := self._directory / "incoming").write_bytes(state)
        with path.open("rb") as file:
            self._start(["-incoming", f"fd:{file.fileno()}"], file.fileno())

    def _start(self, arguments: list[str], *descriptors: int) -> None:
        self._control, theirs = socket.socketpair()
        self._qemu.enter_context(self._control).settimeout(TIMEOUT)
        environment = {
            "LD_PRELOAD": ":".join(map(str, self._libraries)),
            "HYPERVISOR_SOCKET": str(theirs.fileno()),
            "HYPERVISOR_STATE": str(self._directory / "present"),
        }
        with theirs, (self._directory / "qemu.log").open("wb") as log:
            self.process = subprocess.Popen(
                [emulator.PROGRAM, *self._arguments(), *arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stderr=log,
                pass_fds=(theirs.fileno(), self._tap, *descriptors),
            )
        self._qemu.callback(self.process.wait)
        self._qemu.callback(self.process.kill)
        self._await_reply()

    def _arguments(self) -> list[str]:
        script, memory = _script_variables(), f"/proc/{os.getpid()}/fd/{self._memory_file.fileno()}"
        # The format of the state is as under Xen. One thread for both vCPUs does not spin while the other has no core.
        return f"""
            -nodefaults -display none -no-reboot -accel tcg,thread=single -smp 2 -m {MEMORY >> 20}
            -machine {script["MACHINE"]},memory-backend=memory,suppress-vmdesc=on,hpet=off,vmport=off,smm=off
            -global migration.send-configuration=off -global migration.send-section-footer=off
            -object memory-backend-file,id=memory,size={MEMORY},share=on,mem-path={memory}
            -trace memory_region_ops_* -trace x86_gsi_interrupt
            -qmp unix:{self._directory}/qmp-libxenstat-0,server=on,wait=off
            -chardev file,id=console,path={self._directory}/console,append=on -serial chardev:console
            -device {script["CONTROLLER"]}
            -drive file={self.disk},if=none,id=disk0,format=raw,cache=writeback,{script["DRIVE"]}
            -device scsi-hd,drive=disk0,scsi-id=0,serial=disk0,{script["DISK"]}
            -netdev tap,id=net0,fd={self._tap} -device virtio-net,netdev=net0,mac={GUEST_MAC},{script["NIC"]}
        """.split()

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

    def send_packet(self) -> None:
        """Send the guest a packet that it discards."""
        self._datagrams.sendto(b"", (GUEST, DISCARD_PORT))

    def kill(self) -> None:
        """Kill QEMU, if one runs, and drop the packets that it has not yet read."""
        self._qemu.close()
        with suppress(BlockingIOError):
            while os.read(self._tap, MAX_PACKET):
                pass

    def console(self) -> str:
        return (self._directory / "console").read_text(errors="replace")

    def check_file_system(self) -> None:
        """Replay the journal of the disk, which no QEMU may use. Raises LabError if e2fsck then finds an error."""
        requirements.run("e2fsck", "-p", "-E", "journal_only", self.disk)
        requirements.run("e2fsck", "-fn", self.disk)

    def close(self) -> None:
        self._qemu.close()
        self._stack.close()
