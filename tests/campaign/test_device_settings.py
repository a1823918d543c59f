"""Linux keeps the settings of its devices in failovers, in QEMU without Xen. Each test boots it once."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support import ROOT, release
from tests.support.chaos.light_failovers.machine import TIMEOUT, Machine, mac_of, unsupported_reason
from tests.support.chaos.light_failovers.settings import MACVLAN, ShellGuest
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import until
from tests.support.rigs.virtio_qemu import SCRIPT, system_roots

pytestmark = pytest.mark.campaign

FILTERED, PROMISCUOUS, ALL_MULTICAST, BRIDGED, UNPLUGGED, BONDED = NICS = range(6)
CHANGED, SECONDARY, BRIDGE, FOREIGN = (f"02:00:00:00:00:0{number}" for number in range(1, 5))
JOINED, OTHER_GROUP = "01:00:5e:01:02:03", "01:00:5e:01:02:04"
MTU = 9000  # bytes
MIB = 1 << 20
RESIZED, READ_ONLY, WRITE_THROUGH = 0, 5, 15  # SCSI IDs

SETTINGS = f"""
    ip link set eth{FILTERED} address {CHANGED} mtu {MTU}
    ip link add link eth{FILTERED} name vlan100 type vlan id 100
    ip link add link eth{FILTERED} name {MACVLAN} address {SECONDARY} type macvlan
    nic_tool join eth{FILTERED} {JOINED}
    nic_tool disable eth{FILTERED} rx-gro-hw
    ip link set eth{PROMISCUOUS} promisc on
    ifconfig eth{ALL_MULTICAST} allmulti
    ip link add name bridge type bridge
    ip link set bridge address {BRIDGE}
    ip link set eth{BRIDGED} master bridge
    cd /sys/class/net/bond0/bonding
    echo active-backup >mode
    echo 100 >miimon
    echo +eth{UNPLUGGED} >slaves
    echo +eth{BONDED} >slaves
    ip link add link bond0 name vlan200 type vlan id 200
    for name in eth0 eth1 eth2 eth3 bond0 bridge vlan100 vlan200 {MACVLAN}; do ip link set $name up; done
"""
# The first NIC of the bond has given it its address.
FRAMES = {
    "the changed address": (FILTERED, CHANGED, None, "eth0"),
    "the former address": (FILTERED, mac_of(FILTERED), None, None),
    "a VLAN": (FILTERED, CHANGED, 100, "vlan100"),
    "a secondary address": (FILTERED, SECONDARY, None, MACVLAN),
    "a joined group": (FILTERED, JOINED, None, "eth0"),
    "another group": (FILTERED, OTHER_GROUP, None, None),
    "promiscuous mode": (PROMISCUOUS, FOREIGN, None, "eth1"),
    "all groups": (ALL_MULTICAST, OTHER_GROUP, None, "eth2"),
    "a foreign address": (ALL_MULTICAST, FOREIGN, None, None),
    "a bridge": (BRIDGED, BRIDGE, None, "bridge"),
    "a bond": (BONDED, mac_of(UNPLUGGED), None, "bond0"),
    "a VLAN of a bond": (BONDED, mac_of(UNPLUGGED), 200, "vlan200"),
}


def block(scsi_id: int) -> str:
    return f"/sys/bus/scsi/devices/*:0:{scsi_id}:0/block/*"


def cache_type(scsi_id: int) -> str:
    return f"/sys/class/scsi_disk/*:0:{scsi_id}:0/cache_type"


def configure(guest: ShellGuest, resized: Path) -> None:
    guest.machine.host.ip(f"link set tap{FILTERED} mtu {MTU}")
    guest.shell(SETTINGS)
    guest.machine.ask("set_link", name=f"nic{UNPLUGGED}", up=False)
    os.truncate(resized, 2 * MIB)
    guest.machine.ask("block_resize", device=f"disk{RESIZED}", size=2 * MIB)
    # Linux applies these changes in the background.
    read = f"cat /sys/class/net/bond0/bonding/active_slave /sys/class/net/bridge/operstate {block(RESIZED)}/size"
    until(lambda: guest.shell(read).split() == [f"eth{BONDED}", "up", "4096"], "the new settings", timeout=TIMEOUT)


def check_network(guest: ShellGuest) -> None:
    received = {name: guest.receiver(nic, mac, vlan=vlan) for name, (nic, mac, vlan, _) in FRAMES.items()}
    assert received == {name: interface for name, (*_, interface) in FRAMES.items()}
    assert guest.receiver(FILTERED, CHANGED, size=MTU) == "eth0"
    assert [guest.receives_unsegmented(nic) for nic in (FILTERED, PROMISCUOUS)] == [False, True]
    # An announcement after a failover makes Linux read the link state again.
    assert guest.shell(f"cat /sys/class/net/eth[{UNPLUGGED}{BONDED}]/carrier").split() == ["0", "1"]


def check_disks(guest: ShellGuest, resized: Path, cached: set[int]) -> None:
    """`cached`: the disks that must report a write cache."""
    guest.shell("for disk in /sys/class/scsi_disk/*; do echo 1 >$disk/device/rescan; done")
    for disk in (RESIZED, WRITE_THROUGH):
        assert guest.shell(f"cat {cache_type(disk)}") == ("write back" if disk in cached else "write through")
    assert guest.shell(f"cat {block(READ_ONLY)}/ro {block(RESIZED)}/ro {block(RESIZED)}/size").split() == [
        "1",
        "0",
        "4096",
    ]
    text = os.urandom(8).hex()
    guest.shell(f"echo {text} | dd of=/dev/$(basename {block(RESIZED)}) bs=512 seek=4095 conv=fsync")
    assert resized.read_bytes()[-512:].startswith(text.encode())


@pytest.mark.parametrize("booted_by", ["this", "previous"])
@pytest.mark.parametrize("root", system_roots(), ids=lambda root: "system" if root == Path("/") else "other")
def test_failovers_keep_the_settings_of_nics_and_disks(
    tmp_path_factory: pytest.TempPathFactory, root: Path, booted_by: str
) -> None:
    """`booted_by`: the release whose script starts the first QEMU."""
    skip_if(unsupported_reason(root))
    directory, cached = tmp_path_factory.mktemp("s"), {RESIZED, WRITE_THROUGH}
    with Machine(directory, nics=len(NICS)) as machine:
        machine.root = root
        if booted_by == "previous":
            skip_if(release.unavailable())
            release.extract(directory / "released")
            machine.script, cached = directory / "released" / SCRIPT.relative_to(ROOT), set()
        resized = machine.add_disk("hda", MIB)
        machine.add_disk("sdf", MIB, read_only=True)
        machine.add_disk("sdp", MIB)
        with ShellGuest(directory, machine) as guest:
            configure(guest, resized)
            check_network(guest)
            check_disks(guest, resized, cached)

            machine.script = SCRIPT
            guest.fail_over(light=True)
            check_network(guest)
            check_disks(guest, resized, cached)
            assert guest.shell(f"cat {block(RESIZED)}/queue/write_zeroes_max_bytes") == str(256 << 10)

            guest.shell(f"""
                ip link add link eth{FILTERED} name vlan101 type vlan id 101
                ip link set vlan101 up
                echo 'write through' >$(echo {cache_type(WRITE_THROUGH)})
            """)
            for light in (False, True):
                assert guest.receiver(FILTERED, CHANGED, vlan=101) == "vlan101"
                guest.fail_over(light=light)
                check_network(guest)
                check_disks(guest, resized, cached - {WRITE_THROUGH})
            assert guest.receiver(FILTERED, CHANGED, vlan=101) == "vlan101"
