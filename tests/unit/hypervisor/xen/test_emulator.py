"""An HVM guest's device model during a checkpoint and after an engine's death, with the real QEMU and a fake Xen."""

from __future__ import annotations

import errno
import itertools
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.base import EndReason, SuspendState
from checkpointd.hypervisor.xen import domain as domains
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core.corrections import ACPI_PORTS
from checkpointd.hypervisor.xen.recovery import cleanup, engine_state, supervisor
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError
from checkpointd.util.proc import HostIdentity
from tests.support.fakes.dom0 import SUSPEND, UUID, Attached, Dom0, info_of
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.pause import SuspendRig, compile_fake_pause
from tests.support.fakes.pvh_checkpoint import acpi_events, set_context
from tests.support.harness.prerequisites import failure_of, skip_if
from tests.support.harness.processes import until
from tests.support.rigs import device_model
from tests.support.rigs.device_model import SECTOR, DeviceModel

# Only the slow tier installs the device model.
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

SHORT = 20_000_000  # ns; a healthy device model replies faster
HOUR = 3600 * 10**9  # ns
WRITES_WAIT = xen.ffi.new("uint64_t *", 1)  # a write log with backpressure
STATE_MAX = 1 << 20  # bytes for a state
HVM = replace(info_of(), config={**info_of().config, "xl": '{"c_info": {"type": "hvm"}}'})
UNUSED = 32000  # a domid that no other test uses, because all tests share /proc


@pytest.fixture
def start(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., DeviceModel]]:
    directory = tmp_path_factory.mktemp("qemu")  # the path of a socket has to be short
    with ExitStack() as made:

        def begin(*devices: str) -> DeviceModel:
            model = DeviceModel(directory, devices or device_model.DEVICES)
            made.callback(model.kill)
            return model

        monkeypatch.setattr(domains, "EMULATORS", bytes(directory))
        monkeypatch.setattr(xen, "EMULATORS", bytes(directory))
        yield begin


@pytest.fixture
def model(start: Callable[..., DeviceModel]) -> DeviceModel:
    return start()


@pytest.fixture
def engine(dom0: Dom0, model: DeviceModel, tmp_path: Path) -> Iterator[Attached]:
    """An engine attached to an HVM guest with PV drivers."""
    dom0.guest.emulated = True
    dom0.guest.drivers = 1
    with closing(Attached(dom0, tmp_path, info=HVM)) as attached:
        yield attached


def state(engine: Attached, capacity: int = STATE_MAX) -> bytes | int:
    buffer = xen.ffi.new("uint8_t[]", capacity)
    size = int(engine.table.devices(engine.table.domain, buffer, capacity))
    return bytes(xen.ffi.buffer(buffer, size)) if size >= 0 else size


def test_each_checkpoint_saves_device_model_state(dom0: Dom0, engine: Attached, model: DeviceModel) -> None:
    sizes = set()
    for epoch in range(1, 4):
        assert engine.suspend() == 0
        assert not model.runs
        record = state(engine)
        assert isinstance(record, bytes)
        kind, length, emulator, index, signature, version = struct.unpack_from("<6I", record)
        assert (kind, emulator, index, signature.to_bytes(4, "little"), version) == (3, 2, 0, b"QEVM", 3 << 24)
        assert len(record) % 8 == 0
        assert len(record) - 8 < length + 8 <= len(record), "except for padding"
        sizes.add(length)
        assert engine.resume() == 0
        assert model.runs
        assert dom0.guest.resumes == epoch
    assert len(sizes) == 1


@pytest.mark.parametrize("drivers", [0, 1])
def test_long_suspend_saves_device_model_state_once(
    dom0: Dom0, engine: Attached, model: DeviceModel, drivers: int
) -> None:
    """A second save would rewind the file while the first is being written."""
    dom0.guest.drivers = drivers
    assert engine.suspend() == engine.suspend() == 0
    first = state(engine)
    assert isinstance(first, bytes)
    assert first.count(b"QEVM") == 1
    model.hang()
    assert engine.suspend(SHORT) == 0
    assert state(engine) == first
    model.cont()
    assert engine.resume() == 0
    assert model.runs
    assert engine.suspend() == 0
    assert not model.runs


