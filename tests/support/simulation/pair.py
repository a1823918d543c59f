"""Two hosts without etcd. A fence or a handover decides the owner, systemd restarts the daemons, and an operator
restores protection.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from checkpointd.ha import start_rules
from checkpointd.ha.containment import compare
from checkpointd.ha.fencing.base import FenceResult, HostProbe
from checkpointd.ha.owner.arbiter import SwitchedOver
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership, PeerAddress, VolumeContent, VolumeRecord
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.start_rules import StartAttempt
from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus, FailedYield, NextAction
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from tests.support.simulation import primary, secondary
from tests.support.simulation.colo import ColoMode
from tests.support.simulation.event_loop import SECOND, Thread
from tests.support.simulation.fence import SWITCHING, PowerSwitch
from tests.support.simulation.host import NAME, UUID, Domain, Host
from tests.support.simulation.oracles import Data
from tests.support.simulation.world import World

FENCE_DELAY_NS = 6 * SECOND  # --peer-timeout plus --fence-delay; a secondary with a working switch needs 3.5 s
RESTART_NS = SECOND  # RestartSec of the units
FINAL_EXIT_CODES = (0, 2, 4, 9, 14, 15, 19, 20)  # success, and RestartPreventExitStatus of the primary's unit


class Pair(World):
    hosts: list[PairHost]

    def __init__(self, seed: int = 0, setup: str = "") -> None:
        super().__init__(seed)
        self.hosts = [PairHost(self, name) for name in "ab"]
        self.fence_delay_ns: int | None = None  # of the primaries; None: --on-peer-loss block
        self.start(setup)

    def host(self, name: str) -> PairHost:
        return self.hosts["ab".index(name)]

    def is_contained(self, domain: Domain) -> bool:
        return False  # the old guest must be fenced or paused

    def is_protected(self) -> bool:
        return not any(host.switch.pending for host in self.hosts) and any(host.is_protected for host in self.hosts)

    def set_option(self, name: str, value: str) -> None:
        self.options[name] = value
        for engine in (host.engine for host in self.hosts if host.engine):
            engine.reload({**engine.overrides, name: value})

    def execute(self, words: list[str]) -> None:
        host = self.host
        match words:
            case ["on-peer-loss", "block" | "fence" as policy]:
                self.fence_delay_ns = FENCE_DELAY_NS if policy == "fence" else None
                for each in self.hosts:
                    each.request(e.FenceDelayChanged(self.fence_delay_ns))
            case ["fence-of", name, "works" | "fails" | "hangs" as condition]:
                host(name).switch.condition, host(name).switch.delay = condition, SWITCHING
            case ["fence-of", name, "takes", seconds]:
                host(name).switch.condition, host(name).switch.delay = "works", float(seconds)
            case ["start-primary", name]:
                host(name).start_primary()
            case ["stop-primary", name]:
                host(name).request(e.StopRequested())
            case ["xl-destroy", name]:
                host(name).destroy_domain()
            case ["xl-migrate", name]:
                host(name).migrate_domain()
            case ["colo", name]:
                if engine := host(name).engine:
                    engine.colo = ColoMode(engine)
            case ["switchover", name]:
                host(name).request(e.SwitchoverRequested())
            case ["switchover-offline", name]:
                host(name).switch_over_offline()
            case ["force-standalone", name]:
                host(name).force_standalone()
            case ["force-failover", name]:
                host(name).force_failover()
            case ["force-failover", name, "unchecked"]:  # the old guest may still run
                if standby := host(name).secondary:
                    standby.post(ev.OverrideRequested())
            case _:
                super().execute(words)

    def repair(self) -> None:
        super().repair()
        for host in self.hosts:
            host.switch.condition, host.switch.delay = "works", SWITCHING

    def operate(self) -> None:
        """Follow the runbook. Only a stale replica justifies an override, and only that override a `discard`."""
        for host in self.hosts:
            other = host.other
            if not host.powered:
                if not (other.secondary and other.secondary.awaits_fence):  # let it confirm the power-off
                    self._do(f"power-on {host}")
            elif host.domain is None:
                if host.secondary and host.secondary.needs_override and not other.domain:
                    self._do(f"force-failover {host}")
                elif host.record.volumes and not host.rebooting and host.check_boot() is None:
                    self._do(f"xl-create {host}")
            elif not host.engine and host.primary_due_ns is None:
                if host.record.conflict:
                    self.publish(f"operator: discard {other}")
                    other.update(Ownership.discarded)
                    host.update(lambda old: replace(old, conflict=None))
                    self.oracles.overridden = False
                self._do(f"start-primary {host}")

    def _do(self, command: str) -> None:
        self.publish(f"operator: {command}")
        self.execute(command.split())


class PairHost(Host):
    world: Pair
    secondary: PairSecondary | None

    def __init__(self, world: Pair, name: str) -> None:
        super().__init__(world, name)
        self.switch = PowerSwitch(self)
        self.primary_due_ns: int | None = None  # when the primary is restarted; None: only by an operator
        self._secondary_due_ns = 0
        self.engine_lost_ns = self.secondary_lost_ns = -1  # when that process was last killed, or lost its power

    @property
    def other(self) -> PairHost:
        return self.world.host("b" if self.name == "a" else "a")

    @property
    def is_protected(self) -> bool:
        engine, standby = self.engine, self.other.secondary
        if not (self.domain and engine and standby) or engine.machine.switching or self.other.domain:
            return False
        level = self.world.chosen_level(self, self.other)
        return engine.machine.state is level and standby.machine.state is SecondaryState.STANDBY

    def promotable_replica(self) -> Data | None:
        return self.secondary.acked if self.secondary else None

    def power_off(self) -> None:
        super().power_off()
        self.primary_due_ns = None
        self.engine_lost_ns = self.secondary_lost_ns = self.world.now

    def kill_secondary(self) -> None:
        super().kill_secondary()
        self.secondary_lost_ns = self.world.now
        self._secondary_due_ns = self.world.now + RESTART_NS

    def tick(self) -> None:
        super().tick()
        if self.powered and not (self.secondary or self.frozen) and self.world.now >= self._secondary_due_ns:
            self.secondary = PairSecondary(self)
        if self.primary_due_ns is not None and self.world.now >= self.primary_due_ns and not self.rebooting:
            self.start_primary()

    def start_primary(self, unprotected: Problem | None = None, failed_yield: FailedYield | None = None) -> None:
        if "engine" in self.frozen:
            return
        self.primary_due_ns = None
        if self.domain and not self.engine:
            try:
                self.engine = PairEngine(self, unprotected, failed_yield)
            except StateError:
                self.domain.state_error_ns = self.world.now
                self.restart_primary()

    def restart_primary(self) -> None:
        self.primary_due_ns = self.world.now + RESTART_NS

    def request(self, event: e.PrimaryEvent) -> None:
        if engine := self.engine:
            engine.call(lambda: engine.handle(event))

    def switch_over_offline(self) -> bool:
        """Run `switchover` for a stopped guest, as admin/offline_switchover.py and secondary/learners.py do. Return
        whether the guest has moved. The copy takes no time, but a failed write can interrupt it.
        """
        record, other, peer = self.record, self.other, PeerAddress(self.other.name, 1)
        is_stopped = self.powered and not (self.domain or self.rebooting or self.engine)
        if not is_stopped or not self.storage == other.storage == self.store.condition == "works":
            return False
        target = self.connect(other.name)
        if target is None or start_rules.may_offer(record, StartAttempt("", [self.probe])):
            return False
        target.drain()
        if target.objection(self.name, "", record.lineage, record.arbiter, record.term) or target.has_volume_open:
            return False
        sender = Sender(record.arbiter, self.name, record.term)
        if not arbiter_of(other.record).admits_learner(other.record, sender, record.generations):
            return False
        probe = other.probe
        if start_rules.may_overwrite(
            other.record, [probe], compare(other.record, [probe], record.lineage, {}), created=True
        ):
            return False
        volume = VolumeRecord(probe.path, probe.identity, VolumeContent.REPLICA, probe.disk)
        try:
            other.update(lambda old: old.standing_by(self.name, record.lineage, [volume]).without_replica())
            other.disk = self.disk
            self.update(lambda old: old.offered_to(peer))
            other.update(lambda old: old.without_replica(final=True).took_over_offline(record.term))
        except StateError:
            return False
        target.handle(ev.RecordLoaded(other.record))
        self.world.publish(f"{other}: takes the stopped guest over")
        return True

    def force_standalone(self) -> None:
        """Run `standalone --force` for a running primary, if its assertion is true."""
        engine = self.engine
        if engine and not (engine.is_frozen or self.other.powered or engine.machine.state is PrimaryState.HANDED_OVER):
            self.request(e.StandaloneForced(engine.contact_ns))

    def force_failover(self) -> None:
        """Run `failover --force` for a replica of memory, if its assertion is true."""
        if self.secondary and self.secondary.machine.can_force and not self.other.domain:
            self.secondary.call(partial(self.secondary.handle, ev.OverrideRequested()))


class PairEngine(primary.Engine):
    """Adds primary/fencer.py, and what run_primary() and systemd do after an engine."""

    host: PairHost

    def __init__(self, host: PairHost, unprotected: Problem | None, failed_yield: FailedYield | None) -> None:
        world, peer = host.world, PeerAddress(host.other.name, 1)
        super().__init__(host, peer, unprotected, world.fence_delay_ns, failed_yield, world.options.get("mode"))

    def execute(self, step: e.Instruction) -> e.PrimaryEvent | None:
        match step:
            case e.FenceSecondary():
                contact_ns = self.contact_ns
                Thread(self).submit(lambda: self._fence(contact_ns))
                return None
        return super().execute(step)

    def _fence(self, contact_ns: int) -> Iterator[float]:
        result = FenceResult(False, "cancelled")
        if self.contact_ns == contact_ns:
            result = yield from self.host.other.switch.fence(self.host, lambda: self.contact_ns != contact_ns)
        fenced = e.PeerFenced(self.contact_ns, result.detail)
        self.handle(fenced if result.fenced else e.FenceFailed(result.detail))

    def crash(self) -> None:
        super().crash()
        self.host.engine_lost_ns = self.loop.now
        self.host.restart_primary()

    def on_exit(self, status: ExitStatus) -> None:
        host, action = self.host, status.next_action(stop_requested=False)
        if status.decision == SwitchedOver():
            host.destroy_domain()
        if self.store_exit(status) and action is NextAction.NEW_TERM:
            host.start_primary(status.unprotected, status.failed_yield)
            return
        exits = action in (NextAction.LEAVE, NextAction.EXIT)
        if exits:
            self.loop.publish(f"{host}: primary exits with {status.exit_code}")
        if not exits or status.exit_code not in FINAL_EXIT_CODES:
            host.restart_primary()


class PairSecondary(secondary.Secondary):
    """Adds the fence."""

    host: PairHost

    def __init__(self, host: PairHost) -> None:
        super().__init__(host)
        self._fencer_thread = Thread(self)
        self._fence_cancelled = False

    @property
    def awaits_fence(self) -> bool:
        return self.machine.state is SecondaryState.PEER_LOST and self.machine.can_force

    @property
    def needs_override(self) -> bool:
        stale = self.machine.reason is not None and self.machine.reason.code == "replica-stale"
        return stale and self.machine.can_force and not self.machine.overridden

    def execute(self, step: ev.Instruction) -> None:
        match step:
            case ev.ProbePeer(attempt):
                view = HostProbe(alive=None, engine_attached=None, detail="a power switch cannot probe")
                self._fencer_thread.submit(lambda: self.post(ev.ProbeDone(attempt, view, self.loop.now)))
            case ev.FencePeer(attempt):
                self._fence_cancelled = False
                job = partial(self._fence, attempt, self.machine.term + 1, self.machine.committed or 0)
                self.record_thread.submit(lambda: self._fencer_thread.submit(job))  # its write follows earlier ones
            case ev.CancelFence():
                self._fence_cancelled = True
            case _:
                super().execute(step)

    def _fence(self, attempt: int, term: int, epoch: int) -> Iterator[float]:
        """As Fencer.fence(), which would block."""
        host = self.host
        failover = FailoverRecord(UUID, NAME, host.other.name, term, epoch, FailoverPhase.FENCING, host.boot_id)
        try:
            self.failover_log.begin(failover)
        except StateError as error:
            self.post(ev.FenceDone(attempt, FenceResult(False, str(error)), self.loop.now))
            return
        if self._fence_cancelled:
            self.post(ev.FenceDone(attempt, FenceResult(False, "reachable again"), self.loop.now, cancelled=True))
            return
        result = yield from host.other.switch.fence(host, lambda: self._fence_cancelled)
        if result.fenced:
            self.failover_log.advance(UUID, FailoverPhase.RESTORING, proof=result.detail)
        self.post(ev.FenceDone(attempt, result, self.loop.now))
