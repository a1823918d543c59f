"""The lab's guests: their xl configurations, and parsers for their output (deploy/hardware_test/guest/work.c)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from tests.support.lab.paths import GUEST_NET

DISK = "xvda"
ADDRESS = f"{GUEST_NET}.2"  # of a guest with a NIC; it echoes UDP on ECHO_PORT
ECHO_PORT = 7
VLAN, VLAN_NET = 100, "10.78.0"  # a guest in that VLAN has the address .2
SERVICE_PORT = 7777  # TCP
MAC = "00:16:3e:00:00:02"
STORAGE_PATHS = "/root /dev/nvme0n1"  # the guests' kernels and volumes, and database.DRIVE
STORE = "/root/store.img"  # the volume of a guest with a replicated disk, on either host
STORED_TO = 4  # MiB at its start that the guest writes to (store.c)
BOOT = "/root/boot.img"  # the volume that an HVM guest boots from, on either host (bootdisk.py)
KERNEL_DISK = "/root/kernel.img"  # a read-only disk that BOOT may chain-load (Guest.chains)
STORE_UUID = "7c1b7c0e-52a6-4b1f-9b3a-3d1c5a0e9f42"  # the guest to which that volume is assigned
MEMORY = 160  # MiB; the minimum for Debian's kernel, with some margin

# QEMU's TSC is not invariant, so by default Xen emulates every read, and a guest that polls the clock does little else.
TSC = 'tsc_mode="native"'
# What docs/guide/guest-types.md recommends.
VIRTIO_SETTINGS = 'device_model_override="/etc/xen/scripts/qemu-checkpointd"\nxen_platform_pci=0\nvga="none"\nvnc=0'
VIRTIO_NIC = ",model=virtio-net"
VIRTIO_MODULES = ("virtio_pci", "virtio_scsi", "sd_mod", "virtio_net", "button", "evdev")  # with the power button

_TICK = re.compile(
    r"^tick (?P<number>\d+) uptime (?P<uptime>[\d.]+) checked (?P<checked>OK|CORRUPT) ops (?P<ops>\d+)"
    r" mem_kb (?P<mem_kb>\d+) churn (?P<churn>\d+) echo (?P<echo>\d+) disk (?P<disk>\d+)\s*$",
    re.MULTILINE,
)


def join_vlan(device: str, number: int) -> str:
    """Return the commands that add the interface `tagged` to `device`, with this address number in VLAN."""
    link = f"ip link add link {device} name tagged up type vlan id {VLAN}"
    return f"test -e /sys/class/net/tagged || {{ {link}; ip address add {VLAN_NET}.{number}/24 dev tagged; }}"


# Succeeds in the dom0 of a guest that is reachable in VLAN. ARP times out after 3 s, and a checkpoint may take longer.
PING_IN_VLAN = f"{join_vlan('guests', 1)}; timeout 150 sh -c 'until ping -c 1 -W 60 {VLAN_NET}.2; do :; done'"


@dataclass(frozen=True, slots=True)
class Tick:
    """A guest's periodic console line, printed after it has checked all its memory."""

    number: int
    uptime: float  # s that the guest's kernel has run, excluding suspends
    ok: bool
    ops: int  # page writes since the start
    mem_kb: int  # MemTotal of the guest's kernel
    churn: int  # pages allocated and freed under memory pressure, since the start
    echo: int  # datagrams answered
    disk: int  # blocks read and checked


def ticks(console: str) -> list[Tick]:
    return [
        Tick(
            *(int(m["number"]), float(m["uptime"]), m["checked"] == "OK", int(m["ops"]), int(m["mem_kb"])),
            *(int(m["churn"]), int(m["echo"]), int(m["disk"])),
        )
        for m in _TICK.finditer(console.replace("\r", ""))
    ]


