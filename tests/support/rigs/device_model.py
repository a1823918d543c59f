"""Runs Debian's QEMU device model for Xen without a guest, which needs no Xen."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.fakes.libxen import DOMID
from tests.support.harness.processes import stop_process, until

PROGRAM = Path("/usr/libexec/xen-qemu-system-i386")  # of the package qemu-system-xen
# The devices of a typical guest installed from a CD: 200 KB of state.
DEVICES = (
    *("-device", "VGA", "-device", "ahci,id=ahci"),
    *("-blockdev", "null-co,node-name=disk,size=1048576", "-device", "ide-hd,bus=ahci.0,drive=disk"),
    *("-device", "e1000", "-device", "piix3-usb-uhci", "-device", "usb-tablet"),
)
WITHOUT_STATE = ("-blockdev", "null-co,node-name=new,size=1048576", "-device", "nvme,drive=new,serial=1")
SECTOR = 512  # bytes
# The ports of the first IDE disk, its command WRITE SECTORS, and two bits of its status (ATA-6, sections 7 and 8.62).
DATA, COUNT, LBA, DEVICE, COMMAND = 0x1F0, 0x1F2, 0x1F3, 0x1F6, 0x1F7
BY_LBA, WRITE, BUSY, ERROR = 0xE0, 0x30, 0x80, 0x01


def disk_arguments(volume: str, vdev: str, *, read_only: bool = False) -> tuple[str, ...]:
    """Return the QEMU arguments with which libxl adds the disk hda to hdd, or sda to sdp."""
    number = ord(vdev[2]) - ord("a")
    if vdev.startswith("hd"):
        return ("-drive", f"file={volume},if=ide,index={number},media=disk,format=raw,cache=writeback")
    options = f"format=raw,if=none,readonly={'on' if read_only else 'off'},cache=writeback"
    drive = f"scsi0-hd{number}"
    return ("-drive", f"file={volume},id={drive},{options}", "-device", f"scsi-hd,drive={drive},scsi-id={number}")


def ide_disk(volume: str) -> tuple[str, ...]:
    """Return the QEMU arguments with which libxl adds an IDE disk."""
    return disk_arguments(volume, "hda")


def sockets_in(directory: Path) -> tuple[Path, Path]:
    """Return the QMP sockets of libxl and of the engine."""
    return directory / f"qmp-libxl-{DOMID}", directory / f"qmp-libxenstat-{DOMID}"


def missing() -> str:
    """Return the reason to skip tests that need a device model, or "" if it is installed."""
    return "" if PROGRAM.exists() else "needs qemu-system-xen: run deploy/setup --all"


def ask(path: Path, command: str, **arguments: Any) -> Any:
    """Run a QMP command over a new connection to this socket. Returns the result."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        lines = connection.makefile("rb")
        lines.readline()  # the greeting
        answer = {}
        for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
            connection.sendall(json.dumps(request).encode())
            while not {"return", "error"} & (answer := json.loads(lines.readline())).keys():
                pass  # an event
    return answer["return"]


class QemuProcess:
    """A QEMU with the two QMP sockets that libxl creates in `directory`."""

    def __init__(self, directory: Path, process: subprocess.Popen[bytes]) -> None:
        self.directory, self.process = directory, process
        self._socket, ours = sockets_in(directory)
        until(lambda: (self._socket.exists() and ours.exists()) or self.process.poll(), "the device model's sockets")
        assert self.process.poll() is None, "QEMU did not start; see its output above"

    def ask(self, command: str, **arguments: Any) -> Any:
        """Run a QMP command over a new connection, as libxl does. Returns the result."""
        return ask(self._socket, command, **arguments)

    @property
    def runs(self) -> bool:
        return bool(self.ask("query-status")["running"])

    def hang(self) -> None:
        stop_process(self.process.pid)

    def cont(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class DeviceModel(QemuProcess):
    """A running device model, whose ports the test accesses through QEMU's qtest protocol."""

    def __init__(self, directory: Path, devices: Sequence[str] = DEVICES) -> None:
        self._ports = directory / "ports"
        command = [
            *(str(PROGRAM), "-accel", "qtest", "-machine", "pc", "-S", "-nodefaults", "-display", "none", *devices),
            *(word for path in sockets_in(directory) for word in ("-qmp", f"unix:{path},server=on,wait=off")),
            *("-qtest", f"unix:{self._ports},server=on,wait=off", "-qtest-log", "none"),
        ]
        super().__init__(directory, subprocess.Popen(command, stdin=subprocess.DEVNULL))
        self.ask("cont")

    def write_first_sector(self, content: bytes) -> None:
        """Write to the IDE disk by port I/O, like a guest without PV drivers. Returns when the disk reports
        completion.
        """
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("r") as answers:
            connection.connect(str(self._ports))

            def port(*words: object) -> int:
                connection.sendall(f"{' '.join(map(str, words))}\n".encode())
                ok, *value = answers.readline().split()
                assert ok == "OK"
                return int(value[0], 0) if value else 0

            for number, value in ((DEVICE, BY_LBA), (COUNT, 1), (LBA, 0), (LBA + 1, 0), (LBA + 2, 0), (COMMAND, WRITE)):
                port("outb", number, value)
            for word in memoryview(content).cast("H"):
                port("outw", DATA, word)
            until(lambda: not port("inb", COMMAND) & BUSY, "the end of the write")
            assert not port("inb", COMMAND) & ERROR