@pytest.mark.parametrize("resumed_by", ["engine", "supervisor"])
def test_power_off_that_coincides_with_a_forced_suspend_is_completed(
    dom0: Dom0, start: Callable[..., DeviceModel], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resumed_by: str
) -> None:
    model = start("-no-shutdown")
    dom0.guest.emulated, dom0.guest.drivers = True, 0
    with closing(Attached(dom0, tmp_path, info=HVM)) as engine:
        # Map the PIIX4's power management ports, enable them, and enter S5.
        for write in ("w 0xcf8 0x80000b40", "w 0xcfc 0xb001", "w 0xcf8 0x80000b80", "b 0xcfc 1", "h 0xb004 0x2000"):
            model.ask("human-monitor-command", **{"command-line": f"o /{write}"})
        until(lambda: not model.runs, "the power-off")
        assert engine.suspend() == 0
        if resumed_by == "engine":
            assert engine.resume() == -errno.ESHUTDOWN
        else:
            monkeypatch.setattr(xen, "open_libs", lambda: dom0.libs)
            with closing(XenDomainOps()) as ops:
                ops.resume(DOMID)
        assert (engine.domain.ended(), engine.domain.problem) == (EndReason.POWEROFF, None)


def test_unread_state_does_not_affect_later_checkpoint(engine: Attached, model: DeviceModel) -> None:
    for _ in range(2):
        assert engine.suspend() == engine.resume() == 0
    assert engine.suspend() == 0
    assert state(engine, 1000) == -errno.ENOSPC
    assert engine.resume() == engine.suspend() == 0
    assert isinstance(state(engine), bytes)


@pytest.mark.parametrize("sleeps", [0, 3])
def test_guest_without_active_pv_drivers_is_suspended_by_xen(
    dom0: Dom0, engine: Attached, model: DeviceModel, sleeps: int
) -> None:
    """A guest without PV drivers, or in S3, is not in a hypercall, so its registers must stay unchanged. The fake Xen
    enforces that.
    """
    dom0.guest.sleeps = sleeps
    dom0.guest.drivers = sleeps
    assert engine.suspend() == 0
    assert isinstance(state(engine), bytes)
    assert engine.resume() == 0
    dom0.guest.sleeps, dom0.guest.drivers = 0, 1  # it has loaded them since
    assert engine.suspend() == engine.resume() == 0
    assert model.runs


def test_timed_out_forced_suspend_is_cancelled(dom0: Dom0, engine: Attached) -> None:
    dom0.guest.drivers = 0
    dom0.guest.deferred = True
    assert engine.suspend(1) == -errno.ETIMEDOUT
    assert engine.resume() == 0
    dom0.lib.fake_reply()
    assert not dom0.suspended
    assert engine.suspend() == engine.resume() == 0


@pytest.mark.parametrize("end", ["checkpoint", "resume"])
def test_forced_suspend_that_xen_cannot_cancel_is_pending(dom0: Dom0, engine: Attached, end: str) -> None:
    dom0.guest.drivers, dom0.guest.deferred, dom0.guest.cannot_cancel = 0, True, True
    for _ in range(2):
        assert (engine.suspend(1), engine.resume()) == (-errno.EINPROGRESS, 0)
        assert engine.domain.suspend_state() is SuspendState.PENDING
    dom0.lib.fake_reply()
    assert engine.domain.suspend_state() is SuspendState.SUSPENDED
    if end == "checkpoint":
        assert engine.suspend() == 0
    assert engine.resume() == (end == "resume")
    assert (dom0.suspended, engine.domain.suspend_state()) == (False, SuspendState.RUNNING)


@pytest.mark.parametrize(("events", "ports"), [((0, 0x120), 1), ((0, 0), 0)])
def test_attach_moves_acpi_ports_that_a_restore_has_reset(
    dom0: Dom0, model: DeviceModel, tmp_path: Path, events: tuple[int, int], ports: int
) -> None:
    dom0.guest.emulated = True
    set_context(dom0.guest, acpi_events(*events))
    with closing(Attached(dom0, tmp_path, info=HVM)):
        assert dom0.guest.params[ACPI_PORTS] == ports


