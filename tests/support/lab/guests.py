"""Guests of the lab: their xl configurations, and what they say on their consoles (tests/system/xen/guest/work.c)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from tests.support.lab.paths import GUEST_NET

DISK = "xvda"
ADDRESS = f"{GUEST_NET}.2"  # of a guest with a network card; it answers UDP at ECHO_PORT
ECHO_PORT = 7
SERVICE_PORT = 7777  # TCP
MAC = "00:16:3e:00:00:02"
STORE = "/root/store.img"  # the volume of a guest with a disk of its own, on either host
STORED_TO = 4  # MiB of it that the guest writes to (store.c), from its beginning
BOOT = "/root/boot.img"  # the volume that an HVM guest boots from, on either host (bootdisk.py)
KERNEL_DISK = "/root/kernel.img"  # a read-only disk to which the former may lead (Guest.chains)
STORE_UUID = "7c1b7c0e-52a6-4b1f-9b3a-3d1c5a0e9f42"  # by which the hosts know whose volume that is
MEMORY = 160  # MiB; the least that Debian's kernel starts in with some room

# As on processors whose time stamp counter is invariant, which QEMU's is not: Xen would emulate each reading of it, and
# a guest that looks at the clock all the time would do little else. QEMU's emulation of AMD-V breaks a guest once in
# so many million entries (tests/system/xen/conftest.py): under such a load it lived for a minute.
TSC = 'tsc_mode="native"'

_TICK = re.compile(
    r"^tick (?P<number>\d+) uptime (?P<uptime>[\d.]+) checked (?P<checked>OK|CORRUPT) ops (?P<ops>\d+)"
    r" mem_kb (?P<mem_kb>\d+) churn (?P<churn>\d+) echo (?P<echo>\d+) disk (?P<disk>\d+)\s*$",
    re.MULTILINE,
)
_FELT = re.compile(
    r"^felt seconds (?P<seconds>[\d.]+) ops (?P<ops>\d+) stalls (?P<stalls>\d+) stall_ms (?P<stall_ms>[\d.]+)"
    r" longest_ms (?P<longest_ms>[\d.]+)\s*$",
    re.MULTILINE,
)


@dataclass(frozen=True, slots=True)
class Tick:
    """One line of a guest, which has checked all its memory since the line before."""

    number: int
    uptime: float  # s that the guest's kernel has run, without what it slept
    ok: bool
    ops: int  # changes since the start
    mem_kb: int  # what the guest's kernel calls its memory
    churn: int  # pages taken and given back under pressure, since the start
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
class Felt:
    """Another line, of a guest that spins: what it felt since the one before."""

    seconds: float  # of the host's time: those in which the guest was suspended count
    ops: int  # changes
    stalls: int  # of more than 2 ms; a suspend and resume is one
    stall_ms: float  # all of them together
    longest_ms: float


def felt(console: str) -> list[Felt]:
    return [
        Felt(float(m["seconds"]), int(m["ops"]), int(m["stalls"]), float(m["stall_ms"]), float(m["longest_ms"]))
        for m in _FELT.finditer(console.replace("\r", ""))
    ]


@dataclass(frozen=True, slots=True)
class Guest:
    """A guest's configuration. Its program, work.c, explains the words."""

    name: str
    vcpus: int = 1
    memory: int = MEMORY  # MiB
    pages: int = 1024
    rate: int = 500
    pressure: int = 0  # MiB
    spin: bool = False
    native_tsc: bool = True  # see TSC; else by Xen's own default
    network: bool = False
    service: bool = False  # with a network: the guest counts for its users, and sends a beacon (serve.c)
    dhcp: bool = False  # with a network: the address comes from a DHCP server on the bridge `guests`
    disk: bool = False
    writable: bool = False  # the disk; the guest does not write to it
    persistent_grants: bool = False  # of the disk: a guest that has them is not protected
    store: bool = False  # a disk of its own that is part of its epochs; the guest writes to it and checks it (store.c)
    requests: int = 200  # to that disk in a second, at most; on a slow machine these take all of an emulated host
    shim: bool = False  # a PV guest, in Xen's shim for those
    hvm: bool = False  # with firmware and emulated devices; it boots from a disk
    pv_drivers: bool = True  # of an HVM guest; without them it uses the emulated disks and card, and a serial port
    ide: bool = False  # of one with PV drivers: it boots from IDE, not AHCI, so it can be protected from its start
    uefi: bool = False  # of an HVM guest: its firmware is OVMF, not SeaBIOS

    @property
    def chains(self) -> bool:
        """Whether the guest's IDE disk leads on to a SCSI disk with the kernel. SeaBIOS reads a SCSI disk by DMA, and
        an IDE disk word by word, which takes a quarter of an hour on a slow machine.
        """
        return not self.uefi and (self.ide or not self.pv_drivers)

    def config(self) -> str:
        """Return the guest's configuration file for xl."""
        lines = [f'name="{self.name}"', f"memory={self.memory}", f"vcpus={self.vcpus}"]
        if self.native_tsc:
            lines.append(TSC)
        if self.network:
            # An HVM guest gets xl's default card, rtl8139. The driver of e1000 reads some 60 registers every 2 s, for
            # which a guest on a slow machine has no time.
            lines.append(f"vif=['bridge=guests,mac={MAC}']")
        if self.store or self.hvm:
            lines.append(f"uuid='{STORE_UUID}'")
        return "\n".join([*lines, *(self._hvm_config() if self.hvm else self._pvh_config()), ""])

    def kernel_line(self) -> str:
        """Return the guest's kernel line. An HVM guest has it on its boot disk."""
        # By an emulated serial port a tick takes more than a second, and the report of a stall takes minutes.
        line = "console=hvc0" if self.pv_drivers else "console=ttyS0 xen_nopv tick=5 rcupdate.rcu_cpu_stall_suppress=1"
        line += f" quiet rdinit=/init pages={self.pages} rate={self.rate}"
        if self.pressure:
            line += f" pressure={self.pressure}"
        if self.spin:
            line += " spin=1"
        if self.network:
            line += f" address={'dhcp' if self.dhcp else f'{ADDRESS}/24'} echo={ECHO_PORT}"
        if self.service:
            line += f" serve={SERVICE_PORT}"
        if self.disk:
            line += f" disk={DISK} persistent={int(self.persistent_grants)}"
        if self.store:
            line += f" store={'xvdb' if self.hvm else DISK} requests={self.requests}"
        return line

    def _pvh_config(self) -> list[str]:
        lines = ['type="pvh"', 'kernel="/root/vmlinuz"', 'ramdisk="/root/initrd.gz"', f'extra="{self.kernel_line()}"']
        if self.shim:
            # QEMU's processor is of family 15, in which the shim sets a bit that Xen does not let a guest set.
            lines += ["pvshim=1", 'cpuid="host,family=6"']
        if self.disk:
            access = "rw" if self.writable else "ro"
            lines.append(f"disk=['format=raw,vdev={DISK},access={access},target=/root/disk.img']")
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
            # Xl does not know of this disk. On a slow host three scripts for disks take more than its 40 s.
            drive = f"file={KERNEL_DISK},id=kernel,format=raw,if=none,readonly=on"
            words = ["-device", "lsi53c895a", "-drive", drive, "-device", "scsi-hd,drive=kernel"]
            lines.append(f"device_model_args={words}")
        if self.uefi:
            lines.append('bios="ovmf"')
        elif not self.chains:
            lines.append('hdtype="ahci"')  # which SeaBIOS reads by DMA
        if not self.pv_drivers:
            lines.append(f'serial="file:/var/log/xen/console/guest-{self.name}.log"')  # where others have their console
        return lines


# Lying in dom0's /root for whoever plays by hand: `xl create pvh.cfg`.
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
