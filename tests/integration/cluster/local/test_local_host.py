"""LocalHost with embedded guests and real daemons. The tests take the place of the reconciler and of etcd."""

from __future__ import annotations

import itertools
import os
import re
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cluster.local import admission, domains, volumes
from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.cluster.local.peer_requests import CHECK_VALIDITY
from checkpointd.cluster.local.services import SECONDARY, stop_daemons
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import (
    CopyState,
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    LearnerState,
    ReplicaState,
)
from checkpointd.daemon import paths, registry
from checkpointd.ha import requests
from checkpointd.ha.ownership import VolumeContent
from checkpointd.ha.schema import ClusterState, Desired, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.hypervisor.base import Capacity
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.util.clock import Clock
from checkpointd.util.definition import Conversion
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, OwnershipError
from checkpointd.util.proc import with_environment
from checkpointd.wire.keys import KeyStore
from deploy.demos import embedded, inputlog
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.ports import free_port
from tests.support.fakes.local_host import POLL
from tests.support.harness.files import find_files
from tests.support.harness.processes import TIMEOUT, send_signal, state_of, stop_process, until
from tests.support.rigs.cluster_clocks import use_skipping_clocks

pytestmark = pytest.mark.slow

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
MARK = "LOCAL_HOST_TEST"  # in the environment of all processes of a test
_clients = itertools.count()  # the guest answers a repeated request of one client from its cache


class Member:
    """One host."""

    def __init__(self, directory: Path, spec: GuestSpec) -> None:
        self.run_dir, self.state_dir, self.spec = directory / "run", directory / "state", spec
        self.keys = KeyStore(self.state_dir / "keys")
        self.host = Host(
            name=directory.name,
            key=self.keys.own().public.decode(),
            address="127.0.0.1",
            agent_port=1,
            control_port=free_port(),
            bulk_port=free_port(),
        )
        self.id = self.host.id
        self.now_ns = 0
        self.restart_agent()

    def restart_agent(self) -> None:
        self.local = LocalHost(
            run_dir=self.run_dir, state_dir=self.state_dir, host=self.host, clock=Clock(lambda: self.now_ns)
        )

    def observe(self) -> HostReport:
        return self.local.observer.observe(
            ClusterState(guests={UUID: Guest(self.spec, TermRecord(1, "", None, Cause.PROTECT))}), POLL
        )

    @property
    def guest(self) -> GuestReport:
        return self.observe().guests.get(UUID, GuestReport())

    def wait(self, condition: Callable[[GuestReport], object]) -> None:
        until(lambda: condition(self.guest), f"the state of the guest on {self.host.name}")

    def do(self, *actions: a.Action) -> None:
        for action in actions:
            assert self.local.executor.execute(action) is None

    def start_secondary(self) -> None:
        assert self.local.daemons.ensure_secondary() is None
        until(lambda: self.observe().secondary_ready, "the secondary")

    def pid(self, role: str) -> int:
        (pid,) = (entry.pid for entry in registry.running(self.run_dir) if entry.role == role)
        return pid

    def guest_pid(self) -> int:
        return self.local.hypervisor.find(uuid=UUID).host.pid


