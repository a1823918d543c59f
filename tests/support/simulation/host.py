"""One host: its power, stable storage, domain, start gate and daemons."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.daemon.states import GuestState
from checkpointd.daemon.status import GuestStatus
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.write_evidence import INTACT
from checkpointd.ha import start_gate, start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.handovers import StoredHandover
from checkpointd.ha.ownership import Copy, FailoverPhase, Ownership
from checkpointd.ha.position import position_of
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity, identity_of
from checkpointd.util.errors import StateError
from checkpointd.util.fitness import OK, UNKNOWN, Evidence, Fitness
from checkpointd.util.problem import Problem
from tests.support.simulation.dirty_log import IDLE, DirtyLog
from tests.support.simulation.event_loop import SECOND, TICK, Process, require
from tests.support.simulation.freezer import Freezer
from tests.support.simulation.oracles import Data

if TYPE_CHECKING:
    from tests.support.simulation.primary import Engine, Supervisor
    from tests.support.simulation.secondary import Secondary
    from tests.support.simulation.world import World

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NAME = "web"
UNREACHABLE = Problem(RefusalCode.PEER_UNREACHABLE, "The peer is unreachable.")
FAULT = Problem("volume-error", "A resource has failed.")
FAILED = Evidence.of(FAULT)
DOMAIN_TAKES = 0.02  # s to create or free the memory of a replica
HANG_NS = 15 * SECOND  # until hung storage counts as failed


class BufferedReply(NamedTuple):
    output_epoch: int
    sent_ns: int
    data: Data


@dataclass(eq=False)
class Domain:
    info: DomainInfo
    memory: Data
    suspended: bool = False  # by the throttle, or for the last epoch of a switchover
    request_waits: bool = False  # a client's write has arrived during the suspension
    pending_end: EndReason | None = None  # a shutdown that has become due during the suspension
    held: bool = False  # paused, which outlasts the engine
    handover: StoredHandover | None = None  # in the run directory
    state_error_ns: int | None = None  # when a pair's primary last failed to start; in the run directory
    damaged: bool = False  # the guest has received an I/O error
    buffering: bool = False
    buffer: list[BufferedReply] = field(default_factory=list)
    output_epoch: int = 1
    end: EndReason | None = None
    freezer: Freezer = field(default_factory=Freezer)
    dirty_log: DirtyLog = field(default_factory=DirtyLog)

    @property
    def runs(self) -> bool:
        return not (self.suspended or self.held)


class Store(OwnershipStore):
    """The guest's ownership record, in memory."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.record = self.durable = Ownership(UUID)  # what a process reads, and what survives a power failure
        # "works". "full": a write fails, and changes nothing. "unsynced": it fails at the fsync after the rename.
        # "dead": every write and sync fails, and the daemons detect that.
        # "on-reserve": the file system is full, and writes use the reserved space.
        self.condition = "works"

    def load(self, uuid: str) -> Ownership:
        return self.record

    def sync(self) -> None:
        self.update(UUID, lambda unchanged: unchanged)

    def update(self, uuid: str, change: Callable[[Ownership], Ownership], *, always: bool = False) -> Ownership:
        host, old, new = self._host, self.durable, change(self.record)
        require(new.term >= self.record.term, f"term: {host} goes back from term {self.record.term} to {new.term}")
        if self.condition == "unsynced":
            self.record = new
        if self.condition in ("unsynced", "dead") or (self.condition == "full" and (always or new != self.record)):
            host.world.log(f"{host}: a write of the record fails")
            raise StateError("The record cannot be written.")
        self.record = self.durable = new
        may_run = new.generations[-1:] != old.generations[-1:] or new.cause is Cause.BOOT
        if new.copy is Copy.CURRENT and may_run and new.term != old.term:
            host.world.publish(f"{host}: owner in term {new.term}")
        return new


