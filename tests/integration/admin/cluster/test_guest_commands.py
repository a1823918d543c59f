"""The operator's commands, against a real etcd and fake agents that take one step whenever a command waits."""

from __future__ import annotations

import itertools
import json
import math
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, call

import pytest

from checkpointd.admin.cluster import guest_commands, maintenance, procedure
from checkpointd.cli import main
from checkpointd.cluster import store, summary
from checkpointd.cluster.etcd import Endpoint, EndpointError, EtcdClient, EtcdError, delete, exists, put
from checkpointd.cluster.local.admission import pair_state
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    LearnerReport,
    LearnerState,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
)
from checkpointd.cluster.rpc import RpcServer
from checkpointd.cluster.store import ClusterStore, frozen_key
from checkpointd.daemon import poweroff, systemd, waiting
from checkpointd.daemon.dispatch import Handlers
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import GuestState, PrimaryState, SecondaryState
from checkpointd.daemon.status import OptionsStatus, PrimaryStatus, ReplicaStatus, SecondaryStatus, SyncStatus
from checkpointd.ha import requests
from checkpointd.ha.containment import SourceCopy
from checkpointd.ha.ownership import Copy, Lineage, Ownership
from checkpointd.ha.schema import Change, ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause
from checkpointd.primary.machine.problems import volume_path_changed
from checkpointd.util import codec, selector
from checkpointd.util.definition import Conversion, Definition
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import NoSuchDomainError, OwnershipError, UnsupportedGuestError, UsageError
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from deploy.demos.etcd import EtcdCluster
from tests.support.examples.status import READY_PRIMARY, READY_REPLICA
from tests.support.fakes.etcd_members import ELSEWHERE, LOCAL
from tests.support.rigs import etcd as rig

pytestmark = pytest.mark.slow

WEB = replace(rig.example_guest(1, rig.example_host("any", 1)).spec.info, name="web", disks={"xvda": 1 << 20})
CHANGED = replace(WEB, config={"memory": "larger"})
CONFIGURE = "configure web --memory 1GiB --restart"
NO_SPACE = Problem("out-of-space", "The volume group has 0 MiB free.", "Extend it.")


class FakeAgent:
    """Reports what a real agent would, once it has completed the record in etcd."""

    def __init__(self, cluster: FakeCluster, name: str, directory: Path) -> None:
        self.cluster, self.state_dir = cluster, directory / name
        self.domains: list[DomainInfo] = []
        self.record = Ownership(WEB.uuid)
        self.refusal: Problem | None = None
        self.colo_problem: Problem | None = None
        self.prepared = 0  # requests
        self.events: list[StateChange] = []
        self.purged = False
        self.has_volumes = True
        self.etcd_problem: Problem | None = None
        self.members = ELSEWHERE
        self.mirrors = True
        self.memory_problem: Problem | None = None
        keys = KeyStore(self.state_dir / "keys").own()
        handlers: Handlers = {
            requests.Report: lambda known: self.report(),
            requests.Wake: lambda caller: None,
            requests.DaemonStatuses: self.status,
            requests.History: lambda guest=None: [
                each for each in self.events if not guest or selector.matches(guest, each)
            ],
            requests.CachedState: lambda: cluster.state,
            requests.DescribeGuest: self.describe_guest,
            requests.PlanConversion: lambda uuid, **_: Conversion(self.describe_guest(uuid)),
            requests.CheckStandby: lambda spec, owner, sparse, source: [],
            requests.SparseDisks: lambda info: {},
            requests.PrepareStandby: self.prepare_standby,
            requests.Redefine: lambda spec, edit: self.redefine(spec),
            requests.CheckAddedDisks: lambda old, new: requests.AddedDisks({}, []),
            requests.CheckColo: lambda info: self.colo_problem,
            requests.CheckOptions: self.check_options,
            requests.ReadPairState: lambda uuid: pair_state(self.record),
            requests.OccupiedVolumes: lambda info, added: "",
            requests.SampleReplica: lambda uuid: {},
            requests.ReadCopy: lambda uuid, extents: SourceCopy(Lineage(()), {}),
            requests.PurgeVolumes: self.purge_volumes,
        }
        self.server = RpcServer(handlers, keys, on_fatal=pytest.fail)  # type: ignore[arg-type]
        self.server.listen(["127.0.0.1"], 0)
        self.host = Host(
            name=name,
            key=keys.public.decode(),
            address="127.0.0.1",
            agent_port=self.server.port,
            control_port=2,
            bulk_port=3,
        )

    def describe_guest(self, name: str) -> DomainInfo:
        if found := selector.select(name, self.domains):
            return found
        raise NoSuchDomainError(name)

    def redefine(self, spec: GuestSpec) -> Definition:
        return Definition(CHANGED, () if lifecycle.to_boot(spec) == CHANGED else ("memory",))

    def prepare_standby(self, spec: object, owner: object, sparse: object) -> Problem | None:
        self.prepared += 1
        return self.refusal

    def check_options(self, uuid: str, options: dict[str, str]) -> None:
        if "heartbeat" in options:
            raise UsageError("--heartbeat is too long for the secondary.")

    def purge_volumes(self, uuid: str, source: SourceCopy) -> requests.PurgeResult:
        self.purged = True
        return requests.PurgeResult(["/dev/vg/web"], kept=["/dev/vg/data"])

    def status(self) -> dict[str, object]:
        guests = self.report().guests.items()
        primaries = [
            PrimaryStatus(
                uuid=uuid,
                state=PrimaryState.PROTECTED,
                since=0,
                options=self.cluster.options,
                sync=self.cluster.sync,
                **READY_PRIMARY,
            )
            for uuid, it in guests
            if it.engine
        ]
        replicas = [
            ReplicaStatus(uuid=uuid, state=SecondaryState.STANDBY, since=0, **READY_REPLICA)
            for uuid, it in guests
            if it.replica
        ]
        return {"daemons": [codec.encode(each) for each in (*primaries, SecondaryStatus(domains=tuple(replicas)))]}

    def report(self) -> HostReport:
        guests = {uuid: self._report_of(guest) for uuid, guest in self.cluster.state.guests.items()}
        return HostReport(
            secondary_ready=True,
            mirrors=self.mirrors,
            guests=guests,
            etcd_problem=self.etcd_problem,
            etcd_members=self.members,
        )

    def _report_of(self, guest: Guest) -> GuestReport:
        record, desired = guest.record, guest.spec.desired
        stored = None if desired is Desired.UNMANAGED else StoredRecord(self.host.id, record)
        report = GuestReport(stored=stored, has_volumes=self.has_volumes)
        if record.owner == self.host.id and desired is not Desired.STOPPED:
            state = EngineState.SYNCING if self.cluster.monotonic() < self.cluster.late_until else EngineState.PROTECTED
            engine = EngineReport(state=state, term=record.term, memory_problem=self.memory_problem)
            return replace(
                report,
                domain=DomainState.RUNNING,
                engine=engine if record.standby else None,
                learner=self.cluster.learner,
                problem=self.cluster.problem,
                last_failure=self.cluster.last_failure,
            )
        if record.standby == self.host.id:
            return replace(report, replica=ReplicaReport(state=ReplicaState.STANDBY, term=record.term))
        return report


