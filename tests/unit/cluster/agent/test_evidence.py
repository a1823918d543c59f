"""What an agent reports while a part of it hangs. It has no threads or sockets here: each test makes their calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from checkpointd.cluster.agent import driver, main
from checkpointd.cluster.agent.heartbeat import Conflict
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
)
from checkpointd.daemon.config import AgentOptions
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import codec
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import ClusterError
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from tests.support.fakes.etcd_members import ELSEWHERE, LOCAL

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
SPEC = GuestSpec(info=DomainInfo(UUID, 4, "web", 1000, 1000, "embedded", HostIdentity("", 1, 1)))
B, C = (Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3) for name in "bc")
ENGINE = EngineReport(state=EngineState.PROTECTED, term=2)
OWNER = GuestReport(domain=DomainState.RUNNING, output_blocked=True, engine=ENGINE)
STANDBY = GuestReport(replica=ReplicaReport(state=ReplicaState.STANDBY, term=2))
FAULT = Problem("local-io-error", "It has failed.")


class Owner:
    """The agent of a protected guest's owner. B is the standby, and C has no role."""

    def __init__(self, directory: Path) -> None:
        self.now = 1
        self.options = AgentOptions(state_dir=directory, run_dir=directory)
        host = replace(B, name="a", key=KeyStore(directory / "keys").own().public.decode())
        guest = Guest(SPEC, TermRecord(2, host.id, B.id, Cause.STANDBY))
        self.state = ClusterState(hosts={each.id: each for each in (host, B, C)}, guests={UUID: guest})
        parts: dict[str, Any] = {name: Mock() for name in ("store", "local", "metrics", "record")}
        self.agent = driver.Agent(self.options, host, self.state, clock=Clock(lambda: self.now), **parts)
        self.third_host = Mock()
        self.agent._peers = {B.id: Mock(failed_links=()), C.id: self.third_host}
        self.agent._reports = {B.id: HostReport(guests={UUID: STANDBY}, etcd_members=ELSEWHERE)}
        self.agent._on_members(ELSEWHERE, ())
        assert self.poll() == "protected"
        self.third_host.reset_mock()

    def poll(self, etcd_problem: Problem | None = None, **guest: Any) -> str:
        """Complete a poll of etcd and of this host, and return the guest's state."""
        agent = self.agent
        agent._on_read(agent._tick(), self.state, etcd_problem)
        agent._on_observed(agent._tick(), HostReport(secondary_ready=True, guests={UUID: replace(OWNER, **guest)}))
        agent._publish()
        return agent.summary().guests[0].state


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    for name in ("RpcClient", "RpcServer", "JobThread", "threading"):
        monkeypatch.setattr(driver, name, MagicMock())
    made = Owner(tmp_path)
    with made.agent:
        yield made


def test_hung_action_leaves_its_guest_unprotected_until_it_ends(owner: Owner) -> None:
    owner.agent._start(action := a.DropReplica(UUID, 2))
    owner.now += driver.EVIDENCE_VALID_NS - 1
    assert owner.poll() == "protected"
    owner.now += 1
    assert owner.poll() == "unprotected"
    assert "still dropping its stale replica" in str(owner.agent._agent_poll().guests[UUID])
    owner.agent._on_completed(action, None)
    assert (owner.poll(), owner.agent._agent_poll().guests) == ("protected", {})


def test_hung_probe_of_the_members_ends_the_protection(owner: Owner) -> None:
    owner.now += 2 * driver.EVIDENCE_VALID_NS
    assert owner.poll() == "unprotected"
    owner.agent._on_members(ELSEWHERE, ())
    assert owner.poll() == "protected"


def test_failed_probe_of_the_members_keeps_the_last_result_until_it_expires(owner: Owner) -> None:
    """As during an election, or while a single member is slow."""
    for expected in ("protected", "unprotected"):
        owner.now += driver.EVIDENCE_VALID_NS
        owner.agent._on_members({}, ())
        assert owner.poll() == expected


def test_lost_spare_quorum_wakes_all_hosts_and_is_no_obstacle_for_the_secondary(owner: Owner) -> None:
    owner.agent._on_members(LOCAL, ())
    assert owner.poll() == "unprotected"
    owner.third_host.notify.assert_called_once()
    assert (owner.agent._agent_poll().obstacle, owner.agent._agent_poll().guests) == (None, {})


def test_frozen_guest_is_reported_to_the_secondary(owner: Owner) -> None:
    owner.state = replace(owner.state, frozen_guests={UUID: FAULT})
    owner.poll()
    assert codec.decode(AgentPoll, codec.encode(owner.agent._agent_poll())).guests == {UUID: FAULT}


