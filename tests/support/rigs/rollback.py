"""In dom0: a primary VM whose checkpoints go into a Replica, and a secondary VM that is rolled back to them.

Both are domains of one host. Each has its own disk and an unbridged vif, through which dom0 sends it UDP datagrams.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import re
import secrets
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

from checkpointd.devices.block import dm
from checkpointd.hypervisor.xen.colo.backends import Backends
from checkpointd.hypervisor.xen.colo.rollback import DomainRollback
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.lib import Xenstore, check, end_reason, ffi, lib, open_libs
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.native import CaptureResult
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, PAGES, UNPOPULATED, ZERO
from checkpointd.secondary.replica import Replica
from tests.support.fakes.page_parts import local_replica
from tests.support.fakes.parts import part
from tests.support.lab.blkback import persistent_grants
from tests.support.lab.guests import DISK, ECHO_PORT, MAC, MEMORY, TSC, ticks
from tests.support.rigs.bare_engine import LIMIT, MIB, PAGE, Engine

CLIENT, GUEST = "192.0.2.1", "192.0.2.2"
DISK_SIZE = MIB
DISK_DELAY = 400  # ms for each request of the secondary VM, so that some are in flight at a rollback
POLL_INTERVAL = 0.05  # s
SLACK = 256  # pages; more than Xen's overhead per guest
IDLE_TRIES = 100
STALL = 1.0  # s in which the guest usually fills its queue of disk requests
VCPUS = 2
RATE = 10  # page writes per second and vCPU; up to this rate a worker sleeps for 100 ms, so that its vCPU is often idle
# A hotplug script that writes one node. Xen's own take seconds under emulation, and would add the vif to a bridge.
SCRIPT = '#!/bin/sh\n[ "$1" != {command} ] || exec xenstore-write "$XENBUS_PATH/{node}" {value}\n'


class WrongMemoryError(AssertionError):
    """The secondary VM's memory differs from the checkpoint before its unpause."""

    def __init__(self, text: str, pfns: Sequence[int] = ()) -> None:
        super().__init__(text)
        self.pfns = pfns  # those whose content differs


class GuestFailedError(AssertionError):
    """A guest has crashed, does not respond, or reports corruption."""


class VcpuInfo(ctypes.Structure):
    """struct xen_domctl_getvcpuinfo, public/domctl.h."""

    _fields_ = (
        ("vcpu", ctypes.c_uint32),
        *((name, ctypes.c_uint8) for name in ("online", "blocked", "running")),
        ("cpu_time", ctypes.c_uint64),
        ("cpu", ctypes.c_uint32),
    )


def run(*argv: str) -> str:
    done = subprocess.run(argv, capture_output=True, text=True, timeout=LIMIT, check=False)
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}"
    return done.stdout.strip()


