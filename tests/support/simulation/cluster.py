"""Three hosts with agents. A compare-and-swap in etcd decides the owner, and the agents restore protection."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TypeAlias, assert_never

from checkpointd.admin.cluster import forced_stop
from checkpointd.cluster.local.daemon_replies import _LEVELS, REPLICA_STATES, _with_evidence
from checkpointd.cluster.local.observer import _needs_volume_test, _reports_position, _with_volume_test
from checkpointd.cluster.local.volumes import VolumeTest
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import (
    CopyReport,
    CopyState,
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
    VolumeReport,
)
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, summarize
from checkpointd.daemon.states import GuestState
from checkpointd.ha import permits, schema, start_rules
from checkpointd.ha.ownership import Copy, Ownership, PeerAddress, boots_from_disks
from checkpointd.ha.schema import Change, ClusterState, Desired, Drain, GuestSpec
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.secondary.machine import events as ev
from checkpointd.util.domain_info import ArbiterKind, DomainInfo, EndReason
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.server import Peer
from tests.support.simulation import primary, secondary, site
from tests.support.simulation.agent import TIMEOUT, Agent
from tests.support.simulation.etcd import Etcd
from tests.support.simulation.etcd_members import Members
from tests.support.simulation.event_loop import LATENCY, SECOND, Process, require
from tests.support.simulation.host import FAULT, UUID, Domain, Host
from tests.support.simulation.learner import LearnerSender
from tests.support.simulation.oracles import Data
from tests.support.simulation.replica import Epoch
from tests.support.simulation.world import STABLE, World

LATE_WRITES = 17.0  # s until a shutdown is recorded in etcd, after the longest delay that a schedule injects
SHUTDOWN_TAKES = 0.5  # s for which a guest still writes after the request
TAKEOVER_BEGINS = 20.0  # s after a fault, at the latest; hung storage has failed after 15 s
BOOT_BEGINS = 40.0  # s after a fault, at the latest; the claim and the wait for the former owner take 10 s each
UNBOOTABLE = "unbootable"  # a setting with which the toolstack fails
ENGINE_STATES = {**_LEVELS, PrimaryState.HANDED_OVER: EngineState.HANDED_OVER}

SecondaryCommand: TypeAlias = a.Claim | a.Promote | a.CancelPromotion | a.DropReplica


class Cluster(World):
    CHANNELS = (*World.CHANNELS, "agents", "etcd")
    PROCESSES = (*World.PROCESSES, "agent")
    hosts: list[ClusterHost]

    def __init__(self, seed: int = 0, setup: str = "") -> None:
        super().__init__(seed)
        self.guest_config: Mapping[str, str | int] = {}  # of the last domain
        self.hosts = [ClusterHost(self, name) for name in "abc"]
        first, second, _ = self.hosts
        spec = GuestSpec(info=first.describe_new_domain(), preferred_standby=second.id)
        record = TermRecord(1, first.id, None, Cause.PROTECT)
        members = Members(lambda machine: machine not in "abc" or self.host(machine).powered)
        self.etcd = Etcd(self, [host.member for host in self.hosts], spec, record, members)
        self.guest_was_shut_down = self.guest_ignores_shutdown = False
        self.start(setup)

    def host(self, name: str) -> ClusterHost:
        return self.hosts["abc".index(name)]

    def is_contained(self, domain: Domain) -> bool:
        return domain.buffering  # there is no fence: the old guest runs with its output blocked

    def is_protected(self) -> bool:
        record, spec = self.etcd.record, self.etcd.spec
        if (
            record.standby is None
            or self.oracles.abandoned is not None
            or spec.move_to
            or spec.shutdown
            or spec.change
            or spec.desired is not Desired.RUNNING
        ):
            return False
        by_id = {host.id: host for host in self.hosts}
        level = self.chosen_level(by_id[record.owner], by_id[record.standby])
        for host in self.hosts:
            owner, standby, engine = host.id == record.owner, host.id == record.standby, host.engine
            state = engine and (EngineState.UNRESPONSIVE if engine.is_frozen else engine.machine.state)
            expected = (owner, level if owner else None, ReplicaState.STANDBY if standby else None)
            if (host.domain is not None, state, host.replica_state) != expected:
                return False
        return True

    def set_option(self, name: str, value: str) -> None:
        self.options[name] = value
        self.etcd.edit_spec(options=dict(self.options))

    def execute(self, words: list[str]) -> None:
        etcd, host = self.etcd, self.host
        match words:
            case ["kill", name, "agent"]:
                host(name).kill_agent()
            case ["start-agent", name]:
                host(name).start_agent()
            case ["quorum", "lost" | "regained" as change]:
                etcd.quorum = change == "regained"
            case ["etcd-alarm", "raised" | "cleared" as change]:
                etcd.alarm = change == "raised"
            case ["etcd-members", *names]:
                etcd.members.names = names
            case ["etcd-stop", name]:
                etcd.members.stopped.add(name)
            case ["etcd-start", name]:
                etcd.members.stopped.discard(name)
            case ["etcd-cut", one, other, *ports]:
                etcd.members.cut |= {(port, one, other) for port in ports}
            case ["etcd-reconnect", one, other, *ports]:
                etcd.members.cut -= {(port, one, other) for port in ports}
            case ["etcd-takes", seconds]:
                etcd.delay = float(seconds)
            case ["switchover-to", name]:
                etcd.edit_spec(move_to=host(name).id)
            case ["until-standby-is", state]:  # other faults may prevent the takeover
                self.run(TAKEOVER_BEGINS, lambda: any(each.replica_state == state for each in self.hosts))
            case ["until-boot-term-of", name]:  # likewise
                expected = host(name).id, Cause.BOOT
                self.run(BOOT_BEGINS, lambda: (etcd.record.owner, etcd.record.cause) == expected)
            case ["drain", name]:
                etcd.hosts[host(name).id] = replace(host(name).member, drain=Drain.OPERATOR)
            case ["announce-reboot", name]:
                etcd.hosts[host(name).id] = replace(host(name).member, drain=Drain.SHUTDOWN)
            case ["begin-poweroff", name]:
                host(name).powering_off = True
            case ["shut-down", name]:
                site.shut_down(host(name))
            case ["snapshot", name]:
                site.snapshot(host(name))
            case ["roll-back", name]:
                site.roll_back(host(name))
            case ["force-standalone", name]:
                site.force_standalone(host(name))
            case ["force-failover", name]:
                site.force_failover(host(name))
            case ["undrain", name]:
                etcd.hosts[host(name).id] = host(name).member
            case ["volume", name, state]:
                host(name).copy_state = CopyState(state)
            case ["start-guest"]:
                etcd.spec = lifecycle.start(etcd.spec)
            case ["stop-guest" | "destroy-guest" | "cluster-shutdown" as command]:
                if command == "destroy-guest":
                    etcd.forced_until = self.now + forced_stop.LEASE_TTL * SECOND
                etcd.spec = lifecycle.stop(etcd.read().guests[UUID], with_cluster=command == "cluster-shutdown")
                self.guest_was_shut_down = True
            case ["remove-host", name]:
                del etcd.hosts[host(name).id]
            case ["configure", setting, *added_disks]:
                info, record = replace(etcd.spec.info, config={"setting": setting}), etcd.record
                info = replace(info, disks={**info.disks, **dict.fromkeys(added_disks, 1 << 20)})
                etcd.spec = lifecycle.configure(etcd.spec, Change(info, record.owner), record.standby or record.owner)
            case _:
                super().execute(words)

    def repair(self) -> None:
        super().repair()
        self.etcd.members.repair()
        self.etcd.quorum, self.etcd.alarm, self.etcd.delay = True, False, 0.0
        self.etcd.hosts = {host.id: host.member for host in self.hosts}
        for host in self.hosts:
            if host.poweroff_announced or host.powering_off:  # that cannot be cancelled
                host.power_off()
                host.power_on()

    def recover(self) -> None:
        self.repair()
        if self.guest_was_shut_down:  # otherwise the guest must not be stopped
            self.guest_was_shut_down = False
            self.run(LATE_WRITES)
            self.apply("start-guest")
        self.settle()

    def operate(self) -> None:
        if self.oracles.abandoned is not None:
            site.resolve_split_brain(self)
        for host in self.hosts:
            if host.problem == "split-brain" and host.record.is_owner:
                site.keep_newer_copy(self, host)
        while self.oracles.diverged:
            site.discard(self.host(self.oracles.diverged.pop().name))

    def settle(self, stable: float = STABLE) -> Host:
        owner = super().settle(stable)
        require(self.etcd.frozen is None, "liveness: the cluster is frozen")
        return owner


class ClusterHost(Host):
    """Adds the permit, and what cluster/local/ does for the agent."""

    world: Cluster
    secondary: ClusterSecondary | None

    def __init__(self, world: Cluster, name: str) -> None:
        super().__init__(world, name)
        self.member = schema.Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3)
        self.id = self.member.id
        self.cached_state = ClusterState()  # the agent's copy on disk
        self.agent: Agent | None = None
        self.learner: LearnerSender | None = None
        self.copy_state = CopyState.INTACT  # of a complete copy on working storage
        self.poweroff_announced = self.powering_off = False  # the markers of daemon/poweroff.py
        self.snapshot: site.Snapshot | None = None
        self.boot_hangs = False  # a boot waits for the storage, before the start gate has admitted it
        self._permit = False
        self._booting: DomainInfo | None = None  # the definition, during BootGuest
        self._end: EndReason | None = None  # of the last domain
        self._was_suspect = False  # the last report had `awaits_storage`

    @property
    def engine_state(self) -> EngineState | None:
        report = self._engine_report()
        return report.state if report else None

    @property
    def replica_state(self) -> ReplicaState | None:
        report = self.secondary.report() if self.secondary else None
        return report.state if report else None

    @property
    def problem(self) -> str | None:
        problem = self.agent.reconciler.problem(UUID) if self.agent else None
        return problem.code if problem else None

    def promotable_replica(self) -> Data | None:
        term, stored = self.world.etcd.record.term, StoredRecord.of(self.store.durable)
        if stored and stored.has_claim and stored.record.term == term:
            return self.disk  # the compare-and-swap may still be applied, even if the secondary has died
        hello = self.secondary.connections.hello if self.secondary else None
        acked = self.secondary.acked if self.secondary and hello and hello.term == term else None
        if acked is None and self.store.durable.up_to_date and self.store.durable.term == term:
            return self.disk or ()  # the agent would boot the guest from it
        return acked

    def update(self, change: Callable[[Ownership], Ownership]) -> Ownership:
        """Also change the permit, as ha/permits.py does."""
        old = self.record
        try:
            return super().update(change)
        finally:
            self._permit = permits._may_have_permit(self.record) and (
                self._permit or self.record.is_past(old.arbiter, old.term)
            )

    def check_boot(self) -> Problem | None:
        if self.copy_state is CopyState.MODIFIED:
            return FAULT
        return (
            start_rules.no_permit(self.record)
            if self.record.arbiter is ArbiterKind.CLUSTER and not self._permit
            else super().check_boot()
        )

    def describe_new_domain(self) -> DomainInfo:
        """A reboot and a failover keep the guest's settings."""
        config = self._booting.config if self._booting else self.world.guest_config
        return replace(super().describe_new_domain(), config=config)

    def run_domain(self, info: DomainInfo, memory: Data | None, how: str) -> None:
        super().run_domain(info, memory, how)
        self.world.guest_config = info.config
        self._end = None

    def end_guest(self, reason: EndReason) -> bool:
        if ended := super().end_guest(reason):
            self._end = reason
            self.world.guest_was_shut_down |= reason is EndReason.POWEROFF
        return ended

    # ------------------------------------------------------------ power and processes

    def processes(self) -> Sequence[Process | None]:
        return *super().processes(), self.agent, self.learner

    def power_on(self) -> None:
        super().power_on()
        self.start_agent()

    def power_off(self) -> None:
        super().power_off()
        self.agent, self.learner, self._permit, self._end = None, None, False, None
        self.poweroff_announced = self.powering_off = self.boot_hangs = False

    def start_agent(self) -> None:
        if self.powered and self.agent is None:
            self.agent = Agent(self)

    def kill_agent(self) -> None:
        self.frozen.discard("agent")
        if self.agent:
            self.agent.alive, self.agent = False, None

    def start_secondary(self) -> None:
        if self.secondary is None:
            with suppress(StateError):  # the guest is then quarantined, and no reply leaves
                if self.record.is_standby:
                    self.store.sync()
                self.secondary = ClusterSecondary(self)

    def on_state_change(self) -> None:
        if self.agent:
            self.agent.after(LATENCY, self.agent.step)

    # ------------------------------------------------------------ for the agent

    def can_read_etcd(self) -> bool:
        etcd, network = self.world.etcd, self.world.network
        return etcd.quorum and network.connects("etcd", self.name, "etcd") and bool(etcd.members.serving(self.name))

    def can_write_etcd(self) -> bool:
        return self.can_read_etcd() and not self.world.etcd.alarm

    def reachable_agents(self) -> list[ClusterHost]:
        running = (each for each in self.world.hosts if each.agent and not each.agent.is_frozen)
        return [each for each in running if self.world.network.connects("agents", self.name, each.name)]

    def survey(self) -> ClusterSummary:
        """Survey the cluster as admin/cluster/client.py does."""
        hosts = self.reachable_agents()
        state = self.world.etcd.read() if self.can_read_etcd() else self.cached_state
        reports, statuses = {each.id: each.observe() for each in hosts}, {each.id: each.statuses() for each in hosts}
        return summarize(state, reports, EtcdSummary(quorum=self.can_write_etcd()), statuses)

    def reports_protected(self, level: GuestState = GuestState.PROTECTED) -> Iterator[str]:
        summaries = {"`status`": self.survey()}
        if self.agent and not self.agent.is_frozen:
            summaries["the metrics"] = self.agent.summary()
        for source, summary in summaries.items():
            if any(guest.state is level for guest in summary.guests):
                yield f"{source} on {self}"

    def observe(self) -> HostReport:
        record, domain = self.record, self.domain
        state = DomainState.UNKNOWN if self.rebooting else DomainState.ABSENT
        if domain:
            state = DomainState.PAUSED if domain.held else DomainState.RUNNING
        engine, replica = self._engine_report(), self.secondary.report() if self.secondary else None
        if engine and self.engine and not self.engine.is_frozen:
            engine = _with_evidence(engine, self.engine.status())
        if replica and self.secondary and not self.secondary.is_frozen:
            status = self.secondary.status()
            replica = _with_evidence(replace(replica, not_ready=status.not_ready), status)
        guest = GuestReport(
            stored=StoredRecord.of(record),
            restored=record.copy is Copy.UNKNOWN,
            permitted=self._permit,
            never_ran=record.never_ran,
            by_yield=record.last_yield is not None,
            up_to_date=record.up_to_date,
            problem=self.agent.reconciler.problem(UUID) if self.agent else None,
            position=self.probe.evidence.position if _reports_position(state, engine) else None,
            boots_from_disks=boots_from_disks(record.generations),
            pending_boots=record.pending_boots,
            base_generation=record.base_generation,
            split_brain=record.conflict,
            has_volumes=bool(record.volumes),
            volumes={"xvda": VolumeReport(allocated=0)} if record.volumes else {},  # maintenance.py has the sizes
            domain=state,
            held=domain is not None and domain.held,
            end=self._end,
            info=domain.info if domain else None,
            output_blocked=domain is not None and domain.buffering,
            engine=engine,
            replica=replica,
            copy=self.verify_copy() if record.is_stopped and state is DomainState.ABSENT else None,
            learner=self.learner.report if self.learner else None,
        )
        is_promoting = record.never_ran and record.cause is not Cause.BOOT
        is_modified = domain is None and self.copy_state is CopyState.MODIFIED and not is_promoting
        if _needs_volume_test(guest, was_suspect=self._was_suspect):
            works, has_io_error = self.storage == "works" and not is_modified, domain is not None and domain.damaged
            guest = _with_volume_test(guest, VolumeTest(works=works, has_io_error=has_io_error))
        self._was_suspect = guest.awaits_storage
        ready = self.secondary is not None and not self.secondary.is_frozen
        return HostReport(
            secondary_ready=ready,
            mirrors=self.protocol >= 18,
            poweroff_announced=self.poweroff_announced,
            powering_off=self.powering_off,
            guests={UUID: guest} if guest.stored or domain else {},
            etcd_problem=None if self.agent and self.agent.quorum else TIMEOUT,
            etcd_members=self.agent.members if self.agent else {},
            state_problem=self.standby_fitness.state_directory.problem,
        )

    def verify_copy(self) -> CopyReport:
        generation = self.record.complete_generation
        state = self.copy_state if generation and self.storage == "works" else CopyState.UNAVAILABLE
        return CopyReport(state, generation, None if state is CopyState.INTACT else FAULT)

    def _engine_report(self) -> EngineReport | None:
        if (engine := self.engine) is None:
            return None
        if engine.is_frozen:
            return EngineReport(state=EngineState.UNRESPONSIVE)
        other = EngineState.PEER_LOST if engine.machine.peer_lost else EngineState.SYNCING
        return EngineReport(
            state=ENGINE_STATES.get(engine.machine.state, other),
            unfit=bool(engine.machine.fitness.fault) or engine.machine.awaits_yield,
            awaits_storage=engine.machine.awaits_storage,
            term=engine.term,
            options=engine.overrides,
            backs_off=engine.machine.backs_off,
            mode=engine.overrides.get("mode", "remus"),
            memory_problem=engine.machine.policy.memory_problem,
            memory_refusal=engine.machine.memory_refusal,
            memory_obstacle=engine.machine.memory_obstacle,
        )

    def execute(self, action: a.Action) -> Problem | None:
        """Execute a local action. Raises OwnershipError and StateError."""
        domain, engine = self.domain, self.engine
        if isinstance(action, a.UnblockOutput | a.ResumeGuest) and self.record.cause is Cause.FORCED:
            self.store.sync()
        match action:
            case a.StoreIntent(_, term):
                self.update(lambda old: old.with_intent(term))
            case a.ClaimDisks(_, term):
                if self.verify_copy().state not in (CopyState.INTACT, CopyState.AHEAD):
                    return FAULT
                self.update(lambda old: old.with_disks_claimed(term))
            case a.ClaimWithoutMemory(_, term, _, required):
                if self.copy_state is not CopyState.INTACT or self.storage != "works" or not self.uplink:
                    return FAULT
                epoch = self.journal_epoch
                try:
                    claimed = self.record.claimed_without_memory(term, epoch, self.boot_id, required=required or 0)
                except OwnershipError:
                    if not self.record.has_replica:
                        self.update(lambda old: replace(old, up_to_date=False))
                    raise
                self.update(lambda _: claimed)
            case a.Adopt(_, record, peer):
                self._forget_end(record)
                self.update(
                    lambda old: old.adopted_in_cluster(self.id, record, PeerAddress(peer.name, 1) if peer else None)
                )
            case a.Unmanage():
                self.update(Ownership.left_cluster)
            case a.StartEngine(_, spec):
                if domain and not engine:
                    assert self.record.peer is not None, "the record names a standby"
                    self.engine = primary.Engine(self, self.record.peer, mode=spec.options.get("mode"))
            case a.ReloadEngine(_, options):
                if engine:
                    engine.reload(options)
            case a.StopEngine():
                if engine and engine.is_frozen:  # it is killed
                    self.frozen.discard("engine")
                    engine.detach()
                elif engine:
                    engine.handle(e.DetachRequested())
            case a.StartSwitchover(urgent=urgent):
                if engine:
                    engine.call(lambda: engine.handle(e.SwitchoverRequested(urgent)))
            case a.StartLearner(_, _, host):
                self.learner = LearnerSender(self, self.world.host(host.name))
            case a.StopLearner():
                self.learner = None
            case a.UnblockOutput():
                if domain:
                    self.unblock(domain)
            case a.PauseGuest():
                if domain:
                    self.pause(domain)
            case a.ResumeGuest():
                if domain:
                    self.unpause(domain)
            case a.DestroyGuest():
                self.destroy_domain()
                self._end = None
            case a.ShutDownGuest():
                if domain and not self.world.guest_ignores_shutdown:
                    self.world.after(
                        SHUTDOWN_TAKES, lambda: self.domain is domain and self.end_guest(EndReason.POWEROFF)
                    )
            case a.BootGuest(_, spec):
                if spec.change and spec.change.info.disks != spec.info.disks:
                    require(spec.change.host == self.id, f"stale disk: {self} boots with a disk added on another host")
                self._booting = lifecycle.to_boot(spec)
                booted = (
                    not self.start_fails and UNBOOTABLE not in self._booting.config.values() and self.create_domain()
                )
                self._booting = None
                return None if booted else Problem("hypervisor-error", "It has failed.")
            case a.Claim() | a.Promote() | a.CancelPromotion() | a.DropReplica():
                if isinstance(action, a.Promote):
                    self._forget_end(action.record)
                return self.secondary.command(action) if self.secondary else TIMEOUT
            case a.KillSecondary():
                self.kill_secondary()
            case a.CrashGuest() | a.CompleteShutdown():
                raise NotImplementedError(action)  # there is no device model, and an ended domain disappears at once
            case a.CompareAndSwap() | a.UpdateSpec() | a.Freeze() | a.PrepareStandby():
                raise TypeError(f"{type(action).__name__} is not a local action")
            case _:
                assert_never(action)
        return None

    def _forget_end(self, record: TermRecord) -> None:
        if record.owner != self.id or record.cause is not Cause.STANDBY:
            self._end = None