class FakeCluster:
    """Three hosts, of which alpha runs `web`. Also the clock of a waiting command."""

    def __init__(
        self, etcd: EtcdCluster, directory: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.state = ClusterState()  # as the agents have last read it
        self.problem: Problem | None = None  # while it is set, the agents report it, and take no step
        self.options = OptionsStatus()  # of the guest's primary
        self.late_until = 0.0  # until this time the engine's checkpoint is overdue
        self.sync: SyncStatus | None = None  # of the guest's primary
        self.fails_until = 0.0  # until this time an attempt to protect the guest fails in each step
        self.disk_mib = 0  # a learner receives one in each step
        self.learner: LearnerReport | None = None
        self._now, self._capsys = 0.0, capsys
        self.agents = [FakeAgent(self, name, directory) for name in ("alpha", "beta", "gamma")]
        self.alpha, self.beta, self.gamma = self.agents
        self.alpha.domains.append(WEB)
        for agent in self.agents:
            stack.enter_context(agent.server).set_hosts([each.host for each in self.agents])
            membership = rig.join(etcd, agent.state_dir, agent.host)
        self.store = stack.enter_context(rig.store_of(membership))

    @property
    def web(self) -> Guest:
        return self.store.read().guests[WEB.uuid]

    @property
    def last_failure(self) -> Failure | None:
        return Failure(int(min(self._now, self.fails_until)), NO_SPACE) if self.fails_until else None

    def run(self, line: str) -> tuple[int, str]:
        """Run a command on gamma. Return its exit code and its output."""
        code = main.main([*shlex.split(line), "--state-dir", str(self.gamma.state_dir)])
        return code, "".join(self._capsys.readouterr())

    def refuses(self, line: str, code: int, text: str) -> None:
        before = self.store.read()
        result, output = self.run(line)
        assert (result, text in output, "Nothing was changed" in output) == (code, True, True), output
        assert self.store.read() == before

    def monotonic(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        self._now += procedure.PATIENCE / 2
        assert self._now < 100 * procedure.PATIENCE, "the command waits forever"
        for uuid, guest in self.store.read().guests.items():
            self._step(uuid, guest)
        self.state = self.store.read()

    def _step(self, uuid: str, guest: Guest) -> None:
        spec, old = guest.spec, guest.record
        usable = {host.id: host.name for host in self.store.read().hosts.values() if not host.drain}
        others = sorted(  # finally by name, because the IDs are random
            usable.keys() - {old.owner},
            key=lambda host: (host != spec.move_to, host != spec.preferred_standby, usable[host]),
        )
        learner, self.learner = self.learner, None
        if not self.problem:
            self.options = replace(self.options, overrides=spec.options)
        if spec.move_to and (self.problem or spec.move_to == old.owner):
            self.store.update_spec(uuid, spec, replace(spec, move_to=None))
        elif self.problem or spec.desired is not Desired.RUNNING:
            pass
        elif spec.is_start_pending:
            self.store.update_spec(uuid, spec, lifecycle.start_handled(spec))
        elif old.standby is None:
            if others:
                self.store.compare_and_swap(uuid, old, old.next(old.owner, spec.move_to or others[0], Cause.STANDBY))
        elif old.standby not in usable or spec.move_to not in (None, old.standby):
            left = learner.remaining_bytes - (1 << 20) if learner else self.disk_mib << 20
            if left and others:
                self.learner = LearnerReport(
                    host=others[0], term=old.term, state=LearnerState.SYNCING, remaining_bytes=left
                )
            else:
                self.store.compare_and_swap(uuid, old, old.next(old.owner, None, Cause.STANDBY))
        elif spec.move_to or old.owner not in usable:
            self.store.compare_and_swap(uuid, old, old.next(old.standby, None, Cause.SWITCHOVER))


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with rig.etcd_cluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def cluster(
    etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[FakeCluster]:
    rig.clear(etcd)
    with ExitStack() as stack:
        fake = FakeCluster(etcd, tmp_path, stack, capsys)
        monkeypatch.setattr(guest_commands, "time", fake)
        monkeypatch.setattr(maintenance, "time", fake)
        monkeypatch.setattr(procedure, "time", fake)
        monkeypatch.setattr(waiting, "time", fake)
        yield fake


@pytest.fixture
def protected(cluster: FakeCluster) -> FakeCluster:
    assert cluster.run("protect web --standby beta") == (
        0,
        "web runs on alpha. Standby: beta.\nweb is protected by beta.\n",
    )
    return cluster


def lose_etcd(cluster: FakeCluster) -> None:
    """Make etcd unreachable for the commands."""
    replace(Membership.require(cluster.gamma.state_dir), endpoints=("http://127.0.0.1:1",)).save()


# -------------------------------------------------------------------- protect


@pytest.mark.representative
def test_protect_with_bad_input_changes_nothing(cluster: FakeCluster) -> None:
    cluster.refuses("protect mail", 4, "No reachable host runs a guest mail")
    cluster.refuses("protect 1", 4, "No reachable host runs")  # a domain ID of another host
    cluster.refuses("protect web --standby delta", 2, "Its hosts are alpha, beta, gamma")
    cluster.refuses("protect web --standby alpha", 2, "runs on alpha itself")
    assert cluster.run("protect web --interval 5")[0] == cluster.run("protect web --interval auto")[0] == 2
    cluster.beta.domains.append(WEB)
    cluster.refuses("protect web", 2, "exists on alpha")
    assert not cluster.store.read().guests
    assert not any(agent.prepared for agent in cluster.agents)


def test_protect_whose_attempts_keep_failing_ends_with_the_cause_and_the_state(cluster: FakeCluster) -> None:
    cluster.late_until = cluster.fails_until = math.inf
    code, output = cluster.run("protect web")
    assert code == 14
    for text in ("is unprotected, and keeps running on alpha", NO_SPACE.message, "The agents continue"):
        assert text in output


def test_drain_whose_attempts_keep_failing_ends_with_the_cause(protected: FakeCluster) -> None:
    protected.late_until = protected.fails_until = math.inf
    code, output = protected.run("drain alpha")
    assert (code, NO_SPACE.message in output) == (14, True), output


def test_failures_before_a_guest_was_protected_do_not_end_a_later_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procedure, "time", clock := Mock())
    command, survey = procedure.Procedure(Mock(factor=1), Mock(), Mock()), MagicMock()
    for number in range(procedure.MIN_FAILURES):
        clock.monotonic.return_value = number * procedure.RETRY_PATIENCE
        for state, failure in ((GuestState.SYNCING, Failure(number, NO_SPACE)), (GuestState.PROTECTED, None)):
            survey.guest.return_value = Mock(
                state=state, is_at_level=not failure, last_failure=failure, is_progressing=True
            )
            assert not command.is_stuck(survey, WEB.uuid)


def test_switchover_whose_attempts_keep_failing_ends_with_the_cause(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def step(uuid: str, guest: Guest) -> None:
        protected.fails_until = math.inf
        if (old := guest.record).standby:
            protected.store.compare_and_swap(uuid, old, old.next(old.owner, None, Cause.STANDBY))

    monkeypatch.setattr(protected, "_step", step)
    code, output = protected.run("switchover web --to gamma")
    assert (bool(code), NO_SPACE.message in output.partition("has not moved")[2]) == (True, True), output


def test_protect_waits_for_a_long_sync_after_brief_failures(cluster: FakeCluster) -> None:
    cluster.fails_until, cluster.late_until = procedure.RETRY_PATIENCE * 2 / 3, 3 * procedure.RETRY_PATIENCE
    assert cluster.run("protect web")[0] == 0


def test_protect_in_colo_mode_of_unsupported_guest_changes_nothing(cluster: FakeCluster) -> None:
    cluster.alpha.colo_problem = Problem("colo-needs-pvh", "COLO mode supports only PVH guests.")
    cluster.refuses("protect web --mode colo", 15, "only PVH guests")
    assert not any(agent.prepared for agent in cluster.agents)
    assert cluster.run("protect web")[0] == 0
    cluster.refuses("protect web --mode colo", 15, "only PVH guests")
    cluster.alpha.colo_problem = None
    assert (
        cluster.run("protect web --mode colo --interval 2s --max-interval 1s")[0]
        == cluster.run("protect web --mode fast")[0]
        == 2
    )
    assert cluster.run("protect web --mode colo")[0] == 0
    assert cluster.web.spec.options == {"mode": "colo"}
    assert cluster.run("protect web --mode=")[0] == 0
    assert cluster.web.spec.options == {}


@pytest.mark.parametrize("option", ["", "--standby beta"])
def test_protect_waits_for_a_standby_that_has_just_booted(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    cluster.beta.etcd_problem = cluster.gamma.etcd_problem = problems.ETCD_UNRESPONSIVE
    cluster.refuses("protect web", 22, "No other host is up and ready")

    def read_etcd(seconds: float) -> None:
        assert not cluster.beta.prepared
        cluster.beta.etcd_problem = None

    monkeypatch.setattr(cluster, "sleep", read_etcd)
    code, output = cluster.run(f"protect web --no-wait {option}")
    assert (code, "Standby: beta" in output, cluster.beta.report().problem) == (0, True, None)


def test_protect_when_hosts_refuse_lists_reasons_or_uses_next(cluster: FakeCluster) -> None:
    cluster.beta.refusal = cluster.gamma.refusal = NO_SPACE
    cluster.refuses("protect web", 9, f"beta: {NO_SPACE}\n  gamma: {NO_SPACE}")
    cluster.gamma.refusal = None
    cluster.refuses("protect web --standby beta", 9, "beta cannot be the standby")
    assert cluster.run("protect web")[1].endswith("web is protected by gamma.\n")


@pytest.mark.parametrize(
    ("before", "line", "write"),
    [
        ((), "protect web --standby gamma", "add_guest"),
        (("protect web --standby beta", "unprotect web"), "protect web --standby gamma", "update_spec"),
        (("protect web --standby beta",), "protect web --standby gamma", "update_spec"),
        (("protect web --standby beta",), "switchover web --to gamma", "update_spec"),
    ],
)
def test_command_with_lost_write_names_host_that_keeps_volumes(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, before: tuple[str, ...], line: str, write: str
) -> None:
    assert not any(cluster.run(each)[0] for each in before)
    monkeypatch.setattr(store.ClusterStore, write, lambda *_: None)  # etcd has another value
    code, output = cluster.run(line)
    assert (code, "gamma keeps the volumes" in output, "Nothing was changed" in output) == (22, True, False), output


def test_protect_without_other_host_is_refused(cluster: FakeCluster) -> None:
    assert cluster.run("drain gamma")[0] == 0
    cluster.beta.server.close()
    cluster.refuses("protect web", 22, "No other host is up")
    cluster.refuses("protect web --standby beta", 22, "beta is unreachable")
    cluster.refuses("protect web --standby gamma", 22, "gamma is drained")


def test_protect_after_pair_continues_terms_once_pair_is_dissolved(cluster: FakeCluster) -> None:
    cluster.alpha.record = Ownership(WEB.uuid, term=4, replicated=True)
    cluster.beta.record = Ownership(WEB.uuid, term=6, copy=Copy.STALE)
    cluster.refuses("protect web", 19, "may still have a replica")
    cluster.alpha.record = Ownership(WEB.uuid, term=4, copy=Copy.STALE)
    cluster.refuses("protect web", 19, "may not be the owner")
    cluster.alpha.record = Ownership(WEB.uuid, term=4)
    assert cluster.run("protect web --no-wait --standby beta")[0] == 0
    assert (cluster.web.record.term, cluster.web.record.cause) == (7, Cause.PROTECT)


def test_protect_again_merges_options_and_waits_for_the_primary(protected: FakeCluster) -> None:
    term = protected.web.record.term
    assert protected.run("protect web --ack-timeout 1s --max-overhead 2%")[0] == 0
    assert (protected.web.record.term, protected.options.overrides) == (term, protected.web.spec.options)
    assert protected.run("protect web --interval 2s --no-wait")[0] == 2  # contradicts the stored --ack-timeout
    assert protected.run("protect web --max-overhead= --interval 30ms --no-wait")[0] == 0
    assert protected.web.spec.options == {"ack-timeout": "1s", "interval": "30ms"}


def test_protect_again_after_a_move_to_its_standby_applies_the_options(protected: FakeCluster) -> None:
    assert protected.run("switchover web --to beta")[0] == 0
    code, output = protected.run("protect web --standby beta --interval 50ms")
    assert (code, "--standby is ignored" in output) == (0, True), output
    assert protected.options.overrides == {"interval": "50ms"}


@pytest.mark.parametrize("fault", ["drained", "unreachable", "full"])
def test_protect_again_succeeds_after_its_standby_was_replaced(protected: FakeCluster, fault: str) -> None:
    assert protected.run("drain beta")[0] == 0
    if fault != "drained":
        assert protected.run("undrain beta")[0] == 0
        protected.beta.refusal = NO_SPACE
    if fault == "unreachable":
        protected.beta.server.close()
    before = protected.web
    code, output = protected.run("protect web --standby beta")
    assert (code, "protected by gamma" in output, protected.web) == (0, True, before), output


def test_protect_again_succeeds_after_the_drain_of_a_standby_that_the_agents_had_chosen(protected: FakeCluster) -> None:
    for line in ("drain beta", "undrain beta", "protect web --standby gamma", "drain gamma"):
        assert protected.run(line)[0] == 0
    code, output = protected.run("protect web --standby gamma")
    assert (code, "protected by beta" in output) == (0, True), output


@pytest.mark.parametrize("option", ["", "--standby beta"])
def test_protect_again_changes_nothing_while_its_standby_is_being_replaced(protected: FakeCluster, option: str) -> None:
    protected.beta.server.close()
    protected.store.update_host(protected.beta.host, replace(protected.beta.host, drain=Drain.OPERATOR))
    before = protected.web
    protected.store.compare_and_swap(
        WEB.uuid, before.record, before.record.next(before.record.owner, None, Cause.STANDBY)
    )
    code, output = protected.run(f"protect web {option}")
    assert (code, "protected by gamma" in output, protected.web.spec) == (0, True, before.spec), output


@pytest.mark.parametrize("step", ["_last_pair_term", "_admit", "_commit"])
def test_protect_succeeds_if_another_command_adds_the_guest_meanwhile(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    original = getattr(guest_commands.Operations, step)

    def after_the_other(*arguments: object) -> object:
        monkeypatch.setattr(guest_commands.Operations, step, original)
        assert cluster.run("protect web --standby beta")[0] == 0
        cluster.beta.refusal = NO_SPACE  # its replica has taken that
        return original(*arguments)

    monkeypatch.setattr(guest_commands.Operations, step, after_the_other)
    code, output = cluster.run("protect web --standby beta --json")
    assert (code, '"changed": false' in output, "protected by beta" in output) == (0, True, True), output


def test_protect_with_options_that_the_primary_refuses_changes_nothing(protected: FakeCluster) -> None:
    protected.refuses("protect web --interval 50ms --heartbeat 300ms", 2, "too long for the secondary")


def test_protect_fails_until_the_options_are_in_effect(protected: FakeCluster) -> None:
    protected.problem = Problem("daemon-error", "The primary did not respond.")
    for _ in range(2):  # the second command changes nothing in etcd
        code, output = protected.run("protect web --interval 50ms")
        assert code
        assert "stored, but not in effect. The primary did not respond." in output
    protected.problem = None
    assert protected.run("protect web --interval 50ms")[0] == 0
    protected.options = replace(protected.options, pending_restart=("output-buffer",))
    code, output = protected.run("protect web --output-buffer 1GiB --json")
    assert (code, "--output-buffer applies only from" in output) == (1, True)
    assert '"code": "restart-pending"' in output


def test_protect_when_agents_fail_prints_their_reason(cluster: FakeCluster) -> None:
    cluster.problem = problems.no_standby(NO_SPACE)
    code, output = cluster.run("protect web")
    assert (code, str(NO_SPACE) in output) == (14, True)


def test_protect_while_copy_is_queued_waits_until_timeout(cluster: FakeCluster) -> None:
    cluster.problem = problems.SYNC_QUEUED
    code, output = cluster.run("protect web --timeout 10m")
    assert (code, "Timed out after 10m" in output) == (14, True)


# -------------------------------------------------------------------- the other commands


@pytest.mark.representative
def test_unprotect_keeps_volumes_until_purge_and_reuses_no_term(protected: FakeCluster) -> None:
    assert protected.run("unprotect web")[1].startswith("web keeps running on alpha, unprotected.")
    assert not any(agent.purged for agent in protected.agents)
    protected.refuses("start web", 4, "no guest web")
    assert "Removed on beta: /dev/vg/web.\nKept on beta: /dev/vg/data." in protected.run("unprotect web --purge")[1]
    assert [agent.purged for agent in protected.agents] == [False, True, True]
    term = protected.web.record.term
    assert protected.run("protect web --no-wait")[0] == 0
    assert (protected.web.record.term, protected.web.spec.desired) == (term + 1, Desired.RUNNING)


def test_purge_keeps_replicas_if_owner_has_lost_its_copy(protected: FakeCluster) -> None:
    spec = protected.web.spec
    protected.store.update_spec(WEB.uuid, spec, replace(spec, desired=Desired.STOPPED))
    protected.sleep(0)
    protected.alpha.has_volumes = False
    protected.refuses("unprotect web --purge", OwnershipError.exit_code, "may be the only copy")
    assert not any(agent.purged for agent in protected.agents)


def test_purge_refuses_name_of_several_former_guests(protected: FakeCluster) -> None:
    assert protected.run("unprotect web")[0] == 0
    web, other = protected.web, rig.example_guest(2, protected.alpha.host).spec.info.uuid
    protected.store.add_guest(other, replace(web, spec=replace(web.spec, info=replace(web.spec.info, uuid=other))))
    protected.sleep(0)
    protected.refuses("unprotect web --purge", 2, "is ambiguous")
    protected.refuses(f"unprotect {WEB.domid} --purge", 4, "no guest")
    assert not any(agent.purged for agent in protected.agents)
    assert protected.run(f"unprotect {other} --purge")[0] == 0


@pytest.mark.representative
def test_start_boots_stopped_guest(protected: FakeCluster) -> None:
    spec = protected.web.spec
    protected.store.update_spec(WEB.uuid, spec, replace(spec, desired=Desired.STOPPED))
    protected.sleep(0)
    protected.refuses("switchover web", 14, "web is stopped")
    assert protected.run("start web") == (0, "web runs on alpha.\nweb is protected by beta.\n")


def test_start_that_fails_leaves_guest_stopped(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.run("protect web --no-wait")
    spec, cluster.problem = cluster.web.spec, NO_SPACE
    cluster.store.update_spec(WEB.uuid, spec, replace(spec, desired=Desired.STOPPED))
    monkeypatch.setattr(cluster.alpha, "_report_of", lambda _: GuestReport(problem=NO_SPACE))
    code, output = cluster.run("start web")
    assert (code, "It stays stopped" in output, cluster.web.spec.desired) == (22, True, Desired.STOPPED), output
    assert "continue" not in output
    edit_spec(cluster, shutdown=None)  # as the owner does
    code, output = cluster.run("status")
    assert (code, "HEALTHY" in output, NO_SPACE.message in " ".join(output.split())) == (1, False, True), output
    assert cluster.run("stop web")[0] == 0
    assert "has failed" not in " ".join(cluster.run("status")[1].split())


def test_failed_start_does_not_withdraw_a_later_start(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def step(uuid: str, guest: Guest) -> None:
        if guest.spec.starts_requested == 1:
            cluster.store.update_spec(uuid, guest.spec, lifecycle.start(guest.spec))

    cluster.problem = NO_SPACE
    cluster.run("protect web --no-wait")
    edit_spec(cluster, desired=Desired.STOPPED)
    monkeypatch.setattr(cluster.alpha, "_report_of", lambda _: GuestReport(problem=NO_SPACE))
    monkeypatch.setattr(cluster, "_step", step)
    output = cluster.run("start web")[1]
    assert (cluster.web.spec.is_start_pending, "continue to start web" in output) == (True, True), output


def test_failed_start_does_not_withdraw_a_change_that_continues(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "continue to restart web" in protected.run(f"{CONFIGURE} --timeout 1s")[1]
    monkeypatch.setattr(protected.alpha, "_report_of", lambda _: GuestReport(problem=NO_SPACE))
    assert protected.run("start web")[0] == 22
    assert protected.web.spec.change


def test_stop_does_not_inherit_the_consent_of_a_killed_command(protected: FakeCluster) -> None:
    protected.store.force_stops([WEB.uuid], protected.store.client.renew_lease(None, 600))
    protected.run("stop web --timeout 1s")
    assert (protected.web.spec.shutdown, protected.state.forced_stops) == ("stop", ())


def test_cluster_shutdown_does_not_schedule_the_start_of_a_stopped_guest(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    edit_spec(protected, desired=Desired.STOPPED)
    monkeypatch.setattr(protected.alpha, "_report_of", lambda _: GuestReport(domain=DomainState.UNKNOWN))
    protected.run("cluster shutdown --timeout 1s")
    assert not protected.web.spec.starts_with_cluster


def test_stop_applies_to_a_domain_that_the_spec_does_not_reflect_yet(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    edit_spec(protected, desired=Desired.STOPPED)
    monkeypatch.setattr(protected.alpha, "_report_of", lambda _: GuestReport(domain=DomainState.UNKNOWN))
    protected.run("stop web --timeout 1s")
    assert protected.web.spec.shutdown


REQUESTS = {
    "start web": "start web",
    "stop web": "shut down web",
    "cluster shutdown": "shut down web",
    CONFIGURE: "restart web",
    "protect web --interval 50ms": "apply the options of web",
    "unprotect web": "take web out of the cluster",
    "switchover web": "move web to beta",
    "drain alpha": "drain alpha",
}


@pytest.mark.parametrize("fault", ["timeout", "interrupt", "lost reply"])
def test_failed_command_reports_the_request_that_continues(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    before, transaction = protected.store.read(), EtcdClient.transaction

    def lose_reply(client: EtcdClient, conditions: Any, *clauses: Any, **options: Any) -> Any:
        reply = transaction(client, conditions, *clauses, **options)
        if conditions:
            raise EtcdError(problems.ETCD_UNRESPONSIVE)
        return reply

    for line, request in REQUESTS.items():
        with monkeypatch.context() as patch:
            if fault == "timeout":
                patch.setattr(waiting.Deadline, "has_expired", True)
            elif fault == "interrupt":
                patch.setattr(protected, "sleep", Mock(side_effect=KeyboardInterrupt))
            else:
                patch.setattr(EtcdClient, "transaction", lose_reply)
            result = json.JSONDecoder().raw_decode(protected.run(f"{line} --timeout 1s --json")[1])[0]
        assert result["continues"], line
        expected = "may still apply" if fault == "lost reply" else f"continue to {request}"
        assert expected in result["error"]["message"]
        assert protected.store.read() != before
        protected.store.update_spec(WEB.uuid, protected.web.spec, before.guests[WEB.uuid].spec)


def test_failed_configure_reports_the_definition_that_stays(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protected, "_step", lambda *_: edit_spec(protected, desired=Desired.STOPPED, shutdown=None))
    code, output = protected.run(CONFIGURE)
    assert (code, "new definition of web" in output, bool(protected.web.spec.change)) == (22, True, True), output


def test_request_is_not_promised_in_a_frozen_cluster(protected: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protected, "_step", lambda *_: protected.store.freeze(problems.forced("web")))
    output = protected.run("cluster shutdown")[1]
    assert ("agents continue" in output, "may cancel the request to shut down web" in output) == (False, True), output


def test_drain_does_not_continue_after_undrain(protected: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    host, protected.problem = protected.alpha.host, NO_SPACE
    drained = replace(host, drain=Drain.OPERATOR)
    monkeypatch.setattr(protected, "_step", lambda *_: protected.store.update_host(drained, host))
    code, output = protected.run("drain alpha")
    assert (code, "has undrained" in output, "The agents" in output) == (22, True, False), output


@pytest.mark.parametrize("before", [Drain.SHUTDOWN, Drain.BOTH])
@pytest.mark.parametrize(("command", "after"), [("undrain", None), ("drain", Drain.OPERATOR)])
def test_drain_and_undrain_succeed_while_the_agent_ends_the_shutdown(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, before: Drain, command: str, after: Drain | None
) -> None:
    host, update_host = protected.gamma.host, ClusterStore.update_host
    rebooting = protected.store.update_host(host, replace(host, drain=before))

    def after_the_agent(store: ClusterStore, old: Host, new: Host) -> Host:
        update_host(store, rebooting, rebooting.after_boot)
        return update_host(store, old, new)

    monkeypatch.setattr(ClusterStore, "update_host", after_the_agent)
    code, output = protected.run(f"{command} gamma")
    assert code == 0, output
    assert protected.store.read().hosts[host.id].after_boot.drain is after


def test_write_that_is_repeated_after_a_lost_reply_is_not_reported_as_unchanged(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    transaction = Endpoint.transaction

    def lose_reply(member: Endpoint, request: Any) -> Any:
        reply = transaction(member, request)
        if request["compare"]:
            monkeypatch.setattr(Endpoint, "transaction", transaction)
            edit_spec(protected, info=CHANGED)  # an agent's write, before the repetition
            raise EndpointError("etcd-unreachable", "no reply", slow=True)
        return reply

    monkeypatch.setattr(Endpoint, "transaction", lose_reply)
    output = protected.run("switchover web")[1]
    assert ("Nothing was changed" in output, "continue to move web" in output) == (False, True), output


@pytest.mark.parametrize("line", ["stop web --force", "cluster shutdown --force"])
def test_consent_to_destroy_a_domain_ends_with_its_command(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    assert protected.run(f"{line} --timeout 1s")[0] == 14
    assert (protected.web.spec.shutdown, protected.store.read().forced_stops) == ("stop", ())
    assert protected.state.forced_stops == (WEB.uuid,), "the agents have read it while the command was waiting"

    monkeypatch.setattr(store.ClusterStore, "end_forced_stops", Mock())  # as if the command were killed
    protected.run(f"{line} --timeout 1s")
    assert protected.store.read().forced_stops
    has_lease = {**exists(store.FORCED_STOPS + WEB.uuid), "target": "LEASE", "lease": 0}
    del has_lease["create_revision"]
    assert protected.store.client.transaction([has_lease], (), cluster_id=None).succeeded


@pytest.mark.parametrize("command", ["switchover web", "unprotect web"])
def test_command_whose_owner_stops_responding_withdraws_its_request(
    protected: FakeCluster, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = protected.web
    monkeypatch.setattr(protected, "_step", lambda *_: protected.alpha.server.close())
    assert (protected.run(command)[0], protected.web) == (22, before)


def edit_spec(cluster: FakeCluster, **changes: Any) -> None:
    spec = cluster.web.spec
    cluster.store.update_spec(WEB.uuid, spec, replace(spec, **changes))


def test_owner_without_etcd_gets_no_request_that_would_take_effect_later(cluster: FakeCluster) -> None:
    cluster.run("protect web --no-wait")
    cluster.alpha.etcd_problem = cluster.problem = problems.NO_QUORUM
    for command in ("stop web", CONFIGURE):
        cluster.refuses(command, 22, "alpha cannot receive the request")
    assert "The guest stops when that is resolved" in cluster.run("cluster shutdown")[1]


def test_stop_that_owner_defers_without_limit_fails(protected: FakeCluster) -> None:
    protected.problem = problems.REPLICA_KEPT
    assert "The guest stops when that is resolved" in protected.run("stop web")[1]


def test_configure_does_not_restart_guest_that_has_moved_meanwhile(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = protected.web

    def fail_over(spec: GuestSpec) -> Definition:
        moved = before.record.next(protected.beta.host.id, None, Cause.FAILOVER)
        protected.store.compare_and_swap(WEB.uuid, before.record, moved)
        return Definition(CHANGED, ("memory",))

    monkeypatch.setattr(protected.alpha, "redefine", fail_over)
    assert (protected.run(CONFIGURE)[0], protected.web.spec) == (22, before.spec)


def test_configure_repeats_added_disk_that_only_a_former_owner_has_checked(protected: FakeCluster) -> None:
    edit_spec(protected, info=replace(WEB, disks={}))
    edit_spec(protected, desired=Desired.STOPPED, change=Change(CHANGED, protected.gamma.host.id))
    assert [json.loads(protected.run(f"{CONFIGURE} --json")[1])["changed"] for _ in range(2)] == [True, False]


@pytest.mark.parametrize("command", [CONFIGURE, "cluster start"])
def test_command_that_is_repeated_after_the_boot_waits_for_protection(protected: FakeCluster, command: str) -> None:
    edit_spec(protected, info=CHANGED)
    protected.late_until = protected.monotonic() + 1
    assert protected.run(command)[1].endswith("web is protected by beta.\n")


def test_undrain_returns_only_guests_of_that_host(protected: FakeCluster) -> None:
    protected.run("drain alpha")
    spec = protected.web.spec
    protected.store.update_spec(WEB.uuid, spec, replace(spec, drained_from=protected.alpha.host.id))
    assert "No guest has to move back" in protected.run("undrain gamma --return-guests")[1]
    assert "To move web back" in protected.run("undrain alpha")[1]
    assert "web now runs on alpha" in protected.run("undrain alpha --return-guests")[1]
    assert not json.loads(protected.run("undrain alpha --return-guests --json")[1])["changed"]


@pytest.mark.representative
def test_switchover_moves_guest_and_waits_for_protection(protected: FakeCluster) -> None:
    assert protected.run("switchover web --to alpha") == (0, "web already runs on alpha.\nweb is protected by beta.\n")
    protected.refuses("switchover web --to delta", 2, "no host delta")
    protected.gamma.refusal = NO_SPACE
    protected.refuses("switchover web --to gamma", 9, NO_SPACE.message)
    protected.gamma.refusal = None
    protected.gamma.events.append(
        StateChange("secondary", "web", WEB.uuid, "promoting", "active", "", duration_ns=120_000_000)
    )
    assert protected.run("switchover web --to gamma") == (
        0,
        "web now runs on gamma (resumed in 0.12 s).\nweb is protected by beta.\n",
    )


def test_switchover_moves_a_guest_whose_volume_path_has_changed(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the runbook's remedy."""
    problem = NO_SPACE
    monkeypatch.setattr(summary._GuestView, "_replicating", lambda *_: (GuestState.UNPROTECTED, problem))
    protected.refuses("switchover web", 14, "only a mirrored or protected guest can move")
    problem = volume_path_changed({"xvda": "/dev/vg/web"})
    code, output = protected.run("switchover web")
    assert (code, "web now runs on beta" in output) == (0, True), output


@pytest.mark.parametrize("command", ["switchover web", "drain alpha"])
def test_move_names_a_reboot_in_advance(protected: FakeCluster, command: str) -> None:
    assert "cannot move live" not in protected.run(f"{command} --dry-run")[1]
    protected.alpha.memory_problem = Problem("unknown-guest-type", "It is a PV guest.")
    before = protected.store.read()
    code, output = protected.run(f"{command} --dry-run")
    assert (code, protected.store.read()) == (0, before)
    assert "web cannot move live, so it is shut down, and booted again. It is a PV guest." in output


def test_mode_disks_is_refused_while_a_host_has_an_earlier_release(protected: FakeCluster) -> None:
    protected.gamma.mirrors = False
    protected.refuses("protect web --mode disks", UnsupportedGuestError.exit_code, "on gamma has no --mode disks")


def test_mode_disks_is_refused_for_a_guest_without_disks(protected: FakeCluster) -> None:
    edit_spec(protected, info=replace(WEB, disks={}))
    protected.refuses("protect web --mode disks", UnsupportedGuestError.exit_code, "web has no replicated disk")


def test_switchover_waits_for_a_late_checkpoint_but_not_for_a_long_sync(protected: FakeCluster) -> None:
    protected.late_until = math.inf
    protected.refuses("switchover web", 14, "only a mirrored or protected guest can move")
    protected.late_until = protected.monotonic() + 1
    code, output = protected.run("switchover web")
    assert (code, "web now runs on beta" in output) == (0, True), output


def test_switchover_continues_after_the_timeout(protected: FakeCluster) -> None:
    code, output = protected.run("switchover web --to gamma --timeout 1s")
    assert (code, "The switchover of web continues" in output) == (14, True), output
    assert protected.web.spec.move_to == protected.gamma.host.id


def test_switchover_that_fails_prints_reason(protected: FakeCluster) -> None:
    protected.problem = problems.switchover_failed(problems.NOT_TAKEN_OVER)
    code, output = protected.run("switchover web")
    assert (code, "Its host is alpha" in output, problems.NOT_TAKEN_OVER.message in output) == (22, True, True)


@pytest.mark.parametrize("line", ["drain beta", "switchover web --to gamma"])
def test_long_copy_to_a_learner_is_shown_and_awaited(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setattr("checkpointd.cli.result.LOG_PROGRESS_EVERY", 0)
    protected.disk_mib = 8
    assert protected.run(f"{line} --timeout 1s")[0] == 14
    assert "Learner:        gamma (syncing)" in protected.run("status web")[1]
    (guest,) = json.loads(protected.run("status --json")[1])["guests"]
    assert (guest["state"], guest["learner"]["remaining_bytes"]) == ("protected", 8 << 20)
    code, output = protected.run(line)
    assert (code, "web: Copying the disks to gamma: 3MiB left." in output) == (0, True), output


@pytest.mark.parametrize("line", ["drain beta", "switchover web --to gamma"])
def test_interrupted_move_names_the_command_that_cancels_it(protected: FakeCluster, line: str) -> None:
    before, protected.disk_mib = protected.store.read(), 8
    (cancel,) = re.findall(r"To cancel that, run `checkpointd (.*?)`", protected.run(f"{line} --timeout 1s")[1])
    assert protected.learner
    assert [json.loads(protected.run(f"{cancel} --json")[1])["changed"] for _ in range(2)] == [True, False]
    assert protected.store.read() == before


@pytest.mark.parametrize(
    ("line", "owner"),
    [
        ("switchover web --to beta", "beta"),
        ("switchover web --to gamma", "gamma"),
        ("drain alpha", "beta"),
        ("drain beta", "alpha"),
    ],
)
def test_request_that_is_repeated_at_each_step_waits_for_the_same_move(
    protected: FakeCluster, line: str, owner: str
) -> None:
    protected.disk_mib, changed = 1, []
    while (result := json.JSONDecoder().raw_decode(protected.run(f"{line} --timeout 0s --json")[1])[0])["error"]:
        assert result["error"]["message"].startswith("Timed out")
        changed.append(result["changed"])
        protected.sleep(0)
    (guest,) = json.loads(protected.run("status --json")[1])["guests"]
    assert (guest["state"], guest["host"], changed.count(True)) == ("protected", owner, 1)


def test_request_does_not_conflict_with_the_progress_of_a_move(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guest_commands.Operations, "_require_mode", lambda *_: edit_spec(protected, move_term=2))
    assert protected.run("protect web --interval 50ms")[0] == 0
    assert (protected.web.spec.move_term, protected.web.spec.options) == (2, {"interval": "50ms"})


@pytest.mark.representative
def test_drain_succeeds_only_when_the_guests_are_protected(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        before_each_step(protected, patch, lambda step: setattr(protected, "problem", NO_SPACE if step > 1 else None))
        for _ in range(2):
            code, output = protected.run("drain alpha")
            assert (code, f"not all guests are protected.\n  web: Switched over. {NO_SPACE}" in output) == (14, True)
    protected.problem = None
    assert protected.run("drain alpha") == (0, "alpha is empty.\n")
    assert protected.web.record.standby == protected.gamma.host.id
    assert "cannot complete until two hosts" in protected.run("drain gamma --dry-run")[1]


def test_drain_with_two_hosts_first_names_the_guests_that_will_be_unprotected(protected: FakeCluster) -> None:
    assert protected.run("switchover web --to gamma")[0] == 0
    protected.store.client.transaction((), [delete(store.host_key(protected.alpha.host.id))], cluster_id=None)
    warning = "The cluster has no third host. web will be unprotected until `checkpointd undrain gamma`.\n"
    assert protected.run("drain gamma --dry-run") == (0, f"{warning}Would drain gamma. Nothing was changed.\n")
    assert json.loads(protected.run("drain beta --dry-run --json")[1])["unprotected"] == ["web"]
    result = "web -> beta.\nweb runs on beta, unprotected.\ngamma is empty.\n"
    assert protected.run("drain gamma") == (0, warning + result)
    protected.refuses("drain beta", 22, "web cannot move")
    assert protected.run("status")[0] == 1
    assert protected.run("undrain gamma --wait")[1].endswith("All guests are protected.\n")


def test_drain_when_guest_cannot_move_prints_reason(protected: FakeCluster) -> None:
    protected.problem = problems.drain_blocked(None)
    code, output = protected.run("drain alpha")
    assert (code, f"web: {problems.drain_blocked(None)}" in output) == (22, True)


def test_drain_for_shutdown_needs_shutdown_and_keeps_operator_drain(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drain_after(line: str) -> Drain | None:
        assert cluster.run(line)[0] == 0
        return cluster.store.read().hosts[cluster.gamma.host.id].drain

    assert drain_after("drain --shutdown") is None
    monkeypatch.setattr("checkpointd.cluster.local.services.is_shutting_down", lambda: True)
    assert drain_after("drain --shutdown") is Drain.SHUTDOWN
    assert drain_after("drain gamma") is Drain.BOTH
    assert drain_after("undrain gamma") is None
    assert drain_after("drain gamma") is Drain.OPERATOR
    assert drain_after("drain --shutdown") is Drain.BOTH


def before_each_step(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, change: Callable[[int], object]) -> None:
    """Call `change` with 1, 2, ... whenever a command waits. The agents take their step unless it returns true."""
    step, numbers = cluster._step, itertools.count(1)
    monkeypatch.setattr(cluster, "_step", lambda *guest: change(next(numbers)) or step(*guest))


@pytest.mark.parametrize(
    ("obstacle", "moves"), [("advancing sync", True), ("stalled sync", False), ("reboot", True), ("refusal", False)]
)
def test_drain_for_shutdown_waits_while_the_guest_can_still_move(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, obstacle: str, moves: bool
) -> None:
    stall = int(maintenance.STALL_LIMIT / (procedure.PATIENCE / 2))  # steps
    steps = stall - 1 if obstacle == "reboot" else stall + 3

    def obstruct(number: int) -> bool:
        if "sync" in obstacle:
            protected.sync = SyncStatus(remaining_bytes=steps - number * moves) if number < steps else None
        else:
            protected.problem = problems.no_standby(None) if number < steps else None
        return number < steps

    assert protected.run("switchover web --to gamma")[0] == 0
    monkeypatch.setattr("checkpointd.cluster.local.services.is_shutting_down", lambda: True)
    monkeypatch.setattr(systemd, "notify", notify := Mock())
    before_each_step(protected, monkeypatch, obstruct)
    code, output = protected.run("drain --shutdown")
    assert (code, "web -> beta" in output, "go down with it" in output) == (0 if moves else 22, moves, not moves)
    assert notify.call_args_list.count(call("EXTEND_TIMEOUT_USEC=600000000")) >= stall


def test_drain_waits_until_the_host_is_no_learner(protected: FakeCluster) -> None:
    edit_spec(protected, learner=protected.gamma.host.id)
    assert protected.run("drain gamma --timeout 1s")[0] == 14
    edit_spec(protected, learner=None)
    assert protected.run("drain gamma") == (0, "gamma is empty.\n")


@pytest.mark.parametrize("is_named", [False, True])
def test_drain_for_shutdown_briefly_waits_for_the_record_of_a_second_copy(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, *, is_named: bool
) -> None:
    edit_spec(protected, desired=Desired.STOPPED)
    old, standby = protected.web.record, protected.beta.host.id if is_named else None
    protected.store.compare_and_swap(WEB.uuid, old, old.next(protected.gamma.host.id, standby, Cause.STOP))
    protected.sleep(0)
    monkeypatch.setattr("checkpointd.cluster.local.services.is_shutting_down", lambda: True)
    began = protected.monotonic()
    assert protected.run("drain --shutdown") == (0, "gamma runs no guest.\n")
    assert protected.monotonic() - began == (0 if is_named else procedure.PATIENCE)


def test_drain_for_shutdown_outlasts_an_outage_of_etcd(protected: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    assert protected.run("switchover web --to gamma")[0] == 0
    probe, back = store.ClusterStore.probe, protected.monotonic() + 1.5 * procedure.PATIENCE
    outage = None, problems.NO_QUORUM
    monkeypatch.setattr(store.ClusterStore, "probe", lambda it: outage if protected.monotonic() < back else probe(it))
    monkeypatch.setattr("checkpointd.cluster.local.services.is_shutting_down", lambda: True)
    assert protected.run("drain --shutdown") == (0, "web -> beta.\ngamma is empty.\n")


SITE_WAIT = max(maintenance.SITE_LIMIT, procedure.PATIENCE / 2)  # s; the fake's clock advances in such steps


@pytest.mark.parametrize(
    ("obstacle", "moving", "shuts_down"),  # `moving`: s until the agent is to shut the guests down
    [
        ("shutdowns", 0, True),
        ("no quorum", SITE_WAIT, True),
        ("refusal", SITE_WAIT + maintenance.MOVE_LIMIT, True),
        ("shutdowns", 0, False),
    ],
)
def test_drain_for_poweroff_of_a_guest_that_cannot_move_is_bounded(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, obstacle: str, moving: float, *, shuts_down: bool
) -> None:
    assert protected.run("switchover web --to gamma")[0] == 0
    protected.problem, began, marked = problems.no_standby(None), protected.monotonic(), []
    if obstacle == "shutdowns":
        for agent in (protected.alpha, protected.beta):
            protected.store.update_host(agent.host, replace(agent.host, drain=Drain.SHUTDOWN))
    elif obstacle == "no quorum":
        monkeypatch.setattr(store.ClusterStore, "probe", lambda it: (None, problems.NO_QUORUM))

    def begin(_: Path) -> None:
        marked.append(protected.monotonic() - began)
        if shuts_down:
            monkeypatch.setattr(protected.gamma, "_report_of", lambda guest: GuestReport())

    monkeypatch.setattr(poweroff, "begin", begin)
    for name in ("cluster.local.services.is_shutting_down", "daemon.systemd.is_powering_off"):
        monkeypatch.setattr(f"checkpointd.{name}", lambda: True)
    assert (protected.run("drain --shutdown")[0], marked) == (0 if shuts_down else 22, [moving])
    assert protected.monotonic() - began == moving + (0 if shuts_down else maintenance.GUEST_SHUTDOWN_LIMIT)


def test_drain_for_poweroff_moves_the_guest_to_a_host_that_stays_up(
    protected: FakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert protected.run("switchover web --to gamma")[0] == 0
    monkeypatch.setenv("CHECKPOINTD_RUN_DIR", str(tmp_path / "run"))
    for name in ("cluster.local.services.is_shutting_down", "daemon.systemd.is_powering_off"):
        monkeypatch.setattr(f"checkpointd.{name}", lambda: True)
    code, output = protected.run("drain --shutdown")
    assert (code, "web -> beta" in output) == (0, True)


CHANGES = ("protect web --interval 1s", "unprotect web", "start web", "switchover web", "drain alpha", "undrain alpha")


def test_commands_with_unknown_name_or_unreachable_owner_change_nothing(protected: FakeCluster) -> None:
    for command in ("unprotect", "start", "switchover"):
        protected.refuses(f"{command} mail", 4, "no guest mail")
    for command in ("drain", "undrain"):
        protected.refuses(f"{command} delta", 2, "no host delta")
    protected.alpha.server.close()
    protected.refuses("unprotect web", 22, "alpha, the host of web, is unreachable")
    protected.refuses("switchover web", 14, "The agent on alpha does not respond")


def test_commands_when_frozen_or_without_etcd_change_nothing(protected: FakeCluster) -> None:
    protected.store.client.transaction(
        (), [put(frozen_key(WEB.uuid), codec.dumps(problems.forced("web")))], cluster_id=None
    )
    protected.refuses("switchover web", 22, "runbook forced")
    protected.store.freeze(problems.forced("web"))
    for line in CHANGES:
        protected.refuses(line, 22, "The cluster is frozen")
    lose_etcd(protected)
    for line in CHANGES:
        protected.refuses(line, 22, "127.0.0.1:1")


def test_commands_outside_cluster_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.cluster.local.services.is_shutting_down", lambda: True)
    lines = ("protect web", "unprotect web", "start web", "drain alpha", "undrain alpha", "drain --shutdown")
    assert [main.main([*line.split(), "--state-dir", str(tmp_path)]) for line in lines] == [2, 2, 2, 2, 2, 0]


# -------------------------------------------------------------------- status and history


def test_status_without_etcd_and_local_agent_shows_newest_records(protected: FakeCluster) -> None:
    code, output = protected.run("status --wait protected")
    assert (code, output.splitlines()[-1].split()) == (0, ["web", "protected", "alpha", "beta", "remus", "-", "-", "-"])
    assert "Standby:        beta" in protected.run("status web")[1]
    assert protected.run("status mail")[0] == 4

    lose_etcd(protected)
    protected.gamma.server.close()
    moved = protected.web.record.next(protected.beta.host.id, None, Cause.FAILOVER)
    protected.state = replace(protected.state, guests={WEB.uuid: replace(protected.web, record=moved)})
    code, output = protected.run("status --json")
    shown = json.loads(output)
    assert (code, shown["etcd"]["quorum"], [host["up"] for host in shown["hosts"]]) == (1, False, [True, True, None])
    assert [(guest["host"], guest["state"]) for guest in shown["guests"]] == [("beta", "unprotected")]
    assert protected.run("status --wait protected --timeout 1ms")[0] == 14


@pytest.mark.representative
def test_history_merges_hosts_and_names_missing_ones(protected: FakeCluster) -> None:
    down = StateChange("agent", "", "", "host-up", "host-down", "delta is unreachable.", 100)
    protected.alpha.events += [down, StateChange("primary", "web", WEB.uuid, "syncing", "protected", "", 104)]
    protected.beta.events += [
        replace(down, time=101),
        StateChange("secondary", "web", WEB.uuid, "claimed", "promoting", "", 102),
        StateChange("secondary", "web", WEB.uuid, "promoting", "active", "", 103, duration_ns=2_600_000_000),
    ]
    *changes, command = protected.run("history")[1].splitlines()
    assert re.search(r'  gamma  \S+ ran "protect web --standby beta .*": changed\.$', command)
    assert changes == [
        "1970-01-01 00:01:40Z  alpha  delta is unreachable.",
        "1970-01-01 00:01:43Z  beta   web: Running again after 2.60 s.",
        "1970-01-01 00:01:44Z  alpha  web: Protected.",
    ]
    assert len(protected.run("history web --all")[1].splitlines()) == 4
    protected.beta.server.close()
    assert "The events of beta are missing" in protected.run("history")[1]
    events = json.JSONDecoder().raw_decode(protected.run("history --json")[1])[0]["events"]
    assert [event["host"] for event in events] == ["alpha", "alpha", "gamma"]


def test_dry_run_predicts_the_change_and_a_repetition_changes_nothing(cluster: FakeCluster) -> None:
    def changed(line: str) -> bool:
        code, output = cluster.run(f"{line} --json")
        assert code == 0, output
        return bool(json.loads(output)["changed"])

    for line in (
        *("protect web --standby beta", "protect web --interval 50ms", "switchover web --to gamma"),
        *("drain alpha", "undrain alpha", "unprotect web"),
    ):
        before = cluster.store.read(), [agent.prepared for agent in cluster.agents]
        assert changed(f"{line} --dry-run"), line
        assert (cluster.store.read(), [agent.prepared for agent in cluster.agents]) == before
        assert [changed(line), changed(f"{line} --dry-run"), changed(line)] == [True, False, False], line


def test_guest_without_a_spare_quorum_fails_protect_and_can_still_move(cluster: FakeCluster) -> None:
    cluster.beta.members = LOCAL
    code, output = cluster.run("protect web --standby beta")
    assert (bool(code), "Members on beta: etcd0. Replication continues." in output) == (True, True), output
    assert "web now runs on beta" in cluster.run("switchover web")[1]
    assert "beta is empty" in cluster.run("drain beta")[1]
