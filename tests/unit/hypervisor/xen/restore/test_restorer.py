"""XenRestorer on a fake host: normal promotion, conflicting domains, lost domains and failed promotions."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.base import DomainInfo, NoCompleteCheckpointError
from checkpointd.hypervisor.xen.restore import replica_domain
from checkpointd.hypervisor.xen.restore.paused_domain import DomainEntry
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver
from checkpointd.hypervisor.xen.restore.replica_domain import RETRY
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.util.proc import identify
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import (
    CONFIG,
    INFO,
    PATIENCE,
    PATIENT,
    SHORT_DOMAIN,
    SHORT_EXIT,
    STATIC,
    UUID,
    Clock,
    Guest,
    assert_restored,
    fenced,
    guest_of,
    maintain,
    runs,
)
from tests.support.harness.processes import until


def configured(**build: int) -> DomainInfo:
    return replace(INFO, config={"xl": json.dumps({**json.loads(CONFIG), "b_info": {"max_memkb": 4400, **build}})})


def promote(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> int:
    """Start the guest, check it, and return its domid."""
    domid = restorer.start(INFO, guest.replica).domid
    guest.replica.close()
    assert runs(xen)
    assert xen.the(UUID)["domid"] == domid
    assert_restored(xen, guest)
    assert not list((xen.folder / "incoming").iterdir())
    return domid


def destroy(xen: FakeDomains) -> None:
    xen.destroy(xen.the(UUID)["domid"], PATIENCE)


def suspend(xen: FakeDomains) -> None:
    xen.put(UUID, shutdown="suspend")


def rename(xen: FakeDomains) -> None:
    xen.put(UUID, name="guest")


def kill_xl(xen: FakeDomains) -> None:
    os.kill(pid := xen.the(UUID)["xl"], signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


# ---------------------------------------------------------------- normal promotion


def test_start_runs_last_committed_epoch_in_same_domain(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> None:
    domid = restorer.domid
    for precopy in (0, 30, 0, 50):
        guest.run(precopy=precopy)
        maintain(restorer, guest)
        assert guest.memory.items() <= xen.pages(UUID).items(), "committed directly"
    assert not runs(xen)
    assert promote(xen, guest, restorer) == domid
    assert xen.the(UUID)["name"] == "guest"
    assert xen.the(UUID)["target"] == len(guest.memory) * 4, "or it would balloon to its configured size"


def test_start_with_incomplete_replica_raises(xen: FakeDomains, restorer: XenRestorer) -> None:
    with pytest.raises(StateError, match="does not hold a complete epoch"):
        restorer.start(INFO, guest_of(restorer).replica)
    assert not runs(xen)


def test_closed_replica_leaves_no_domain(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> None:
    guest.replica.close()
    assert (xen.get(UUID), restorer.domid, restorer.is_preparing) == (None, None, False)
    assert not list((xen.folder / "incoming").iterdir())


def test_domain_is_replaced_only_for_another_configuration(xen: FakeDomains, restorer: XenRestorer) -> None:
    guest, first = guest_of(restorer, configured(target_memkb=400)), restorer.domid
    guest.run()
    assert xen.the(UUID)["target"] == 4400, "it has ballooned up"
    restorer.set_guest(replace(configured(target_memkb=800), domid=8), STATIC)
    maintain(restorer, guest)
    assert restorer.domid == first
    restorer.set_guest(configured(target_memkb=800, max_vcpus=2), STATIC)
    assert restorer.is_preparing
    assert promote(xen, guest, restorer) != first


# ---------------------------------------------------------------- conflicting domains


@pytest.mark.parametrize("name", ["guest", "guest--incoming"])
def test_name_conflict_appends_uuid_prefix(xen: FakeDomains, restorer: XenRestorer, name: str) -> None:
    """Two primaries may each have a guest with that name, and libxl refuses duplicate names."""
    other = "11111111-2222-4333-8444-555555555555"
    xen.put(other, domid=8, name=name, pauses=0)
    guest = guest_of(restorer)
    guest.run()
    promote(xen, guest, restorer)
    assert xen.the(UUID)["name"] == "guest-6f1c1bd4"


def test_foreign_domain_with_same_uuid_blocks_replica_and_is_kept(xen: FakeDomains, restorer: XenRestorer) -> None:
    xen.put(UUID, domid=3, name="guest", pauses=1)
    with pytest.raises(HypervisorError, match=r"Domain 3 .* already exists.*xl destroy 3"):
        guest_of(restorer)
    assert xen.get(UUID) is not None


def test_guest_that_arrived_after_a_crash_of_the_secondary_is_kept(xen: FakeDomains, restorer: XenRestorer) -> None:
    restorer._incoming_files.write(UUID, None, 2)
    xen.put(UUID, domid=3, name="guest", pauses=1)
    assert not restorer._incoming_files.is_orphan(xen, replace(INFO, domid=3))
    with pytest.raises(HypervisorError, match="already exists"):
        guest_of(restorer)
    assert xen.the(UUID)["domid"] == 3


@pytest.mark.parametrize("ours", ["kept", "destroyed"])
def test_manually_started_guest_blocks_start_and_is_kept(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, ours: str
) -> None:
    """The replica's domain has a different name, so nothing prevents an `xl create` of the guest."""
    if ours == "destroyed":
        destroy(xen)
    xen.foreign.append(DomainEntry(99, "guest", paused=False))
    with pytest.raises(HypervisorError, match=r"Domain 99 \(guest\) with UUID .* already exists"):
        restorer.start(INFO, guest.replica)
    assert xen.get(UUID) is None, "ours is gone"
    xen.foreign.pop()
    promote(xen, guest, restorer)


