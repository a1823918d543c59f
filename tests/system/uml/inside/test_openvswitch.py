"""Output buffering for a guest on an Open vSwitch port, with the kernel's real datapath."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from checkpointd.devices.net import state, tc
from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.devices.net.checks import check_interfaces
from checkpointd.devices.net.garp import announce, request
from checkpointd.native.library import lib
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.network import CLIENT_MAC, GUEST_MAC, Network, frame, next_text

VIF = "vif1.0"
SCHEMA = "/usr/share/openvswitch/vswitch.ovsschema"


class Switch:
    """Open vSwitch and its daemons on the guest's host. It takes over the bridge's ports."""

    def __init__(self, net: Network, directory: Path) -> None:
        self._directory = directory
        self._settings = {**os.environ, **{f"OVS_{key}DIR": str(directory) for key in ("RUN", "LOG", "DB", "SYSCONF")}}
        self.run("ovsdb-tool", "create", f"{directory}/conf.db", SCHEMA)
        # The server needs a writable /tmp.
        server = f"mount -t tmpfs tmp /tmp && exec ovsdb-server --remote=punix:{directory}/db.sock {directory}/conf.db"
        self.run("unshare", "--mount", "sh", "-c", f"{server} --detach --pidfile --log-file -vconsole:off")
        self.set("--no-wait", "init")
        self.start()
        for port in (VIF, "uplink"):
            net.dom0.ip(f"link set {port} nomaster")
        self.set("add-br", "ovs0", "--", "add-port", "ovs0", VIF, "--", "add-port", "ovs0", "uplink")

    def run(self, *command: str) -> None:
        subprocess.run(command, env=self._settings, check=True, timeout=TIMEOUT)

    def succeeds(self, command: str) -> bool:
        """Run a shell command, and return whether it succeeds."""
        return subprocess.run(command, shell=True, env=self._settings, check=False, timeout=TIMEOUT).returncode == 0

    def set(self, *arguments: str) -> None:
        """Change the switch's settings, and wait until they are in force."""
        self.run("ovs-vsctl", *arguments)

    def start(self) -> None:
        self.run("ovs-vswitchd", "--detach", "--pidfile", "--log-file", "-vconsole:off")

    def restart(self) -> None:
        """Restart the switch, and wait until it has set up its ports."""
        self.stop()
        self.start()
        self.set("set", "bridge", "ovs0", "external_ids:restarted=yes")

    def stop(self, name: str = "ovs-vswitchd") -> None:
        """Stop a daemon. The kernel continues to forward the flows that it has."""
        number = int((self._directory / f"{name}.pid").read_text())
        os.kill(number, signal.SIGTERM)
        until(lambda: not Path(f"/proc/{number}").exists(), f"the end of {name}")


@pytest.fixture
def switch(net: Network, tmp_path: Path) -> Iterator[Switch]:
    made = Switch(net, tmp_path)
    yield made
    made.stop()
    made.stop("ovsdb-server")


@pytest.fixture
def output(net: Network, tmp_path: Path) -> Iterator[NetworkOutput]:
    """The output buffer of an engine, for a guest and a client at two ports of the kernel's switch.

    The flows are installed directly, because ovs-vswitchd finds no CPU in user-mode Linux and so handles no upcalls.
    """
    net.guest.disable_ipv6()
    switch = tc.OPEN_VSWITCH
    net.dom0.run("ovs-dpctl", "add-dp", switch)
    for port in (VIF, "uplink"):
        net.dom0.ip(f"link set {port} nomaster")
        net.dom0.run("ovs-dpctl", "add-if", switch, port)
    for kind in ("eth_type(0x88b5)", "eth_type(0x8035),arp()"):  # those of frame() and of announce()
        for here, there in ((1, 2), (2, 1)):
            net.dom0.run("ovs-dpctl", "add-flow", switch, f"in_port({here}),eth(),{kind}", str(there))
    assert check_interfaces([VIF]) == {}
    made = NetworkOutput({VIF: 0}, state.path_of(tmp_path, 1), 1 << 20, uuid="8a5e", domid=1, name="web")
    yield made
    made.close()


@pytest.fixture
def ends(net: Network, output: NetworkOutput) -> Iterator[tuple[socket.socket, socket.socket]]:
    """The guest's and the client's sockets."""
    with net.guest.wire() as guest, net.client.wire() as client:
        for each in (guest, client):
            each.settimeout(10)
        guest.send(frame(b"hello"))
        assert next_text(client) == b"hello", "nothing is held yet"
        yield guest, client


def to_guest(text: bytes) -> bytes:
    to, by = (bytes.fromhex(mac.replace(":", "")) for mac in (GUEST_MAC, CLIENT_MAC))
    return to + by + frame(text)[12:]


def holds(output: NetworkOutput, count: int) -> bool:
    return output.stats().buffered_packets == count


def test_frames_are_released_in_order_with_their_epoch(
    net: Network, output: NetworkOutput, ends: tuple[socket.socket, socket.socket]
) -> None:
    guest, client = ends
    output.plug()
    closed = []
    for epoch in range(2):
        for number in range(20):
            guest.send(frame(b"%d.%d" % (epoch, number)))
        until(partial(holds, output, 20 * (epoch + 1)), "frames that are held")
        closed.append(int(lib.ck_packet_ring_close_epoch(output._require_open().state)))
    client.send(to_guest(b"to the guest"))
    assert next_text(guest) == b"to the guest", "what the guest receives is not held"
    with net.dom0.wire("uplink") as dom0:
        dom0.send(frame(b"nothing before"))
    assert next_text(client) == b"nothing before"
    for epoch in range(2):
        output.release(closed[epoch])
        assert [next_text(client) for _ in range(20)] == [b"%d.%d" % (epoch, number) for number in range(20)]
        until(partial(holds, output, 20 * (1 - epoch)), "the rest is held")
    output.unplug()


def test_announce_reaches_the_client(ends: tuple[socket.socket, socket.socket]) -> None:
    _, client = ends
    announce({VIF: GUEST_MAC})
    while client.recv(2000) != request(GUEST_MAC):
        pass


def test_port_with_switch_ingress_filter_is_refused_until_it_is_removed(net: Network, switch: Switch) -> None:
    index = tc.index_of(VIF)
    assert index is not None
    switch.set("set", "Open_vSwitch", ".", "other_config:hw-offload=true")
    switch.restart()
    until(lambda: "ingress" in net.dom0.tc(f"qdisc show dev {VIF}"), "a qdisc of the switch")
    obstacle = check_interfaces([VIF])[VIF]
    assert "Open vSwitch" in obstacle.message
    for command in re.findall("`(.+?)`", obstacle.hint):
        until(partial(switch.succeeds, command), command)  # the kernel refuses it while the switch works on its filters
    assert check_interfaces([VIF]) == {}
    tc.set_redirect(index, None)
    switch.restart()
    assert tc.is_redirected(index)
