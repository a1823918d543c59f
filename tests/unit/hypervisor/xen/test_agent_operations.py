"""What the cluster's agent observes of Xen domains and does to them, on fake Xen libraries."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from checkpointd.admin import daemons, offline_switchover
from checkpointd.cli import disk_online
from checkpointd.cli.result import Result
from checkpointd.cluster.local import local_host
from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import GuestReport, HostReport
from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import resize
from checkpointd.devices.net import state as output_state
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.schema import ClusterState, GuestSpec, Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.hypervisor.base import AllowLists, DomainState, EndReason, LocalGuest
from checkpointd.hypervisor.xen import hypervisor as hypervisors
from checkpointd.hypervisor.xen import inspection, preflight
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.devices import virtio
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles
from checkpointd.hypervisor.xen.toolstack import lifecycle, monitor, requirements, xl, xl_log
from checkpointd.hypervisor.xen.toolstack.last_domain import RECREATE_TIMEOUT, LastDomains
from checkpointd.primary import main as primary_main
from checkpointd.util import codec
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import (
    DomainBusyError,
    HypervisorError,
    NoSuchDomainError,
    StateError,
    UnsupportedGuestError,
    VolumeSizeError,
)
from checkpointd.util.proc import HostIdentity, identify
from tests.support.fakes.dom0 import NOTHING, SUSPEND, UUID, VERSION, Attached, Dom0, info_of
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.local_host import POLL
from tests.support.fakes.scripts import script
from tests.support.fakes.xl_configs import disk, virtio_config, xl_config
from tests.support.harness.processes import TIMEOUT, until

NAME = f"/local/domain/{DOMID}/name"
DEAD = HostIdentity("an earlier boot", 1, 1)
POWEROFF, REBOOT = 0, 1  # Xen's shutdown reasons
PAUSED, DYING = xen.lib.XEN_STATE_PAUSED, xen.lib.XEN_STATE_DYING


@pytest.fixture
def clock() -> SimpleNamespace:
    return SimpleNamespace(now=0.0)


@pytest.fixture
def hypervisor(
    dom0: Dom0, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: SimpleNamespace
) -> Iterator[XenHypervisor]:
    """Its xl and its libxl only log their input, in the files `xl.log` and `created`."""
    monkeypatch.setattr(versions, "running", lambda: VERSION)
    monkeypatch.setattr(hypervisors, "open_libs", lambda **_: dom0.libs)
    monkeypatch.setattr(xen, "open_libs", lambda **_: dom0.libs)
    monkeypatch.setattr(hypervisors, "LastDomains", lambda directory: LastDomains(directory, lambda: clock.now))
    script(tmp_path / "xl", f'echo "$@" >>{tmp_path}/xl.log')
    recreate = script(tmp_path / "recreate", f"cat >{tmp_path}/created; echo 8")
    monkeypatch.setattr(lifecycle, "module_command", lambda _: (recreate,))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    made = XenHypervisor(tmp_path, replace(NOTHING, lists=AllowLists(storage=(str(tmp_path),))))
    yield made
    made._xl_domains().close()  # the fake xenstore has few connections


def state(hypervisor: XenHypervisor) -> DomainState:
    return hypervisor.guests().get(UUID, LocalGuest()).state


def settled(hypervisor: XenHypervisor, clock: SimpleNamespace) -> LocalGuest | None:
    """Return the state of a guest whose domain has just disappeared, once no other one is expected."""
    assert state(hypervisor) is DomainState.UNKNOWN
    clock.now += RECREATE_TIMEOUT - 1
    assert state(hypervisor) is DomainState.UNKNOWN
    clock.now += 1
    return hypervisor.guests().get(UUID)


@pytest.mark.parametrize("reason", [None, SUSPEND, REBOOT, POWEROFF])
def test_backup_monitor_is_started_for_a_domain_in_any_state(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: int | None
) -> None:
    monkeypatch.setattr(monitor, "start", start := Mock())
    if reason is not None:
        dom0.stop(reason)
    hypervisor.keep_shutdown_actions(UUID)
    start.assert_called_once_with(tmp_path, DOMID, UUID, as_backup=True)

    start.side_effect = PermissionError("denied")
    with pytest.raises(HypervisorError, match="may stay down after a reboot"):
        hypervisor.keep_shutdown_actions(UUID)
    dom0.guest.gone = True
    hypervisor.keep_shutdown_actions(UUID)


@pytest.mark.parametrize(
    ("name", "flags", "unstarted", "expected"),
    [
        ("shop", 0, False, DomainState.RUNNING),
        ("shop", PAUSED, False, DomainState.PAUSED),
        ("shop", PAUSED, True, DomainState.UNKNOWN),  # libxl builds it
        (None, PAUSED, True, DomainState.UNKNOWN),
        ("shop", PAUSED | DYING, False, DomainState.UNKNOWN),
        (None, PAUSED | DYING, False, DomainState.ABSENT),
        ("shop--incoming", PAUSED, True, DomainState.ABSENT),
        ("shop--incoming", 0, False, DomainState.RUNNING),  # promoted while another domain had its name
        ("shop--migratedaway", 0, False, DomainState.ABSENT),
        ("shop--secondary-vm", 0, False, DomainState.ABSENT),
        ("shop--secondary-vm", PAUSED, True, DomainState.ABSENT),
    ],
)
def test_guests_classifies_domain(
    dom0: Dom0,
    hypervisor: XenHypervisor,
    tmp_path: Path,
    name: str | None,
    flags: int,
    unstarted: bool,
    expected: DomainState,
) -> None:
    dom0.put(NAME, name) if name else dom0.drop(NAME)
    dom0.guest.flags, dom0.guest.unstarted = flags, unstarted
    assert state(hypervisor) is expected
    assert not (tmp_path / "xl.log").exists()


def test_secondary_vm_is_never_found_as_the_guest(dom0: Dom0, hypervisor: XenHypervisor) -> None:
    dom0.put(NAME, "shop")
    (info,) = hypervisor.domains()
    dom0.put(NAME, "shop--secondary-vm")
    assert hypervisor.domains() == []
    assert not hypervisor.is_guest(replace(info, name="shop--secondary-vm"), promoted=True)
    with pytest.raises(NoSuchDomainError):
        hypervisor.attach(DOMID)


def test_replica_that_is_being_destroyed_is_not_the_guest(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path
) -> None:
    """Otherwise the start gate would refuse the guest's reboot on its own host, and not retry."""
    dom0.drop(NAME)
    (info,) = hypervisor.domains()
    with pytest.raises(HypervisorError, match="not known yet"):
        hypervisor.is_guest(info, promoted=False)
    IncomingFiles(tmp_path / "xen").write(UUID, None, DOMID)
    assert not hypervisor.is_guest(info, promoted=False)