class Host(ABC):
    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        # On stable storage.
        self.store = Store(self)
        self.disk: Data | None = None  # with the synced part of the journal. None: blank, or partly overwritten
        self.journal_epoch = EpochId(0, 0)  # the last one that has changed the replica's disk
        self.stored_position = EpochId(0, 0)  # see ha/position.py
        self.protocol = 18  # of the daemons that start from now on; 17 has no disk epochs
        # Lost with the power.
        self.powered = self.rebooting = False
        self.ended_damaged = False  # the last domain that has ended had received an I/O error
        self.boot_id = ""
        self.domain: Domain | None = None
        self.engine: Engine | None = None
        self.supervisor: Supervisor | None = None  # only while it acts for an engine that has ended
        self.secondary: Secondary | None = None
        # Faults.
        self.frozen: set[str] = set()  # names of processes, and "guest", which includes the toolstack
        self.start_fails = False
        self.memory_full = False  # a replica can neither be created nor grow
        self.fails_audit = self.damages_replica = False  # once: at the next commit of a checkpoint, or the next check
        self.fails_commit = False  # once, so that the writes of an epoch are missing on the replica's disk
        self.domain_takes = DOMAIN_TAKES
        self.probe_interval = 0.0  # s
        self._probed = 0, Fitness()  # when, and with which result
        self.uplink = True  # to the clients
        self.storage, self.storage_since_ns = "works", 0  # of the guest's volume; also "hangs" or "fails"
        self._previous_storage = "works"  # its condition before that time
        self.storage_repairs = 0  # how often it has begun to work again
        self.is_slow = False  # the storage works, but a takeover would take too long
        self.is_kept_off = False  # an operator has asserted that with --force
        self.undetected_rollbacks: set[Host] = set()  # the hosts whose old copies it had no means to detect

    def __repr__(self) -> str:
        return self.name

    @property
    def record(self) -> Ownership:
        return self.store.record

    def update(self, change: Callable[[Ownership], Ownership]) -> Ownership:
        """Store a change of the ownership record. Raises StateError, and what `change` raises."""
        return self.store.update(UUID, change)

    def store_final_disk(self, disk: Data | None) -> bool:
        """Complete the replica of a guest that is off. Return whether that was recorded."""
        self.disk = disk
        with suppress(StateError):
            self.update(lambda old: old.without_replica(final=True))
            return True
        return False

    @property
    def probe(self) -> VolumeProbe:
        evidence = INTACT._replace(position=position_of(self.record, self.stored_position))
        return VolumeProbe("xvda", "/dev/vg/web", self.name, blank=not self.record.volumes, evidence=evidence)

    @property
    def fitness(self) -> Fitness:
        """What the primary's probes have last found."""
        if self.world.now - self._probed[0] >= self.probe_interval * SECOND:
            self._probed = self.world.now, self._run_probes()
        return self._probed[1]

    @property
    def standby_fitness(self) -> Fitness:
        """The same for the secondary and the agent, to which reserved space is of no use."""
        fitness = self.fitness
        return fitness if fitness.state_directory.ok else replace(fitness, state_directory=FAILED)

    def set_storage(self, condition: str) -> None:
        """Change the storage's condition. A repeated fault continues the present one."""
        if condition != self.storage:
            self._previous_storage, self.storage, self.storage_since_ns = self.storage, condition, self.world.now
            self.storage_repairs += condition == "works"

    @property
    def _last_probe_failed(self) -> bool:
        """As in the product, a probe that hangs does not replace the result of the previous one."""
        return (self._previous_storage if self.storage == "hangs" else self.storage) == "fails"

    def storage_has_hung_for(self, seconds: float) -> bool:
        return self.storage == "hangs" and self.world.now - self.storage_since_ns >= seconds * SECOND

    @property
    def storage_responds(self) -> bool:
        """As late as in the product: the next probe starts within a second, and then counts as waiting."""
        return not (self._last_probe_failed or self.storage_has_hung_for(1 + io_stall.WAITING))

    def _run_probes(self) -> Fitness:
        hung = FAILED if self._last_probe_failed or self.storage_has_hung_for(HANG_NS / SECOND) else UNKNOWN
        storage = {"works": OK, "hangs": hung, "fails": FAILED}[self.storage]
        state_directory = {"dead": FAILED, "on-reserve": UNKNOWN}.get(self.store.condition, OK)
        return Fitness(storage, state_directory, OK if self.uplink else FAILED)

    def statuses(self) -> list[GuestStatus]:
        """Return the status of each daemon that responds."""
        return [each.status() for each in (self.engine, self.secondary) if each and not each.is_frozen]

    def reports_protected(self, level: GuestState = GuestState.PROTECTED) -> Iterator[str]:
        """Yield each source on this host that shows the guest at this level."""
        if any(status.verdict[0] is level for status in self.statuses()):
            yield f"`status` on {self}"

    @abstractmethod
    def promotable_replica(self) -> Data | None:
        """Return the acknowledged epoch from which this host could still take the guest over, if any."""

    # ------------------------------------------------------------ power and processes

    def processes(self) -> Sequence[Process | None]:
        return self.engine, self.supervisor, self.secondary

    def power_on(self) -> None:
        if not (self.powered or self.is_kept_off):
            self.powered, self.boot_id = True, f"{self}{next(self.world.numbers)}"
            self.frozen.clear()

    def power_off(self) -> None:
        for process in filter(None, self.processes()):
            process.alive = False
        self.engine = self.supervisor = self.secondary = self.domain = None
        self.powered = self.rebooting = False
        self.store.record = self.store.durable

    def kill_engine(self) -> None:
        self.frozen.discard("engine")
        if self.engine:
            self.engine.crash()

    def kill_secondary(self) -> None:
        self.frozen.discard("secondary")
        if self.secondary:
            self.secondary.alive, self.secondary = False, None

    def on_state_change(self) -> None:  # noqa: B027 - optional
        """React to a new state of a daemon or of the guest."""

    def tick(self) -> None:
        self.world.after(TICK, self.tick)
        if self.powered and "guest" not in self.frozen:
            if self.rebooting and not self.engine:
                refusal = self.boot()
                self.rebooting = refusal is not None and refusal.code in start_gate._TRANSIENT
            self.serve()
        for process in self.processes():
            if process and not process.is_frozen:
                process.call(process.tick)

    # ------------------------------------------------------------ the start gate, as in ha/start_gate.py

    def create_domain(self) -> bool:
        """Run `xl create`, and return whether the guest has started."""
        if not self.powered or self.domain or self.rebooting or "guest" in self.frozen:
            return False
        if refusal := self.boot():
            self.world.publish(f"{self}: start refused ({refusal.code})")
        return refusal is None

    def boot(self) -> Problem | None:
        """Boot the guest from this host's disk, or return why not."""
        if self.domain:  # a reboot has waited at the gate since before a failover to this host
            return Problem("ownership-error", str(start_gate.second_domain(UUID, self.domain.info.domid)))
        if refusal := self.check_boot():
            return refusal
        info, failover = self.describe_new_domain(), self.record.failover
        failover = failover and replace(failover, phase=FailoverPhase.FINISHED, booted=True)
        try:
            self.update(lambda old: replace(self.started(old, info), replicated=False, failover=failover))
        except StateError as error:
            return Problem("state", str(error))
        self.run_domain(info, self.disk, "boots")
        return None

    def check_boot(self) -> Problem | None:
        record, start = self.record, StartAttempt("", [self.probe])
        refusal = start_rules.may_start(record, start, None) or (None if self.storage == "works" else FAULT)
        if refusal is None and start_rules.must_query_peer(record, start):
            refusal = start_rules.may_start(record, start, self._query_peer())
        if refusal is None and self.secondary and self.secondary.has_volume_open:
            return Problem("volume-error", "The secondary has the volume open.")
        return refusal

    def _query_peer(self) -> Problem | None:
        assert self.record.peer is not None
        secondary = self.connect(self.record.peer.host)
        if secondary is None:
            return UNREACHABLE
        secondary.drain()
        return secondary.objection(self.name, self.boot_id, self.record.lineage, self.record.arbiter, self.record.term)

    def connect(self, name: str) -> Secondary | None:
        """Return that host's secondary if it accepts a connection from here."""
        secondary = self.world.host(name).secondary
        accepts = secondary and not secondary.is_frozen and self.world.network.connects("replication", self.name, name)
        return secondary if accepts else None

    def started(self, record: Ownership, info: DomainInfo) -> Ownership:
        return start_gate._started(record, NAME, StartAttempt(identity_of(info), [self.probe]), trusted=True)

    # ------------------------------------------------------------ the domain

    def describe_new_domain(self) -> DomainInfo:
        machine = HostIdentity(self.boot_id, 0, 0)
        return DomainInfo(UUID, next(self.world.numbers), NAME, 6, 6, "xen", machine, disks={"xvda": 1 << 20})

    def run_domain(self, info: DomainInfo, memory: Data | None, how: str) -> None:
        self.world.publish(f"{self}: guest {how}")
        require(self.domain is None, f"two copies: {self} has two domains")
        self.world.oracles.on_run(self, memory)
        self.domain, self.world.has_guest_ended = Domain(info, memory or ()), False
        self.apply_load()

    def apply_load(self) -> None:
        """Call this whenever the load has changed, or the guest has stopped or started."""
        if domain := self.domain:
            domain.dirty_log.set_load(self.world.load if domain.runs else IDLE, self.world.now)

    def suspend(self, domain: Domain) -> None:
        domain.suspended = True
        self.world.oracles.on_progress(self)
        self.apply_load()

    def resume(self, domain: Domain) -> None:
        if domain.suspended:
            domain.suspended = False
            self.world.log(f"{self}: guest resumed")
            self.apply_load()
            if domain.request_waits:
                self.serve()
            if reason := domain.pending_end:
                self.world.after(0, lambda: self.domain is domain and self.end_guest(reason))

    def pause(self, domain: Domain) -> None:
        if not (domain.held or domain.end):
            domain.held, domain.suspended = True, False
            self.apply_load()
            self.world.publish(f"{self}: guest paused")

    def unpause(self, domain: Domain) -> None:
        if domain.held:
            domain.held = False
            self.apply_load()
            self.world.publish(f"{self}: guest unpaused")
            self.world.oracles.on_run(self, domain.memory)

    def destroy_domain(self) -> None:
        if self.domain:
            self.domain.end, self.domain = EndReason.DESTROYED, None
            self.world.publish(f"{self}: guest destroyed")

    def migrate_domain(self) -> None:
        """Run `xl migrate` to a host outside the simulation. The source domain is stopped, and not destroyed yet."""
        if domain := self.domain:
            domain.end, domain.held, self.domain = EndReason.MOVED, True, None
            self.world.oracles.runs_elsewhere = True
            self.world.publish(f"{self}: guest migrated")

    def end_guest(self, reason: EndReason) -> bool:
        """Shut the guest down from inside, and return whether it was running. A suspended one does so once it runs."""
        if self.domain and self.domain.suspended:
            self.domain.pending_end = reason
        if not (self.domain and self.domain.runs):
            return False
        self.ended_damaged = self.domain.damaged
        self.domain.end, self.domain, self.rebooting = reason, None, reason is EndReason.REBOOT
        self.world.has_guest_ended = reason is not EndReason.POWEROFF
        if self.world.has_guest_ended:
            self.world.guest_ended_ns = self.world.now
        self.on_state_change()
        return True

    def serve(self) -> None:
        """Execute a client's write if the guest runs. The guest syncs its disk before it replies."""
        domain = None if self.world.client_is_idle or "guest" in self.frozen else self.domain
        if domain:
            domain.request_waits = domain.suspended
        if domain and domain.runs and self.storage == "fails":
            domain.damaged = True
        elif domain and domain.runs and self.uplink and self.storage == "works":
            self.disk = domain.memory = (*domain.memory, next(self.world.numbers))
            domain.buffer.append(BufferedReply(domain.output_epoch, self.world.now, domain.memory))
            if not domain.buffering:
                self.release(domain, domain.output_epoch)

    def release(self, domain: Domain, epoch: int) -> None:
        while domain.buffer and domain.buffer[0].output_epoch <= epoch:
            self.world.oracles.on_reply(self, domain.buffer.pop(0).data)

    def unblock(self, domain: Domain) -> None:
        domain.buffering = False
        self.release(domain, domain.output_epoch)