def test_running_domain_with_incoming_file_is_kept(xen: FakeDomains, restorer: XenRestorer) -> None:
    restorer._incoming_files.write(UUID)
    xen.put(UUID, domid=3, name="guest", pauses=0)
    with pytest.raises(HypervisorError, match="already exists"):
        guest_of(restorer)
    assert runs(xen)


def test_domain_of_running_secondary_process_is_kept(xen: FakeDomains, restorer: XenRestorer) -> None:
    xen.put(UUID, domid=3, name="guest--incoming", pauses=2)
    (xen.folder / "incoming").mkdir()
    path = xen.folder / "incoming" / f"incoming-{UUID}.json"
    path.write_text(json.dumps({"uuid": UUID, "by": asdict(identify(os.getppid())), "builder": None}))
    with pytest.raises(HypervisorError, match="already exists"):
        guest_of(restorer)
    assert xen.get(UUID) is not None


def test_earlier_xl_is_killed_before_new_xl_starts(
    xen: FakeDomains, restorer: XenRestorer, old_xl: subprocess.Popen[bytes]
) -> None:
    """The old xl could still create a domain, which create() would mistake for that of the new xl."""
    gone = replace(identify(), start_time=1)
    (xen.folder / "incoming").mkdir()
    path = xen.folder / "incoming" / f"incoming-{UUID}.json"
    path.write_text(json.dumps({"uuid": UUID, "by": asdict(gone), "builder": asdict(identify(old_xl.pid))}))
    guest_of(restorer)
    assert old_xl.wait(PATIENCE) == -signal.SIGKILL


def test_process_that_reuses_pid_of_dead_xl_is_not_killed(
    restorer: XenRestorer, old_xl: subprocess.Popen[bytes]
) -> None:
    was = replace(identify(old_xl.pid), start_time=1)
    restorer._incoming_files.write(UUID, was)
    guest_of(restorer)
    assert old_xl.poll() is None


def test_earlier_xl_of_running_guest_is_not_killed(
    xen: FakeDomains, restorer: XenRestorer, old_xl: subprocess.Popen[bytes]
) -> None:
    """An operator has unpaused the domain, so the start is refused without side effects."""
    restorer._incoming_files.write(UUID, identify(old_xl.pid))
    xen.put(UUID, domid=3, name="guest", pauses=0)
    with pytest.raises(HypervisorError, match="already exists"):
        guest_of(restorer)
    assert old_xl.poll() is None
    assert restorer._incoming_files.builder(UUID) == identify(old_xl.pid)