def test_guests_ignores_replica_until_it_is_started(dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path) -> None:
    files = IncomingFiles(tmp_path / "xen")
    dom0.guest.flags, dom0.guest.unstarted = PAUSED, True
    for domid in (None, DOMID):
        files.write(UUID, None, domid)
        assert hypervisor.guests() == {}
    files.write(UUID, None, DOMID + 1)  # left by a dead secondary, for an earlier domain
    dom0.guest.unstarted = False
    assert state(hypervisor) is DomainState.PAUSED


def test_suspended_domain_is_running_only_with_live_engine(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path
) -> None:
    dom0.stop(SUSPEND)
    for engine, expected in (
        (None, (DomainState.PAUSED, False)),
        (identify(), (DomainState.RUNNING, False)),
        (DEAD, (DomainState.PAUSED, True)),
    ):
        if engine:
            engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, engine))
        guest = hypervisor.guests()[UUID]
        assert (guest.state, guest.abandoned) == expected


def test_output_is_blocked_while_this_guest_has_redirected_interfaces(
    hypervisor: XenHypervisor, tmp_path: Path
) -> None:
    plugged = output_state.OutputState(
        DEAD, UUID, "shop", DOMID, False, {"vif4.0": output_state.PluggedInterface(9, True)}
    )
    for left, blocked in (
        (plugged, True),
        (replace(plugged, links={}), False),
        (replace(plugged, uuid="other"), False),
    ):
        output_state.store(output_state.path_of(tmp_path, DOMID), left)
        assert hypervisor.guests()[UUID].output_blocked is blocked


@pytest.mark.parametrize(
    ("code", "reason"), [(POWEROFF, EndReason.POWEROFF), (REBOOT, EndReason.REBOOT), (None, EndReason.DESTROYED)]
)
def test_end_outlives_domain_and_agent(
    dom0: Dom0, hypervisor: XenHypervisor, clock: SimpleNamespace, tmp_path: Path, code: int | None, reason: EndReason
) -> None:
    assert state(hypervisor) is DomainState.RUNNING
    if code is not None:
        dom0.stop(code)
        assert (state(hypervisor), hypervisor.guests()[UUID].end) == (DomainState.ENDED, reason)
        dom0.guest.flags |= DYING
        assert state(hypervisor) is DomainState.UNKNOWN
    dom0.guest.gone = True
    assert settled(XenHypervisor(tmp_path, NOTHING), clock) == LocalGuest(end=reason)
    hypervisor.clear_end(UUID)
    assert hypervisor.guests() == {}


