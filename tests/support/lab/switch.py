"""The network outside the hosts: a switch that records their frames, and a client.

The third NIC of each host is a port of its bridge `guests`, and connects to this switch. Without a Wire, frames sent
there are dropped.

The switch learns MAC addresses, so the client reaches a promoted guest only after its new host has sent a frame from
the guest's address. No frames are forwarded between the hosts, because both dom0s have the same address on `guests`.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

from tests.support.lab.paths import GUEST_NET, HOSTS, LabError, Place
from tests.support.lab.requirements import run

CLIENT = f"{GUEST_NET}.3"
CLIENT_MAC = "02:00:00:00:00:03"  # fixed, because a guest in a snapshot has it in its ARP cache
REMOTE_NET = "10.77.1"  # behind the router, which is .1; the client is .2
CARD = "client"
LONGEST = 65536  # bytes; more than any frame
SEND_TIMEOUT = struct.pack("ll", 0, 200_000)  # struct timeval; a host that reads nothing must not stop the switch
CLONE_NEWNET = 0x40000000  # linux/sched.h
TUNSETIFF = 0x400454CA  # linux/if_tun.h, as the next two
IFF_TAP, IFF_NO_PI = 0x0002, 0x1000
RARP = b"\x80\x35"  # the EtherType of a MAC address announcement
_BEACON = re.compile(rb"beacon(.{4})", re.DOTALL)  # deploy/hardware_test/guest/serve.c


@dataclass(frozen=True, slots=True)
class Frame:
    at: float  # s, time.monotonic()
    host: str  # the sending host
    data: bytes

    @property
    def source(self) -> str:
        """The sender's MAC address."""
        return self.data[6:12].hex(":")

    @property
    def type(self) -> bytes:
        return self.data[12:14]

    @property
    def number(self) -> int | None:
        """The sequence number of a beacon frame; None for other frames."""
        found = _BEACON.search(self.data)
        return int.from_bytes(found[1], "big") if found else None


def port(run_dir: Path, host: str) -> tuple[Path, Path]:
    """Return the sockets of a host's third NIC: the host's end, and the switch's."""
    return run_dir / f"{host}.wire", run_dir / f"{host}.switch"


class Wire:
    """The switch and its client. Requires root for the client's network namespace. Only one can exist at a time."""

    def __init__(self, place: Place) -> None:
        self.frames: list[Frame] = []  # from the hosts, in the order of arrival
        self._changed = threading.Condition()
        self._behind: dict[bytes, str] = {}  # MAC address: host
        self._open = ExitStack()
        # This thread owns the namespace, which lasts as long as the thread or its sockets.
        self._inside = self._open.enter_context(ThreadPoolExecutor(1, "client"))
        self._client = self._inside.submit(_enter).result()
        self._open.callback(os.close, self._client)
        self._ports = {}
        self._hosts = {}
        for name in HOSTS:
            self._hosts[name], ours = port(place.run, name)
            ours.unlink(missing_ok=True)
            self._ports[name] = self._open.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            self._ports[name].bind(str(ours))
            self._ports[name].setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, SEND_TIMEOUT)
            self._open.callback(ours.unlink, missing_ok=True)
        self._end = os.eventfd(0)
        self._open.callback(os.close, self._end)
        thread = threading.Thread(target=self._switch, name="wire", daemon=True)
        thread.start()
        self._open.callback(thread.join)
        self._open.callback(os.eventfd_write, self._end, 1)

    def _switch(self) -> None:
        names = {port.fileno(): name for name, port in self._ports.items()}
        while self._end not in (ready := select.select([self._end, self._client, *names], [], [])[0]):
            for fd in ready:
                if fd == self._client:
                    self._to_hosts(os.read(fd, LONGEST))
                else:
                    self._from_host(names[fd], self._ports[names[fd]].recv(LONGEST))

    def _from_host(self, name: str, data: bytes) -> None:
        with self._changed:
            self.frames.append(Frame(time.monotonic(), name, data))
            self._changed.notify_all()
        self._behind[data[6:12]] = name
        os.write(self._client, data)

    def _to_hosts(self, data: bytes) -> None:
        known = self._behind.get(data[:6])
        for name in [known] if known else self._hosts:
            with suppress(OSError):  # the host is off, or paused
                self._ports[name].sendto(data, str(self._hosts[name]))

    def add_router(self) -> None:
        """Make CLIENT a router, and start all further clients in a new namespace on REMOTE_NET."""
        remote = self._open.enter_context(ThreadPoolExecutor(1, "remote-client"))
        remote.submit(_unshare).result()
        thread = remote.submit(threading.get_native_id).result()
        self.run("ip", "link", "add", "remote", "type", "veth", "peer", "name", "uplink", "netns", str(thread))
        self._inside.submit(_configure, "remote", f"{REMOTE_NET}.1").result()
        self.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        self._inside = remote
        remote.submit(_configure, "uplink", f"{REMOTE_NET}.2").result()
        self.run("ip", "route", "add", "default", "via", f"{REMOTE_NET}.1")

    def connect(self, address: str, port: int, limit: float) -> socket.socket:
        """Open a TCP connection from the client. `limit`: the timeout in s, also for each read."""
        with ExitStack() as on_error:
            connection = on_error.enter_context(self._inside.submit(socket.socket).result())
            connection.settimeout(limit)
            connection.connect((address, port))
            on_error.pop_all()
        return connection

    def run(self, *command: str) -> str:
        """Run a command in the client's namespace, and return its output."""
        return self._inside.submit(run, *command).result()

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start a program in the client's namespace, with pipes for its input and its merged output."""
        pipe = subprocess.PIPE
        begin = partial(subprocess.Popen, command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)
        return self._inside.submit(begin).result()

    def seen(self, wanted: Callable[[Frame], bool]) -> list[Frame]:
        with self._changed:
            return [frame for frame in self.frames if wanted(frame)]

    def forget(self) -> None:
        """Discard the recorded frames."""
        with self._changed:
            self.frames.clear()

    def wait(self, wanted: Callable[[Frame], bool], limit: float, what: str) -> Frame:
        """Return the first matching frame, recorded or future. Raises LabError after `limit` s."""
        found: list[Frame] = []
        with self._changed:
            begin = 0

            def arrived() -> bool:
                nonlocal begin
                found.extend(frame for frame in self.frames[begin:] if wanted(frame))
                begin = len(self.frames)
                return bool(found)

            if not self._changed.wait_for(arrived, limit):
                raise LabError(f"{what}: not on the wire within {limit:.0f} s")
        return found[0]

    def last_frames(self) -> str:
        """Describe the last beacon and the last other frames, for a failure report."""
        now, beacons = time.monotonic(), self.seen(lambda frame: frame.number is not None)
        last = [*beacons[-1:], *self.seen(lambda frame: frame.number is None)[-8:]]
        return "\n".join(f"{now - frame.at:.1f} s ago from {frame.host}: {frame.data[:54].hex()}" for frame in last)

    def close(self) -> None:
        self._open.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _unshare() -> None:
    """Move this thread into a new network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET):
        raise LabError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}. Run as root.")


def _configure(card: str, address: str) -> None:
    run("ip", "address", "add", f"{address}/24", "dev", card)
    run("ip", "link", "set", card, "up")


def _enter() -> int:
    """Move this thread into a new network namespace with a tap device, and return the tap's descriptor."""
    _unshare()
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", CARD.encode(), IFF_TAP | IFF_NO_PI))
    run("ip", "link", "set", CARD, "address", CLIENT_MAC)
    _configure(CARD, CLIENT)
    return tap
