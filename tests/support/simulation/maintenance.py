"""A cluster with several guests whose disks take hours to copy, for the decisions about standbys and learners.

The reconcilers are the real ones. The daemons are reduced to the states that they report, and there are no epochs, so
idle time costs nothing. cluster.py has their real state machines, and checks the safety of the guest's data.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.machine.rules.reconciler import Reconciler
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
    VolumeReport,
)
from checkpointd.ha import schema
from checkpointd.ha.schema import ClusterState, Drain, GuestSpec
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.fitness import FIT
from checkpointd.util.problem import Problem
from tests.support.simulation.event_loop import SECOND, EventLoop, require

MIB, GIB = 1 << 20, 1 << 30
HOUR = 3600.0  # s
SHUTDOWN_LIMIT = 300.0  # s; stricter than `drain --shutdown`, which waits while a copy advances
PEER_TIMEOUT = 2.0  # s
REFUSAL = Problem("out-of-space", "The volume group is full.")


@dataclass(frozen=True)
class Scale:
    """The bytes of each guest, and bytes per second."""

    memory: int
    disk: int
    write_rate: int  # at which a guest makes further regions of its disk dirty
    sync_rate: int


SERVER = Scale(memory=2 * GIB, disk=2048 * GIB, write_rate=MIB, sync_rate=100 * MIB)  # a first sync takes 5.8 hours
SCALED = Scale(memory=8 * MIB, disk=192 * MIB, write_rate=1024, sync_rate=MIB)  # as in the tests with real daemons


@dataclass(eq=False)
class Sync:
    """A transfer to a standby or a learner."""

    guest: Guest
    source: Host
    target: Host
    is_learner: bool
    remaining: float  # bytes, at `since`
    since: int
    rate: int = 0  # 0: queued or stalled

    def remaining_at(self, now: int) -> int:
        return max(0, int(self.remaining - self.rate * (now - self.since) / SECOND))


class Guest:
    def __init__(self, world: Site, number: int, owner: Host, standby: Host) -> None:
        self.world, self.uuid, pages = world, f"{number:08x}-6d0c-4c52-9a53-1c1f6f7d0a11", world.scale.memory // 4096
        disks = {"xvda": world.scale.disk}
        info = DomainInfo(self.uuid, 1, f"g{number}", pages, pages, "xen", HostIdentity("", 0, 0), disks=disks)
        self.spec = GuestSpec(info=info, preferred_standby=standby.id)
        self.record = TermRecord(1, owner.id, standby.id, Cause.STANDBY)
        # The bitmaps, by host: when it last received the guest's writes (None: it still does), and what it lacked then.
        self.sync_points: dict[Host, tuple[int | None, int]] = {owner: (None, 0), standby: (None, 0)}
        self.exposed_since: int | None = None  # its confirmed writes are on one host
        self.exposures: list[float] = []  # s, of those that have ended
        self.stalls = False  # a fault: its syncs to a standby make no progress

    def __repr__(self) -> str:
        return self.spec.name

    @property
    def hosts(self) -> str:
        """The names of the owner and the standby."""
        return "".join(self.world.by_id[each].name for each in (self.record.owner, self.record.standby) if each)

    def written_since(self, time: int | None) -> int:
        return 0 if time is None else self.world.scale.write_rate * (self.world.now - time) // SECOND

    def out_of_sync(self, host: Host) -> int:
        time, missing = self.sync_points.get(host, (None, self.world.scale.disk))
        return min(self.world.scale.disk, missing + self.written_since(time))

    def disconnect(self, host: Host) -> None:
        if self.sync_points.get(host) == (None, 0):
            self.sync_points[host] = self.world.now, 0

    def volumes(self, host: Host, *, is_owner: bool) -> dict[str, VolumeReport]:
        if host not in self.sync_points:
            return {}
        dirty = {peer.name: self.written_since(time) for peer, (time, _) in self.sync_points.items() if is_owner}
        dirty[host.name] = self.sync_points[host][1]
        return {"xvda": VolumeReport(allocated=self.world.scale.disk, dirty=dirty)}


class Site(EventLoop):
    """`guests`: the names of each one's owner and standby, such as "ab". All are protected at the start."""

    def __init__(self, guests: Sequence[str], scale: Scale = SERVER, seed: int = 0, hosts: str = "abc") -> None:
        super().__init__(seed)
        self.scale, self.hosts = scale, {name: Host(self, name) for name in hosts}
        self.by_id = {host.id: host for host in self.hosts.values()}
        self.guests = [Guest(self, n, self.hosts[each[0]], self.hosts[each[1]]) for n, each in enumerate(guests)]
        self.by_uuid = {guest.uuid: guest for guest in self.guests}
        self.syncs: list[Sync] = []
        self.most_exposed = 0  # guests at the same time
        self.etcd_changed()
        for guest in self.guests:
            owner, standby = (self.hosts[name] for name in guest.hosts)
            owner.update(guest, stored=StoredRecord(owner.id, guest.record), domain=DomainState.RUNNING, permitted=True)
            standby.update(guest, stored=StoredRecord(standby.id, guest.record))
            self._protect(guest, owner, standby)
        self.at(1 << 62, lambda: None)  # the queue of events is never empty
        self.run(5)

    def etcd_changed(self) -> None:
        guests = {guest.uuid: schema.Guest(guest.spec, guest.record) for guest in self.guests}
        self.state = ClusterState(hosts={id_: host.member for id_, host in self.by_id.items()}, guests=guests)
        self.notify()

    def notify(self) -> None:
        for host in self.hosts.values():
            host.poll_soon()

    # ------------------------------------------------------------ the operator

    def join(self, name: str) -> None:
        host = Host(self, name)
        self.hosts[name] = self.by_id[host.id] = host
        self.etcd_changed()

    def drain(self, name: str, drain: Drain | None = Drain.OPERATOR) -> None:
        self.publish(f"{name}: drain {drain}")
        self.hosts[name].member = replace(self.hosts[name].member, drain=drain)
        self.etcd_changed()

    def move(self, guest: Guest, name: str | None) -> None:
        """Request a switchover to this host; None: cancel it."""
        self.publish(f"{guest}: move to {name}")
        guest.spec = lifecycle.move(guest.spec, self.hosts[name].id) if name else replace(guest.spec, move_to=None)
        self.etcd_changed()

    def shut_down(self, name: str, limit: float = SHUTDOWN_LIMIT) -> None:
        host = self.hosts[name]
        self.drain(name, Drain.BOTH if host.member.drain else Drain.SHUTDOWN)
        self.run(limit, until=host.is_empty)
        for guest in self.guests:
            require(guest.record.owner != host.id, f"stopped: {guest} goes down with {host}")
        host.power_off()

    def reboot(self, name: str, seconds: float = 240) -> None:
        self.shut_down(name)
        self.run(seconds)
        self.hosts[name].power_on()

    def is_protected(self) -> bool:
        return all(guest.exposed_since is None for guest in self.guests)

    def settle(self) -> list[str]:
        """Run for longer than any sync takes. Check that nothing is left to do, and return each guest's hosts."""
        self.run(HOUR + 3 * len(self.guests) * self.scale.disk / self.scale.sync_rate)
        for guest in self.guests:
            require(guest.exposed_since is None, f"liveness: {guest} is not protected")
            copies = any(host.report(guest).learner for host in self.hosts.values())
            spec = guest.spec
            require(not (copies or spec.learner or spec.move_to or spec.move_term), f"liveness: {guest} still moves")
        return [guest.hosts for guest in self.guests]

    @property
    def longest_exposure(self) -> float:
        """In s, including the present ones."""
        present = [(self.now - each.exposed_since) / SECOND for each in self.guests if each.exposed_since]
        return max([0, *present, *(seconds for each in self.guests for seconds in each.exposures)])

    # ------------------------------------------------------------ replication

    def start_sync(self, guest: Guest, source: Host, target: Host, *, is_learner: bool) -> None:
        size = guest.out_of_sync(target) + (0 if is_learner else self.scale.memory)
        self.publish(f"{guest}: {'learner' if is_learner else 'sync'} to {target}")
        self.syncs.append(Sync(guest, source, target, is_learner, size, self.now))
        self._schedule_syncs()
        self.after(PEER_TIMEOUT, self.detect_failures)

    def end_sync(self, guest: Guest, *, is_learner: bool) -> None:
        """A learner keeps its progress. A standby does not."""
        for sync in self.syncs:
            if (sync.guest, sync.is_learner) == (guest, is_learner):
                self.syncs.remove(sync)
                if is_learner:
                    guest.sync_points[sync.target] = self.now, sync.remaining_at(self.now)
                    sync.target.update(guest)
                self._schedule_syncs()
                return

    def _schedule_syncs(self) -> None:
        """Each host sends one sync and receives one, the shortest first, as in daemon/sync_queue.py."""
        running: list[Sync] = []
        for sync in sorted(self.syncs, key=lambda each: (each.is_learner, each.remaining_at(self.now))):
            sync.remaining, sync.since, sync.rate = sync.remaining_at(self.now), self.now, 0
            is_queued = any(sync.source is each.source or sync.target is each.target for each in running)
            is_stalled = (sync.guest.stalls and not sync.is_learner) or not sync.source.replicates_to(sync.target)
            if not (is_queued or is_stalled):
                running.append(sync)
                sync.rate = self.scale.sync_rate - self.scale.write_rate
                self.after(sync.remaining / sync.rate + 0.01, partial(self._complete_sync, sync))

    def _complete_sync(self, sync: Sync) -> None:
        guest, source, target = sync.guest, sync.source, sync.target
        if sync not in self.syncs or sync.remaining_at(self.now):
            return
        self.end_sync(guest, is_learner=sync.is_learner)
        guest.sync_points[target] = None, 0
        if sync.is_learner:
            self.publish(f"{guest}: {target} has caught up")
            source.set_state(guest, "learner", LearnerState.CAUGHT_UP)
        elif "memory" in target.faults:
            source.set_state(guest, "engine", EngineState.PEER_LOST)
        elif "starved" in target.faults:
            self._back_off(guest, source)
        else:
            self._protect(guest, source, target)

    def _back_off(self, guest: Guest, owner: Host) -> None:
        """End the protection at --max-output-delay. The engine's further attempts fail too, and are omitted."""
        self.expose(guest)
        engine = replace(owner.new_engine(guest, EngineState.SYNCING), backs_off=True)
        owner.update(guest, engine=engine, output_blocked=False)

    def _protect(self, guest: Guest, owner: Host, standby: Host) -> None:
        self.publish(f"{guest}: protected by {standby}")
        engine = owner.new_engine(guest, EngineState.PROTECTED)
        owner.update(guest, engine=replace(engine, standby_slow="slow" in standby.faults), output_blocked=True)
        standby.update(guest, replica=ReplicaReport(state=ReplicaState.STANDBY, term=engine.term, fitness=FIT))
        if guest.exposed_since:
            guest.exposures.append((self.now - guest.exposed_since) / SECOND)
        guest.exposed_since = None

    def expose(self, guest: Guest) -> None:
        guest.exposed_since = guest.exposed_since or self.now
        self.most_exposed = max(self.most_exposed, sum(each.exposed_since is not None for each in self.guests))

    def detect_failures(self) -> None:
        for host in self.hosts.values():
            for guest in self.guests:
                report = host.report(guest)
                record = report.stored.record if report.stored else guest.record
                if report.engine and record.standby and not host.replicates_to(self.by_id[record.standby]):
                    host.set_state(guest, "engine", EngineState.PEER_LOST)
                if report.learner and not host.replicates_to(self.by_id[report.learner.host]):
                    host.set_state(guest, "learner", LearnerState.FAILED)
                replica = report.replica
                if replica and replica.state is ReplicaState.STANDBY and not self.by_id[record.owner].powered:
                    host.set_state(guest, "replica", ReplicaState.PEER_LOST)

    def set_faults(self, name: str, *faults: str) -> None:
        """Replace a host's faults: "link" to the other hosts, only its secondary's "port", it "refuses" guests, its
        "memory" runs out at the end of a sync, it is a "slow" standby, or so "starved" that it protects no guest.
        """
        host = self.hosts[name]
        self.publish(f"{name}: faults {faults}")
        host.faults = faults
        for guest in self.guests:
            owner = self.by_id[guest.record.owner]
            if guest.record.standby == host.id and (engine := owner.report(guest).engine):
                owner.update(guest, engine=replace(engine, standby_slow="slow" in faults))
                if "starved" in faults:
                    self._back_off(guest, owner)
        self.connectivity_changed()

    def connectivity_changed(self) -> None:
        self._schedule_syncs()
        self.after(PEER_TIMEOUT, self.detect_failures)
        self.notify()