def test_end_that_only_the_engine_has_seen_is_reported(
    dom0: Dom0, hypervisor: XenHypervisor, clock: SimpleNamespace
) -> None:
    dom0.guest.gone = True
    hypervisor.handle_shutdown(info_of(), EndReason.CRASH)
    assert settled(hypervisor, clock) == LocalGuest(end=EndReason.CRASH)


@pytest.mark.parametrize(("action", "expected"), [("destroy", DomainState.ABSENT), ("restart", DomainState.UNKNOWN)])
def test_next_domain_is_not_awaited_if_the_shutdown_action_creates_none(
    dom0: Dom0,
    hypervisor: XenHypervisor,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    action: str,
    expected: DomainState,
) -> None:
    config = {"c_info": {"type": "pvh"}, "on_reboot": action}
    script(tmp_path / "xl", f"echo '{json.dumps([{'domid': DOMID, 'config': config}])}'")
    monkeypatch.setitem(lifecycle.handle_shutdown.__kwdefaults__ or {}, "limit", 0)
    dom0.stop(REBOOT)
    hypervisor.handle_shutdown(info_of(), EndReason.REBOOT)
    dom0.guest.gone = True
    assert state(hypervisor) is expected

    dom0.reset()
    dom0.put(NAME, "web")
    assert state(hypervisor) is DomainState.RUNNING
    dom0.guest.gone = True
    assert state(hypervisor) is DomainState.UNKNOWN, "xl may be restarting this later domain"


XL_WAITS = "Waiting for domain web (domid 4) to die [pid 9174]\n"
XL_CRASH = f"{XL_WAITS}Domain 4 has shut down, reason code 3 0x3\nAction for shutdown reason code 3 is destroy\n"


@pytest.mark.parametrize(
    ("text", "written", "end"),
    [
        (XL_CRASH, None, EndReason.CRASH),
        (XL_CRASH, (0, 0), EndReason.CRASH),
        (XL_CRASH.replace("3", "0"), None, EndReason.POWEROFF),
        (XL_CRASH.replace("3", "1") + "Done. Rebooting now\n", None, EndReason.REBOOT),
        (XL_CRASH.replace("3", "2"), None, EndReason.DESTROYED),
        (XL_CRASH.replace("3", "9"), None, EndReason.CRASH),
        (f"{XL_CRASH}{XL_WAITS}Domain 4 has been destroyed.\n", None, EndReason.DESTROYED),
    ],
    ids=["crash", "clock set back", "poweroff", "failed reboot", "checkpoint", "unknown", "restarted, then destroyed"],
)
def test_end_that_only_xl_has_handled_is_read_from_its_log(
    dom0: Dom0,
    hypervisor: XenHypervisor,
    clock: SimpleNamespace,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    written: tuple[int, int] | None,
    end: EndReason,
) -> None:
    monkeypatch.setattr(xl_log, "DIRECTORY", tmp_path)
    info = hypervisor.guests()[UUID].info
    assert info is not None
    (tmp_path / f"xl-{info.name}.log").write_text(text)
    os.utime(tmp_path / f"xl-{info.name}.log", written)
    dom0.guest.gone = True
    assert hypervisor.has_crashed(UUID, info.name, since=1) == (end is EndReason.CRASH)
    assert settled(hypervisor, clock) == LocalGuest(end=end)


@pytest.mark.parametrize(
    ("text", "free", "end"),
    [
        ("", 0, EndReason.CRASH),
        (f"{XL_WAITS}Domain 4 has sh", 0, EndReason.CRASH),
        (XL_WAITS, 1, EndReason.DESTROYED),
        (f"{XL_WAITS}Domain 4 has been destroyed.\n", 0, EndReason.DESTROYED),
        (XL_CRASH.replace("3", "2"), 0, EndReason.DESTROYED),
        (XL_CRASH.replace("3", "0"), 0, EndReason.POWEROFF),
    ],
    ids=["empty", "truncated", "monitor killed", "destroyed", "checkpoint", "poweroff"],
)
def test_end_that_xl_had_no_space_to_log_counts_as_a_crash(
    dom0: Dom0,
    hypervisor: XenHypervisor,
    clock: SimpleNamespace,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    free: int,
    end: EndReason,
) -> None:
    monkeypatch.setattr(xl_log, "DIRECTORY", tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=free))
    dom0.put(NAME, "web")
    hypervisor.guests()
    (tmp_path / "xl-web.log").write_text(text)
    dom0.guest.gone = True
    assert settled(hypervisor, clock) == LocalGuest(end=end)


