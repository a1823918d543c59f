"""Agents in threads, with a real etcd and real requests, on simulated hosts.

The poll interval is an hour, so every step has to follow from a wake-up.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock, patch

import pytest

from checkpointd.cluster import etcd, store
from checkpointd.cluster.agent import driver, heartbeat
from checkpointd.cluster.agent.driver import Agent
from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.cluster.agent.peer import Peer, digest
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.reports import DomainState, EngineState, HostReport, StoredRecord
from checkpointd.cluster.rpc import RpcClient
from checkpointd.daemon.agent_wake import WakeListener, wake_agent
from checkpointd.daemon.config import AgentOptions
from checkpointd.daemon.dispatch import Request
from checkpointd.daemon.history import StateChange
from checkpointd.ha import requests
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState, Drain, Guest, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.errors import ClusterError, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from deploy.demos.etcd import EtcdCluster
from deploy.demos.ports import free_port
from tests.support.fakes.local_host import FakeLocalHost
from tests.support.harness.clock import SkippingClock, long_timeouts
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.etcd import clear, etcd_cluster, example_guest, join, no_space_alarm, post, store_of

pytestmark = pytest.mark.slow


class RecordingHost(FakeLocalHost):
    """Records its actions. Those of the guest `hung` wait for `release`."""

    def __init__(self, host: Host, lost: set[str]) -> None:
        self.hypervisor = SimpleNamespace(edited_files=lambda guests: {}, require_allowed=Mock())
        self.records = Mock(spec=["sync"])
        super().__init__(host.id, lost.copy)
        self.actions: list[a.Action] = []
        self.hung = ""
        self.release = threading.Event()

    def execute(self, action: a.Action) -> Problem | None:
        self.actions.append(action)
        if action.uuid == self.hung:
            self.release.wait()
        return super().execute(action)


class Member:
    """One host. Its reads of etcd fail while `isolated` is set."""

    def __init__(self, server: EtcdCluster, directory: Path, lost: set[str]) -> None:
        self.options = AgentOptions(state_dir=directory / "state", run_dir=directory / "run")
        self.clock = SkippingClock()
        self.keys = KeyStore(self.options.state_dir / "keys")
        key, port = self.keys.own().public.decode(), free_port()
        self.host = Host(
            name=directory.name, key=key, address="127.0.0.1", agent_port=port, control_port=1, bulk_port=1
        )
        self.store = store_of(join(server, self.options.state_dir, self.host))
        self.local = RecordingHost(self.host, lost)
        self.events: list[StateChange] = []
        self.isolated = False
        self.stack = ExitStack()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.store, name)

    def probe(self) -> tuple[ClusterState | None, Problem | None]:
        return (None, problems.NO_QUORUM) if self.isolated else self.store.probe()

    def start(self) -> None:
        self.metrics = AgentMetrics()
        parts: dict[str, Any] = {"store": self, "local": self.local, "metrics": self.metrics, "clock": self.clock}
        self.agent = self.stack.enter_context(
            Agent(self.options, self.host, self.store.read(), record=self.events.append, **parts)
        )
        self.metrics.follow_cluster(self.agent.summary, dict)
        wakeups = self.stack.enter_context(WakeListener(self.options.run_dir))
        self.running = self.stack.enter_context(ThreadPoolExecutor(1)).submit(self.agent.run, wakeups)
        self.stack.callback(self.running.result)
        self.stack.callback(self.agent.stop)

    def stop(self) -> None:
        self.stack.close()

    def is_ready(self) -> bool:
        """Return whether this agent could choose either peer as a standby. A host is unfit until it has read etcd."""
        status = self.agent.status()
        return sum(report is not None and not report.problem for report in (status.report, *status.peers.values())) == 3

    def settle(self) -> None:
        """Return once the agent has drained its queue, and has published and recorded the results."""
        for _ in range(2):  # the second call runs after the step that follows the first
            done = threading.Event()
            self.agent._post(done.set)
            assert done.wait(TIMEOUT)

    def call(self, request: Request[Any]) -> Any:
        with RpcClient(self.keys.own()) as client:
            return client.call(self.host, request, TIMEOUT)

    def protect(self, number: int) -> str:
        spec = example_guest(number, self.host).spec
        self.store.add_guest(spec.info.uuid, Guest(spec, TermRecord(1, self.host.id, None, Cause.PROTECT)))
        self.call(requests.Wake())
        return spec.info.uuid

    def wait_protected(self, uuid: str) -> TermRecord:
        def is_protected() -> bool:
            report = self.agent.status().report
            engine = report.guests[uuid].engine if report and uuid in report.guests else None
            return engine is not None and engine.state is EngineState.PROTECTED

        until(is_protected, f"protection on {self.host.name}")
        self.settle()
        return self.store.read().guests[uuid].record

    def has_event(self, state: str) -> bool:
        return any(state in (event.state, event.code) for event in self.events)


class Cluster:
    def __init__(self, server: EtcdCluster, directory: Path, stack: ExitStack) -> None:
        self.lost: set[str] = set()
        self.members = [Member(server, directory / name, self.lost) for name in ("alpha", "beta", "gamma")]
        for member in self.members:
            stack.callback(member.store.close)
            stack.callback(member.local.release.set)
            stack.callback(member.stop)

    def start(self) -> list[Member]:
        for member in self.members:
            member.start()
        until(lambda: all(member.is_ready() for member in self.members), "three fit hosts")
        return self.members

    def lose(self, lost: Member) -> None:
        lost.stop()
        self.lost.add(lost.host.id)
        for member in self.members:
            wake_agent(member.options.run_dir)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as started:
        yield started


@pytest.fixture
def cluster(server: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(driver, "POLL_INTERVAL", 3600.0)
    clear(server)
    with long_timeouts(), ExitStack() as stack:
        yield Cluster(server, tmp_path, stack)


def test_owner_that_would_refuse_the_next_boot_reports_it(cluster: Cluster) -> None:
    alpha, _, _ = cluster.start()
    alpha.wait_protected(alpha.protect(1))
    alpha.local.hypervisor.require_allowed.side_effect = HypervisorError("Set storage-paths.")
    alpha.agent._files.wake()
    until(lambda: "alpha could not boot the guest. Set storage-paths." in repr(alpha.agent.summary()), "the refusal")


@pytest.mark.representative
def test_agents_protect_fail_over_and_protect_again_by_wake_ups_alone(cluster: Cluster) -> None:
    alpha, beta, gamma = cluster.start()
    uuid = alpha.protect(1)
    assert alpha.wait_protected(uuid).standby == beta.host.id
    cluster.lose(alpha)
    assert beta.wait_protected(uuid) == TermRecord(4, beta.host.id, gamma.host.id, Cause.STANDBY)
    assert [type(action) for action in beta.local.actions] == [
        *(a.Adopt, a.Claim, a.Promote, a.StoreIntent, a.Adopt, a.StartEngine)
    ]
    assert [event.reason for event in beta.events if event.uuid] == [
        "Failover from alpha to beta, because alpha was unreachable (term 3).",
        "gamma is the standby of beta (term 4).",
    ]
    until(lambda: beta.has_event("host-down"), "the loss of alpha")
    text = beta.metrics.text()
    assert 'checkpointd_cluster_record_changes_total{cause="failover",result="won",role="agent"} 1.0' in text
    assert 'checkpointd_cluster_host_reachable{host="alpha",role="agent"} 0.0' in text

    cluster.lost.clear()
    alpha.start()
    until(lambda: alpha.local.guests[uuid].domain is DomainState.ABSENT, "the end of the stale domain")
    until(lambda: beta.has_event("host-up"), "the return of alpha")


def test_host_that_has_not_read_etcd_serves_no_peer(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, beta, gamma = cluster.members
    replies, probe = threading.Event(), beta.probe
    monkeypatch.setattr(beta, "probe", lambda: replies.wait() and probe())
    for member in cluster.members:
        member.start()
    with RpcClient(alpha.keys.own()) as client, pytest.raises(ClusterError):  # alpha may have been removed
        client.call(beta.host, requests.CachedState(), TIMEOUT)
    until(lambda: "gamma" in alpha.agent.status().peers, "gamma's report")
    assert alpha.wait_protected(alpha.protect(1)).standby == gamma.host.id
    assert not alpha.is_ready()
    replies.set()
    until(alpha.is_ready, "beta's first read")
    assert alpha.wait_protected(alpha.protect(2)).standby == beta.host.id


def test_wake_up_during_first_poll_of_a_peer_is_not_lost(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, woken = cluster.members[0], list[bool]()

    def start(peer: Peer) -> None:
        with patch.object(peer.poller, "wake") as wake:
            alpha.call(requests.Wake(peer.host.id))
        woken.append(wake.called)

    monkeypatch.setattr(Peer, "start", start)
    alpha.start()
    alpha.settle()
    assert woken == [True, True]


def test_start_is_not_completed_by_an_earlier_observation(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, _, _ = cluster.start()
    uuid = alpha.protect(1)
    alpha.wait_protected(uuid)
    observe, spec = alpha.local.observe, alpha.store.read().guests[uuid].spec
    monkeypatch.setattr(alpha.local, "observe", lambda *args: alpha.local.release.wait() and observe(*args))
    alpha.store.update_spec(uuid, spec, lifecycle.start(spec))
    alpha.call(requests.Wake())
    until(lambda: alpha.call(requests.CachedState()).guests[uuid].spec != spec, "the read of the request")
    alpha.settle()
    assert (alpha.agent.status().actions, alpha.store.read().guests[uuid].spec.is_start_pending) == ({}, True)
    alpha.local.release.set()
    until(lambda: not alpha.store.read().guests[uuid].spec.is_start_pending, "the completion of the request")


def test_peer_interval_is_longer_only_for_an_idle_agent_of_a_large_cluster() -> None:
    assert [driver.peer_interval(peers, idle=True) for peers in (1, 3, 6, 15, 63)] == [2, 2, 4, 10, 10]
    assert driver.peer_interval(15, idle=False) == 2


def test_status_and_metrics_change_only_between_steps(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, _, _ = cluster.start()
    on_read, seen = alpha.agent._on_read, list[tuple[bool, bool, bool]]()

    def observe() -> tuple[bool, bool, bool]:
        reachable = 'checkpointd_cluster_etcd_reachable{role="agent"} 1.0' in alpha.metrics.text()
        return alpha.agent.status().quorum, reachable, not alpha.has_event("quorum-lost")

    def observed(began: int, state: ClusterState | None, error: Problem | None, duration_ns: int) -> None:
        on_read(began, state, error, duration_ns)
        if error:
            seen.append(observe())

    monkeypatch.setattr(alpha.agent, "_on_read", observed)
    alpha.isolated = True
    alpha.call(requests.Wake())
    until(lambda: alpha.has_event("quorum-lost"), "the loss of the quorum")
    assert (seen[0], observe()) == ((True, True, True), (False, False, False))


@pytest.mark.representative
def test_claim_quorum_lost_since_last_read_waits_for_etcd(cluster: Cluster) -> None:
    alpha, beta, _ = cluster.start()
    uuid = alpha.protect(1)
    alpha.wait_protected(uuid)
    alpha.stop()
    beta.isolated = True
    cluster.lose(alpha)
    until(lambda: cast("HostReport", beta.agent.status().report).guests[uuid].problem, "the problem")
    beta.settle()
    assert beta.has_event("quorum-lost")
    assert [type(action) for action in beta.local.actions] == [a.Adopt]
    beta.isolated = False
    beta.wait_protected(uuid)
    assert beta.has_event("quorum-restored")


def test_freeze_record_written_since_last_read_is_not_taken_for_restore(cluster: Cluster) -> None:
    """`failover --force` writes etcd and then the ownership record, while the agent's copy is still the old one."""
    alpha, beta, gamma = cluster.members
    alpha.start()
    uuid = alpha.protect(1)
    until(lambda: alpha.has_event("protect"), "the first term")
    old = alpha.store.read().guests[uuid].record
    forced = alpha.store.compare_and_swap(uuid, old, old.next(alpha.host.id, None, Cause.FORCED))
    alpha.local.guests[uuid] = replace(alpha.local.guests[uuid], stored=StoredRecord(alpha.host.id, forced))
    wake_agent(alpha.options.run_dir)
    until(lambda: alpha.agent.summary().guests[0].term == forced.term, "a new read")
    beta.start()
    alpha.wait_protected(uuid)
    assert gamma.store.read().frozen is None