@dataclass(frozen=True, slots=True)
class Guest:
    """A guest's configuration. work.c documents the workload parameters."""

    name: str
    vcpus: int = 1
    memory: int = MEMORY  # MiB
    pages: int = 1024
    rate: int = 500
    native_tsc: bool = True  # see TSC; otherwise Xen's default
    network: bool = False
    service: bool = False  # with a network: serves a counter and sends beacons (serve.c)
    vlan: bool = False  # with a network, and without PV drivers: it also has an interface in VLAN
    disk: bool = False
    persistent_grants: bool = False  # of the disk; a guest with them cannot be protected
    store: bool = False  # a replicated disk, which the guest writes to and checks (store.c)
    requests: int = 200  # maximum per second on that disk; on a slow machine this saturates an emulated host
    period: int = 1  # s between two flushes of that disk, and their reports
    shim: bool = False  # a PV guest in Xen's PV shim
    hvm: bool = False  # with firmware and emulated devices; it boots from a disk
    pv_drivers: bool = True  # of an HVM guest; without them it uses the emulated disks, NIC and serial port
    virtio: bool = False  # without PV drivers: its disks and NIC are virtio devices
    ide: bool = False  # with PV drivers: boot from IDE instead of AHCI, so that it can be protected from the start

    @property
    def chains(self) -> bool:
        """Whether the guest's IDE disk chain-loads a SCSI disk with the kernel. SeaBIOS reads SCSI by DMA, but IDE by
        PIO, which takes 15 minutes on a slow machine.
        """
        return not self.virtio and (self.ide or not self.pv_drivers)

    def config(self) -> str:
        """Return the guest's configuration file for xl."""
        lines = [f'name="{self.name}"', f"memory={self.memory}", f"vcpus={self.vcpus}"]
        if self.native_tsc:
            lines.append(TSC)
        if self.network:
            # An HVM guest gets xl's default NIC, rtl8139. The e1000 driver reads about 60 registers every 2 s, which
            # is too slow under emulation.
            lines.append(f"vif=['bridge=guests,mac={MAC}{VIRTIO_NIC * self.virtio}']")
        if self.store or self.hvm:
            lines.append(f"uuid='{STORE_UUID}'")
        return "\n".join([*lines, *(self._hvm_config() if self.hvm else self._pvh_config()), ""])

    def kernel_line(self) -> str:
        """Return the guest's kernel command line. An HVM guest has it on its boot disk."""
        # On an emulated serial port a tick takes more than a second, and an RCU stall report takes minutes.
        line = "console=hvc0" if self.pv_drivers else "console=ttyS0 xen_nopv tick=5 rcupdate.rcu_cpu_stall_suppress=1"
        line += f" quiet rdinit=/init pages={self.pages} rate={self.rate}"
        if self.network:
            line += f" address={ADDRESS}/24 echo={ECHO_PORT}"
        if self.vlan:
            line += f" vlan={VLAN}:{VLAN_NET}.2/24"
        if self.service:
            line += f" serve={SERVICE_PORT}"
        if self.disk:
            line += f" disk={DISK} persistent={int(self.persistent_grants)}"
        if self.store:
            line += f" store={'xvdb' if self.hvm else DISK} requests={self.requests} period={self.period}"
        return line

    def _pvh_config(self) -> list[str]:
        lines = ['type="pvh"', 'kernel="/root/vmlinuz"', 'ramdisk="/root/initrd.gz"', f'extra="{self.kernel_line()}"']
        if self.shim:
            # QEMU's processor is family 15, on which the shim sets a bit that Xen denies to guests.
            lines += ["pvshim=1", 'cpuid="host,family=6"']
        if self.disk:
            lines.append(f"disk=['format=raw,vdev={DISK},access=ro,target=/root/disk.img']")
        if self.store:
            lines.append(f"disk=['format=raw,vdev={DISK},access=rw,script=block-checkpointd,target={STORE}']")
        return lines

    def _hvm_config(self) -> list[str]:
        way = "format=raw,access=rw"
        if self.store:
            way += ",script=block-checkpointd"
        disks = [f"{way},vdev=hda,target={BOOT}"] + [f"{way},vdev=hdb,target={STORE}"] * self.store
        lines = ['type="hvm"', f"disk={disks}"]
        if self.chains:
            # This disk bypasses xl: on a slow host, three hotplug scripts exceed its timeout of 40 s.
            drive = f"file={KERNEL_DISK},id=kernel,format=raw,if=none,readonly=on"
            argv = ["-device", "lsi53c895a", "-drive", drive, "-device", "scsi-hd,drive=kernel"]
            lines.append(f"device_model_args={argv}")
        if self.virtio:
            lines.append(VIRTIO_SETTINGS)
        elif not self.chains:
            lines.append('hdtype="ahci"')  # which SeaBIOS reads by DMA
        if not self.pv_drivers:
            lines.append(
                f'serial="file:/var/log/xen/console/guest-{self.name}.log"'
            )  # the path of other guests' console logs
        return lines


# Installed in dom0's /root for manual use: `xl create pvh.cfg`.
SAMPLES = {
    guest.name: guest.config()
    for guest in (
        Guest("pvh"),
        Guest("pvh2", vcpus=2),
        Guest("pvh-idle", pages=64, rate=0),
        Guest("pvh-net", network=True),
        Guest("pvh-disk", disk=True),
    )
}