class LabDomain:
    """A paused domain with a vif and a disk."""

    def __init__(self, undo: ExitStack, folder: Path, name: str, boot: str, disk: str) -> None:
        self.patience = LIMIT  # s for each wait
        self._console = Path(f"/var/log/xen/console/guest-{name}.log")
        self._console.unlink(missing_ok=True)
        self._console_from = 0
        config = folder / f"{name}.cfg"
        script = _script(folder / "vif-script", "online", "hotplug-status", "connected")
        block = _script(folder / "block-script", "add", "physical-device", "{:x}:{:x}".format(*dm.number_of(disk)))
        disks = f"disk=['format=raw,vdev={DISK},access=rw,script={block},target={disk}']"
        config.write_text(
            f"name='{name}'\ntype='pvh'\nmemory={MEMORY}\nvcpus={VCPUS}\n{TSC}\n{boot}\n"
            f"vif=['mac={MAC},script={script}']\n{disks}\n"
        )
        run("xl", "create", "-q", "-e", "-p", str(config))
        undo.callback(run, "xl", "destroy", name)
        self.domid = int(run("xl", "domid", name))
        vif = f"vif{self.domid}.0"
        run("ip", "link", "set", vif, "up")
        run("ip", "address", "add", f"{CLIENT}/32", "dev", vif)
        run("ip", "route", "add", GUEST, "dev", vif, "metric", str(self.domid))
        run("ip", "neighbour", "replace", GUEST, "lladdr", MAC, "dev", vif)
        self._client = undo.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self._client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, vif.encode())
        self._client.settimeout(POLL_INTERVAL)
        self._has_disk = disk is not None

    @property
    def info(self) -> Any:
        info = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(open_libs(), self.domid, info), "no such domain")
        return info

    def console(self) -> str:
        """Return the console's output since skip_console()."""
        if not self._console.exists():
            return ""
        with self._console.open("rb") as file:
            file.seek(self._console_from)
            return file.read().decode(errors="replace").replace("\r", "")

    def skip_console(self) -> None:
        self._console_from = self._console.stat().st_size if self._console.exists() else 0

    def require_no_corruption(self) -> str:
        """Return console(). Raises GuestFailedError if the guest has reported corruption there."""
        console = self.console()
        if "CORRUPT" in console:
            raise GuestFailedError(f"domain {self.domid} reports corruption:\n{console[-3000:]}")
        return console

    def until(self, condition: Callable[[], object], what: str, interval: float = POLL_INTERVAL) -> None:
        """Raises GuestFailedError if the guest ends or `patience` runs out first."""
        end = time.monotonic() + self.patience
        while not condition():
            info = self.info
            if end_reason(info.flags) or time.monotonic() > end:
                state = f"flags {info.flags:#x}, {info.tot_pages} pages, {info.nr_online_vcpus} vCPUs"
                raise GuestFailedError(f"domain {self.domid} ({state}): {what}\n{self.console()[-3000:]}")
            time.sleep(interval)

    def wait_for_response(self) -> None:
        """Send datagrams until the guest echoes one."""
        token = secrets.token_bytes(8)

        def echoed() -> bool:
            with suppress(OSError):  # a timeout, or the vif has no carrier
                self._client.sendto(token, (GUEST, ECHO_PORT))
                while not self._client.recv(100).endswith(token):
                    pass
                return True
            return False

        self.until(echoed, "no response", interval=0)

    def wait_for_reports(self) -> None:
        """Wait until the guest has checked its memory and its disk."""

        def reported() -> bool:
            console = self.require_no_corruption()
            return bool(ticks(console) and (not self._has_disk or re.search(r"stored \d+ .* OK\n", console)))

        self.until(reported, "no report")

    def wait_for_size(self, mib: int, meanwhile: Callable[[], object] = lambda: None) -> None:
        def has_size() -> bool:
            meanwhile()
            return bool(abs(self.info.tot_pages - mib * MIB // PAGE) <= SLACK)

        self.until(has_size, f"not ballooned to {mib} MiB")


class ReplicatingEngine(Engine):
    """The engine's checkpoint code, with a secondary's Replica as its image."""

    def __init__(self, domid: int) -> None:
        super().__init__(domid)
        self.replica = local_replica(f"rollback-{domid}", self.nr_pfns, Budget(2 * MEMORY * MIB))
        self._parts = itertools.count()  # the replica skips a part whose number repeats

    def _apply(self, outcome: CaptureResult) -> CaptureResult:
        if outcome.status == 0:
            arena = self.arena
            content: dict[Any, Any] = {
                PAGES: arena.records,
                ZERO: [bytes(arena.zero_pfns)],
                UNPOPULATED: [bytes(arena.gone_pfns)],
                CONTEXT: bytes(arena.context),
            }
            made = part((self.replica.epoch or 0) + 1, next(self._parts), content, final=bool(content[CONTEXT]))
            self.replica.admit(made, self.key)
            if made.final:
                self.replica.commit(made, self.key)
        self.carried.clear()
        return outcome

    def close(self) -> None:
        self.replica.close()
        super().close()


class PrimaryVm(LabDomain):
    """A booted guest that stays suspended between its checkpoints, to leave the host's CPU to the secondary VM."""

    def __init__(self, undo: ExitStack, folder: Path) -> None:
        self.disk = b""  # its content at the last checkpoint
        self._volume = folder / "primary.img"
        line = f"console=hvc0 quiet rdinit=/init pages=256 rate={RATE * VCPUS} address={GUEST}/24 echo={ECHO_PORT}"
        line += f" store={DISK} requests=50"
        undo.enter_context(persistent_grants(enabled=False))
        boot = f"kernel='/root/vmlinuz'\nramdisk='/root/initrd.gz'\nextra='{line}'"
        device = _loop(undo, self._volume)
        super().__init__(undo, folder, "rollback-primary", boot, device)
        run("xl", "unpause", str(self.domid))
        self.wait_for_reports()
        self.wait_for_response()
        self.engine = undo.enter_context(closing(ReplicatingEngine(self.domid)))
        self._suspend()

    def checkpoint(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Let the guest run, at least during `meanwhile`, and commit a new checkpoint."""
        self.resume()
        meanwhile()
        self._suspend()

    def resume(self) -> None:
        check(lib.xen_resume_own(self.engine.domain), "resume")
        self.wait_for_response()

    def balloon_to(self, mib: int) -> None:
        run("xl", "mem-set", str(self.domid), str(mib))
        self.wait_for_size(mib, self.engine.mappings.refresh)

    def _suspend(self) -> None:
        self.engine.epoch(stay=True)
        # A write that is in flight may be missing or torn here. The guest repeats it after a restore.
        self.disk = self._volume.read_bytes()


class SecondaryVm(LabDomain):
    """A shell with a slow disk, which is rolled back to the primary VM's checkpoints."""

    def __init__(self, undo: ExitStack, folder: Path, primary: PrimaryVm) -> None:
        self.primary = primary
        self.rollbacks = 0
        self.waits_for_disk = 0  # rollbacks that have waited for the requests of stall_disk()
        self._volume = folder / "secondary.img"
        kernel = folder / "stub-kernel"
        kernel.write_bytes(stub_kernel())
        self._disk = f"rollback-{secrets.token_hex(4)}"  # the name of its device-mapper device
        self._is_stalled = False
        disk = _slow(undo, self._disk, _loop(undo, self._volume))
        super().__init__(undo, folder, "rollback-secondary", f"kernel='{kernel}'", disk)
        self.domain = undo.enter_context(
            closing(DomainRollback(open_libs(), self.domid, primary.engine.static_records(), timeout=LIMIT))
        )
        undo.callback(self._end_stall)
        self._ctrl = ctypes.CDLL(f"libxenctrl.so.{versions.running()}")
        self._ctrl.xc_interface_open.restype = ctypes.c_void_p
        self._xch = ctypes.c_void_p(self._ctrl.xc_interface_open(None, None, 0))
        undo.callback(self._ctrl.xc_interface_close, self._xch)
        self._rings = set(self.domain._loader.rings.values())

    def roll_back(self) -> None:
        """Roll back to the last checkpoint, and compare all memory with the image before the unpause."""
        replica = self.primary.engine.replica
        check_memory = False  # at the unpause that follows disks_quiet()

        def disks_quiet() -> None:
            nonlocal check_memory
            check_memory = True
            with self._volume.open("r+b") as volume:
                volume.write(self.primary.disk)

        def unpause() -> None:
            if check_memory:
                self._end_stall()  # if the rollback has not waited for the disk
                self._compare(replica)
                self.require_no_corruption()  # since the previous rollback
                self.skip_console()
            DomainRollback.unpause(self.domain)

        def revoke_grants() -> bool:
            revoked = Backends._revoke_grants(self.domain._backends)
            if not revoked:
                self.waits_for_disk += self._is_stalled
                self._end_stall()
            return revoked

        with (
            mock.patch.object(self.domain, "unpause", unpause),
            mock.patch.object(self.domain._backends, "_revoke_grants", revoke_grants),
        ):
            assert self.domain.rollback(replica, disks_quiet) == replica.epoch
        self.rollbacks += 1

    def idle_vcpus(self) -> dict[int, int]:
        """Return the CPU time, in ns, of each vCPU that is blocked."""
        found, info = {}, VcpuInfo()
        for vcpu in range(VCPUS):
            assert self._ctrl.xc_vcpu_getinfo(self._xch, self.domid, vcpu, ctypes.byref(info)) == 0
            if info.blocked:
                found[vcpu] = info.cpu_time
        return found

    def pause_when_idle(self) -> None:
        """Pause the guest, if possible while all its vCPUs are blocked. On an overloaded machine they may never be."""
        for _ in range(IDLE_TRIES):
            self.domain.pause()
            if len(self.idle_vcpus()) == VCPUS:
                return
            self.domain.unpause()
            time.sleep(POLL_INTERVAL)

    def stall_disk(self) -> None:
        """Keep the guest's next disk requests in flight until a rollback waits for them, or else until it has restored
        the memory. A fixed delay would be too short on a slow machine.
        """
        self._is_stalled = True
        dm.suspend(self._disk)
        time.sleep(STALL)

    def _end_stall(self) -> None:
        if self._is_stalled:
            self._is_stalled = False
            dm.resume(self._disk)
            dm.suspend(self._disk)  # returns when the requests have completed
            dm.resume(self._disk)

    def balloon_out(self, mib: int) -> None:
        """Make only this VM give memory back."""
        size = self.info.tot_pages * PAGE // MIB - mib
        with closing(Xenstore(open_libs())) as store:
            store.write(f"/local/domain/{self.domid}/memory/target", str(size * 1024))
        self.wait_for_size(size)

    def _compare(self, replica: Replica) -> None:
        """A page that is missing from the domain is an error too."""
        wrong: list[int] = []
        for pfns in replica.populated.batches(lib.XEN_BATCH):
            found = lib.xen_compare_pages(open_libs(), self.domid, replica.address, pfns, len(pfns))
            if found < 0:
                raise WrongMemoryError(f"a page near {pfns[0]:#x} cannot be read: {os.strerror(-found)}")
            wrong += [pfn for pfn in pfns[0:found] if pfn not in self._rings]
        if wrong:
            raise WrongMemoryError(f"{len(wrong)} pages differ: {', '.join(map(hex, wrong[:20]))}", wrong)
        if self.info.tot_pages != replica.populated.count():
            raise WrongMemoryError(f"{self.info.tot_pages} pages instead of {replica.populated.count()}")


def _script(path: Path, command: str, node: str, value: str) -> Path:
    path.write_text(SCRIPT.format(command=command, node=node, value=value))
    path.chmod(0o755)
    return path


def _loop(undo: ExitStack, file: Path) -> str:
    """Return a loop device over a new, empty volume."""
    file.write_bytes(bytes(DISK_SIZE))
    device = run("losetup", "--find", "--show", str(file))
    undo.callback(run, "losetup", "--detach", device)
    return device


def _slow(undo: ExitStack, name: str, device: str) -> str:
    """Return a device that delays each request to `device`."""
    run("modprobe", "dm-delay")
    number = dm.create(name, dm.Table(DISK_SIZE // 512, "delay", f"{device} 0 {DISK_DELAY}"))
    undo.callback(dm.remove, name, deferred=True)
    return dm.path_of(number)
