"""The Xen adapter of the hypervisor port with the toolstack that its conformance tests need. Runs in dom0."""

from __future__ import annotations

import ctypes
import ctypes.util
import struct
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from checkpointd.hypervisor.base import Domain, DomainInfo, UnsafeOptions
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.lib import Xenstore, check, ffi, lib, open_libs
from checkpointd.stream.records import RecordType, split_records
from tests.support.lab.guests import TSC
from tests.support.rigs.backends import Table
from tests.support.rigs.host_processes import PATIENCE

BOOT = 180  # s; Linux in two layers of software emulation, beside others
LOOK = 0.05  # s; between two looks at something that has no event
# Shutdown reasons, public/sched.h, by the name of the end.
REASONS = {"poweroff": 0, "reboot": 1, "crash": 3}
MEMORY = 128  # MiB
KERNEL = Path("/root/vmlinuz")
RAMDISKS = (Path("/root/initrd.gz"), Path("/root/guest-initrd.gz"))  # the lab's, or the one by hand


class XenAdapter:
    """Guests of 128 MiB, PVH, created by xl without its daemon: who looks on is the test."""

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.hypervisor = XenHypervisor(run_dir, UnsafeOptions(disk=False, output=False, untested=False))
        self.domains: list[Domain] = []
        self.guests: list[DomainInfo] = []
        self._libs = open_libs()

    def guest(self, program: str = "dirty:16@1", name: str = "", vcpus: int = 1) -> DomainInfo:
        """`program`: "dirty:PAGES@RATE", pages written at random, so many a second."""
        pages, rate = program.removeprefix("dirty:").split("@")
        ramdisk = next(path for path in RAMDISKS if path.exists())
        name = name or f"conformance-{uuid.uuid4().hex[:8]}"
        config = self.run_dir / f"{name}.cfg"
        config.write_text(
            f'name="{name}"\ntype="pvh"\n{TSC}\nkernel="{KERNEL}"\nramdisk="{ramdisk}"\n'
            f"memory={MEMORY}\nvcpus={vcpus}\n"
            f'extra="console=hvc0 quiet rdinit=/init pages={pages} rate={rate}"\n'
        )
        subprocess.run(["xl", "create", "-q", "-e", str(config)], check=True, timeout=BOOT)
        domid = int(subprocess.check_output(["xl", "domid", name], timeout=BOOT))
        info = self.hypervisor.find(domid=domid)
        self.guests.append(info)
        self._await_boot(info)
        return info

    def _await_boot(self, info: DomainInfo) -> None:
        """Wait until the guest says that it can be suspended (Linux, setup_shutdown_watcher)."""
        store = Xenstore(self._libs)
        deadline = time.monotonic() + BOOT
        while store.read(f"/local/domain/{info.domid}/control/feature-suspend") != "1":
            assert time.monotonic() < deadline, f"{info.name} does not boot"
            time.sleep(LOOK)
        store.close()

    def attach(self, info: DomainInfo) -> tuple[Domain, Table]:
        domain = self.hypervisor.attach(info.domid)
        self.domains.append(domain)
        return domain, Table(domain)

    def stop(self, info: DomainInfo) -> None:
        """Pause the guest, which answers nothing until go_on()."""
        check(lib.xen_pause(self._libs, info.domid), "pause")

    def go_on(self, info: DomainInfo) -> None:
        check(lib.xen_unpause(self._libs, info.domid), "unpause")

    def end(self, info: DomainInfo, how: str) -> None:
        """Let the guest end as if it had wanted to: "poweroff", "reboot", "crash"."""
        found = ctypes.util.find_library("xenctrl")
        assert found, "no libxenctrl"
        xenctrl = ctypes.CDLL(found)  # a call that nothing but a test needs
        xenctrl.xc_interface_open.restype = ctypes.c_void_p
        handle = ctypes.c_void_p(xenctrl.xc_interface_open(None, None, 0))
        assert xenctrl.xc_domain_shutdown(handle, ctypes.c_uint32(info.domid), REASONS[how]) == 0
        xenctrl.xc_interface_close(handle)

    def destroy(self, info: DomainInfo) -> None:
        subprocess.run(["xl", "destroy", str(info.domid)], check=True, timeout=PATIENCE)

    def is_running(self, info: DomainInfo) -> bool:
        state = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, info.domid, state), "state")
        return not state.flags & (lib.XEN_STATE_SHUTDOWN | lib.XEN_STATE_PAUSED)

    def wait_running(self, info: DomainInfo) -> None:
        deadline = time.monotonic() + PATIENCE
        while not self.is_running(info):
            assert time.monotonic() < deadline, f"{info.name} does not run"
            time.sleep(LOOK)

    @staticmethod
    def timeless(context: bytes) -> object:
        """The part of a context that does not change while the guest stands still. Xen's devices go on counting by the
        clock (the TSC, the PIT, the PM timer), so of HVM_CONTEXT only the list of devices is compared.
        """
        return [
            (type_, list(_devices(body)) if type_ == RecordType.HVM_CONTEXT else bytes(body))
            for type_, body in split_records(context)
        ]

    def close(self) -> None:
        for domain in self.domains:
            domain.close()
        for info in self.guests:
            subprocess.run(["xl", "destroy", str(info.domid)], timeout=PATIENCE, capture_output=True)
        left = {info.uuid for info in self.hypervisor.domains()}
        assert not left & {info.uuid for info in self.guests}


def _devices(context: memoryview) -> Iterator[tuple[int, int, int]]:
    """Type, instance and length in bytes of each entry (public/hvm/save.h, struct hvm_save_descriptor)."""
    at = 0
    while at < len(context):
        type_, instance, length = struct.unpack_from("<HHI", context, at)
        yield type_, instance, length
        at += 8 + length
    assert at == len(context), "the last entry is cut short"
