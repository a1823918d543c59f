"""A guest, its host and a client in three network namespaces of this process: networks of Xen guests without Xen.

    guest  eth0 ─── vif1.0 ┐ dom0 ┌ uplink ─── eth0  client
                           └ br0 ─┘

Each namespace exists only while this process has it open, so a test leaves nothing behind. Interface names are local to
their namespace, so tests can run concurrently.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from checkpointd.util import netns
from checkpointd.util.closing import Closing
from checkpointd.util.netlink import NetlinkSocket, attribute
from tests.support.harness.processes import until

THIS_NAMESPACE = "/proc/thread-self/ns/net"
ETH_P_ALL = 3  # <linux/if_ether.h>
SO_RCVBUFFORCE = 33  # <asm-generic/socket.h>

GUEST_MAC, CLIENT_MAC = "00:16:3e:00:00:01", "00:16:3e:00:00:02"
GUEST, CLIENT = "10.0.0.1", "10.0.0.2"
GUEST6, CLIENT6 = "fd00::1", "fd00::2"

KIND = b"\x88\xb5"  # an ethertype for experiments (IEEE 802), which no other program uses


def frame(text: bytes, vlan: int | None = None) -> bytes:
    """Return a frame from the guest to the client that carries a text, with the number of a VLAN or without."""
    tag = b"" if vlan is None else struct.pack("!HH", 0x8100, vlan)
    return bytes.fromhex((CLIENT_MAC + GUEST_MAC).replace(":", "")) + tag + KIND + text.ljust(46, b"\0")


def next_text(packets: socket.socket) -> bytes:
    """Return the text of the next frame from frame(), skipping all others."""
    while True:
        received = packets.recv(70_000)
        if received[12:14] == KIND:
            return received[14:].rstrip(b"\0")


class Host(Closing):
    """One network namespace, with its loopback up. Raises OSError with EPERM if this user may not make one."""

    def __init__(self) -> None:
        self.fd = netns.create()
        self.ip("link set lo up")

    @property
    def path(self) -> str:
        """What `ip link ... netns` takes for this namespace."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Run this thread, and the threads and processes that it starts, in the namespace for a `with` block. Sockets
        and processes created there stay there.
        """
        outside = os.open(THIS_NAMESPACE, os.O_RDONLY | os.O_CLOEXEC)
        try:
            netns.enter(self.fd)
            yield
        finally:
            netns.enter(outside)
            os.close(outside)

    def run(self, *command: str) -> str:
        """Run a program here and return what it prints. Raises CalledProcessError if it fails."""
        with self.entered():
            return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    def start(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        """Start a program here, which the caller ends. `options` are those of Popen."""
        with self.entered():
            return subprocess.Popen(command, text=True, **options)

    def ip(self, arguments: str) -> str:
        return self.run("ip", *arguments.split())

    def wait_for(self, arguments: str, text: str) -> None:
        """Wait until `ip` prints the text. The kernel activates links and IPv6 addresses in a work queue, which takes
        seconds while other namespaces are being destroyed, and drops frames until then.
        """
        until(lambda: text in self.ip(arguments), f"`ip {arguments}` to print {text!r}")

    def tc(self, arguments: str) -> str:
        return self.run("tc", *arguments.split())

    def socket_of(self, family: int, kind: int, protocol: int = 0) -> socket.socket:
        with self.entered():
            return socket.socket(family, kind, protocol)

    def wire(self, interface: str = "eth0") -> socket.socket:
        """Return a packet socket, which sends frames by `interface` and receives each one that passes there, except its
        own.
        """
        packets = self.socket_of(socket.AF_PACKET, socket.SOCK_RAW, 0)
        # Set the protocol when binding, so that no frame of another interface is received first.
        with self.entered():
            packets.bind((interface, ETH_P_ALL))
        return packets

    def disable_ipv6(self) -> None:
        """Disable IPv6, so that the kernel sends no frames by itself."""
        with self.entered():
            Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1", encoding="ascii")

    def close(self) -> None:
        """Close the namespace. It is destroyed when no process or socket uses it. Idempotent."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


