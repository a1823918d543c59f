"""A network namespace in which a drill's probe reaches the copy of a guest, and nothing else (docs/design/xen.md).

    copy ─ vif ─┐
    copy ─ vif ─┴─ bridge `drill`, with the probe's addresses and a default route

The namespace has no name. It ends with its last descriptor or process, and the kernel then returns each vif to the
host, down and without a bridge.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import Final

from checkpointd.devices.net import tc
from checkpointd.util import netns
from checkpointd.util.closing import Closing
from checkpointd.util.errors import HypervisorError, UsageError

BRIDGE: Final = "drill"
TIMEOUT: Final = 60.0  # s for `ip`; moving an interface waits for RCU grace periods, which are long on a busy host
# Below /proc/sys/net/ipv4. The bridge replies to ARP for every address (RFC 3069), and so replaces the guest's router.
_PROXY_ARP: Final = {
    f"conf/{BRIDGE}/forwarding": "1",
    f"conf/{BRIDGE}/proxy_arp_pvlan": "1",
    f"neigh/{BRIDGE}/proxy_delay": "0",
}


class IsolatedNetwork(Closing):
    """The network namespace of one drill. All methods raise HypervisorError and OSError. Not thread-safe."""

    def __init__(self) -> None:
        self.fd = netns.create()  # a process that inherits it keeps the namespace
        self.path = f"/proc/{os.getpid()}/fd/{self.fd}"  # for setns(2) in another process

    def take(self, interfaces: Iterable[str]) -> None:
        """Move these interfaces of the host into the namespace, and onto its bridge. They cannot reach each other, as
        they may belong to different networks. Call this once.
        """
        ports = [*interfaces]
        _batch(f"link set dev {port} netns {self.path}" for port in ports)
        # Without a fixed address, the bridge would take that of a vif, which is the same for all.
        commands = ["link set dev lo up", f"link add name {BRIDGE} address 02:00:00:00:00:01 type bridge"]
        for port in ports:
            commands += [
                f"link set dev {port} master {BRIDGE} up",
                f"link set dev {port} type bridge_slave isolated on",
            ]
        self._inside(lambda: _batch([*commands, f"link set dev {BRIDGE} promisc on up"]))

    def add_client(self, address: str) -> None:
        """Configure the namespace so that a drill's probe can reach every address of the guest's copy.

        Call this once, after take(). `address`: the probe's own, with an optional prefix length; "": all global
        addresses of this host. Raises UsageError if it is invalid.
        """
        addresses = [_parse(address)] if address else _host_addresses()
        commands = [f"address replace {each} dev {BRIDGE}{' nodad' * (each.version == 6)}" for each in addresses]
        everywhere = {"::/0" if each.version == 6 else "0.0.0.0/0" for each in addresses}

        def configure() -> None:
            for name, value in _PROXY_ARP.items():
                Path("/proc/sys/net/ipv4", name).write_text(value, encoding="ascii")
            tc.accept_any_mac(socket.if_nametoindex(BRIDGE))  # the copy has the guest's ARP cache
            _batch([*commands, *(f"route add {prefix} dev {BRIDGE}" for prefix in everywhere)])

        self._inside(configure)

    def _inside(self, call: Callable[[], None]) -> None:
        """Run `call` in the namespace, on a new thread, so that no error can leave the caller there."""
        with ThreadPoolExecutor(1, "netns") as thread:
            thread.submit(netns.enter, self.fd).result()
            thread.submit(call).result()

    def close(self) -> None:
        """Release the namespace. Idempotent."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def _parse(address: str) -> IPv4Interface | IPv6Interface:
    try:
        if "%" in address:  # Python accepts any text as a zone, and `ip` would read it as further commands
            raise ValueError
        return ip_interface(address)
    except ValueError:
        raise UsageError(f"--probe-source {address!r} is not an IP address. Use the form 192.0.2.9/24.") from None


def _host_addresses() -> list[IPv4Interface | IPv6Interface]:
    entries = (entry for link in json.loads(_ip("-json", "address", "show")) for entry in link["addr_info"])
    found = [ip_interface((entry["local"], entry["prefixlen"])) for entry in entries if entry["scope"] == "global"]
    if not found:
        raise UsageError("This host has no IP address that the probe could use. Specify one with --probe-source.")
    return found


def _batch(commands: Iterable[str]) -> None:
    _ip("-batch", "-", text="".join(f"{command}\n" for command in commands))


def _ip(*arguments: str, text: str = "") -> str:
    """Run `ip` with the input `text`, and return its output."""
    try:
        done = subprocess.run(("ip", *arguments), input=text, capture_output=True, text=True, timeout=TIMEOUT)
        if not done.returncode:
            return done.stdout
        cause = " ".join(done.stderr.split())
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    raise HypervisorError(
        f"Cannot set up the isolated network: {cause}. Check that iproute2 is installed, and check `dmesg`."
    )