@pytest.mark.parametrize("drivers", [0, 1])
@pytest.mark.parametrize("backpressure", [False, True])
@pytest.mark.parametrize("end", ["checkpoint", "resume", "death"])
def test_slow_stop_is_a_pending_suspend(
    dom0: Dom0, engine: Attached, model: DeviceModel, drivers: int, end: str, *, backpressure: bool
) -> None:
    dom0.guest.drivers = drivers
    if backpressure:
        xen.lib.xen_domain_watch_writes(engine.domain._domain, WRITES_WAIT)
    model.hang()
    for _ in range(2):
        assert engine.suspend(HOUR if backpressure else 1) == state(engine) == -errno.EINPROGRESS
        assert engine.resume() == 0
        assert dom0.suspended
        assert engine.domain.suspend_state() is SuspendState.PENDING
        assert engine.domain._status_of(engine.domain._domain).late, "an exit must leave the supervisor running"
    (model.kill if end == "death" else model.cont)()
    until(lambda: engine.domain.suspend_state() is SuspendState.SUSPENDED, "the end of the stop")
    if end == "checkpoint":
        assert engine.suspend() == 0
        assert isinstance(state(engine), bytes)
    elif end == "death":
        assert engine.suspend() == -errno.ECONNRESET
    assert engine.resume() == (end == "resume")
    assert (dom0.suspended, engine.domain.suspend_state()) == (False, SuspendState.RUNNING)
    assert end == "death" or model.runs


@pytest.mark.parametrize("end", ["checkpoint", "resume", "timeout"])
def test_deferred_forced_suspend_under_backpressure_is_pending(dom0: Dom0, engine: Attached, end: str) -> None:
    dom0.guest.drivers, dom0.guest.deferred = 0, True
    xen.lib.xen_domain_watch_writes(engine.domain._domain, WRITES_WAIT)
    assert (engine.suspend(HOUR), engine.resume()) == (-errno.EINPROGRESS, 0)
    assert engine.domain.suspend_state() is SuspendState.PENDING
    xen.lib.xen_domain_watch_writes(engine.domain._domain, xen.ffi.NULL)
    if end == "timeout":
        assert engine.suspend(1) == -errno.ETIMEDOUT
    else:
        dom0.lib.fake_reply()
        assert engine.domain.suspend_state() is SuspendState.SUSPENDED
    if end == "checkpoint":
        assert engine.suspend() == 0
        assert isinstance(state(engine), bytes)
    assert engine.resume() == (end == "resume")
    assert (dom0.suspended, engine.domain.suspend_state()) == (False, SuspendState.RUNNING)


def wait_for_reply(dom0: Dom0, received: bytes) -> int:
    """Return the result of a wait for the QMP command 0, whose deadline has passed."""
    dom0.guest.emulated = True
    ours, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with theirs:
        theirs.sendall(received)
        qmp = xen.ffi.new("struct xen_qmp *", {"fd": ours.detach()})
        result = int(xen.lib.xen_emulator_release(dom0.libs, DOMID, b"", qmp, 0))
    if qmp.fd >= 0:
        socket.close(qmp.fd)
    return result


@pytest.mark.parametrize("flood", [b'{"event": "RTC_CHANGE"}\n', b"an endless line"])
def test_qmp_wait_ends_at_its_deadline_while_data_arrives(dom0: Dom0, flood: bytes) -> None:
    reply = b'\n{"return": {"running": true}, "id": 0}\n'
    assert wait_for_reply(dom0, flood + reply) == 0
    assert wait_for_reply(dom0, flood * 2000 + reply) == -errno.ETIMEDOUT