def test_freeze_record_missing_from_etcd_is_written_and_recorded(cluster: Cluster) -> None:
    alpha, beta, _ = cluster.start()
    uuid = alpha.protect(1)
    record = alpha.wait_protected(uuid)
    alpha.store.compare_and_swap(uuid, record, replace(record, term=1))
    alpha.call(requests.Wake())
    until(lambda: beta.has_event("frozen"), "the freeze")


@pytest.mark.representative
def test_hung_action_delays_no_other_guest_and_is_not_repeated(cluster: Cluster) -> None:
    alpha, _, _ = cluster.start()
    alpha.local.hung = example_guest(1, alpha.host).spec.info.uuid
    hung = alpha.protect(1)
    until(lambda: alpha.local.actions, "the hung action")
    alpha.wait_protected(alpha.protect(2))
    assert [type(action) for action in alpha.local.actions if action.uuid == hung] == [a.Adopt]
    assert alpha.agent.status().actions[hung] == "Adopt"
    alpha.local.release.set()
    alpha.wait_protected(hung)


def test_observation_older_than_completed_action_decides_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    alpha, _, _ = cluster.start()
    alpha.local.hung = example_guest(1, alpha.host).spec.info.uuid
    uuid = alpha.protect(1)
    until(lambda: alpha.local.actions, "the first action")
    alpha.settle()
    observe, returns, began = alpha.local.observe, threading.Semaphore(0), list[HostReport]()

    def slow(state: ClusterState, poll: AgentPoll) -> HostReport:
        report = replace(observe(state, poll), version=str(len(began)))
        began.append(report)
        returns.acquire(timeout=TIMEOUT)
        return report

    monkeypatch.setattr(alpha.local, "observe", slow)
    wake_agent(alpha.options.run_dir)
    until(lambda: began, "an observation without the action's effect")
    alpha.local.release.set()
    until(lambda: not alpha.agent.status().actions, "the action's completion")
    returns.release()
    until(lambda: alpha.call(requests.Report())["version"] == "0", "a step with that observation")
    assert (len(alpha.local.actions), alpha.agent.status().actions) == (1, {})
    returns.release(1000)
    alpha.wait_protected(uuid)


