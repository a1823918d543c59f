"""The real engine on the fake Xen, attached to a virtio guest's real QEMU, and the replica that its epochs produce."""

from __future__ import annotations

import errno
import json
import mmap
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from checkpointd import native
from checkpointd.daemon.status import LightEpochStatus
from checkpointd.hypervisor.xen import domain as domains
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.util import syscalls
from tests.support.fakes.dom0 import NR_PFNS, RAM, Attached, Dom0, info_of
from tests.support.fakes.hypervisor import KEY, staged
from tests.support.fakes.libxen import DOMID
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.virtio_guest import VirtioGuest
from tests.support.rigs.virtio_qemu import INTERPOSER, PAGE, QemuBuild, VirtioQemu, ffi, planted_interposer

LIGHT = "light"
# The causes of full epochs that a stall of the machine can produce at any time.
STALLS = frozenset({"busy", "long-pause", "periodic", "unresponsive"})
CONFIG = json.dumps({"c_info": {"type": "hvm"}, "b_info": {"device_model": VIRTIO_DEVICE_MODEL}})
INFO = replace(info_of(), config={**info_of().config, "xl": CONFIG})
RECORD_HEADER = 16  # bytes before the state in libxl's record

# The words of struct xen_interposer_page, for interposer_page().
SLEEPS, ACCESSES, LAST_KIND, LAST_ADDRESS, REQUEST, MISMATCH, DOORBELLS = 0, 1, 2, 4, 6, 7, 8
RUN, NOTIFY, PARK = range(3)  # enum xen_loop_request


def interposer_page(qemu: VirtioQemu) -> memoryview:
    """Map the page of a QEMU's interposer, as words of 32 bits."""
    files = Path(f"/proc/{qemu.process.pid}/fd").iterdir()
    with next(each for each in files if "checkpointd-interposer" in os.path.realpath(each)).open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("I")


class VirtioEngine:
    """Takes checkpoints with native.pause(), and checks the replica's memory after each. The backend's EMULATORS must
    be QEMU's directory.
    """

    def __init__(self, dom0: Dom0, guest: VirtioGuest) -> None:
        self.dom0, self.guest, self.qemu = dom0, guest, guest.qemu
        self.memory = bytearray(RAM * PAGE)  # of the replica
        self.state = b""  # the replica's device state
        self._during: list[Callable[[], object]] = []
        self._errors: list[BaseException] = []
        self._paused_memory = b""
        dom0.guest.emulated, dom0.guest.drivers = True, 0
        dom0.put(f"/local/domain/{DOMID}/image/device-model-pid", str(self.qemu.process.pid))
        with ExitStack() as stack:
            dom0.guest.device_log = ffi.cast("uint8_t *", self.qemu.shared.dirty)
            stack.callback(setattr, dom0.guest, "device_log", ffi.NULL)
            self.attached = stack.enter_context(closing(Attached(dom0, self.qemu.directory, info=INFO)))
            self.domain = self.attached.domain
            self.domain.enable_dirty_log()
            self._hook_context()
            self._mappings = stack.enter_context(closing(native.Mappings(self.domain.table, NR_PFNS, 1 << 30)))
            self._arena = stack.enter_context(closing(native.Arena(NR_PFNS, NR_PFNS, PAGE, 0)))
            self._pending, self._carried = native.Bitmap(NR_PFNS), native.Bitmap(NR_PFNS)
            self._pending.fill()
            self.close = stack.pop_all().close

    def _hook_context(self) -> None:
        """The pause reads the context after the pages, and before the device state."""
        read_context = self.attached.table.context

        def context(domain: Any, buffer: Any, capacity: int) -> int:
            while self._during:
                self._during.pop()()
            self._paused_memory = self.qemu.memory[:]
            return int(read_context(domain, buffer, capacity))

        self._context = xen.ffi.callback(
            xen.ffi.typeof(read_context), context, -errno.EIO, lambda _, error, __: self._errors.append(error)
        )
        self.attached.table.context = self._context

    @property
    def status(self) -> LightEpochStatus:
        status = self.domain.light_epochs()
        assert status is not None
        return status

    def _counts(self) -> Counter[str]:
        status = self.status
        return Counter({LIGHT: status.light, **status.full})

    def pause(self, timeout: float = TIMEOUT, *, keep_suspended: bool = False) -> native.CaptureResult:
        """Attempt a checkpoint, and apply it to the replica. `timeout`: s for the suspend."""
        result = native.pause(
            *(self.domain.table, self._mappings, self._pending, self._carried, self._arena),
            key=KEY,
            suspend_timeout_ns=int(timeout * 1e9),
            keep_suspended=keep_suspended,
            detect_zero=False,
        )
        if self._errors:
            raise self._errors.pop()
        if result.status == 0:
            self._carried.clear()
            for pfn, page in staged(self._arena).items():
                if pfn < RAM:  # QEMU does not share the pages that a test adds
                    self.memory[pfn * PAGE : (pfn + 1) * PAGE] = page
            with self._arena.devices as record:
                self.state = bytes(record[RECORD_HEADER : 8 + int.from_bytes(record[4:8], "little")])
            is_current = self.memory == self._paused_memory  # not in the assertion, whose report would compare them
            assert is_current, "the replica's memory differs from the guest's"
        return result

    def checkpoint(self, during: Callable[[], object] | None = None, *, keep_suspended: bool = False) -> str:
        """Take an epoch, and return LIGHT or the cause of a full one. `during` is called once, after the pages were
        copied. With `keep_suspended` the guest is resumed separately.
        """
        before, self._during = self._counts(), [during] if during else []
        assert self.pause(keep_suspended=keep_suspended).problem is None
        if keep_suspended:
            assert self.dom0.suspended
            assert self.attached.resume() == 0
        assert not self.dom0.suspended
        (kind,) = (self._counts() - before).elements()
        return kind

    def repeat_until(self, expected: str, attempt: Callable[[], str], tolerated: Sequence[str] = ()) -> None:
        """Repeat `attempt` until it returns `expected`. Fails for another result that no stall explains."""

        def has_succeeded() -> bool:
            kind = attempt()
            assert kind in {expected, *tolerated, *STALLS}, f"the epoch was {kind}, not {expected}"
            return kind == expected

        until(has_succeeded, f"an epoch of the kind {expected}")

    def settle(self) -> None:
        """Take epochs until one is light."""
        self.repeat_until(LIGHT, self.checkpoint, [cause for cause in self.status.full if cause != "mismatch"])

    def expect(self, expected: str, event: Callable[[], object]) -> None:
        """Check the kind of the epoch that follows a light one and `event`, which may be repeated."""

        def attempt() -> str:
            self.settle()
            event()
            return self.checkpoint()

        self.repeat_until(expected, attempt)

    def audit(self) -> None:
        """Take full epochs until one is audited. Unlike the periodic epoch, a long suspend needs no wait."""
        audits = self.status.audits
        until(lambda: self.checkpoint(keep_suspended=True) and self.status.audits > audits, "an audit")

    def fail_over(self) -> VirtioGuest:
        """Start a new QEMU from the replica, with an empty disk. The caller closes it."""
        directory = Path(tempfile.mkdtemp(prefix="", dir=self.qemu.directory))
        with open(syscalls.memfd_create("replica"), "r+b", buffering=0) as memory:
            memory.write(self.memory)
            qemu = VirtioQemu(self.qemu.build, directory, memory.fileno(), devices=self.qemu.devices, state=self.state)
        return VirtioGuest(qemu)