class Network(Closing):
    """The three hosts above, connected. Make one with network()."""

    def __init__(self) -> None:
        with ExitStack() as stack:
            self.guest, self.dom0, self.client = (stack.enter_context(Host()) for _ in range(3))
            self.dom0.ip("link add br0 type bridge")
            self.dom0.ip("link set br0 up")
            self.plug(self.guest, "vif1.0", "eth0", GUEST_MAC)
            self.plug(self.client, "uplink", "eth0", CLIENT_MAC)
            for host, four, six in ((self.guest, GUEST, GUEST6), (self.client, CLIENT, CLIENT6)):
                host.ip(f"address add {four}/24 dev eth0")
                host.ip(f"address add {six}/64 dev eth0 nodad")
                host.wait_for("-6 route show table local", f"local {six} ")
            self._stack = stack.pop_all()

    def plug(self, host: Host, here: str, there: str, mac: str, *, bridged: bool = True) -> None:
        """Connect a host to dom0: `here` is the interface in dom0, in the bridge or not, and `there` the host's."""
        self.dom0.ip(f"link add {here} type veth peer name {there} address {mac} netns {host.path}")
        if bridged:
            self.dom0.ip(f"link set {here} master br0")
        self.dom0.ip(f"link set {here} up")
        host.ip(f"link set {there} up")
        host.wait_for(f"link show {there}", "state UP")
        self.dom0.wait_for(f"-details link show {here}", "state forwarding" if bridged else "state UP")

    def close(self) -> None:
        self._stack.close()


@functools.cache
def skip_reason() -> str | None:
    """Return why this machine cannot run such networks, or None. Uses tc instead of the code under test."""
    if shutil.which("ip") is None or shutil.which("tc") is None:
        return "needs ip and tc (Debian: iproute2)"
    try:
        with Network() as made:
            made.dom0.tc("qdisc add dev vif1.0 clsact")
            made.dom0.run(
                "tc", *["filter", "add", "dev", "vif1.0", "ingress", "protocol", "all", "bpf", "bytecode"], "1,6 0 0 0,"
            )
    except OSError as error:
        if error.errno != errno.EPERM:
            raise
        return "needs CAP_SYS_ADMIN, to create network namespaces"
    except subprocess.CalledProcessError as error:
        return f"needs a kernel that can do this: {' '.join(error.cmd)}"
    return None if Path("/dev/net/tun").exists() else "needs /dev/net/tun"


def network() -> Network:
    """Return a network of three hosts, or skip the test if this machine cannot have one."""
    if why := skip_reason():
        pytest.skip(why)
    return Network()


def attach_program(interface: str, hook: str) -> None:
    """Attach an eBPF program that accepts every frame to an interface of this thread's namespace, at the `hook` "tcx"
    or "xdp". Skips the test if the kernel has no such hook. iproute2 has no command for tcx, and needs a compiler for
    XDP.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    sys_bpf, prog_load, prog_attach, tcx_ingress = 321, 5, 8, 46  # <asm/unistd_64.h>, <linux/bpf.h>
    kind, verdict = {"tcx": (3, 0), "xdp": (6, 2)}[hook]  # BPF_PROG_TYPE_SCHED_CLS, TCX_PASS; _XDP, XDP_PASS
    code = ctypes.create_string_buffer(struct.pack("=BBhi", 0xB7, 0, 0, verdict) + struct.pack("=Q", 0x95))
    licence = ctypes.create_string_buffer(b"LGPL")
    load = struct.pack("=IIQQ", kind, 2, ctypes.addressof(code), ctypes.addressof(licence))
    program, index = libc.syscall(sys_bpf, prog_load, load, len(load)), socket.if_nametoindex(interface)
    if program < 0:
        pytest.skip(f"needs eBPF on x86-64 ({os.strerror(ctypes.get_errno())})")
    try:
        if hook == "xdp":  # RTM_SETLINK with IFLA_XDP: IFLA_XDP_FD, IFLA_XDP_FLAGS = XDP_FLAGS_SKB_MODE
            options = attribute(1, struct.pack("=i", program)) + attribute(3, struct.pack("=I", 2))
            with NetlinkSocket(socket.NETLINK_ROUTE) as kernel:
                kernel.execute(19, 0, struct.pack("=4xi8x", index) + attribute(43 | 0x8000, options))
        elif libc.syscall(sys_bpf, prog_attach, struct.pack("=III20x", index, program, tcx_ingress), 32):
            pytest.skip(f"needs Linux 6.6 or later ({os.strerror(ctypes.get_errno())})")
    finally:
        os.close(program)