class ClusterSecondary(secondary.Secondary):
    """Adds the agent's commands."""

    host: ClusterHost

    def receive(self, peer: Peer, session: int, term: int, message: m.Message | Epoch) -> None:
        """Complete the volume of a guest that counts as one without disks. A real one has no last writes to miss."""
        world, engine = self.host.world, self.host.world.host(peer.address).engine
        has_ended = message == m.End(EndReason.POWEROFF) and not world.has_disks and self.acked is not None
        if has_ended and engine and engine.term == term:
            self._admitted, message = engine.domain.memory, m.End(EndReason.POWEROFF, disks=True)
        super().receive(peer, session, term, message)

    def report(self) -> ReplicaReport | None:
        if self.is_frozen:
            return ReplicaReport(state=ReplicaState.UNRESPONSIVE)
        state = REPLICA_STATES.get(self.machine.state)
        return ReplicaReport(state=state, term=self.machine.term, handover=self.machine.handover) if state else None

    def command(self, action: SecondaryCommand) -> Problem | None:
        """Raises OwnershipError and StateError. A frozen process executes the command after it has timed out."""
        host = self.host
        if self.is_frozen:
            self.call(lambda: self._command_late(action))
            return TIMEOUT
        if isinstance(action, a.Promote):
            host.update(lambda old: old.adopted(action.record))
        elif isinstance(action, a.CancelPromotion):
            host.update(Ownership.promotion_cancelled)
        self.handle(ev.RecordLoaded(host.record))
        if isinstance(action, a.Claim):
            self.handle(ev.ClaimRequested(action.term))
        return None

    def _command_late(self, action: SecondaryCommand) -> None:
        with suppress(OwnershipError, StateError):
            self.command(action)