class Site:
    """Three hosts, and a guest that runs on the first. `record` stands for etcd."""

    def __init__(self, directory: Path, disk_bytes: int) -> None:
        self.address = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
        config: dict[str, str | int] = {"program": "kv", "address": self.address, "output_limit": 1 << 20}
        info = DomainInfo(UUID, 1, "web", 512, 512, "embedded", HostIdentity("", 0, 0), config, {"disk": disk_bytes})
        self.spec = GuestSpec(info=info, options={"interval": "20ms"})
        self.members = self.a, self.b, self.c = [Member(directory / name, self.spec) for name in "abc"]
        for member in self.members:
            member.keys.set_cluster_keys({each.id: each.host.key.encode() for each in self.members})
        self.a.local.hypervisor.boot(info, self.a.state_dir)
        self.record = TermRecord(1, self.a.id, None, Cause.PROTECT)

    def manage(self) -> None:
        self.a.do(a.Adopt(UUID, self.record, None))

    def compare_and_swap(self, owner: Member, standby: Member | None, cause: Cause) -> None:
        self.record = self.record.next(owner.id, standby.id if standby else None, cause)
        owner.do(a.StoreIntent(UUID, self.record.term), a.Adopt(UUID, self.record, standby.host if standby else None))

    def protect(self, owner: Member, standby: Member) -> None:
        standby.start_secondary()
        assert standby.local.requests.prepare_standby(self.spec, owner.host) is None
        self.compare_and_swap(owner, standby, Cause.STANDBY)
        standby.do(a.Adopt(UUID, self.record, owner.host))
        owner.do(a.StartEngine(UUID, self.spec))
        assert owner.guest.engine is not None
        owner.wait(lambda guest: guest.engine and guest.engine.state is EngineState.PROTECTED)
        standby.wait(lambda guest: guest.replica and guest.replica.state is ReplicaState.STANDBY)

    def promote(self, old: Member, new: Member, cause: Cause) -> None:
        new.wait(lambda guest: guest.replica and guest.replica.state is ReplicaState.CLAIMED)
        self.record = replace(self.record.next(new.id, None, cause), previous=old.id)
        new.do(a.Promote(UUID, self.record))
        while (guest := new.guest).replica:
            assert guest.replica.state is ReplicaState.PROMOTING
        assert (guest.domain, guest.never_ran) == (DomainState.RUNNING, False), "the replica ends after the guest runs"

    def request(self, call: Callable[[KvClient], object]) -> object:
        with closing(UdpTransport(self.address)) as transport:
            return call(KvClient(transport, f"client{next(_clients)}", timeout=TIMEOUT))

    def write(self, value: str) -> None:
        self.request(lambda client: (client.set("key", value), client.save("key")))

    def read(self) -> object:
        return self.request(lambda client: client.get("key").value)

    def send(self, verb: str) -> None:
        with closing(UdpTransport(self.address)) as transport:
            transport.send(f"client{next(_clients)} 1 {verb}".encode())


def kill(*pids: int) -> None:
    for pid in pids:
        send_signal(pid)
    until(lambda: not any(state_of(pid) for pid in pids), "the reaping of the killed processes")


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv(MARK, str(tmp_path))
    monkeypatch.setenv("CHECKPOINTD_DISK_JOURNAL", "4MiB")
    use_skipping_clocks(tmp_path, monkeypatch)
    try:
        yield Site(tmp_path, getattr(request, "param", 1 << 20))
    finally:
        while pids := with_environment(f"{MARK}={tmp_path}"):
            for pid in pids:
                send_signal(pid)


def test_guest_moves_through_three_hosts_and_back(site: Site) -> None:
    site.manage()
    for old, new in ((site.a, site.b), (site.b, site.c), (site.c, site.a)):
        site.protect(old, new)
        site.write(old.host.name)
        old.do(a.StartSwitchover(UUID))
        old.restart_agent()
        handed = old.guest
        assert handed.engine is not None
        assert (handed.engine.state, handed.held) == (EngineState.HANDED_OVER, True)
        site.promote(old, new, Cause.SWITCHOVER)
        old.do(a.Adopt(UUID, site.record, new.host), a.StopEngine(UUID))
        assert (old.guest.domain, old.guest.held, old.guest.engine) == (DomainState.PAUSED, True, None)
        assert old.local.executor.execute(a.ResumeGuest(UUID)) is not None
        assert old.local.requests.prepare_standby(site.spec, new.host) is not None, "the stale domain has the volume"
        old.do(a.DestroyGuest(UUID), a.DestroyGuest(UUID))
        assert (old.guest.domain, old.guest.end, old.guest.has_volumes) == (DomainState.ABSENT, None, True)
        assert site.read() == old.host.name
    bases = [inputlog.read(log).base_step for log in embedded.input_logs([each.run_dir for each in site.members], UUID)]
    assert bases[0] == 0 < bases[1] < bases[2] < bases[3]