@pytest.mark.parametrize("written", [0, 2**32], ids=["clock ahead", "clock behind"])
def test_log_of_an_earlier_boot_is_not_the_end_of_this_domain(
    dom0: Dom0,
    hypervisor: XenHypervisor,
    clock: SimpleNamespace,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    written: int,
) -> None:
    monkeypatch.setattr(xl_log, "DIRECTORY", tmp_path)
    (tmp_path / "xl-web.log").write_text(XL_CRASH)
    os.utime(tmp_path / "xl-web.log", (written, written))
    dom0.put(NAME, "web")
    assert not hypervisor.has_crashed(UUID, "web", since=1)
    hypervisor.guests()
    dom0.guest.gone = True
    assert settled(hypervisor, clock) == LocalGuest(end=EndReason.DESTROYED)


def test_next_domain_resets_end(dom0: Dom0, hypervisor: XenHypervisor, clock: SimpleNamespace) -> None:
    dom0.stop(REBOOT)
    hypervisor.guests()
    dom0.reset()
    assert hypervisor.guests()[UUID].end is None
    dom0.guest.gone = True
    assert settled(hypervisor, clock) == LocalGuest(end=EndReason.DESTROYED)


def test_pause_of_paused_domain_adds_no_pause(
    dom0: Dom0, hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    hypervisor.pause(info_of())
    assert state(hypervisor) is DomainState.PAUSED
    monkeypatch.setattr(hypervisor._xl_domains(), "pause", lambda _: pytest.fail("Xen counts pauses"))
    hypervisor.pause(info_of())
    dom0.guest.gone = True
    with pytest.raises(NoSuchDomainError):
        hypervisor.pause(info_of())


@pytest.mark.parametrize("paused", [False, True])
@pytest.mark.parametrize("suspended_by", [None, "a dead engine", "an engine that has exited"])
def test_resume_lets_domain_run(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path, paused: bool, suspended_by: str | None
) -> None:
    if suspended_by:
        dom0.stop(SUSPEND)
    if suspended_by == "a dead engine":
        engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, DEAD))
    if paused:
        hypervisor.pause(info_of())
    for _ in range(2):
        hypervisor.resume(info_of())
        assert (dom0.guest.flags, dom0.guest.resumes) == (0, bool(suspended_by))


def test_resume_with_live_engine_is_refused(dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path) -> None:
    engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, identify()))
    dom0.stop(SUSPEND)
    with pytest.raises(DomainBusyError):
        hypervisor.resume(info_of())
    assert dom0.suspended


@pytest.mark.parametrize("rebooting", [False, True])
def test_remove_destroys_domain_and_leaves_no_end(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path, rebooting: bool
) -> None:
    if rebooting:
        dom0.stop(REBOOT)
    hypervisor.remove(UUID)
    dom0.guest.gone = True
    hypervisor.remove(UUID)
    assert (tmp_path / "xl.log").read_text() == f"destroy {DOMID}\n"
    assert hypervisor.guests() == {}
    assert not (tmp_path / "created").exists()


def test_boot_creates_domain_from_description_unless_one_exists(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path
) -> None:
    config = {"c_info": {"type": "pvh", "name": "shop--incoming", "uuid": UUID}, "b_info": {"bootloader": "pygrub"}}
    info = replace(info_of(), config={"xl": json.dumps(config)})
    with pytest.raises(HypervisorError, match=f"xl destroy {DOMID}"):
        hypervisor.boot(info, tmp_path)
    assert not (tmp_path / "created").exists()
    dom0.guest.gone = True
    hypervisor.boot(info, tmp_path)
    created = json.loads((tmp_path / "created").read_text())
    assert (created["c_info"]["name"], created["b_info"]) == ("shop", {"bootloader": "pygrub"})
    assert state(XenHypervisor(tmp_path, NOTHING)) is DomainState.UNKNOWN, "the next agent must not boot it again"


@pytest.mark.parametrize(("dom0_free", "xen_free"), [(8, 8192), (16, 4096)])
def test_free_memory_is_what_xen_has_and_dom0_can_map(
    hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch, dom0_free: int, xen_free: int
) -> None:
    monkeypatch.setattr(hypervisors, "available_memory", lambda: dom0_free)
    monkeypatch.setattr(inspection, "free_memory", lambda: xen_free)
    monkeypatch.setattr(inspection, "is_pv_dom0", lambda: True)
    assert hypervisor.free_memory() == 4096


