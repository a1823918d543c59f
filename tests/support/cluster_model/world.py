"""Three hosts with their agents, etcd, and the means to disturb and observe them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.reconciler import Reconciler
from checkpointd.cluster.reports import DomainState, EngineState, GuestReport, HostReport, ReplicaState
from checkpointd.cluster.schema import ClusterState, Desired, GuestSpec
from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.cluster_record import Cause, ClusterRecord
from checkpointd.ha.ownership import Lineage, PeerAddress
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.errors import OwnershipError
from checkpointd.util.problem import Problem
from tests.support.cluster_model.daemons import TICK, Engine, Secondary
from tests.support.cluster_model.etcd import Etcd
from tests.support.cluster_model.host_state import UNREACHABLE, HostState
from tests.support.cluster_model.simulation import LATENCY, SECOND, UUID, Process, Simulation

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.support.cluster_model.simulation import Link

CHANNELS = ("replication", "agents", "etcd")
PROCESSES = ("agent", "engine", "secondary")
POLL = 2.0  # s; also the timeout of a request
TIMEOUT = Problem("timeout", "The request has timed out.")
INFO = DomainInfo(UUID, 1, "web", 6, 6, "embedded", HostIdentity("boot", 1, 1))
_TRANSIENT = (RefusalCode.REPLICA, RefusalCode.PEER_UNREACHABLE, RefusalCode.LATER_TERM)


class World(Simulation):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.hosts = [ModelHost(self, name) for name in "abc"]
        self.by_name = {host.name: host for host in self.hosts}
        first, second, _ = self.hosts
        spec, record = (
            GuestSpec(info=INFO, preferred_standby=second.id),
            ClusterRecord(1, first.id, None, Cause.PROTECT),
        )
        self.etcd = Etcd(self, [host.member for host in self.hosts], spec, record)
        first.disk = ()
        first.boot()
        for host in self.hosts:
            host.power_on()
        for host in self.hosts:
            self.after(self.rng.random() * TICK, host.tick)

    @classmethod
    def protected(cls, seed: int = 0) -> World:
        """Return a cluster in which the first host owns the guest, and the second one is its standby."""
        world = cls(seed)
        world.settle()
        return world

    def links(self, host: ModelHost, other: ModelHost | None, *channels: str) -> set[Link]:
        """Return the links in both directions between `host` and `other`; None: and everything else."""
        others = [other.name] if other else [each.name for each in self.hosts if each is not host]
        ends = [(channel, name) for channel in channels for name in (["etcd"] if channel == "etcd" else others)]
        return {link for channel, name in ends for link in ((channel, host.name, name), (channel, name, host.name))}

    def connects(self, channel: str, one: str, other: str) -> bool:
        return (channel, one, other) not in self.cut and (channel, other, one) not in self.cut

    def repair(self) -> None:
        """End all faults."""
        self.log("repair")
        self.cut.clear()
        self.dropped.clear()
        self.etcd.quorum, self.etcd.delay = True, 0.0
        for host in self.hosts:
            self.etcd.hosts[host.id] = host.member
            host.frozen.clear()
            host.start_fails = False
            host.power_on()
            host.start_agent()

    def serving(self, seconds: float) -> list[ModelHost]:
        """Run for this long. Return the hosts that have replied to the client, apart from replies already in flight."""
        self.run(0.1)
        self.replied.clear()
        self.run(seconds - 0.1)
        return [host for host in self.hosts if host in self.replied]

    def is_protected(self) -> bool:
        """Return whether the record is in force on every host that is up, and no request is pending."""
        record, spec = self.etcd.record, self.etcd.spec
        if record.standby is None or spec.move_to or spec.desired is not Desired.RUNNING:
            return False
        for host in self.hosts:
            owner, standby = host.id == record.owner, host.id == record.standby
            expected = (owner, EngineState.PROTECTED if owner else None, ReplicaState.STANDBY if standby else None)
            if (host.domain is not None, host.engine_state, host.replica_state) != expected:
                return False
        return True

    def settle(self) -> ModelHost:
        """Wait until the guest stays protected and replies. Return its owner."""
        for _ in range(5):
            self.require(self.run(120, self.is_protected), "the guest is not protected")
            record = self.etcd.record
            serving = self.serving(3)
            if self.etcd.record == record and self.is_protected() and [host.id for host in serving] == [record.owner]:
                break
        else:
            self.require(None, "the guest does not stay protected")
        self.require(self.etcd.frozen is None, "the cluster is frozen")
        return serving[0]


class ModelHost(HostState):
    """A host's processes, and what cluster/local/local_host.py does for its agent."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.world, self.powered, self.rebooting = world, False, False
        self.cached_state = ClusterState()  # the agent's copy on disk
        self.agent: Agent | None = None
        self.engine: Engine | None = None
        self.secondary: Secondary | None = None
        self.wake_agent = lambda: self.agent.after(LATENCY, self.agent.step) if self.agent else None

    @property
    def engine_state(self) -> EngineState | None:
        return self.engine.report().state if self.engine and self.engine.alive else None

    @property
    def replica_state(self) -> ReplicaState | None:
        report = self.secondary.report() if self.secondary else None
        return report.state if report else None

    @property
    def problem(self) -> str | None:
        problem = self.agent.reconciler.problem(UUID) if self.agent else None
        return problem.code if problem else None

    # ------------------------------------------------------------ faults and operators

    def power_on(self) -> None:
        if not self.powered:
            self.powered = True
            self.start_agent()

    def power_off(self) -> None:
        self.world.log(f"{self}: power off")
        self.kill_agent()
        self.kill_engine()
        self.kill_secondary()
        self.powered = self.permit = self.rebooting = False
        self.domain = self.end = None

    def start_agent(self) -> None:
        if self.powered and self.agent is None:
            self.agent = Agent(self)

    def kill_agent(self) -> None:
        self.frozen.discard("agent")
        if self.agent:
            self.agent.alive, self.agent = False, None

    def kill_engine(self) -> None:
        self.frozen.discard("engine")
        if self.engine:
            self.engine.exit()
            self.engine = None

    def kill_secondary(self) -> None:
        self.frozen.discard("secondary")
        if self.secondary:
            self.secondary.alive, self.secondary = False, None

    def end_guest(self, reason: EndReason) -> None:
        if self.domain and not (self.domain.suspended or self.domain.held):
            self.domain, self.end, self.rebooting = None, reason, reason is EndReason.REBOOT
            self.wake_agent()

    def create_domain(self) -> bool:
        """Run `xl create`, and return whether the guest has started."""
        if not self.powered or self.domain or self.rebooting or self.admit(self._query_peer):
            return False
        self.boot()
        return True

    def _query_peer(self) -> Problem | None:
        assert self.record.peer is not None
        peer = self.world.by_name[self.record.peer.host]
        if (
            not peer.secondary
            or "secondary" in peer.frozen
            or not self.world.connects("replication", self.name, peer.name)
        ):
            return UNREACHABLE
        return peer.secondary.objection(self.member.key, Lineage(self.record.generations), self.record.cluster_term)

    def tick(self) -> None:
        self.world.after(TICK, self.tick)
        if self.engine and not self.engine.alive:
            self.engine = None
        if self.rebooting and not self.engine:
            refusal = self.admit(self._query_peer)
            self.rebooting = refusal is not None and refusal.code in _TRANSIENT
            if refusal is None:
                self.boot()
        self.serve()
        for process in (self.engine, self.secondary, self.agent):
            if process and not process.is_frozen():
                process.call(process.tick)

    # ------------------------------------------------------------ for the agent

    def observe(self) -> HostReport:
        record, domain = self.record, self.domain
        state = DomainState.UNKNOWN if self.rebooting else DomainState.ABSENT
        if domain:
            state = DomainState.PAUSED if domain.held else DomainState.RUNNING
        guest = GuestReport(
            stored=record.cluster,
            restored=record.owner is None,
            permitted=self.permit,
            never_ran=record.never_ran,
            has_volumes=bool(record.volumes),
            domain=state,
            held=domain is not None and domain.held,
            end=self.end,
            output_blocked=domain is not None and domain.buffering,
            engine=self.engine.report() if self.engine and self.engine.alive else None,
            replica=self.secondary.report() if self.secondary else None,
        )
        ready = self.secondary is not None and not self.secondary.is_frozen()
        return HostReport(secondary_ready=ready, guests={UUID: guest} if record.cluster or domain else {})

    def execute(self, action: a.Action) -> Problem | None:
        """Execute a local action. Raises OwnershipError."""
        domain, engine = self.domain, self.engine if self.engine and self.engine.alive else None
        match action:
            case a.StoreIntent(_, term):
                self.update(self.record.with_intent(term))
            case a.Adopt(_, record, peer):
                self._forget_end(record)
                self.update(self.record.adopted(self.id, record, PeerAddress(peer.name, 1) if peer else None))
            case a.Unmanage():
                self.update(self.record.unmanaged())
            case a.StartEngine() if domain and not engine:
                self.engine = Engine(self, domain, self._route)
            case a.StopEngine():
                self.kill_engine()
            case a.StartSwitchover() if engine:
                engine.call(engine.switch_over)
            case a.UnblockOutput() if domain:
                self.unblock(domain)
            case a.PauseGuest() | a.ResumeGuest() if domain:
                domain.held = isinstance(action, a.PauseGuest)
            case a.DestroyGuest():
                self.domain = self.end = None
            case a.BootGuest():
                return None if not self.start_fails and self.create_domain() else Problem("boot", "It has failed.")
            case a.Claim() | a.Promote() | a.CancelPromotion() | a.DropReplica():
                if isinstance(action, a.Promote):
                    self._forget_end(action.record)
                secondary = self.secondary
                if secondary is None:
                    return TIMEOUT
                if secondary.is_frozen():  # the command is executed late
                    secondary.call(lambda: self._command_late(secondary, action))
                    return TIMEOUT
                secondary.command(action)
        return None

    def _command_late(
        self, secondary: Secondary, action: a.Claim | a.Promote | a.CancelPromotion | a.DropReplica
    ) -> None:
        with suppress(OwnershipError):
            secondary.command(action)

    def _forget_end(self, record: ClusterRecord) -> None:
        if record.owner != self.id or record.cause is not Cause.STANDBY:
            self.end = None

    def _route(self, name: str) -> Secondary | None:
        return self.world.by_name[name].secondary