@pytest.mark.parametrize(("rest", "text"), [(b"", b""), (b" ", b""), (b' "', b""), (b' "why"}}', b"why")])
def test_qmp_error_is_not_read_beyond_its_line(dom0: Dom0, rest: bytes, text: bytes) -> None:
    assert wait_for_reply(dom0, b'{"id": 0, "error": {"desc":' + rest + b"\nthe next line") == -errno.EREMOTEIO
    assert xen.ffi.string(xen.lib.xen_libs_last_error()) == b"device model error: " + text


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[tuple[str, Path]]:
    """A loop device and its backing file. As with the write log, a write reaches the file only when it leaves dom0's
    page cache.
    """
    file = tmp_path / "volume"
    file.write_bytes(bytes(1 << 20))
    skip_if(failure_of("losetup", "--find", file))
    device = subprocess.check_output(["losetup", "--associated", file], text=True).partition(":")[0]
    yield device, file
    subprocess.run(["losetup", "--detach", device], check=True)


@pytest.mark.parametrize("planted", [False, True], ids=["as it is", "planted: closed before QEMU has stopped"])
def test_write_completed_for_guest_is_in_disk_epoch(
    dom0: Dom0, start: Callable[..., DeviceModel], volume: tuple[str, Path], tmp_path: Path, *, planted: bool
) -> None:
    """QEMU completes a write while it is still in dom0's page cache, and flushes it on `stop`. The checkpoint closes
    the disk epoch after suspend(), so suspend() must wait for that reply.
    """
    device, file = volume
    model = start(*device_model.ide_disk(device))
    dom0.guest.emulated, dom0.guest.drivers = True, 0
    written = b"w" * SECTOR
    with closing(Attached(dom0, tmp_path, info=HVM)) as engine:
        model.write_first_sector(written)
        if planted:
            model.hang()  # the guest is suspended, but `stop` gets no reply
        assert engine.suspend(SHORT if planted else 10**10) == (-errno.EINPROGRESS if planted else 0)
        assert dom0.suspended
        in_the_epoch = file.read_bytes()[:SECTOR]
        model.cont()
        assert engine.suspend() == engine.resume() == 0
    assert in_the_epoch == (bytes(SECTOR) if planted else written)


