"""The shell of a replica on the fake Xen. tests/system/xen/inside/test_shell.py has libxl and the real devices."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.xen.core.lib import Xenstore, lib
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.hypervisor.xen.shell import creation, replica
from checkpointd.hypervisor.xen.shell.loader import CONSOLE_PFN, STORE_PFN
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.shell.replica import ReplicaShell
from checkpointd.hypervisor.xen.toolstack import monitor
from checkpointd.util.errors import HypervisorError, VolumeError
from checkpointd.util.proc import boot_id
from tests.support.fakes.dom0 import Dom0
from tests.support.fakes.libxen import DOMID
from tests.support.fakes.pvh_checkpoint import CONSOLE, STATIC, STORE, hvm_context, set_context, tail
from tests.support.fakes.xl_configs import xl_config
from tests.support.fakes.xl_guest import UUID, failover_log_in

HOME, SHELL = f"/local/domain/{DOMID}", "web--replica-shell"
BACKENDS = {disk: f"/local/domain/0/backend/vbd/{DOMID}/{number}" for number, disk in enumerate(("xvda", "xvdb"))}
DEVICE = {"physical-device": "fd:1"}
SEALED = FailoverRecord(UUID, "web", "192.0.2.1", 2, 7, FailoverPhase.SEALED, boot_id(), domid=DOMID)


class Standby:
    """A host on which libxl has created a shell with two disks and a vif."""

    def __init__(self, dom0: Dom0, store: Xenstore, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.guest, self.store = dom0.guest, store
        self.guest.shell, self.guest.flags, self.guest.blocked = True, lib.XEN_STATE_PAUSED, [True, True]
        self.guest.params[STORE_PFN], self.guest.params[CONSOLE_PFN] = STORE, CONSOLE
        set_context(self.guest, hvm_context(0))
        dom0.put(f"{HOME}/name", SHELL)
        dom0.put(f"/libxl/{DOMID}/device/vif/0/backend", f"/local/domain/0/backend/vif/{DOMID}/0")
        dom0.put(f"/local/domain/0/backend/vif/{DOMID}/0/mac", "00:16:3e:00:00:02")
        for disk, backend in BACKENDS.items():
            dom0.put(f"/libxl/{DOMID}/device/vbd/{backend[-1]}/backend", backend)
            for key, value in {"state": "2", "dev": disk, "script": "block-checkpointd"}.items():
                dom0.put(f"{backend}/{key}", value)
        self.bridge = 3
        self.attach, self.monitor = mock.Mock(return_value=DEVICE), mock.Mock()
        self.domains = mock.Mock(
            has_name=lambda _: False, all_of=lambda _: [DomainEntry(DOMID, self.name, paused=True)]
        )
        monkeypatch.setattr(ShellHost, "libs", dom0.libs)
        monkeypatch.setattr(creation, "run_libxl", lambda *_: DOMID)
        monkeypatch.setattr(replica, "_bridge_of", lambda _: self.bridge)
        monkeypatch.setattr(hotplug, "attach", self.attach)
        monkeypatch.setattr(monitor, "start", self.monitor)
        self.host = ShellHost(self.domains, folder, failover_log_in(folder))
        self.shell = ReplicaShell(self.host, UUID)
        self.shell.create(xl_config("pvh", {"b_info/target_memkb": 1024}), STATIC, lambda _: None)

    @property
    def name(self) -> str:
        return self.store.read(f"{HOME}/name") or ""


@pytest.fixture
def standby(dom0: Dom0, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Standby]:
    with closing(Xenstore(dom0.libs)) as store:
        yield Standby(dom0, store, tmp_path, monkeypatch)


def test_new_shell_has_the_guests_policy_and_sizes_and_reset_vcpus(standby: Standby) -> None:
    assert standby.guest.policy_entries == 2
    assert not any(standby.guest.blocked)
    assert [standby.store.read(f"{HOME}/memory/{key}") for key in ("target", "static-max")] == ["1024", "524288"]
    assert set(standby.shell.rings) == {STORE, CONSOLE}


def test_finish_drops_requests_to_the_shell_and_starts_no_monitor_yet(standby: Standby) -> None:
    standby.store.write(f"{HOME}/control/shutdown", "poweroff")
    standby.host.start_monitor(UUID, DOMID)  # as for a domain of xl
    standby.shell.finish(tail(7), b"")
    assert (standby.name, standby.guest.tsc_nsec, standby.guest.flags) == ("web", 7, lib.XEN_STATE_PAUSED)
    assert standby.store.read(f"{HOME}/control/shutdown") == ""
    assert not standby.monitor.called
    for _ in range(2):
        standby.host.start_monitor(UUID, DOMID)
    standby.monitor.assert_called_once()


@pytest.mark.parametrize(
    "change",
    [
        lambda standby: standby.store.write(f"{HOME}/name", "web"),
        lambda standby: standby.store.write(f"{BACKENDS['xvdb']}/state", "6"),
        lambda standby: setattr(standby, "bridge", 0),
        lambda standby: standby.guest.params.__setitem__(STORE_PFN, 5),
    ],
    ids=["renamed", "disk-detached", "bridge-restarted", "other-ring"],
)
def test_unsuitable_shell_gets_neither_registers_nor_volumes(
    standby: Standby, change: Callable[[Standby], None]
) -> None:
    change(standby)
    with pytest.raises(HypervisorError):
        standby.shell.finish(tail(7), b"")
    assert standby.guest.tsc_nsec != 7
    assert not standby.attach.called


def test_next_process_attaches_only_the_remaining_disks(standby: Standby) -> None:
    standby.attach.side_effect = [DEVICE, VolumeError("in use"), DEVICE]
    with pytest.raises(VolumeError):
        standby.shell.finish(tail(7), b"")
    assert standby.name == SHELL
    standby.host.recover(SEALED)
    assert [call.args[2] for call in standby.attach.call_args_list] == ["xvda", "xvdb", "xvdb"]
    assert standby.name == "web"


def test_next_process_destroys_a_sealed_shell_without_registers(standby: Standby) -> None:
    """The guest has never run, so its epoch must be reported as lost, also after another restart."""
    failover_log = standby.host.failover_log
    failover_log.records.update(UUID, lambda record: replace(record, failover=SEALED))
    reverted = replace(SEALED, phase=FailoverPhase.RESTORING, domid=None)
    assert standby.host.recover(SEALED) == failover_log.load(UUID) == reverted
    standby.domains.destroy.assert_called_once()
    assert not standby.attach.called


@pytest.mark.parametrize(("name", "destroyed"), [(SHELL, 1), ("", 1), ("web", 0), ("web--incoming", 0)])
def test_abort_after_a_failed_creation_destroys_only_a_shell(standby: Standby, name: str, destroyed: int) -> None:
    shell = ReplicaShell(standby.host, UUID)
    standby.store.write(f"{HOME}/name", name)
    with mock.patch.object(creation, "run_libxl", side_effect=HypervisorError("")), pytest.raises(HypervisorError):
        shell.create(xl_config("pvh"), STATIC, lambda _: None)
    for _ in range(2):
        shell.abort()
    assert standby.domains.destroy.call_count == destroyed
