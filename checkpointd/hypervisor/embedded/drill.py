"""Implements drills (hypervisor/drill.py) for embedded guests. Run as a program, this module is the drill's copy.

The copy's process has no domain directory, and exits with the secondary. It never binds the guest's address. For a
probe, it serves requests at a free port of the loopback interface.
"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.drill import CopySpec, EpochState, ProbeAccess
from checkpointd.hypervisor.embedded import protocol, volume
from checkpointd.hypervisor.embedded.lib import lib
from checkpointd.hypervisor.embedded.protocol import Message
from checkpointd.hypervisor.embedded.secondary_host import SecondaryGuest
from checkpointd.util import codec, syscalls
from checkpointd.util.errors import HostLostError, HypervisorError
from checkpointd.util.spawn import module_command

ADDRESS_VARIABLE: Final = "CHECKPOINTD_DRILL_ADDRESS"  # HOST:PORT of the copy, for the probe
_ZEROS: Final = bytes(PAGE_SIZE)
_PING: Final = b"checkpointd-drill 1 ping"


class EmbeddedDrills:
    """Implements DrillBackend: creates the isolated copies of embedded guests for drills."""

    def copy(self, spec: CopySpec) -> EmbeddedCopy:
        return EmbeddedCopy(spec)

    def remove_orphans(self) -> None:
        """Do nothing: a copy's process exits with its secondary, so no orphan can remain."""


class EmbeddedCopy:
    """Implements DrillCopy: runs an isolated copy of an embedded guest in a child process."""

    def __init__(self, spec: CopySpec) -> None:
        self._spec = spec
        self._resources = ExitStack()
        self._process: subprocess.Popen[bytes] | None = None
        self._written: set[int] = set()  # pfns; all others are holes in the memory file
        self._interrupted = False

    def create(self) -> None:
        info, overlay = self._spec.info, self._spec.overlay
        self._memory = syscalls.memfd_create("checkpointd-drill")
        self._resources.callback(os.close, self._memory)
        os.truncate(self._memory, info.nr_pfns * PAGE_SIZE)
        self._channel, channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._resources.enter_context(self._channel)
        with channel, ExitStack() as theirs:
            disk = [theirs.enter_context(overlay.connect(volume.NAME)).fileno()] if overlay else []
            descriptors = [self._memory, channel.fileno(), *disk]
            command = module_command(__name__, json.dumps(codec.encode(info)), *map(str, descriptors))
            self._process = subprocess.Popen(command, pass_fds=descriptors, stdin=subprocess.DEVNULL, process_group=0)
        if self._interrupted:
            self._process.kill()

    def write(self, pfns: Sequence[int], data: bytes) -> None:
        for index, pfn in enumerate(pfns):
            page = data[index * PAGE_SIZE : (index + 1) * PAGE_SIZE]
            if page != _ZEROS or pfn in self._written:
                os.pwrite(self._memory, page, pfn * PAGE_SIZE)
                self._written.add(pfn)

    def start(self, state: EpochState) -> None:
        """Send the epoch's state to the copy's process, which resumes from it. Unpopulated pages are not freed, because
        the copy never reads them.
        """
        protocol.send_parts(self._channel, {"op": "start"}, (state.context, state.devices, bytes(state.populated)))

    def boot(self) -> None:
        protocol.send_parts(self._channel, {"op": "boot"}, ())

    def verify(self, timeout: float) -> str:
        self._channel.settimeout(timeout)
        return f"it has {'booted, and ' * self._spec.boots}answered a request in step {self._call('ping')['step']}"

    def probe_access(self, address: str) -> ProbeAccess:
        return ProbeAccess(environment={ADDRESS_VARIABLE: self._call("listen")["address"]})

    def ended(self) -> str | None:
        try:
            self._call("ping")
        except HypervisorError:
            return "it has stopped answering"
        return None

    def interrupt(self) -> None:
        self._interrupted = True
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        self.interrupt()
        if self._process is not None:
            self._process.wait()
        self._written.clear()
        self._resources.close()

    def _call(self, operation: str) -> Message:
        try:
            return protocol.call(self._channel, {"op": operation})[0]
        except HostLostError:
            raise HypervisorError("The copy's process has exited. Check the secondary's log.") from None


# -------------------------------------------------------------------- the copy's process


def _serve(guest: SecondaryGuest, channel: socket.socket, udp: socket.socket) -> None:
    """Serve the probe's datagrams on `udp` and the secondary's requests on `channel`, until the secondary closes
    `channel`. Raises HypervisorError.
    """
    poll = select.poll()
    for each in (channel, udp):
        poll.register(each, select.POLLIN)
    while True:
        if udp.fileno() in dict(poll.poll()):
            datagram, client = udp.recvfrom(lib.DATAGRAM_MAX)
            for reply in guest.serve(datagram):
                udp.sendto(reply, client)
            continue
        match protocol.receive_parts(channel):
            case {"op": "start"}, parts:
                guest.rolled_back(*parts)
            case {"op": "boot"}, _:
                guest.boot()
            case {"op": "listen"}, _:
                udp.bind(("127.0.0.1", 0))
                protocol.send(channel, {"address": f"127.0.0.1:{udp.getsockname()[1]}"})
            case {"op": "ping"}, _:
                if not (replies := guest.serve(_PING)):
                    raise HypervisorError("The copy does not answer a request. Check the secondary's log.")
                protocol.send(channel, {"step": int(replies[0].split()[2])})
            case _:
                return


def main(argv: Sequence[str]) -> int:
    """Run a drill's copy until the secondary closes the connection. The arguments are the guest's description as JSON,
    and the descriptors of its memory, of that connection and of its disk, if it has one.
    """
    info = codec.decode(DomainInfo, json.loads(argv[0]))
    channel, *disk = (socket.socket(fileno=int(fd)) for fd in argv[2:])
    with suppress(ConnectionError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:  # the secondary has died
        try:
            _serve(SecondaryGuest(info, int(argv[1]), disk[0] if disk else None), channel, udp)
        except HypervisorError as error:
            protocol.send(channel, protocol.failure(error))  # the reply to the current or the next request
            while protocol.receive(channel):
                pass
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