@pytest.fixture(scope="session")
def fake_pause(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return compile_fake_pause(tmp_path_factory.mktemp("fake-pause"))


@pytest.mark.parametrize("drivers", [0, 1])
@pytest.mark.parametrize("within", [True, False])
def test_guest_saved_by_libxl_is_not_resumed(
    fake_pause: Any, model: DeviceModel, drivers: int, *, within: bool
) -> None:
    """Xenstore does not show who requested a forced suspend. libxl also disables the device model's log."""
    guest = SuspendRig(fake_pause, model.directory)
    try:
        guest.facts.drivers = drivers
        assert guest.suspend() == guest.resume() == 0
        if within and not drivers:
            assert guest.suspend() == 0
            guest.facts.saved = True
        else:
            guest.facts.saved = True
            assert guest.suspend() == -errno.EBUSY
        assert guest.resume() == -errno.ESHUTDOWN
        assert guest.foreign
        assert guest.facts.resumes == 1
    finally:
        guest.lib.fake_detach()


def test_save_by_libxl_during_long_forced_suspend_keeps_the_log(fake_pause: Any, model: DeviceModel) -> None:
    guest = SuspendRig(fake_pause, model.directory)
    try:
        guest.facts.drivers = 0
        assert guest.begin_log() == guest.suspend() == guest.harvest()[0] == 0
        guest.facts.saved = True
        assert guest.harvest()[0] == -errno.EAGAIN
        assert guest.foreign
    finally:
        guest.lib.fake_detach()


def test_save_scan_detects_libxl_helper(tmp_path: Path) -> None:
    program = tmp_path / "libxl-save-helper"
    source = b"int pause(void); int main(void) { return pause(); }"
    subprocess.run(["gcc", "-x", "c", "-", "-o", program], input=source, check=True)
    savers = xen.ffi.new("struct xen_save_scan *")
    for _ in range(3):  # the first scan covers all processes, and later ones only new processes
        assert not xen.lib.xen_save_running(savers, UNUSED)
        process = subprocess.Popen([program, "--save-domain", "9", "-1", str(UNUSED), "0"])
        try:
            until(
                Path(f"/proc/{process.pid}/cmdline").read_bytes, "the process's arguments, which its start leaves open"
            )
            assert xen.lib.xen_save_running(savers, UNUSED)
            assert xen.lib.xen_save_running(savers, UNUSED), "new processes are scanned twice"
        finally:
            process.kill()
            process.wait()


def test_device_model_log_disabled_by_another_program_is_reenabled(engine: Attached, model: DeviceModel) -> None:
    """QEMU aborts if its log is disabled twice."""
    for _ in range(2):
        model.ask("xen-set-global-dirty-log", enable=False)
        subprocess.run(["true"], check=True)  # in place of libxl's save helper
        assert engine.suspend() == engine.resume() == 0
    engine.close()
    model.ask("xen-set-global-dirty-log", enable=False)
    assert model.runs


def test_guest_with_unsavable_device_is_refused(dom0: Dom0, start: Callable[..., DeviceModel], tmp_path: Path) -> None:
    """QEMU would crash while saving it."""
    model = start(*device_model.WITHOUT_STATE)
    dom0.guest.emulated = True
    with pytest.raises(UnsupportedGuestError, match="nvme"):
        Attached(dom0, tmp_path, info=HVM)
    assert model.runs


def test_guest_suspends_itself_only_with_pv_drivers(dom0: Dom0, engine: Attached) -> None:
    assert engine.domain.suspends_itself()
    dom0.guest.drivers = 0
    assert not engine.domain.suspends_itself()


def test_guest_with_ahci_disk_is_refused_until_pv_drivers_load(dom0: Dom0, model: DeviceModel, tmp_path: Path) -> None:
    config = '{"c_info": {"type": "hvm"}, "b_info": {"type.hvm": {"hdtype": "ahci"}}}'
    info = replace(HVM, config={**HVM.config, "xl": config})
    dom0.guest.emulated = True
    with pytest.raises(HypervisorError, match="AHCI"):
        Attached(dom0, tmp_path, info=info)
    dom0.guest.drivers = 1
    Attached(dom0, tmp_path, info=info).close()


# -------------------------------------------------------------------- crashes


@pytest.mark.parametrize("saved", [True, False])
@pytest.mark.parametrize("unmapped", [True, False])
def test_cleanup_resumes_guest_and_device_model(
    dom0: Dom0, engine: Attached, model: DeviceModel, ops: XenDomainOps, tmp_path: Path, *, saved: bool, unmapped: bool
) -> None:
    """The kernel closes a dead engine's socket only after it has unmapped the guest."""
    assert engine.suspend() == 0
    if saved:
        assert isinstance(state(engine), bytes)
    if unmapped:
        xen.lib.xen_emulator_close(engine.domain._domain)
    assert engine.state is not None
    assert "resumed the guest" in cleanup.clean_up(tmp_path, engine.state, ops).done
    assert model.runs
    assert not dom0.suspended


def test_resume_with_hung_device_model_keeps_guest_suspended(
    dom0: Dom0, engine: Attached, model: DeviceModel, ops: XenDomainOps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A running guest would lose its device writes."""
    monkeypatch.setattr(ops, "_emulator_timeout", SHORT / 1e9)
    model.hang()
    assert engine.suspend(SHORT) == -errno.EINPROGRESS
    for _ in range(2):
        with pytest.raises(HypervisorError, match="Cannot resume the device model"):
            ops.resume(DOMID)
        assert dom0.suspended
    assert (domain := ops.query(DOMID))
    assert domain.has_device_model
    model.cont()
    monkeypatch.setattr(ops, "_emulator_timeout", cleanup.EMULATOR_TIMEOUT)
    ops.resume(DOMID)
    assert not dom0.suspended
    assert model.runs


def test_hung_device_model_does_not_delay_the_removal_of_a_paused_domain(
    engine: Attached, model: DeviceModel, ops: XenDomainOps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent destroys a guest that was handed over only after `checkpointd recover` has exited."""
    monkeypatch.setattr(cleanup, "PAUSED_EMULATOR_TIMEOUT", SHORT / 1e9)
    monkeypatch.setattr(ops, "_emulator_timeout", 1e6)
    model.hang()
    assert engine.suspend(SHORT) == -errno.EINPROGRESS
    ops.pause(DOMID)
    with pytest.raises(HypervisorError, match="Cannot resume the device model"):
        ops.resume(DOMID)


def test_recover_waits_longer_for_device_model_than_supervisor(
    dom0: Dom0, engine: Attached, model: DeviceModel, ops: XenDomainOps, tmp_path: Path
) -> None:
    """The supervisor retries. `checkpointd recover` and a new engine try only once."""
    model.hang()
    assert engine.suspend(SHORT) == -errno.EINPROGRESS
    assert engine.state is not None
    threading.Timer(3 * supervisor.EMULATOR_TIMEOUT, model.cont).start()
    assert "resumed the guest" in cleanup.clean_up(tmp_path, engine.state, ops).done
    assert model.runs
    assert not dom0.suspended


@pytest.mark.parametrize("when", ["before", "stopped", "saved"])
def test_guest_is_resumed_when_device_model_dies(dom0: Dom0, engine: Attached, model: DeviceModel, when: str) -> None:
    if when == "before":
        model.kill()
        assert engine.suspend() == -errno.ECONNRESET
    else:
        assert engine.suspend() == 0
        if when == "saved":
            assert isinstance(state(engine), bytes)
        model.kill()
    assert engine.resume() == 0
    assert not dom0.suspended
    resumes = dom0.guest.resumes
    assert engine.suspend() == -errno.ECONNRESET
    assert engine.resume() == 0
    assert dom0.guest.resumes == resumes, "it is not suspended needlessly"
    assert engine.domain.ended() is None
    assert "device model" in str(engine.domain.problem)


def test_resume_with_non_running_device_model_keeps_guest_suspended(
    dom0: Dom0, start: Callable[..., DeviceModel], ops: XenDomainOps
) -> None:
    """Without it the guest would have no devices."""
    start("-device", "VGA", "-incoming", "defer")
    dom0.guest.emulated = True
    dom0.stop(SUSPEND)
    for _ in range(2):
        with pytest.raises(HypervisorError, match="Cannot resume the device model"):
            ops.resume(DOMID)
        assert dom0.suspended


def test_late_suspend_of_hvm_guest_is_resumed(dom0: Dom0, model: DeviceModel, ops: XenDomainOps) -> None:
    dom0.guest.emulated = True
    dom0.guest.drivers = 1
    dom0.stop(SUSPEND)
    ops.resume(DOMID)
    assert model.runs
    assert not dom0.suspended


def test_promotion_continues_a_device_model_that_was_started_stopped(
    dom0: Dom0, start: Callable[..., DeviceModel]
) -> None:
    model = start()
    model.ask("stop")  # as with dm_restrict
    dom0.guest.emulated = True
    assert not model.runs
    with closing(LocalXenDomains(dom0.libs)) as local:
        local.resume_device_model(DOMID)
    assert model.runs


@pytest.mark.parametrize("cannot_cancel", [False, True])
def test_dead_engines_forced_suspend_is_resumed_however_late_it_completes(
    dom0: Dom0, model: DeviceModel, ops: XenDomainOps, tmp_path: Path, *, cannot_cancel: bool
) -> None:
    guest = dom0.guest
    guest.emulated, guest.deferred, guest.cannot_cancel = True, True, cannot_cancel
    guest.flags = SUSPEND << 16
    engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, HostIdentity("earlier boot", 1, 1)))
    clock = itertools.count(step=60).__next__
    assert "waits for the guest's QEMU" in cleanup.recover(tmp_path, DOMID, ops, clock=clock)[-1]
    dom0.lib.fake_reply()
    assert dom0.suspended
    assert "resumed the guest" in cleanup.recover(tmp_path, DOMID, ops, clock=clock)
    assert (dom0.suspended, engine_state.load(tmp_path, DOMID)) == (False, None)