class Agent(Process):
    """The reconciler's driver."""

    def __init__(self, host: ModelHost) -> None:
        super().__init__(host.world, lambda: "agent" in host.frozen)
        self.host, self.world, self.reconciler = host, host.world, Reconciler()
        self.state, self.quorum, self.busy = host.cached_state, False, False
        self.peers: dict[str, HostReport] = {}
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
        host.secondary = host.secondary or Secondary(host)
        self.quorum = world.etcd.quorum and world.connects("etcd", host.name, "etcd")
        if self.quorum:
            self._receive(world.etcd.read(), world.now)
        self.peers = {peer.id: peer.observe() for peer in self._reachable_peers()}
        self.step()

    def _reachable_peers(self) -> list[ModelHost]:
        others = (each for each in self.world.hosts if each is not self.host and each.agent)
        return [p for p in others if "agent" not in p.frozen and self.world.connects("agents", self.host.name, p.name)]

    def _receive(self, state: ClusterState, read_ns: int) -> None:
        if read_ns >= self._read_ns:
            self.state, self._read_ns = state, read_ns
            if self.world.rng.random() < 0.5:
                self.host.cached_state = state

    def step(self) -> None:
        if self.busy:
            return
        host = self.host
        view = a.View(host=host.id, cluster=self.state, quorum=self.quorum, local=host.observe(), peers=self.peers)
        for action in self.reconciler.step(view, self.world.now):
            self.busy = True
            self.after(self.world.rng.uniform(1, 30) * LATENCY, lambda action=action: self._execute(action))  # type: ignore[misc]

    def _execute(self, action: a.Action) -> None:
        self.world.log(f"{self.host}: {type(action).__name__} {getattr(action, 'record', getattr(action, 'term', ''))}")
        if isinstance(action, a.Swap | a.UpdateSpec | a.Freeze):
            self._write(action)
            return
        if isinstance(action, a.PrepareStandby):
            ready = any(peer.id == action.host.id for peer in self._reachable_peers())
            self.after(LATENCY if ready else POLL, lambda: self._completed(action, None if ready else TIMEOUT))
            return
        try:
            problem = self.host.execute(action)
        except OwnershipError as error:
            problem = Problem("ownership", str(error))
        self._await_switchover(action, lambda: self._completed(action, problem))

    def _await_switchover(self, action: a.Action, then: Callable[[], object]) -> None:
        engine = self.host.engine
        if isinstance(action, a.StartSwitchover) and engine and engine.alive and engine.is_switching:
            self.after(10 * LATENCY, lambda: self._await_switchover(action, then))
        else:
            self.after(LATENCY, then)

    def _write(self, action: a.Swap | a.UpdateSpec | a.Freeze) -> None:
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
            if ("etcd", "etcd", name) not in world.cut:
                self.after(LATENCY, lambda: finish(state, now))

        if ("etcd", name, "etcd") not in world.cut:
            world.etcd.write(action, applied)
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