def test_xl_is_recorded_before_it_can_create_domain(xen: FakeDomains, restorer: XenRestorer) -> None:
    guest_of(restorer)
    assert restorer._incoming_files.builder(UUID) == identify(xen.the(UUID)["xl"])


# ---------------------------------------------------------------- the domain is lost, unpaused or paused


@pytest.mark.representative
@pytest.mark.parametrize("lose", [destroy, suspend, rename, kill_xl])
@pytest.mark.parametrize("noticed", [True, False])
def test_replica_outlives_its_domain(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, lose: Callable[[FakeDomains], None], *, noticed: bool
) -> None:
    first = restorer.domid
    lose(xen)
    guest.run()
    if noticed:
        restorer.prepare(guest.replica)
        until(lambda: guest.run() and restorer.domid, "no new domain")  # commits continue during the move
    assert promote(xen, guest, restorer) != first


def test_replica_grows_before_the_loss_of_its_domain_is_detected(xen: FakeDomains, restorer: XenRestorer) -> None:
    guest = guest_of(restorer)
    guest.run(1)
    destroy(xen)
    guest.run(100)
    promote(xen, guest, restorer)


@pytest.mark.parametrize(("pauses", "noticed"), [(-1, True), (-1, False), (2, True)])
def test_operator_pause_or_unpause_has_no_effect(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, pauses: int, *, noticed: bool
) -> None:
    first = restorer.domid
    xen.add_pauses(UUID, pauses)
    if noticed:
        maintain(restorer, guest)
        assert not runs(xen)
    assert promote(xen, guest, restorer) == first


@pytest.mark.parametrize(("fault", "message"), [("bad-policy", "CPUID policy"), ("memory", "no free memory")])
def test_failed_replacement_is_a_problem_until_a_retry_succeeds(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, clock: Clock, fault: str, message: str
) -> None:
    destroy(xen)
    xen.inject(fault, "700")
    maintain(restorer, guest)
    xen.repair(fault)
    guest.run()
    clock.now += RETRY - 1
    maintain(restorer, guest)
    assert message in str(restorer.problem())
    assert restorer.domid is None
    clock.now += 1
    maintain(restorer, guest)
    assert restorer.problem() is None
    promote(xen, guest, restorer)


