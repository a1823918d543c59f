"""The driver of the real Reconciler, in place of cluster/agent/driver.py."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from checkpointd.cluster.agent.driver import EVIDENCE_VALID_NS
from checkpointd.cluster.agent.heartbeat import LEASE_TTL
from checkpointd.cluster.local.domains import ADMISSION_WAIT
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.rules.reconciler import Reconciler
from checkpointd.cluster.reports import HostReport, MemberReport
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, summarize
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.problem import Problem
from tests.support.simulation.event_loop import LATENCY, SECOND, TICK, Process

if TYPE_CHECKING:
    from tests.support.simulation.cluster import ClusterHost

POLL = 2.0  # s; also the timeout of a request
TIMEOUT = Problem("cluster-error", "The request has timed out.")


class Agent(Process):
    def __init__(self, host: ClusterHost) -> None:
        super().__init__(host.world, "agent", host.frozen)
        self.host, self.world, self.reconciler = host, host.world, Reconciler()
        self.state, self.quorum, self.busy = host.cached_state, False, False
        self.peers: dict[str, HostReport] = {}
        self.members: dict[str, MemberReport] = {}  # the last successful probe
        self._read_ns = self._poll_ns = 0  # when `state` was read; when the next poll is due

    def tick(self) -> None:
        deadline = self.reconciler.deadline()
        if self.world.now >= self._poll_ns:
            self.poll()
        elif deadline is not None and self.world.now >= deadline:
            self.step()

    def poll(self) -> None:
        world, host = self.world, self.host
        self._poll_ns = world.now + round(POLL * SECOND)
        host.start_secondary()
        self._read()
        if secondary := host.secondary:
            obstacle = host.standby_fitness.state_directory.problem or (self.state.frozen if self.quorum else TIMEOUT)
            secondary.call(lambda: secondary.agent_contact.polled(AgentPoll(obstacle, EVIDENCE_VALID_NS)))
        self.peers = {peer.id: peer.observe() for peer in self._reachable_peers()}
        self.step()

    def _read(self) -> None:
        world, host = self.world, self.host
        self.quorum = host.can_write_etcd()
        self.reconciler.read_completed(world.now, world.now, quorum=self.quorum)
        if self.quorum:
            world.etcd.leases[host.id] = world.now + LEASE_TTL * SECOND
        if host.can_read_etcd():
            self._receive(world.etcd.read(), world.now)
            self.members = world.etcd.members.probe(host.name, zones=self.state.has_zones)

    def summary(self) -> ClusterSummary:
        """Return what the metrics show."""
        return summarize(self.state, {**self.peers, self.host.id: self.host.observe()}, EtcdSummary(quorum=self.quorum))

    def _reachable_peers(self) -> list[ClusterHost]:
        return [each for each in self.host.reachable_agents() if each is not self.host]

    def _receive(self, state: ClusterState, read_ns: int) -> None:
        if read_ns >= self._read_ns:
            self.state, self._read_ns = state, read_ns
            if self.world.rng.random() < 0.5:
                self.host.cached_state = state

    def step(self, *, after_read: bool = False) -> None:
        if self.busy:
            return
        host = self.host
        view = a.View(host=host.id, cluster=self.state, quorum=self.quorum, local=host.observe(), peers=self.peers)
        for action in self.reconciler.step(view, self.world.now):
            if a.needs_new_read(action) and not after_read:
                self._read()
                self.step(after_read=True)
                return
            self.busy = True
            self.after(self.world.rng.uniform(1, 30) * LATENCY, partial(self._execute, action))

    def _execute(self, action: a.Action) -> None:
        self.world.log(f"{self.host}: agent executes {type(action).__name__}")
        if isinstance(action, a.PrepareStandby):
            fit = (peer.id for peer in self._reachable_peers() if peer.uplink and peer.storage == "works")
            ready = action.host.id in fit
            self.after(LATENCY if ready else POLL, lambda: self._completed(action, None if ready else TIMEOUT))
            return
        if isinstance(action, a.BootGuest) and (self.host.boot_hangs or self.host.storage == "hangs"):
            self._boot_on_hung_storage(action)
            return
        try:
            if isinstance(action, a.CompareAndSwap):
                self.host.store.sync()
            if isinstance(action, a.CompareAndSwap | a.UpdateSpec | a.Freeze):
                self._write(action)
                return
            problem = self.host.execute(action)
        except (OwnershipError, StateError) as error:
            problem = Problem("ownership-error", str(error))
        self._await_switchover(action, lambda: self._completed(action, problem))

    def _boot_on_hung_storage(self, action: a.BootGuest) -> None:
        """Fail after ADMISSION_WAIT, as LocalHost does. The boot continues later, even without this agent."""
        world, host, boot_id, finished = self.world, self.host, self.host.boot_id, False

        def finish(problem: Problem | None) -> None:
            nonlocal finished
            if not finished:
                finished = True
                self._completed(action, problem)

        def resume() -> None:
            if not host.powered or host.boot_id != boot_id:
                return
            if host.storage == "hangs":
                world.after(TICK, resume)
                return
            host.boot_hangs, problem = False, host.execute(action)
            self.after(LATENCY, lambda: finish(problem))

        self.after(LATENCY if host.boot_hangs else ADMISSION_WAIT, lambda: finish(TIMEOUT))
        if not host.boot_hangs:
            host.boot_hangs = True
            resume()

    def _await_switchover(self, action: a.Action, then: Callable[[], object]) -> None:
        engine = self.host.engine
        if isinstance(action, a.StartSwitchover) and engine and engine.machine.switching and not engine.domain.handover:
            self.after(50 * LATENCY, lambda: self._await_switchover(action, then))
        else:
            self.after(LATENCY, then)

    def _write(self, action: a.CompareAndSwap | a.UpdateSpec | a.Freeze) -> None:
        world, name, finished = self.world, self.host.name, False

        def finish(state: ClusterState | None, read_ns: int) -> None:
            nonlocal finished
            if not finished:
                finished, self.quorum = True, state is not None
                if state:
                    self._receive(state, read_ns)
                self._completed(action, None if state else TIMEOUT)

        def applied() -> None:
            state, now = world.etcd.read(), world.now
            if ("etcd", "etcd", name) not in world.network.cut:
                self.after(LATENCY, lambda: finish(state, now))

        def send() -> None:
            if ("etcd", name, "etcd") in world.network.cut:  # the kernel retransmits, also after the timeout
                if self.alive:
                    world.after(1, send)
            elif world.etcd.members.serving(name):
                world.etcd.write(action, applied)

        send()
        self.after(POLL, lambda: finish(None, 0))

    def _completed(self, action: a.Action, problem: Problem | None) -> None:
        if problem:
            self.world.log(f"{self.host}: {type(action).__name__} has failed: {problem.message}")
        self.busy = False
        self.reconciler.completed(action, problem, self.world.now)
        if isinstance(action, a.Adopt | a.Promote | a.DestroyGuest):
            for peer in self._reachable_peers():
                assert peer.agent is not None
                peer.agent.after(LATENCY, peer.agent.poll)
        self.step()