# -------------------------------------------------------------------- through LocalHost

HOST = Host(name="alpha", key="a", address="192.0.2.1", agent_port=1, control_port=2, bulk_port=3)
OWNER = replace(HOST, name="beta", key="b")


@pytest.fixture
def local(hypervisor: XenHypervisor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalHost:
    monkeypatch.setattr(local_host, "choose_hypervisor", lambda *_: hypervisor)
    monkeypatch.setattr(inspection, "free_memory", lambda: 1 << 30)
    monkeypatch.setenv("CHECKPOINTD_DISK_JOURNAL", "1MiB")
    return LocalHost(run_dir=tmp_path, state_dir=tmp_path / "state", host=HOST)


def own(local: LocalHost) -> None:
    assert local.executor.execute(a.Adopt(UUID, TermRecord(1, HOST.id, None, Cause.PROTECT), None)) is None


def guest(local: LocalHost) -> GuestReport:
    return local.observer.observe(ClusterState(), POLL).guests[UUID]


def test_domain_that_dead_engine_left_suspended_is_held_and_resumed(
    dom0: Dom0, local: LocalHost, tmp_path: Path
) -> None:
    own(local)
    dom0.stop(SUSPEND)
    assert not guest(local).held, "`xl save` has suspended it"
    engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, DEAD))
    assert guest(local).held
    assert local.executor.execute(a.ResumeGuest(UUID)) is None
    assert not dom0.suspended


@pytest.mark.parametrize("action", [a.ResumeGuest(UUID), a.UnblockOutput(UUID)])
def test_override_that_is_not_durable_leaves_the_guest_blocked(
    dom0: Dom0, local: LocalHost, monkeypatch: pytest.MonkeyPatch, action: a.Action
) -> None:
    own(local)
    local.records.update(UUID, lambda old: old.standalone(old.override_record().term, inherit=True))
    dom0.stop(SUSPEND)
    monkeypatch.setattr(local.records, "sync", Mock(side_effect=StateError("It cannot be synced.")))
    assert "cannot be synced" in str(local.executor.execute(action))
    assert dom0.suspended


DEVICE_MODEL = f"/local/domain/{DOMID}/image/device-model-pid"
NO_PROCESS = str(1 << 23)  # above Linux's PID_MAX_LIMIT


@pytest.mark.parametrize("condition", ["dead", "alive", "no pid", "pvh", "being destroyed"])
def test_only_a_running_hvm_domain_whose_device_model_has_exited_is_crashed(
    dom0: Dom0, local: LocalHost, condition: str
) -> None:
    own(local)
    dom0.guest.emulated, dom0.guest.flags = condition != "pvh", PAUSED if condition == "being destroyed" else 0
    dom0.put(DEVICE_MODEL, {"alive": str(os.getpid()), "no pid": ""}.get(condition, NO_PROCESS))
    assert guest(local).device_model_lost is (condition == "dead")
    assert local.executor.execute(a.CrashGuest(UUID)) is None
    assert guest(local).end is (EndReason.CRASH if condition == "dead" else None)


@pytest.mark.parametrize("flags", [0, PAUSED], ids=["killed", "xl destroy"])
def test_exit_of_qemu_is_a_fault_unless_the_domain_is_being_destroyed(
    dom0: Dom0, ops: XenDomainOps, tmp_path: Path, flags: int
) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as qemu:
        dom0.put(DEVICE_MODEL, str(qemu.pid))
        with closing(Attached(dom0, tmp_path)) as engine:
            assert (engine.domain.ended(), engine.domain.device_model_evidence().ok) == (None, True)
            assert not ops.has_lost_device_model(DOMID)
            dom0.guest.flags = flags
            qemu.kill()
            qemu.wait()
            assert engine.domain.ended() is None
            assert engine.domain.device_model_evidence().failed == ops.has_lost_device_model(DOMID) == (not flags)
            assert engine.domain.problem == engine.domain.device_model_evidence().problem