def test_close_interrupts_a_replacement(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> None:
    destroy(xen)
    xen.inject("no-domain")
    restorer.prepare(guest.replica)
    assert "was destroyed" in str(restorer.problem())
    guest.replica.close()
    assert not list((xen.folder / "incoming").iterdir())


def test_purge_keeps_the_pages(xen: FakeDomains, guest: Guest, restorer: XenRestorer) -> None:
    restorer.purge(UUID)
    assert xen.get(UUID) is None
    promote(xen, guest, restorer)


@pytest.mark.parametrize("extents", [1, 9])
def test_secondary_vm_replaces_the_domain_until_it_is_closed(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, extents: int
) -> None:
    """`extents`: how many are moved to dom0 before the VM is interrupted."""
    with closing(restorer.secondary_vm(INFO, None)) as vm:
        with suppress(HypervisorError):
            vm._move_replica(Mock(side_effect=[False] * extents + [True]))
        guest.run()
        maintain(restorer, guest)
        assert (xen.get(UUID), restorer.is_preparing) == (None, False)
        assert restorer._opened._memory.size_in_xen == max(0, 3 - extents) << 21
    maintain(restorer, guest)
    assert restorer.domid == promote(xen, guest, restorer)


def test_secondary_vm_without_memory_in_dom0_keeps_the_domain(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_domain, "available_memory", lambda: 5 << 20)
    with closing(restorer.secondary_vm(INFO, None)) as vm, pytest.raises(HypervisorError, match="dom0_mem"):
        vm._move_replica(lambda: False)
    assert restorer.domid == promote(xen, guest, restorer)


# ---------------------------------------------------------------- xl fails or hangs


@pytest.mark.representative
@pytest.mark.parametrize("faults", [["bad-device"], ["no-finish"], ["no-finish", "no-destroy"]], ids=str)
def test_failed_promotion_keeps_the_replica(
    xen: FakeDomains, make: Callable[..., XenRestorer], faults: list[str]
) -> None:
    restorer = make(SHORT_EXIT)
    guest = guest_of(restorer)
    guest.run()
    for fault in faults:
        xen.inject(fault)
    with pytest.raises(HypervisorError):
        restorer.start(INFO, guest.replica)
    assert not runs(xen)
    for fault in faults:
        xen.repair(fault)
    restorer._limits = PATIENT
    promote(xen, guest, restorer)


@pytest.mark.parametrize("fails", [True, False])
def test_domain_unpaused_during_promotion_is_never_started_twice(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, monkeypatch: pytest.MonkeyPatch, *, fails: bool
) -> None:
    finish = XlReceiver.finish

    def finish_and_unpause(receiver: XlReceiver, context: bytes, devices: bytes) -> None:
        finish(receiver, context, devices)
        xen.add_pauses(UUID, -1)
        if fails:
            raise HypervisorError("xl has failed")

    monkeypatch.setattr(XlReceiver, "finish", finish_and_unpause)
    if fails:
        for _ in range(2):
            with pytest.raises(HypervisorError, match="memory has changed"):
                restorer.start(INFO, guest.replica)
        assert "memory has changed" in str(restorer.prepare(guest.replica))
    else:
        promote(xen, guest, restorer)
    assert len(xen.ran) == 1


@pytest.mark.parametrize("step", ["create", "finish"])
def test_failure_of_preferred_domain_falls_back_to_xl(
    xen: FakeDomains, restorer: XenRestorer, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    failing = Mock(side_effect=HypervisorError("no such bridge"))

    def candidates(_info: DomainInfo) -> list[XlReceiver]:
        both = [XlReceiver(xen, UUID, limits=PATIENT) for _ in range(2)]
        setattr(both[0], step, failing)
        return both

    monkeypatch.setattr(restorer, "candidates", candidates)
    guest = guest_of(restorer)
    guest.run()
    promote(xen, guest, restorer)
    failing.assert_called_once()


@pytest.mark.parametrize(
    ("fault", "message"),
    [("fail", "exited.*failed to free memory"), ("bad-policy", "CPUID policy"), ("no-domain", "created no domain")],
)
def test_xl_startup_failure_is_reported(
    xen: FakeDomains, make: Callable[..., XenRestorer], fault: str, message: str
) -> None:
    xen.inject(fault, "failed to free memory for the domain")
    with pytest.raises(HypervisorError, match=message):
        guest_of(make(SHORT_DOMAIN if fault == "no-domain" else PATIENT))
    assert xen.get(UUID) is None
    assert not list((xen.folder / "incoming").iterdir())


def test_missing_xl_names_package(restorer: XenRestorer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    with pytest.raises(HypervisorError, match="Install xen-utils"):
        guest_of(restorer)


def test_restorer_setting_not_allowed_never_reaches_xl(xen: FakeDomains, restorer: XenRestorer) -> None:
    info = replace(INFO, config={"xl": f'{{"c_info":{{"uuid":"{UUID}"}},"nics":[{{"script":"/tmp/x"}}]}}'})
    assert restorer.unverified(info) == ["hotplug script /tmp/x connects vif 0"]
    with pytest.raises(HypervisorError, match="script=/tmp/x"):
        guest_of(restorer, info)
    assert not (xen.folder / "created").exists()


def test_start_creates_disk_devices_before_xl_needs_them_and_logs_the_duration(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    def create(*_: object) -> None:
        assert "context" not in xen.the(UUID)
        clock.now += 2

    caplog.set_level("INFO")
    restorer._disks = disks = Mock(create=create)
    promote(xen, guest, restorer)
    assert "2.000 s to create disk devices" in caplog.text
    disks.remove.assert_not_called()


def test_failed_or_interrupted_promotion_releases_the_volumes(
    xen: FakeDomains, guest: Guest, restorer: XenRestorer
) -> None:
    restorer._disks = disks = Mock()
    xen.inject("bad-device")
    with pytest.raises(HypervisorError):
        restorer.start(INFO, guest.replica)
    with pytest.raises(NoCompleteCheckpointError):
        restorer.resume(fenced(guest.epoch))
    assert [call[0] for call in disks.method_calls] == ["create", "remove", "create", "remove", "remove"]
