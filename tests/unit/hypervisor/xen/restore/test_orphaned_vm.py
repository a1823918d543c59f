"""What a secondary does with the domains of an earlier one. The tour's colo-vm-lost has the real devices."""

from __future__ import annotations

import ctypes
import json
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest

from checkpointd.devices.block import overlay_devices
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.base import PAGE_SIZE, AllowLists, EndReason, NoCompleteCheckpointError
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.hypervisor.xen.colo.secondary_vm import XenSecondaryVm
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.toolstack import lifecycle, monitor
from checkpointd.util.errors import HypervisorError, VolumeError
from checkpointd.util.proc import boot_id
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import NR_PFNS, UUID, failover_log_in, guest_of

DOMID = 77
NAME = "guest--secondary-vm"


@pytest.fixture
def host(xen: FakeDomains, monkeypatch: pytest.MonkeyPatch) -> ShellHost:
    """A host with a running secondary VM. Its conversion only renames the domain."""
    monkeypatch.setattr(ShellHost, "convert", lambda _self, uuid, _domid: xen.put(uuid, name="guest"))
    made = ShellHost(xen, xen.folder / "incoming", failover_log_in(xen.folder))
    xen.put(UUID, domid=DOMID, name=NAME, pauses=0)
    made.incoming_files.write(UUID, None, DOMID)
    return made


def begin(failover_log: FailoverLog, phase: FailoverPhase, domid: int | None) -> FailoverRecord:
    record = FailoverRecord(UUID, "guest", "192.0.2.1", 2, 7, phase, boot_id(), domid=domid)
    failover_log.begin(record)
    return record


def test_running_vm_is_destroyed_at_the_start(xen: FakeDomains, host: ShellHost) -> None:
    host.adopt_orphans({UUID})
    assert xen.get(UUID) is None


@pytest.mark.parametrize("then", ["used", "freed", "left again", "failover"])
def test_domain_that_a_secondary_has_left_is_retained_by_the_next(
    xen: FakeDomains, restorer: XenRestorer, then: str
) -> None:
    guest = guest_of(restorer)
    guest.run()
    guest.replica.leave()
    guest.replica.close()
    host = ShellHost(xen, xen.folder / "incoming", failover_log_in(xen.folder))
    if then == "failover":
        begin(host.failover_log, FailoverPhase.RESTORING, None)
        assert (host.adopt_orphans({UUID}), xen.get(UUID)) == ({}, None)
        return
    with closing(host.adopt_orphans({UUID})[UUID](lambda: False)) as retained:
        assert not retained.is_destroyed()
        if then == "left again":
            retained.leave()
        elif then == "used":
            successor = guest_of(restorer).replica
            with closing(LocalMemory(UUID, NR_PFNS)) as memory:
                list(retained.move_to(memory, NR_PFNS))
                found = {pfn: ctypes.string_at(memory.address + pfn * PAGE_SIZE, PAGE_SIZE) for pfn in guest.memory}
            assert found == guest.memory
    assert (xen.get(UUID) is None) is (then == "freed")
    if then == "used":
        successor.close()


@pytest.mark.usefixtures("host")
def test_running_vm_is_replaced_by_the_domain_of_a_replica(xen: FakeDomains, restorer: XenRestorer) -> None:
    guest_of(restorer)
    assert xen.the(UUID)["name"] == "guest--incoming"


@pytest.mark.parametrize("pauses", [1, 0])
def test_sealed_vm_is_kept_and_promoted(xen: FakeDomains, host: ShellHost, restorer: XenRestorer, pauses: int) -> None:
    xen.put(UUID, pauses=pauses)
    record = begin(host.failover_log, FailoverPhase.SEALED, DOMID)
    host.adopt_orphans({UUID})
    assert restorer.resume(record) == DOMID
    assert xen.the(UUID) == {"domid": DOMID, "name": "guest", "pauses": 0}


@pytest.mark.parametrize("pauses", [1, 0])
def test_vm_that_is_not_sealed_is_never_taken_for_the_guest(
    xen: FakeDomains, host: ShellHost, restorer: XenRestorer, pauses: int
) -> None:
    xen.put(UUID, pauses=pauses)
    with pytest.raises(NoCompleteCheckpointError):
        restorer.resume(begin(host.failover_log, FailoverPhase.RESTORING, None))
    assert xen.get(UUID) is None


def test_paused_domain_is_not_resumed_after_a_boot(xen: FakeDomains, host: ShellHost, restorer: XenRestorer) -> None:
    xen.put(UUID, name="guest", pauses=1)
    with pytest.raises(NoCompleteCheckpointError):
        restorer.resume(replace(begin(host.failover_log, FailoverPhase.FINISHED, DOMID), booted=True))


def test_promoted_guest_is_kept_beside_leftover_overlay_devices(
    xen: FakeDomains, host: ShellHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlay_devices, "guests", lambda: {UUID})
    xen.put(UUID, name="guest", pauses=1)
    begin(host.failover_log, FailoverPhase.FINISHED, DOMID)
    host.adopt_orphans(set())
    assert xen.get(UUID) is not None


@pytest.mark.parametrize("ended", [None, EndReason.CRASH])
def test_secondary_that_stops_after_a_failed_promotion_keeps_a_live_vm(
    xen: FakeDomains, host: ShellHost, restorer: XenRestorer, ended: EndReason | None
) -> None:
    info = mock.Mock(uuid=UUID)
    vm = XenSecondaryVm(host, info, b"", None, AllowLists(), lambda _: None)
    vm._domid, vm._domain, vm._reservation.made = DOMID, mock.Mock(ended=lambda: ended), True
    xen.put(UUID, pauses=1)
    begin(host.failover_log, FailoverPhase.RESTORING, None)
    with mock.patch.object(ShellHost, "convert", side_effect=VolumeError("in use")), pytest.raises(VolumeError):
        vm.promote(info)
    vm.close()
    if ended:
        assert xen.get(UUID) is None
    else:
        record = host.failover_log.load(UUID)
        assert record is not None
        assert restorer.resume(record) == DOMID
        assert xen.the(UUID) == {"domid": DOMID, "name": "guest", "pauses": 0}


def test_vm_whose_state_cannot_be_queried_has_not_ended(host: ShellHost) -> None:
    with closing(XenSecondaryVm(host, mock.Mock(uuid=UUID), b"", None, AllowLists(), lambda _: None)) as vm:
        vm._domain = mock.Mock(ended=mock.Mock(side_effect=HypervisorError("Cannot allocate memory")))
        assert vm.ended() is None


@pytest.mark.usefixtures("host")
def test_boot_requires_allowed_settings_and_no_other_domain(restorer: XenRestorer) -> None:
    def guest(**build: str) -> mock.Mock:
        info = mock.Mock(uuid=UUID, disks={}, config={"xl": json.dumps({"c_info": {}, "b_info": build})})
        info.name = "guest"
        return info

    with mock.patch.object(lifecycle, "run", return_value="78\n") as run, mock.patch.object(monitor, "start") as start:
        with pytest.raises(HypervisorError, match=f"xl destroy {DOMID}"):
            restorer.boot(guest())
        restorer.purge(UUID)
        with pytest.raises(HypervisorError, match="allow-guest-settings"):
            restorer.boot(guest(bootloader="/bin/sh"))
        assert not run.called
        with mock.patch.object(garp, "announce") as announce:
            assert restorer.boot(guest()) == 78
    assert announce.call_args.args[1] == 78
    assert json.loads(run.call_args.args[1])["c_info"]["name"] == "guest"
    assert start.call_args.args[1:] == (78, UUID)