def test_find_without_device_model_fails_at_once(
    dom0: Dom0, hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    dom0.guest.emulated = True
    dom0.put(DEVICE_MODEL, NO_PROCESS)
    monkeypatch.setattr(xl, "configuration", Mock(side_effect=AssertionError("it would wait for a minute")))
    with pytest.raises(UnsupportedGuestError, match="has exited"):
        XenHypervisor.find(hypervisor, uuid=UUID)


def test_domain_without_device_model_is_destroyed_if_xen_ignores_the_crash(
    dom0: Dom0, local: LocalHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    own(local)
    dom0.guest.emulated = True
    dom0.put(DEVICE_MODEL, NO_PROCESS)
    monkeypatch.setattr(local.hypervisor, "ended", lambda _: None)
    monkeypatch.setattr(local.hypervisor, "destroy", lambda _: setattr(dom0.guest, "gone", True))
    assert local.executor.execute(a.CrashGuest(UUID)) is None
    assert (guest(local).domain, guest(local).end) == (DomainState.ABSENT, EndReason.CRASH)


def test_hypervisor_error_makes_domain_unknown(
    local: LocalHost, hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise HypervisorError("Cannot connect to xenstored.")

    own(local)
    monkeypatch.setattr(hypervisor, "guests", fail)
    assert (guest(local).domain, local.observer.observe(ClusterState(), POLL).free_memory) == (DomainState.UNKNOWN, 0)


@pytest.mark.parametrize("action", ["restart", "preserve"])
def test_complete_shutdown_applies_on_reboot_only_with_permit(
    dom0: Dom0, local: LocalHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    config = {"c_info": {"type": "pvh"}, "on_reboot": action}
    script(tmp_path / "xl", f"echo '{json.dumps([{'domid': DOMID, 'config': config}])}'")
    monkeypatch.setitem(lifecycle.handle_shutdown.__kwdefaults__ or {}, "limit", 0)
    restarts: list[object] = []
    monkeypatch.setattr(lifecycle.XlToolstack, "restart", lambda *_: restarts.append(dom0.reset()) or DOMID)  # type: ignore[func-returns-value]
    own(local)
    (permit,) = (tmp_path / "permits").iterdir()
    permit.rename(tmp_path / "permit")
    dom0.stop(REBOOT)
    assert "The reboot is blocked" in str(local.executor.execute(a.CompleteShutdown(UUID)))
    (tmp_path / "permit").rename(permit)
    problem = local.executor.execute(a.CompleteShutdown(UUID))
    assert (len(restarts), "preserves it" in str(problem)) == ((1, False) if action == "restart" else (0, True))


def test_inspect_reports_type_and_state_of_the_domain(
    dom0: Dom0, hypervisor: XenHypervisor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: inspection.XenDomainFacts(0, None, CpuPolicy()))
    monkeypatch.setattr(xl, "configuration", lambda _: xl.XlConfig.of(xl_config("pvh")))
    assert "was tested in the lab" in hypervisor.check_release().message
    facts = hypervisor.inspect(info_of(), 0)
    assert (facts.state, facts.engine, facts.eligibility[0].message[:3]) == ("running", None, "PVH")
    hypervisor.pause(info_of())
    assert hypervisor.inspect(info_of(), 0).state == "paused"
    engine_state.store(tmp_path, engine_state.SavedEngineState(UUID, DOMID, identify()))
    dom0.guest.flags = 0
    dom0.stop(SUSPEND)  # throttled
    assert hypervisor.inspect(info_of(), 0).state == "running"
    hypervisor.pause(info_of())
    assert hypervisor.inspect(info_of(), 0).state == "paused"


def described(local: LocalHost, info: DomainInfo, monkeypatch: pytest.MonkeyPatch) -> HostReport:
    """Return the report of an owner whose domain is `info`, as another host decodes it."""
    facts = inspection.XenDomainFacts(0, None, CpuPolicy((3,), (13,)))
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: facts)
    monkeypatch.setattr(local.hypervisor, "find", lambda **_: info)
    own(local)
    until(lambda: local.observer.observe(ClusterState(), POLL) and local.observer._descriptions, "the description")
    return codec.loads(HostReport, codec.dumps(local.observer.observe(ClusterState(), POLL)))


@pytest.mark.parametrize(("kind", "emulator"), [("hvm", "7.2.22"), ("pvh", None)])
def test_description_has_cpu_policy_and_qemu_version(
    local: LocalHost, monkeypatch: pytest.MonkeyPatch, kind: str, emulator: str | None
) -> None:
    monkeypatch.setattr(requirements, "device_model_version", lambda _: "7.2.22")
    info = replace(info_of(), config={"xen": "4.17", "xl": json.dumps({"c_info": {"type": kind}})})
    reported = described(local, info, monkeypatch).guests[UUID].info
    assert reported == local.requests.describe_guest(UUID)
    assert (reported.cpu.features, reported.emulator) == ((3,), emulator)


@pytest.mark.parametrize(
    ("changes", "same_series"),
    [({}, False), ({"b_info/device_model": None}, True), ({"b_info/device_model": None, "b_info/type.hvm": {}}, False)],
    ids=["virtio", "pc", "xenfv"],
)
@pytest.mark.parametrize(
    ("greeting", "version"),
    [
        (b'{"QMP": {"version": {"qemu": {"micro": 18, "minor": 2, "major": 7}, "package": ""}}}\r\n', "7.2.18"),
        (b'{"QMP": {"version": {"qemu": {"micro": "\\n", "minor": 2, "major": 7}}}}\r\n', "10.0.2"),
        (b"", "10.0.2"),
    ],
    ids=["valid", "invalid", "closed"],
)
def test_requirements_are_those_of_the_running_qemu_after_an_upgrade(
    hypervisor: XenHypervisor,
    monkeypatch: pytest.MonkeyPatch,
    short_tmp_path: Path,
    *,
    changes: dict[str, object],
    same_series: bool,
    greeting: bytes,
    version: str,
) -> None:
    monkeypatch.setattr(requirements, "device_model_version", lambda _: "10.0.2")
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: inspection.XenDomainFacts(0, None, CpuPolicy()))
    monkeypatch.setattr(hypervisors, "EMULATORS", bytes(short_tmp_path))
    info, path = replace(info_of(), config={"xl": virtio_config(changes)}), short_tmp_path / f"qmp-libxl-{DOMID}"
    with socket.create_server(str(path), family=socket.AF_UNIX) as qmp, ThreadPoolExecutor() as threads:
        result = threads.submit(hypervisor.with_requirements, info)
        qmp.settimeout(TIMEOUT)
        with qmp.accept()[0] as client:
            client.sendall(greeting)
        assert (result.result().emulator, result.result().needs_same_series) == (version, same_series)


@pytest.mark.parametrize("nr_pfns", [0, 1 << 40])
def test_guest_cannot_make_its_hosts_report_invalid(
    local: LocalHost, monkeypatch: pytest.MonkeyPatch, nr_pfns: int
) -> None:
    """A PV guest writes its highest frame number to its shared info page."""
    info = replace(info_of(nr_pfns), config={"xl": json.dumps({"c_info": {"type": "pv"}})})
    assert described(local, info, monkeypatch).guests[UUID].info is None


def test_capacity_has_the_memory_of_each_guests_domains(
    hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = inspection.XenHostFacts(1 << 30, "4.17", CpuPolicy(), mapping_cost=8)
    monkeypatch.setattr(inspection, "inspect_host", lambda: host)
    (info,) = hypervisor.domains()
    assert info.ram_pages
    assert hypervisor.capacity().domains == {UUID: info.ram_pages * 4096}


def test_prepare_standby_creates_volume_only_if_all_checks_pass(
    dom0: Dom0, local: LocalHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = tmp_path / "shop.img"
    disks = [{"vdev": "xvda", "pdev_path": str(volume), "script": "block-checkpointd", "readwrite": 1, "format": "raw"}]
    config = {
        "xen": "4.17",
        "xl": json.dumps({"c_info": {"type": "pvh"}, "disks": disks}),
        "volumes": '{"xvda":[4096,512,""]}',
    }

    def refusal(**changes: str) -> str | None:
        info = replace(info_of(), config={**config, **changes}, disks={"xvda": 4096})
        problem = local.requests.prepare_standby(GuestSpec(info=info), OWNER)
        assert volume.exists() == bool(local.records.uuids()) == (problem is None)
        return problem.code if problem else None

    assert refusal() == "guest-on-peer"
    dom0.guest.gone = True
    host = inspection.XenHostFacts(1 << 30, "4.17", CpuPolicy((0b01,), (13, 0, 8)), mapping_cost=8)
    monkeypatch.setattr(inspection, "inspect_host", lambda: host)
    monkeypatch.setattr(requirements, "device_model_version", lambda _: "7.2.22")
    config |= {"cpu": str(host.cpu), "emulator": "7.2.22"}
    assert refusal(cpu=str(replace(host.cpu, features=(0b11,)))) == "cpu-features-missing"
    assert refusal(emulator="10.0.2") == refusal(xen="4.20") == "peer-version-older"
    assert refusal(volumes='{"xvda":[4096,4096,""]}') == "disks-unusable"
    monkeypatch.setattr(requirements, "missing", lambda *_: ["the bridge xenbr0"])
    assert refusal() == "requirements-missing"
    monkeypatch.setattr(requirements, "missing", lambda *_: [])
    assert refusal() is None


@pytest.fixture
def virtio_guest(hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch) -> DomainInfo:
    """A virtio guest whose disk xvda is /dev/dm-1."""
    info = replace(info_of(), config={"xl": virtio_config({"disks": [disk("xvda")]})}, disks={"xvda": 8192})
    monkeypatch.setattr(hypervisor, "find", lambda **_: info)
    monkeypatch.setattr(dm, "names", lambda prefix: [f"{prefix}xvda"])
    monkeypatch.setattr(dm, "number", lambda _: (253, 1))
    monkeypatch.setattr(dm, "path_of", lambda number: f"/dev/dm-{number[1]}")
    return info


def test_check_and_engine_refuse_a_virtio_guest_whose_qemu_has_a_detached_device(
    dom0: Dom0, hypervisor: XenHypervisor, virtio_guest: DomainInfo, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_refused_by_check() -> bool:
        return any(each.code == "virtio-hotplug" for each in hypervisor.inspect(virtio_guest, 1).eligibility)

    monkeypatch.setattr(xl, "configuration", lambda _: xl.XlConfig.of(virtio_guest.restore_config))
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: Mock(pod_pages=0, dirty_log_problem=None))
    monkeypatch.setattr(preflight, "missing_modules", tuple)
    arguments = "file=/dev/dm-1,if=none,id=disk0,", "virtio-net,id=nic0,netdev=", "virtio-net,id=nic1,netdev="
    command = "sh", "-c", "echo; read line", *arguments
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
        assert qemu.stdout is not None
        qemu.stdout.readline()  # /proc has the arguments only after the exec is complete
        dom0.put(DEVICE_MODEL, str(qemu.pid))
        assert is_refused_by_check()
        with pytest.raises(UnsupportedGuestError, match="detached vif1, but"):
            hypervisor.attach(DOMID)
    dom0.put(DEVICE_MODEL, NO_PROCESS)
    assert not is_refused_by_check()


@pytest.fixture
def failing_resize(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replaces virtio.set_disk_sizes()."""
    monkeypatch.setattr(resize, "grow", lambda *_: {})
    monkeypatch.setattr(virtio, "set_disk_sizes", failing := Mock(side_effect=HypervisorError("old sizes")))
    return failing


def test_primary_continues_if_qemu_rejects_the_new_disk_sizes(
    hypervisor: XenHypervisor, virtio_guest: DomainInfo, failing_resize: Mock, tmp_path: Path
) -> None:
    assert primary_main._resize(hypervisor, tmp_path, replace(virtio_guest, disks={"xvda": 4096})) == virtio_guest
    hypervisor.report_disk_sizes(replace(virtio_guest, config={"xl": xl_config("hvm")}))
    failing_resize.assert_called_once_with(Path(xen.EMULATORS.decode(), f"qmp-libxl-{DOMID}"), {"/dev/dm-1": 8192})


@pytest.mark.usefixtures("virtio_guest", "failing_resize")
@pytest.mark.parametrize(("has_primary", "size"), [(False, 4096), (True, 4096), (True, 8192)])
def test_disk_resize_fails_if_qemu_rejects_the_new_disk_sizes(
    hypervisor: XenHypervisor, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, size: int, *, has_primary: bool
) -> None:
    sizes = [{"xvda": Mock(disk=each, volume=8192)} for each in (size, 8192)]
    monkeypatch.setattr(resize, "sizes", Mock(side_effect=sizes))
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(), Mock()) if has_primary else None)
    monkeypatch.setattr(disk_online, "choose_hypervisor", lambda *_: hypervisor)
    for name in ("choose_backend", "send_command", "_require_capacity"):
        monkeypatch.setattr(disk_online, name, Mock())
    with pytest.raises(HypervisorError, match="old sizes"):
        disk_online.resize(tmp_path, "web", Result())


def test_volumes_are_found_from_the_description_of_an_offline_switchover(
    hypervisor: XenHypervisor, tmp_path: Path
) -> None:
    paths = {disk: tmp_path / disk for disk in ("xvda", "xvdb")}
    for path in paths.values():
        path.write_bytes(bytes(1024))
    record = Ownership(UUID).with_volumes(VolumeRecord(str(paths[n]), n, VolumeContent.GUEST, n) for n in paths)
    info = codec.loads(DomainInfo, codec.dumps(offline_switchover._describe(OwnershipStore(tmp_path), record)))
    assert hypervisor.volume_paths(info) == hypervisor.volumes(info) == paths
    os.truncate(paths["xvdb"], 512)
    with pytest.raises(VolumeSizeError):
        hypervisor.volumes(info)