class Host:
    """A host with its agent, whose copy of etcd and of the other hosts' reports is up to 2 s old."""

    def __init__(self, world: Site, name: str) -> None:
        self.world, self.name = world, name
        self.member = schema.Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3)
        self.id = self.member.id
        self.powered = self._secondary_ready = True
        self.faults: Sequence[str] = ()
        self.reconciler = Reconciler()
        self._reports: dict[str, GuestReport] = {}
        self._state = ClusterState()
        self._peers: dict[str, HostReport] = {}
        self._busy: set[str] = set()
        self._poll_is_due, self._timer, self._refreshed = False, 0, 0

    def __repr__(self) -> str:
        return self.name

    def reaches(self, other: Host) -> bool:
        return self.powered and other.powered and "link" not in self.faults and "link" not in other.faults

    def replicates_to(self, other: Host) -> bool:
        return self.reaches(other) and "port" not in other.faults

    def is_empty(self) -> bool:
        named = any(self.id in (each.record.owner, each.record.standby) for each in self.world.guests)
        return not named and all(each.domain is DomainState.ABSENT for each in self._reports.values())

    def problem(self, guest: Guest) -> str | None:
        problem = self.reconciler.problem(guest.uuid)
        return problem.code if problem else None

    def power_off(self) -> None:
        self.world.publish(f"{self}: off")
        for guest in self.world.guests:
            if stored := self.report(guest).stored:
                self._stop_engine(guest)
                guest.disconnect(self)
                self._reports[guest.uuid] = GuestReport(stored=stored)
                self.update(guest)
            if guest.record.owner == self.id:
                self.world.expose(guest)
        self.powered = self._secondary_ready = False
        self.restart_agent()
        self.world.connectivity_changed()

    def power_on(self) -> None:
        def start_secondary() -> None:
            self._secondary_ready = self.powered
            self.world.notify()

        self.world.publish(f"{self}: on")
        self.powered, self.member = True, self.member.after_boot
        self.world.etcd_changed()
        self.world.after(3, start_secondary)

    def restart_agent(self) -> None:
        self.world.log(f"{self}: the agent restarts")
        self.reconciler, self._busy = Reconciler(), set()
        self.poll_soon()

    # ------------------------------------------------------------ reports

    def report(self, guest: Guest) -> GuestReport:
        return self._reports.get(guest.uuid) or GuestReport()

    def update(self, guest: Guest, **changes: Any) -> None:
        self._store(guest, **changes)
        self.world.notify()

    def set_state(self, guest: Guest, role: str, state: EngineState | ReplicaState | LearnerState) -> None:
        self.update(guest, **{role: replace(getattr(self.report(guest), role), state=state)})

    def _store(self, guest: Guest, **changes: Any) -> None:
        volumes = guest.volumes(self, is_owner=guest.record.owner == self.id)
        self._reports[guest.uuid] = replace(self.report(guest), volumes=volumes, **changes)

    def _observe(self) -> HostReport:
        now = self.world.now
        if now > self._refreshed + 2 * SECOND:  # the values that change with time
            self._refreshed = now
            for sync in self.world.syncs:
                role = "learner" if sync.is_learner else "engine"
                if sync.source is self and (sender := getattr(self.report(sync.guest), role)):
                    self._store(sync.guest, **{role: replace(sender, remaining_bytes=sync.remaining_at(now))})
        return HostReport(secondary_ready=self._secondary_ready, guests=dict(self._reports))

    def new_engine(self, guest: Guest, state: EngineState) -> EngineReport:
        term, rate = self._stored(guest).record.term, self.world.scale.sync_rate
        return EngineReport(state=state, term=term, fitness=FIT, sync_rate=rate)

    def _stored(self, guest: Guest) -> StoredRecord:
        stored = self.report(guest).stored
        assert stored is not None
        return stored

    # ------------------------------------------------------------ the agent, as in cluster/agent/driver.py

    def poll_soon(self) -> None:
        if not self._poll_is_due:
            self._poll_is_due = True
            self.world.after(self.world.rng.uniform(0.01, 2), self._poll)

    def _poll(self) -> None:
        self._poll_is_due, self._state = False, self.world.state
        others = (each for each in self.world.hosts.values() if each is not self and self.reaches(each))
        self._peers = {each.id: each._observe() for each in others}
        self._step()

    def _step(self) -> None:
        world = self.world
        if not self.powered:
            return
        view = a.View(host=self.id, cluster=self._state, quorum=True, local=self._observe(), peers=self._peers)
        for action in self.reconciler.step(view, world.now, self._busy):
            if self._state is world.state or not a.needs_new_read(action):
                self._busy.add(action.uuid)
                world.after(world.rng.uniform(0.005, 0.1), partial(self._run, self.reconciler, action))
        if (deadline := self.reconciler.deadline()) and deadline != self._timer:
            self._timer = deadline
            world.at(deadline, lambda: self._step() if self.reconciler.deadline() == deadline else None)

    def _run(self, reconciler: Reconciler, action: a.Action) -> None:
        if reconciler is self.reconciler:
            guest = self.world.by_uuid[action.uuid]
            self.world.log(f"{self}: {type(action).__name__} for {guest}")
            reconciler.completed(action, self._execute(guest, action), self.world.now)
            self._busy.remove(action.uuid)
            self._step()

    def _write(self, guest: Guest, action: a.CompareAndSwap | a.UpdateSpec) -> None:
        """The reply has only this guest's values."""
        world = self.world
        if isinstance(action, a.UpdateSpec) and action.old == guest.spec:
            guest.spec = action.new
        elif isinstance(action, a.CompareAndSwap) and action.old == guest.record:
            guest.record = action.new
            world.publish(f"{guest}: on {guest.hosts} ({action.new.cause})")
        world.etcd_changed()
        self._state = replace(self._state, guests={**self._state.guests, guest.uuid: world.state.guests[guest.uuid]})

    def _execute(self, guest: Guest, action: a.Action) -> Problem | None:
        world, report = self.world, self.report(guest)
        match action:
            case a.CompareAndSwap() | a.UpdateSpec():
                self._write(guest, action)
            case a.StoreIntent(_, term):
                self.update(guest, stored=replace(self._stored(guest), intent=term))
            case a.Adopt(_, record):
                self.update(guest, stored=StoredRecord(self.id, record), permitted=record.owner == self.id)
            case a.PrepareStandby(host=host):
                peer = world.by_id[host.id]
                return None if self.reaches(peer) and "refuses" not in peer.faults else REFUSAL
            case a.StartEngine():
                engine, standby = self.new_engine(guest, EngineState.SYNCING), self._standby(guest)
                self.update(
                    guest, engine=replace(engine, remaining_bytes=guest.out_of_sync(standby) + world.scale.memory)
                )
                if self.replicates_to(standby):
                    standby.update(guest, replica=ReplicaReport(state=ReplicaState.SYNCING, term=engine.term))
                world.start_sync(guest, self, standby, is_learner=False)
            case a.StopEngine():
                self._stop_engine(guest)
            case a.UnblockOutput():
                self.update(guest, output_blocked=False)
                world.expose(guest)
            case a.StartLearner(host=host):
                term = self._stored(guest).record.term
                learner = LearnerReport(host=host.id, term=term, state=LearnerState.SYNCING)
                self.update(guest, learner=replace(learner, remaining_bytes=world.scale.disk))  # until it connects
                world.start_sync(guest, self, world.by_id[host.id], is_learner=True)
            case a.StopLearner():
                self._stop_learner(guest)
            case a.StartSwitchover():
                if not self.replicates_to(self._standby(guest)):
                    return REFUSAL
                self.update(guest, domain=DomainState.PAUSED, held=True)
                self.set_state(guest, "engine", EngineState.HANDED_OVER)
                self._standby(guest)._claim(guest, handover=True)
            case a.Claim():
                self._claim(guest, handover=False)
            case a.Promote(_, record):
                domain = DomainState.RUNNING if report.replica else DomainState.ABSENT
                guest.disconnect(world.by_id[record.previous or ""])
                self.update(guest, stored=StoredRecord(self.id, record), permitted=True, replica=None, domain=domain)
                world.expose(guest)
            case a.BootGuest() | a.ResumeGuest():
                world.publish(f"{guest}: {'resumes' if report.held else 'boots'}")
                self.update(guest, domain=DomainState.RUNNING, held=False)
            case a.DropReplica():
                self.update(guest, replica=None)
            case a.DestroyGuest():
                self.update(guest, domain=DomainState.ABSENT, held=False, output_blocked=False)
            case _:
                raise NotImplementedError(action)  # its cause is not simulated here
        return None

    def _standby(self, guest: Guest) -> Host:
        return self.world.by_id[self._stored(guest).record.standby or ""]

    def _claim(self, guest: Guest, *, handover: bool) -> None:
        stored = self._stored(guest)
        replica = ReplicaReport(state=ReplicaState.CLAIMED, term=stored.record.term, handover=handover)
        self.update(guest, stored=replace(stored, intent=stored.record.term + 1), replica=replica)

    def _stop_engine(self, guest: Guest) -> None:
        if self.report(guest).engine:
            self._stop_learner(guest)  # its sender is a thread of the engine
            if any((each.guest, each.source) == (guest, self) for each in self.world.syncs):
                self.world.end_sync(guest, is_learner=False)
            for host in self.world.hosts.values():
                if host.id != guest.record.owner:
                    guest.disconnect(host)
            self.update(guest, engine=None)

    def _stop_learner(self, guest: Guest) -> None:
        if learner := self.report(guest).learner:
            self.world.end_sync(guest, is_learner=True)
            guest.disconnect(self.world.by_id[learner.host])
            self.update(guest, learner=None)