class VirtioHost:
    """Starts a guest and its engines, and closes them at the end of the test."""

    def __init__(self, dom0: Dom0, build: QemuBuild, made: ExitStack, directories: Callable[[], Path]) -> None:
        self.dom0, self.build, self._made, self._new_directory = dom0, build, made, directories

    def start(
        self, devices: Sequence[str] = (), interposer: Path | None = INTERPOSER, state: bytes = b""
    ) -> VirtioGuest:
        """Return a guest that has not booted, or that continues from `state`."""
        directory, memory = self._new_directory(), self.dom0.lib.fake_frames()
        qemu = VirtioQemu(self.build, directory, memory, interposer=interposer, devices=devices, state=state)
        self._made.callback(qemu.close)
        for module in (domains, xen):
            self._made.enter_context(mock.patch.object(module, "EMULATORS", bytes(directory)))
        return VirtioGuest(qemu, self.dom0.lib.fake_dirty)

    def attach(self, guest: VirtioGuest) -> VirtioEngine:
        engine = VirtioEngine(self.dom0, guest)
        self._made.callback(engine.close)
        self._made.callback(guest.qemu.cont)  # after a failure, the engine must not wait for a hung QEMU
        return engine

    def protect(self, devices: Sequence[str] = (), *, interposer: Path | None = INTERPOSER) -> VirtioEngine:
        guest = self.start(devices, interposer=interposer)
        guest.boot()
        return self.attach(guest)

    def take_over(self, engine: VirtioEngine) -> VirtioEngine:
        """Kill the guest of `engine`, and protect the one that continues from its replica, with an empty disk."""
        engine.close()
        engine.qemu.kill()
        engine.qemu.memory[:] = engine.memory
        return self.attach(self.start(engine.qemu.devices, state=engine.state))

    def protect_with(self, fault: tuple[str, str]) -> VirtioEngine:
        return self.protect(interposer=planted_interposer(self._new_directory(), *fault))
