"""The Xen backend, with the toolstack operations that the hypervisor conformance tests need. Runs in dom0."""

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
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, ffi, lib, open_libs
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.wire.stream.records import RecordType, split_records
from tests.support.lab.guests import TSC
from tests.support.rigs.backends import Table
from tests.support.rigs.host_processes import PATIENCE

BOOT = 180  # s; Linux boots under two layers of emulation, next to other guests
POLL_INTERVAL = 0.05  # s between two polls
# Shutdown reason codes (public/sched.h).
REASONS = {"poweroff": 0, "reboot": 1, "crash": 3}
MEMORY = 128  # MiB
KERNEL = Path("/root/vmlinuz")
RAMDISKS = (Path("/root/initrd.gz"), Path("/root/guest-initrd.gz"))  # the lab's, or one that was built by hand


class XenAdapter:
    """Creates PVH guests of 128 MiB without xl's monitor daemon, so that only the test reacts to their shutdown."""

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.hypervisor = XenHypervisor(run_dir, UnsafeOptions(disk=False, output=False, untested=False))
        self.domains: list[Domain] = []
        self.guests: list[DomainInfo] = []
        self._libs = open_libs()

    def guest(self, program: str = "dirty:16@1", name: str = "", vcpus: int = 1) -> DomainInfo:
        """Create a guest. `program` is "dirty:PAGES@RATE": RATE random writes per second over PAGES pages."""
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
        """Wait until the guest announces that it can be suspended (Linux, setup_shutdown_watcher)."""
        store = Xenstore(self._libs)
        deadline = time.monotonic() + BOOT
        while store.read(f"/local/domain/{info.domid}/control/feature-suspend") != "1":
            assert time.monotonic() < deadline, f"{info.name} does not boot"
            time.sleep(POLL_INTERVAL)
        store.close()

    def attach(self, info: DomainInfo) -> tuple[Domain, Table]:
        domain = self.hypervisor.attach(info.domid)
        self.domains.append(domain)
        return domain, Table(domain)

    def stop(self, info: DomainInfo) -> None:
        """Pause the guest, which then responds to nothing."""
        check(lib.xen_pause(self._libs, info.domid), "pause")

    def cont(self, info: DomainInfo) -> None:
        check(lib.xen_unpause(self._libs, info.domid), "unpause")

    def end(self, info: DomainInfo, how: str) -> None:
        """Shut the guest down as if by its own request: "poweroff", "reboot" or "crash"."""
        found = ctypes.util.find_library("xenctrl")
        assert found, "no libxenctrl"
        xenctrl = ctypes.CDLL(found)  # the product has no binding for this call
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
            time.sleep(POLL_INTERVAL)

    @staticmethod
    def timeless(context: bytes) -> object:
        """Return the part of a context that is constant while the guest is paused. Xen's clock devices (TSC, PIT, PM
        timer) keep counting, so only the list of devices in HVM_CONTEXT is compared.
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
    """Yield the type, instance and length in bytes of each entry (public/hvm/save.h, struct hvm_save_descriptor)."""
    at = 0
    while at < len(context):
        type_, instance, length = struct.unpack_from("<HHI", context, at)
        yield type_, instance, length
        at += 8 + length
    assert at == len(context), "the last entry is truncated"