def test_prepare_standby_hung_peer_that_dies_is_replaced(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, beta, gamma = cluster.start()
    asked = threading.Event()

    def hang(*_: object) -> None:
        asked.set()
        beta.local.release.wait()

    monkeypatch.setattr(beta.local, "prepare_standby", hang)
    uuid = alpha.protect(1)
    until(asked.is_set, "the request")
    assert beta.call(requests.Report())["secondary_ready"]
    beta.stop()
    assert alpha.wait_protected(uuid).standby == gamma.host.id


def test_move_to_unreachable_host_is_cancelled_when_its_timer_expires(cluster: Cluster) -> None:
    alpha, beta, gamma = cluster.start()
    uuid = alpha.protect(1)
    alpha.wait_protected(uuid)
    gamma.stop()
    spec = alpha.store.read().guests[uuid].spec
    alpha.call(requests.Wake())
    until(lambda: alpha.has_event("host-down"), "the loss of gamma")
    alpha.store.update_spec(uuid, spec, replace(spec, move_to=gamma.host.id))

    def is_cancelled() -> bool:
        alpha.call(requests.Wake())  # the clock advances only when the agent's loop runs
        return alpha.store.read().guests[uuid].spec.move_to is None

    alpha.clock.expire(is_cancelled, "the cancellation")
    assert alpha.wait_protected(uuid).standby == beta.host.id


def test_report_unchanged_is_not_sent_again(cluster: Cluster) -> None:
    alpha, _, _ = cluster.start()
    known = digest(alpha.call(requests.Report()))
    assert alpha.call(requests.Report(known=known)) is None
    alpha.wait_protected(alpha.protect(1))
    assert alpha.call(requests.Report(known=known))["guests"]


def test_shutdown_drain_ends_after_boot_but_not_after_restart(cluster: Cluster) -> None:
    alpha = cluster.members[0]
    for drain in (None, Drain.SHUTDOWN):  # the first start is that of a boot
        alpha.store.update_host(alpha.host, replace(alpha.host, drain=Drain.SHUTDOWN))
        alpha.start()
        until(lambda: alpha.agent.status().quorum, "the first read")
        alpha.stop()
        assert alpha.store.read().hosts[alpha.host.id].drain is drain


def test_removed_host_exits_and_loses_trust(cluster: Cluster) -> None:
    alpha, beta, _ = cluster.start()
    assert beta.keys.own().public in alpha.keys.accepted(print)
    assert beta.host.address in alpha.keys.names(), "for the secondary during a flood"
    store.write(alpha.store.client, alpha.store.membership.cluster_id, (), [etcd.delete(store.host_key(beta.host.id))])
    alpha.call(requests.Wake())
    until(lambda: "beta" not in alpha.agent.status().peers, "the removal")
    assert beta.keys.own().public not in alpha.keys.accepted(print)
    if not beta.running.done():
        beta.call(requests.Wake())
    until(beta.running.done, "the agent's exit")


def test_host_that_missed_a_removal_follows_its_peers(cluster: Cluster) -> None:
    alpha, beta, gamma = cluster.start()
    key = gamma.keys.own().public
    alpha.keys.trust("former-pair", key)
    gamma.stop()
    beta.isolated = True
    beta.call(requests.Wake())
    until(lambda: not beta.agent.status().quorum, "the loss of etcd")
    with RpcClient(gamma.keys.own()) as client:
        client.call(beta.host, requests.CachedState(), TIMEOUT)
        alpha.store.remove_host(gamma.host.id)
        alpha.call(requests.Wake())
        until(lambda: all(key not in each.keys.accepted(print) for each in (alpha, beta)), "the removal")
        with pytest.raises(ClusterError):
            client.call(beta.host, requests.CachedState(), TIMEOUT)
    assert beta.store.membership.removed_hosts() == set(), "a peer's report is not final"


def test_etcd_full_counts_as_no_quorum_and_standby_does_not_claim(cluster: Cluster) -> None:
    alpha, beta, _ = cluster.start()
    uuid = alpha.protect(1)
    alpha.wait_protected(uuid)
    with no_space_alarm(beta.store):
        cluster.lose(alpha)
        until(lambda: "quota" in str(beta.local.poll.obstacle), "the poll of the secondary")
        beta.settle()
        assert (beta.agent.status().quorum, [type(action) for action in beta.local.actions]) == (False, [a.Adopt])
    for member in cluster.members[1:]:
        member.call(requests.Wake())
    beta.wait_protected(uuid)


def test_standby_without_etcd_is_shown_on_the_owner(cluster: Cluster) -> None:
    alpha, beta, _ = cluster.start()
    alpha.protect(1)
    until(lambda: [guest.state for guest in alpha.agent.summary().guests] == ["protected"], "protection")
    beta.isolated = True
    beta.call(requests.Wake())
    until(lambda: "On beta: etcd" in str(alpha.agent.summary().guests[0].detail), "the cause")
    assert alpha.agent.summary().guests[0].state == "unprotected"


def test_agent_with_hung_loop_sends_no_report_and_informs_its_secondary(cluster: Cluster) -> None:
    alpha, _, _ = cluster.start()
    alpha.wait_protected(alpha.protect(1))
    hung = threading.Event()

    def hang() -> None:
        hung.set()
        alpha.local.release.wait()

    alpha.stack.callback(alpha.local.release.set)
    alpha.agent._post(hang)
    assert hung.wait(TIMEOUT)
    alpha.clock.jump(driver.EVIDENCE_VALID_NS)
    with pytest.raises(ClusterError, match="hangs"):
        alpha.call(requests.Report())
    assert alpha.agent.summary().guests[0].state != "protected"
    alpha.call(requests.Wake())
    until(lambda: alpha.local.poll.obstacle == problems.AGENT_HUNG, "the poll of the secondary")


def test_heartbeat_adds_no_revision_and_returns_after_its_expiry(cluster: Cluster) -> None:
    alpha = cluster.members[0]
    beat = heartbeat.Heartbeat(alpha.store, alpha.clock, timeout_factor=1000, boot="boot")

    def poll() -> tuple[int, tuple[str, ...]]:
        alpha.clock.jump(heartbeat.RENEW_AFTER_NS)
        alpha.store.read(as_write=True)
        beat.renew_if_due()
        return store.read_snapshot(alpha.store.client, None).revision, alpha.store.read().heartbeats

    revision, alive = poll()
    assert (alive, poll(), poll()) == ((alpha.host.id,), (revision, alive), (revision, alive))
    clone = heartbeat.Heartbeat(alpha.store, alpha.clock, timeout_factor=1000, boot="clone")
    assert clone.check() is heartbeat.Conflict.POSSIBLE
    poll()
    assert clone.check() is heartbeat.Conflict.CONFIRMED
    assert alpha.store.swap_heartbeat(b"boot", b"boot?", None) == b"boot?"  # a challenge keeps the lease
    post(alpha.store, "/kv/lease/revoke", ID=beat._lease)
    assert (alpha.store.read().heartbeats, poll()[1]) == ((), alive)