@pytest.mark.parametrize("engine", [None, replace(ENGINE, state=EngineState.PEER_LOST)])
def test_slow_candidate_is_abandoned_when_clients_wait(owner: Owner, engine: EngineReport | None) -> None:
    owner.agent._start(a.PrepareStandby(UUID, SPEC, C))
    owner.now += driver.EVIDENCE_VALID_NS
    assert (owner.poll(), owner.agent.status().actions) == ("protected", {UUID: "PrepareStandby"})
    assert (owner.poll(engine=engine), owner.agent.status().actions) == ("blocked", {})


def test_host_without_a_role_is_woken_only_when_protection_changes(owner: Owner) -> None:
    owner.poll(has_volumes=True)
    owner.third_host.notify.assert_not_called()
    owner.poll(domain=DomainState.PAUSED)
    owner.third_host.notify.assert_called_once()


@pytest.mark.parametrize("remaining", ["_publish", "_observe"], ids=["observer hangs", "main thread hangs"])
def test_expired_report_wakes_every_host(owner: Owner, remaining: str) -> None:
    getattr(owner.agent, remaining)()
    owner.third_host.notify.assert_not_called()
    owner.now += driver.EVIDENCE_VALID_NS
    getattr(owner.agent, remaining)()
    owner.third_host.notify.assert_called_once()


def test_readyz_follows_the_guests_etcd_and_the_agent(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "serve", serve := Mock())
    monkeypatch.setattr(main, "stop_on_signal", MagicMock())
    with ExitStack() as stack:
        main._Process(owner.options, stack)._agent = owner.agent
        not_ready = serve.call_args.kwargs["ready"]
        owner.poll(domain=DomainState.PAUSED)
        assert "web: blocked: The domain is paused" in not_ready()[0]
        owner.poll(FAULT)
        assert "without etcd" in not_ready()[0]
        owner.poll()
        assert not_ready() == []
        owner.now += driver.EVIDENCE_VALID_NS
        assert not_ready()


def test_hung_agent_does_not_count_old_heartbeats(owner: Owner) -> None:
    owner.state = replace(owner.state, heartbeats=(C.id,))
    owner.poll()
    assert owner.agent.summary().hosts[2].up
    owner.now += driver.EVIDENCE_VALID_NS
    assert owner.agent.summary().hosts[2].up is None


@pytest.mark.parametrize("is_original", [True, False])
def test_only_the_later_of_two_exact_clones_is_refused_permanently(owner: Owner, is_original: bool) -> None:
    agent, directory = owner.agent, owner.options.state_dir
    membership = Membership(state_dir=directory, host="a", name="a", endpoints=(), cluster_id="1")
    membership.save()
    agent._store = Mock(membership=membership, probe=lambda: (owner.state, None))
    agent._metrics, agent._trusted = MagicMock(), owner.state.hosts
    agent._heartbeat = Mock(check=Mock(side_effect=[None] * is_original + [Conflict.CONFIRMED, None]))
    if is_original:
        for state in ("protected", "unprotected", "protected"):
            agent._read()
            agent._inbox.get_nowait()()
            agent._publish()
            assert agent.summary().guests[0].state == state
    else:
        with pytest.raises(ClusterError, match="already running"):
            agent._read()
    assert Membership.require(directory).is_duplicate is not is_original


def test_secondary_that_stays_down_makes_its_host_unfit(owner: Owner) -> None:
    agent = owner.agent
    for elapsed, ready, fit in ((driver.EVIDENCE_VALID_NS - 1, False, True), (1, False, False), (0, True, True)):
        owner.now += elapsed
        agent._on_observed(agent._tick(), HostReport(secondary_ready=ready))
        agent._publish()
        assert (agent.summary().hosts[0].problem is None) is fit


def test_unreadable_membership_does_not_end_the_agent(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    (owner.options.state_dir / "cluster/membership.json").mkdir(parents=True)
    monkeypatch.setattr(owner.agent._store, "probe", Mock(return_value=(None, FAULT)))
    monkeypatch.setattr(owner.agent, "_metrics", MagicMock())
    assert (owner.agent._read(), owner.agent._stopping) == (driver.ETCD_RETRY, False)


def test_steady_wake_ups_do_not_postpone_the_step(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """The observer hangs, so no observation follows them."""
    agent, wakeups, step = owner.agent, Mock(), Mock()
    for name in ("_trust", "_update_peers", "_etcd", "_lease", "_prober", "_observer", "_certificates", "_files"):
        monkeypatch.setattr(agent, name, Mock())
    monkeypatch.setattr(agent, "_step", step)

    def poll(_timeout: float) -> list[tuple[int, int]]:
        owner.now += 10**9
        agent._stopping = owner.now > 10**10
        return [(wakeups.fileno(), 1)]

    monkeypatch.setattr(driver, "select", Mock(poll=lambda: Mock(poll=poll)))
    agent.run(wakeups)
    assert step.call_count == 2