def test_former_owner_without_memory_for_two_copies_becomes_the_standby(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = site.a, site.b
    old.start_secondary()
    site.manage()
    site.protect(old, new)
    old.do(a.StartSwitchover(UUID))
    site.promote(old, new, Cause.SWITCHOVER)
    old.do(a.Adopt(UUID, site.record, new.host), a.StopEngine(UUID), a.DestroyGuest(UUID, retain_memory=True))
    assert old.guest.domain is DomainState.ABSENT
    monkeypatch.setattr(old.local.hypervisor, "capacity", lambda: Capacity(1 << 20, 1 << 20))  # half of the guest
    site.protect(new, old)


def test_memory_of_a_live_domain_is_not_moved_and_a_missing_secondary_does_not_keep_the_domain(site: Site) -> None:
    hypervisor = site.a.local.hypervisor
    info = hypervisor.find(uuid=UUID)
    with (
        closing(hypervisor.retain_memory(info, lambda: False)) as retained,
        closing(LocalMemory(UUID, info.nr_pfns)) as memory,
    ):
        with pytest.raises(HypervisorError, match="may still use it"):
            list(retained.move_to(memory, info.nr_pfns))
        site.a.do(a.DestroyGuest(UUID, retain_memory=True))
        site.a.wait(lambda guest: guest.domain is DomainState.ABSENT)
        assert list(retained.move_to(memory, info.nr_pfns + 1)) == []
        assert list(retained.move_to(memory, info.nr_pfns)) == [[range(info.nr_pfns)]]


def test_domain_that_a_restarted_engine_pauses_for_its_handover_is_held(site: Site) -> None:
    owner = site.a
    site.manage()
    site.protect(owner, site.b)
    owner.do(a.StartSwitchover(UUID), a.StopEngine(UUID))
    owner.local.hypervisor.resume(owner.local.hypervisor.find(uuid=UUID))  # as if the engine had died before the pause
    owner.do(a.StartEngine(UUID, site.spec))
    owner.wait(lambda guest: guest.domain is DomainState.PAUSED)
    site.compare_and_swap(owner, None, Cause.STANDBY)
    owner.do(a.StopEngine(UUID))
    assert owner.guest.held


def test_frozen_secondary_is_killed_and_replaced(site: Site) -> None:
    standby = site.b
    site.manage()
    site.protect(site.a, standby)
    assert (
        standby.local.daemons.ensure_secondary() is None
    )  # as the agent's next poll, so that the exit is no failed start
    stop_process(frozen := standby.pid("secondary"))
    standby.do(a.KillSecondary(UUID))
    standby.start_secondary()
    assert standby.pid("secondary") != frozen


def test_frozen_daemons_are_reported_and_owner_continues_alone(site: Site) -> None:
    owner, standby = site.a, site.b
    site.manage()
    site.protect(owner, standby)
    assert owner.local.executor.execute(a.UnblockOutput(UUID)) is not None, "the standby may fail over"
    with pytest.raises(OwnershipError, match="still the standby"):
        standby.local.requests.sample_replica(UUID)
    engine, secondary = owner.pid("primary"), standby.pid("secondary")
    for pid in (secondary, engine):
        stop_process(pid)
    assert standby.guest.replica is not None
    assert (standby.guest.replica.state, standby.observe().secondary_ready) == (ReplicaState.UNRESPONSIVE, False)
    assert owner.guest.engine == EngineReport(state=EngineState.UNRESPONSIVE)
    site.compare_and_swap(owner, None, Cause.STANDBY)
    owner.do(a.StopEngine(UUID))
    stopped = owner.guest
    assert (stopped.engine, stopped.output_blocked) == (None, True)
    owner.wait(lambda _: owner.local.executor.execute(a.UnblockOutput(UUID)) is None)
    assert not owner.guest.output_blocked
    site.write("alone")

    os.kill(secondary, signal.SIGCONT)
    standby.do(a.Adopt(UUID, site.record, owner.host), a.DropReplica(UUID, site.record.term))
    standby.wait(lambda guest: guest.replica is None)
    (volume,) = standby.local.hypervisor.volume_paths(site.spec.info).values()
    source = owner.local.requests.read_copy(UUID, standby.local.requests.sample_replica(UUID))
    assert standby.local.requests.purge_volumes(UUID, source).removed == [str(volume)]
    assert not volume.exists()
    assert owner.local.requests.purge_volumes(UUID, source).removed == []


@pytest.mark.representative
def test_guest_boots_after_power_failure_only_in_a_new_term(site: Site) -> None:
    host = site.a
    site.manage()
    site.write("durable")
    host.wait(lambda guest: guest.info and guest.info.disks == site.spec.info.disks)
    kill(host.guest_pid())
    assert (host.guest.domain, host.guest.end, host.guest.permitted) == (DomainState.ABSENT, EndReason.HOST_LOST, True)
    embedded.erase_volatile(host.run_dir)
    assert {path.suffix for path in find_files(host.run_dir)} == {".disk", ".inputs"}
    assert "is not started" in str(host.local.executor.execute(a.BootGuest(UUID, site.spec)))
    assert (host.guest.domain, host.guest.end, host.guest.permitted) == (DomainState.ABSENT, None, False)

    site.compare_and_swap(host, None, Cause.BOOT)
    host.do(a.BootGuest(UUID, site.spec), a.BootGuest(UUID, site.spec))
    assert site.read() == "durable"

    host.do(a.DestroyGuest(UUID))
    (volume,) = host.local.hypervisor.volume_paths(site.spec.info).values()
    provided = replace(host.local.records.load(UUID).volumes[0], content=VolumeContent.DISCARDED)  # and never synced
    host.local.records.update(UUID, lambda record: record.with_volumes([provided]))
    assert "has no record that" in str(host.local.executor.execute(a.BootGuest(UUID, site.spec)))
    volume.unlink()
    assert "does not exist" in str(host.local.executor.execute(a.BootGuest(UUID, site.spec)))


def test_first_boot_that_hangs_is_relinquished_and_starts_no_second_copy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new, repaired = site.a, site.b, threading.Event()
    site.manage()
    site.protect(old, new)
    site.write("confirmed")
    assert new.local.daemons.ensure_secondary() is None  # as the agent's next poll, so that the exit is no failed start
    kill(new.pid("secondary"), old.pid("primary"), old.guest_pid())
    new.start_secondary()
    new.wait(
        lambda _: new.local.executor.execute(a.ClaimWithoutMemory(UUID, site.record.term, site.spec, None)) is None
    )
    won = replace(site.record.next(new.id, None, Cause.FAILOVER), previous=old.id)
    new.do(a.Promote(UUID, won), a.CancelPromotion(UUID))
    boot = replace(won, term=won.term + 1, cause=Cause.BOOT, generation=new.guest.base_generation)
    new.do(a.StoreIntent(UUID, boot.term), a.Adopt(UUID, boot, None))
    old.do(a.StopEngine(UUID), a.Adopt(UUID, boot, new.host))
    new.wait(lambda guest: guest.volumes_work)
    with monkeypatch.context() as patch:
        patch.setattr(domains, "ADMISSION_WAIT", 0.0)
        patch.setattr(volumes, "require_data", lambda *_: repaired.wait(TIMEOUT))
        for _ in range(2):
            assert "has not proceeded" in str(new.local.executor.execute(a.BootGuest(UUID, site.spec)))
        assert (new.guest.never_ran, new.guest.base_generation) == (True, old.guest.base_generation)
        assert new.guest.volumes_work is None, "the start gate could find the volume in use by its test"
        old.wait(lambda guest: guest.volumes_work)
        site.record = boot.next(old.id, None, Cause.RELINQUISH)
        new.do(a.StoreIntent(UUID, site.record.term))
        repaired.set()
        assert "is not started" in str(new.local.domains._boots[UUID].exception(TIMEOUT))
    new.do(a.Adopt(UUID, site.record, old.host))
    old.do(a.Adopt(UUID, site.record, None))
    site.compare_and_swap(old, None, Cause.BOOT)
    old.do(a.BootGuest(UUID, site.spec))
    assert site.read() == "confirmed"
    site.protect(old, new)


def test_second_copy_of_a_stopped_guest_can_boot_after_a_term_without_a_boot(site: Site) -> None:
    owner, standby = site.a, site.b
    site.manage()
    site.protect(owner, standby)
    site.write("final")
    site.send("poweroff")
    owner.wait(lambda guest: guest.domain is DomainState.ABSENT and guest.engine is None)
    standby.wait(lambda guest: guest.base_generation)
    for cause in (Cause.STOP, Cause.BOOT, Cause.STOP):
        site.compare_and_swap(owner, None, cause)
        standby.do(a.Adopt(UUID, site.record, owner.host))
    standby.wait(lambda guest: guest.copy and guest.copy.state is CopyState.INTACT)
    named = replace(site.record.next(owner.id, standby.id, Cause.STOP), generation=owner.guest.base_generation)
    site.record = replace(named, term=named.term + 1, owner=standby.id, standby=None)
    standby.do(a.Adopt(UUID, named, owner.host), a.ClaimDisks(UUID, site.record.term, ("disk",)))
    standby.do(a.Adopt(UUID, site.record, None))
    site.compare_and_swap(standby, None, Cause.BOOT)
    standby.do(a.BootGuest(UUID, site.spec))
    assert site.read() == "final"


def test_reboot_is_never_reported_as_absent_and_poweroff_until_next_boot(site: Site) -> None:
    host = site.a
    site.manage()
    first = host.local.hypervisor.find(uuid=UUID).domid
    site.send("reboot")

    def rebooted(guest: GuestReport) -> bool:
        assert guest.domain is not DomainState.ABSENT
        return guest.info is not None and guest.info.domid != first

    host.wait(rebooted)
    site.send("poweroff")
    host.wait(lambda guest: guest.domain is DomainState.ABSENT)
    site.compare_and_swap(host, None, Cause.STANDBY)
    assert host.guest.end is EndReason.POWEROFF
    site.compare_and_swap(host, None, Cause.BOOT)
    assert host.guest.end is None


@pytest.mark.expiring("hypervisor.embedded.hypervisor.DESTROY_GRACE", after=0.05)
def test_only_the_agents_pause_is_held_and_frozen_guest_is_destroyed(site: Site) -> None:
    host = site.a
    site.manage()
    for held in (True, False):
        if held:
            host.do(a.PauseGuest(UUID))
        else:
            toolstack.pause(host.local.hypervisor.find(uuid=UUID))
        assert (host.guest.domain, host.guest.held) == (DomainState.PAUSED, held)
        host.do(a.ResumeGuest(UUID))
        site.write("resumed")
    stop_process(host.guest_pid())
    host.wait(lambda guest: guest.domain is DomainState.UNKNOWN)
    host.do(a.DestroyGuest(UUID))
    assert (host.guest.domain, host.guest.end) == (DomainState.ABSENT, None)
    host.do(a.Unmanage(UUID))
    assert host.guest.stored is None


def test_engine_that_exits_at_once_is_reported_with_its_message(site: Site) -> None:
    site.manage()
    problem = site.a.local.executor.execute(a.StartEngine(UUID, replace(site.spec, options={"interval": "1h"})))
    assert "1h is not between" in str(problem)
    assert site.a.guest.engine is None


def test_changed_address_restarts_the_secondary_only_after_its_failover(site: Site) -> None:
    site.manage()
    site.protect(site.a, site.b)
    site.write("kept")
    site.a.do(a.StartSwitchover(UUID))
    site.b.wait(lambda guest: guest.replica and guest.replica.state is ReplicaState.CLAIMED)
    pid, site.b.host = site.b.pid("secondary"), replace(site.b.host, address="127.0.0.2")
    site.b.restart_agent()

    def is_ready() -> bool:
        ready = site.b.observe().secondary_ready
        site.b.local.daemons.ensure_secondary(may_restart=True)
        return ready

    assert not is_ready()
    assert site.b.local.daemons._secondary_stopped is None
    site.promote(site.a, site.b, Cause.SWITCHOVER)
    until(is_ready, "the new secondary")
    assert site.b.pid("secondary") != pid
    assert site.request(lambda client: client.get("key").value) == "kept"


def test_unit_that_keeps_failing_at_an_old_address_gets_the_new_one(tmp_path: Path) -> None:
    services = Mock()
    for address, exists in (("192.0.2.1", False), ("192.0.2.1", True), ("192.0.2.2", True)):
        host = Host(name="a", key="", address=address, agent_port=1, control_port=2, bulk_port=3)
        local = LocalHost(run_dir=tmp_path, state_dir=tmp_path, host=host)
        local.daemons._services, services.exists.return_value = services, exists
        assert local.daemons.ensure_secondary(may_restart=True) is None
    assert [call.args[1]["listen"] for call in services.start.call_args_list] == ["192.0.2.1", "192.0.2.2"]
    services.kill.assert_called_once()


def test_secondary_is_found_by_next_agent_and_its_failure_is_reported(site: Site) -> None:
    host = site.b
    with socket.create_server((host.host.address, host.host.control_port)):
        until(
            lambda: (problem := host.local.daemons.ensure_secondary()) and str(host.host.control_port) in problem.hint,
            "the report",
        )
        host.local.daemons._services.kill(SECONDARY)
    host.restart_agent()
    host.start_secondary()
    pid = host.pid("secondary")
    host.restart_agent()
    host.start_secondary()
    assert host.pid("secondary") == pid
    stop_daemons(host.run_dir, ())
    until(lambda: not state_of(pid), "its exit")


@pytest.mark.parametrize(
    ("text", "timeout"), [("[primary]\npeer-timeout = '9s'", 2.5), ("[secondary]\npeer-timeout = '9s'", 9)]
)
def test_configured_peer_timeout_overrides_cluster_default(tmp_path: Path, text: str, timeout: float) -> None:
    (config := tmp_path / "config").write_text(text)
    host = Host(name="a", key="", address="192.0.2.1", agent_port=1, control_port=2, bulk_port=3)
    options = LocalHost(
        run_dir=tmp_path, state_dir=tmp_path, host=host, config=config
    ).options.secondary_configuration()
    assert (options.peer_timeout, options.listen, options.bulk_port, options.namespace) == (
        timeout * 1e9,
        ("192.0.2.1",),
        3,
        "a",
    )


@pytest.mark.representative
def test_prepare_standby_refuses_without_a_trace_and_checks_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    info, local = site.spec.info, site.b.local
    for change, code in (
        (replace(info, ram_pages=1 << 34, nr_pfns=1 << 34), "insufficient-memory"),
        (replace(info, disks={"disk": 1 << 60}), "volume-error"),
        (replace(info, hypervisor="xen"), "hypervisor-mismatch"),
    ):
        problem = local.requests.prepare_standby(GuestSpec(info=change), site.a.host)
        assert problem is not None
        assert problem.code == code
        assert not local.records.uuids()
        assert not [path for path in find_files(site.b.run_dir) if path.is_file()]
    assert local.requests.prepare_standby(site.spec, site.a.host) is None
    with monkeypatch.context() as patched:
        checks: list[object] = []
        patched.setattr(admission, "prepare", lambda *arguments, **_: checks.append(arguments))
        assert (local.requests.prepare_standby(site.spec, site.a.host), checks) == (None, [])
        site.b.now_ns += round((CHECK_VALIDITY + 1) * 1e9)
        assert (local.requests.prepare_standby(site.spec, site.a.host), len(checks)) == (None, 1)
    (volume,) = local.hypervisor.volume_paths(info).values()
    volume.rename(volume.with_suffix(".aside"))
    volume.write_bytes(b"x" * (1 << 20))
    assert "checkpointd discard" in str(local.requests.prepare_standby(site.spec, site.a.host))
    ownership_overrides.assign(local.records, UUID, volume)
    ownership_overrides.discard(ownership_overrides.StoredGuest(local.records, local.records.load(UUID)))
    assert local.requests.prepare_standby(site.spec, site.a.host) is None
    volume.write_bytes(b"y" * (1 << 20))
    assert "checkpointd discard" in str(local.requests.prepare_standby(site.spec, site.a.host))


@pytest.mark.representative
def test_describe_guest_finds_and_checks_it(site: Site) -> None:
    info = site.a.local.requests.describe_guest("web")
    assert info == site.a.local.requests.describe_guest(UUID) == site.a.local.requests.describe_guest(str(info.domid))
    with pytest.raises(NoSuchDomainError, match="not running on b"):
        site.b.local.requests.describe_guest("web")
    request = requests.PlanConversion(UUID, (), virtio=False)
    assert site.a.local.requests.plan_conversion(request, {}) == Conversion(info)
    toolstack.pause(info)
    assert [each.code for each in site.a.local.requests.plan_conversion(request, {}).refusals] == ["guest-paused"]


@pytest.mark.parametrize("desired", list(Desired))
def test_observe_without_record_or_domain_reports_a_managed_guest_on_its_owner(site: Site, desired: Desired) -> None:
    """Otherwise `status` does not show why the owner does not boot the guest."""
    guest = Guest(replace(site.spec, desired=desired), TermRecord(5, site.b.id, None, Cause.BOOT))
    state = ClusterState(guests={UUID: guest})
    assert (UUID in site.b.local.observer.observe(state, POLL).guests) == (desired is not Desired.UNMANAGED)
    assert UUID not in site.c.local.observer.observe(state, POLL).guests


def start_learner(site: Site) -> None:
    site.c.start_secondary()
    assert site.c.local.requests.prepare_standby(site.spec, site.a.host) is None
    site.c.do(a.Adopt(UUID, site.record, site.a.host))
    site.a.do(a.StartLearner(UUID, site.spec, site.c.host))


def has_caught_up(guest: GuestReport) -> bool:
    assert guest.learner is None or guest.learner.state is not LearnerState.FAILED, guest.learner
    return guest.learner is not None and guest.learner.state is LearnerState.CAUGHT_UP


def has_same_disk(site: Site, *members: Member) -> bool:
    return len({each.local.hypervisor.volume_paths(site.spec.info)["disk"].read_bytes() for each in members}) == 1


@pytest.mark.parametrize("site", [32 << 20], indirect=True)
@pytest.mark.parametrize(
    ("mode", "fault"),
    [
        ("colo", ""),
        ("remus", "learner.synced@2=stop"),
        ("remus", "learner.point-stored@2>disk.mid-apply=kill"),
        ("remus", "learner.point-created@3=kill"),
    ],
)
def test_learner_of_a_writing_guest_becomes_the_standby_by_a_short_resync(
    site: Site, monkeypatch: pytest.MonkeyPatch, mode: str, fault: str
) -> None:
    values = itertools.count()

    def write_until(condition: Callable[[], object]) -> None:
        def step() -> object:
            site.write(str(next(values)))
            return condition()

        until(step, "the learner")

    site.spec = replace(site.spec, options={"interval": "50ms", "mode": mode})
    site.request(lambda client: [(client.set(f"key{n}", "value"), client.save(f"key{n}")) for n in range(50)])
    site.manage()
    monkeypatch.setenv("CHECKPOINTD_FAULTS", fault)
    site.protect(site.a, site.b)
    site.c.start_secondary()
    monkeypatch.delenv("CHECKPOINTD_FAULTS")
    learner, engine = site.c.pid("secondary"), site.a.pid("primary")
    start_learner(site)
    if "stop" in fault:
        write_until(lambda: state_of(learner) == "T")
        site.write("is answered while the learner hangs")
        os.kill(learner, signal.SIGCONT)
    elif "mid-apply" in fault:
        write_until(lambda: not state_of(learner))
        site.c.restart_agent()
        site.c.start_secondary()
    elif fault:
        with closing(UdpTransport(site.address)) as transport:  # no reply leaves without an engine
            while state_of(engine):
                transport.send(f"client{next(_clients)} 1 save key0".encode())
                transport.receive(0.1)
        site.a.do(a.StartEngine(UUID, site.spec), a.StartLearner(UUID, site.spec, site.c.host))
    write_until(lambda: has_caught_up(site.a.guest))
    assert site.c.guest.replica is None
    site.c.restart_agent()
    assert site.c.local.requests.prepare_standby(site.spec, site.a.host) is None, "although the volume is open"

    site.compare_and_swap(site.a, None, Cause.STANDBY)
    site.a.do(a.StopEngine(UUID), a.StopLearner(UUID), a.UnblockOutput(UUID))
    site.write("unprotected")
    site.protect(site.a, site.c)
    log = paths.log_file(site.a.state_dir, f"primary-{UUID}")
    until(lambda: re.search("the change logs show [12] of 32 MiB", log.read_text()), "the size of the resync")
    until(lambda: has_same_disk(site, site.a, site.c), "the standby's flush")


def test_agent_copies_a_stopped_guest_over_an_outdated_replica(site: Site) -> None:
    site.manage()
    site.protect(site.a, site.c)
    site.write("replicated")
    site.compare_and_swap(site.a, None, Cause.STANDBY)
    site.a.do(a.StopEngine(UUID), a.UnblockOutput(UUID))
    site.c.do(a.Adopt(UUID, site.record, site.a.host), a.DropReplica(UUID, site.record.term))
    site.write("last")
    assert site.a.local.executor.execute(a.StartLearner(UUID, site.spec, site.c.host)), "the guest still runs"
    site.a.do(a.DestroyGuest(UUID))
    site.compare_and_swap(site.a, None, Cause.STOP)
    start_learner(site)
    site.a.wait(has_caught_up)
    assert has_same_disk(site, site.a, site.c)
    assert [each.content for each in site.c.local.records.load(UUID).volumes] == [VolumeContent.FINAL]
    site.a.do(a.StopLearner(UUID))
    assert site.a.guest.learner is None
