"""A Linux guest whose devices a test configures with a shell, and observes with frames and disk requests."""

from __future__ import annotations

import array
import fcntl
import itertools
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.chaos.light_failovers.engine import Engine
from tests.support.chaos.light_failovers.machine import HERE, MAX_PACKET, TIMEOUT, Machine, with_context
from tests.support.harness.processes import until
from tests.support.lab import image, ramdisk, requirements
from tests.support.lab.paths import SUITES, Place
from tests.support.rigs.network import KIND

MODULES = ("virtio_pci", "virtio_scsi", "sd_mod", "virtio_net", "8021q", "macvlan", "bridge", "bonding")
BROADCAST, SENDER = "ff:ff:ff:ff:ff:ff", "02:00:00:00:00:99"
MACVLAN = "macvlan"  # the name for such an interface, whose copy of a broadcast can overtake earlier frames
NAME_SIZE = 16  # bytes at the start of a frame's payload, where nic_tool.c writes the name of an interface
SIOCETHTOOL, ETHTOOL_GTSO = 0x8946, 0x1E  # <linux/sockios.h>, <linux/ethtool.h>


def _bytes(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


class ShellGuest(Closing):
    """Boots `machine` with the kernel of the lab's hosts, which has all modules. Builds that image if necessary."""

    def __init__(self, directory: Path, machine: Machine) -> None:
        self.machine, self._numbers = machine, itertools.count()
        self._state = b""  # of the last light epoch
        system = image.ensure(Place.open(), SUITES["bookworm"], print)
        tree, initrd = directory / "tree", directory / "initrd"
        ramdisk.plant(tree, system / "root", HERE / "settings_init", MODULES)
        requirements.compile_static(HERE / "nic_tool.c", tree / "bin/nic_tool")
        initrd.write_bytes(ramdisk.pack(tree))
        with ExitStack() as stack:
            self._engine = Engine(directory, machine.memory)
            stack.callback(self._engine.detach)
            self._output = stack.enter_context(machine.terminal.makefile())
            machine.boot(system / "vmlinuz", initrd)
            self._read_result()
            self.shell("nic_tool reply")
            self._engine.attach(machine.process.pid)
            self._stack = stack.pop_all()

    def shell(self, commands: str) -> str:
        """Run each line in the guest, and return the output. Raises AssertionError at the first that fails."""
        self.machine.terminal.sendall(f"{'; '.join(commands.strip().splitlines())}\n".encode())
        return self._read_result()

    def _read_result(self) -> str:
        output = ""
        while not (line := self._output.readline()).startswith("status "):
            output += line
        assert line == "status 0\n", f"{output}{line}{self.machine.console()}"
        return output.strip()

    def receiver(self, nic: int, destination: str, *, vlan: int | None = None, size: int = 100) -> str | None:
        """Send a NIC a frame with `size` bytes of payload. Return the interface that has sent it back, or None."""
        with self.machine.host.wire(f"tap{nic}") as wire:
            wire.settimeout(TIMEOUT)
            # A frame that the NIC always accepts follows, so that no timeout is needed.
            probe, last = (f"frame {next(self._numbers)}".encode().ljust(size - NAME_SIZE, b".") for _ in range(2))
            tag = b"" if vlan is None else struct.pack("!HH", 0x8100, vlan)
            wire.send(_bytes(destination) + _bytes(SENDER) + tag + KIND + bytes(NAME_SIZE) + probe)
            wire.send(_bytes(BROADCAST) + _bytes(SENDER) + KIND + bytes(NAME_SIZE) + last)
            while True:
                payload = wire.recv(MAX_PACKET)[-size:]
                name = payload.partition(b"\0")[0].decode(errors="replace")
                if payload.endswith(probe):
                    return name
                if payload.endswith(last) and name != MACVLAN:
                    return None

    def receives_unsegmented(self, nic: int) -> bool:
        """Return whether the host passes a NIC TCP packets that are larger than its MTU."""
        value = array.array("I", [ETHTOOL_GTSO, 0])
        with self.machine.host.socket_of(socket.AF_INET, socket.SOCK_DGRAM) as control:
            fcntl.ioctl(control, SIOCETHTOOL, struct.pack("16sP16x", f"tap{nic}".encode(), value.buffer_info()[0]))
        return bool(value[1])

    def fail_over(self, *, light: bool) -> None:
        """Kill QEMU in a light or a full epoch, and continue the guest from that in a new one."""
        if light:
            until(self._try_light_epoch, "a light epoch", TIMEOUT)
            state = with_context(self._state, self.machine.present_state())
        else:
            state = self._begin_full_epoch()
        self.machine.kill()
        self._engine.detach()
        self.machine.restore(state)
        self._engine.attach(self.machine.process.pid)

    def _begin_full_epoch(self) -> bytes:
        self._engine.stop()
        state = self._engine.state()
        assert state
        return state

    def _try_light_epoch(self) -> bool:
        """Begin a light epoch and return True, or complete a full one."""
        self.machine.suspend()
        if self._engine.park() and (state := self._engine.state()):
            self._state = state
            return True
        self._begin_full_epoch()
        self._engine.run()
        self.machine.resume()
        return False

    def close(self) -> None:
        self._stack.close()
