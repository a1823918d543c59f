"""Runs both services in threads of the test process, with a real embedded host and real sockets, so that a bug can be
planted between any two components.

Hooks that need no patching: the native table (`Table`), the bulk link (`Gate`), the acks (`Secondary.acks`) and the
time of the next checkpoint (`Engine.no_epochs`).
"""

from __future__ import annotations

import queue
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import zstandard

from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.metrics import PrimaryMetrics, SecondaryMetrics
from checkpointd.daemon.options import ListenAddress, SecondaryAddress
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.ha import start_gate
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.ha.ownership import PeerAddress
from checkpointd.ha.store import DaemonLock, EpochAllocator
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.lib import ffi
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.primary.peer import SecondaryLinks
from checkpointd.primary.record import EngineRecord
from checkpointd.primary.reload import Reloader
from checkpointd.primary.service import PrimaryService
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.service import SecondaryService
from checkpointd.util import failpoints
from checkpointd.util.proc import kill, start_time
from checkpointd.wire import messages
from checkpointd.wire.bulk_client import READABLE, WRITABLE, BulkLink
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.frames import HEADER_BYTES, BulkFrames, BytesLike, Header, Kind
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.sockets import Endpoint, new_context
from deploy.demos import embedded
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.ports import free_port
from deploy.demos.proof import ProofResult, Snapshot
from tests.support import DISK_JOURNAL
from tests.support.harness.clock import EXPIRY_NS, ON_REQUEST_NS, OPTIONS, SkippingClock, long_timeouts
from tests.support.harness.processes import until
from tests.support.oracles.leaks import nothing_leaks
from tests.support.rigs.published import SecondaryObserver

MS = 1_000_000  # ns
LIMIT = 60.0  # s, for any wait; only a failure reaches it
POLL = 0.002  # s


class Guest:
    """A newly booted embedded guest in a separate host process."""

    def __init__(self, run_dir: Path, program: str, memory: int, domid: int = 4, disk: int = 0, data: int = 0) -> None:
        """`memory` and `disk` in bytes; 0: it has no disk. `data`: the bytes of the disk that are no holes."""
        self.run_dir = run_dir
        fresh = BootConfig(
            namespace=str(namespace_directory("primary", run_dir)),
            program=program,
            memory=memory,
            domid=domid,
            disk=disk,
            disk_data=data,
            state_dir=str(run_dir.with_name("state")),
            address=f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}",
        )
        self.process, self.info = embedded.create(fresh)
        self._transports: list[UdpTransport] = []

    @property
    def step(self) -> int:
        return toolstack.query(self.info).step

    @property
    def address(self) -> str:
        return str(self.info.config["address"])

    @property
    def logs(self) -> list[Path]:
        """The guest's input logs: that of its first host, and that after a failover."""
        places = [self.run_dir / "embedded" / side for side in ("primary", "secondary")]
        paths = [place / str(self.info.domid) / "input.log" for place in places]
        return [path for path in paths if path.exists()]

    def transport(self) -> UdpTransport:
        transport = UdpTransport(self.address)
        self._transports.append(transport)
        return transport

    def client(self, name: str) -> KvClient:
        return KvClient(self.transport(), name, timeout=LIMIT)

    def consume(self, datagram: str) -> None:
        """Send a datagram, and wait until the guest has processed it. Its reply may still be buffered."""
        before = self.step
        self.transport().send(datagram.encode())
        until(lambda: self.step > before, f"a step that consumes {datagram!r}")

    def wait_step(self) -> None:
        """Wait for another step of a program that runs without input."""
        before = self.step
        until(lambda: self.step > before, "a step of the guest")

    def kill(self) -> None:
        """SIGKILL its host, as a power failure would."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
        self.process.kill()
        self.process.communicate()


class Table:
    """A copy of a domain's native table whose functions can be replaced in Python, to plant bugs below the engine. A
    replacement gets the original as its first argument.
    """

    def __init__(self, domain: EmbeddedDomain) -> None:
        self._original = ffi.cast("struct ck_hypervisor *", domain.table)
        self._copy = ffi.new("struct ck_hypervisor *", self._original[0])
        self._alive: list[Any] = []

    @property
    def address(self) -> int:
        return int(ffi.cast("uintptr_t", self._copy))

    def replace(self, name: str, function: Callable[..., int]) -> None:
        original = getattr(self._original, name)
        callback = ffi.callback(
            ffi.typeof(original), lambda *arguments: function(original, *arguments), error=-5
        )  # error: -EIO, should the replacement itself fail
        self._alive.append(callback)
        setattr(self._copy, name, callback)


class Tapped:
    """A proxy for a domain, with a different table or description."""

    def __init__(self, domain: EmbeddedDomain, table: int, info: DomainInfo) -> None:
        self._domain = domain
        self.table = table
        self.info = info

    def __getattr__(self, name: str) -> Any:
        return getattr(self._domain, name)


DISK_KINDS = (Kind.WRITES, Kind.COMPRESSED)  # the second may also contain memory


class Gate(BulkLink):
    """A bulk link that can change frames, and block them like a dead peer."""

    disk_bytes = 0  # bytes of disk writes sent, before compression
    waiting: Header | None = None  # the frame that waits at the gate
    rewrite: Callable[[Header, BytesLike], tuple[Header, BytesLike] | None] | None = None  # its None drops the frame
    _held: Callable[[Header], bool] | None = None
    _rest: BulkFrames = ()  # of the last message, from the frame that waits

    def hold(self, which: Callable[[Header], bool]) -> None:
        self._held = which

    def let_go(self) -> None:
        self._held = self.waiting = None

    def poll(self) -> int:
        if self._rest and super().poll() & WRITABLE:
            self.send(self._rest)
        return super().poll() & (READABLE if self._rest else READABLE | WRITABLE)

    def send(self, frames: BulkFrames) -> None:
        rest, passed = list(frames), []
        while rest and not ((held := self._held) and held(rest[0][0])):
            header, payload = rest.pop(0)
            if frame := self.rewrite(header, payload) if self.rewrite else (header, payload):
                passed.append(frame)
                self.disk_bytes += disk_bytes(*frame)
        self._keep(rest)
        if passed:
            super().send(passed)
        if rest:
            self.waiting = rest[0][0]

    def confirm_all(self) -> None:
        self._keep(())
        super().confirm_all()

    def close(self) -> None:
        self._keep(())
        super().close()

    def _keep(self, rest: BulkFrames) -> None:
        self.unconfirmed += HEADER_BYTES * (len(rest) - len(self._rest))
        self._rest = rest


def disk_bytes(header: Header, payload: BytesLike) -> int:
    """Return the bytes of disk writes in a frame, before compression."""
    if header.kind is Kind.COMPRESSED and payload[0] == Kind.WRITES:
        return zstandard.frame_content_size(payload[1:])
    return header.length if header.kind is Kind.WRITES else 0


class Acks:
    """Intercepts the messages of one guest's driver on the secondary, and can drop its first acks or all of them."""

    def __init__(self, driver: GuestDriver) -> None:
        self.sent: list[int] = []  # epochs whose final part was acked, in order
        self.lose = False
        self.mute = False
        self._driver: Any = driver
        self._send, self._send_ack = driver._send, driver._connections.send_ack
        vars(driver)["_send"] = vars(driver._connections)["send_ack"] = self

    def stop(self) -> None:
        """Remove the interception."""
        self._driver._send, self._driver._connections.send_ack = self._send, self._send_ack

    def __call__(self, message: messages.FromSecondary) -> None:
        if self.mute:
            return
        if not isinstance(message, messages.Ack):
            self._send(message)
        elif not self.lose:
            if message.final:
                self.sent.append(message.epoch)
            self._send_ack(message)


class _Thread:
    """Runs a service in a thread, and keeps its result."""

    def __init__(self, name: str, run: Callable[[], ExitStatus | None]) -> None:
        self._run = run
        self.ending: ExitStatus | None = None
        self.error: BaseException | None = None
        self._thread = threading.Thread(target=self._main, name=name)

    def _main(self) -> None:
        try:
            self.ending = self._run()
        except BaseException as error:  # noqa: BLE001 - a planted bug may raise anything; the test checks it
            self.error = error

    def start(self) -> None:
        self._thread.start()

    @property
    def over(self) -> bool:
        return not self._thread.is_alive()

    def join(self) -> None:
        self._thread.join(LIMIT)
        assert self.over, f"{self._thread.name} does not end"


def reserved_ports() -> dict[str, int]:
    """Return the options of a secondary that is restarted. Another process could take an ephemeral port meanwhile."""
    return {"control_port": free_port(), "bulk_port": free_port()}


class Secondary:
    """A SecondaryService in a thread."""

    def __init__(self, directory: Path, **options: Any) -> None:
        """`options` are those of SecondaryOptions. Directories and free ports are filled in."""
        self._stack = ExitStack()
        self._run_dir = directory / "run"
        with ExitStack() as stack:
            state = directory / "state"
            stack.enter_context(DaemonLock(state))
            context = new_context()
            stack.callback(context.term)
            chosen = {
                "control_port": 0,
                "bulk_port": 0,
                "peer_timeout": ON_REQUEST_NS,
                "engine_restart_timeout": 0,
                "disk_journal": DISK_JOURNAL,
                "metrics": ListenAddress("127.0.0.1", 0),
                **options,
            }
            self.metrics = SecondaryMetrics(list(SecondaryState))
            self.clock = SkippingClock()
            self.service = SecondaryService(
                SecondaryOptions(state_dir=state, run_dir=directory / "run", **chosen),
                EmbeddedHypervisor("secondary", directory / "run"),
                keys=KeyStore(state / "keys"),
                context=context,
                clock=self.clock,
                metrics=self.metrics,
            )
            self.states: list[str] = []
            self.service.on_state = lambda change: self.states.append(change.state)
            self.thread = _Thread("secondary", self.service.run)
            self._observer = SecondaryObserver(self.service, self.thread._thread)
            self.thread.start()
            self._stack = stack.pop_all()

    @property
    def ports(self) -> tuple[int, int]:
        return self.service.ports

    def driver(self, guest: Guest) -> GuestDriver:
        return self.service._guests.drivers[guest.info.uuid]

    def acks(self, guest: Guest) -> Acks:
        return Acks(self.driver(guest))

    def status(self, guest: Guest) -> ReplicaStatus:
        """See SecondaryObserver.status()."""
        status = self._observer.status(guest.info.uuid)
        assert status is not None, f"the secondary has no such guest; its states were {self.states}"
        return status

    def state(self, guest: Guest) -> str:
        return self.status(guest).state

    def expire(self, guest: Guest, *states: str) -> ReplicaStatus:
        """Expire the heartbeat timeout of this guest, and of no other. Then continue as wait()."""
        others = [driver._liveness for uuid, driver in self.service._guests.drivers.items() if uuid != guest.info.uuid]
        seen: list[ReplicaStatus] = []

        def reached() -> bool:
            seen.append(status := self.status(guest))
            # A dead engine's last message may cancel the fence. The timeout must then expire again.
            return status.state in states and "is reachable again" not in str(status.reason)

        self.clock.expire(
            reached, f"the secondary in {' or '.join(states)}", lambda: [each.message_age_ns or 0 for each in others]
        )
        return seen[-1]

    def drop_control_messages(self) -> None:
        """Drop them from now on. An engine's last heartbeat may follow expire(), and cancel an unfenced failover."""
        self.service._server._on_control = lambda *_: None

    def alarm(self, guest: Guest) -> str:
        return str(self.status(guest).alarm or "")

    def wait(self, guest: Guest, *states: str) -> ReplicaStatus:
        """See SecondaryObserver.wait()."""
        return self._observer.wait(guest.info.uuid, *states)

    def settle(self) -> None:
        """See SecondaryObserver.settle()."""
        self._observer.settle()

    def volume(self, guest: Guest) -> Path:
        """The file that holds the guest's disk on the secondary."""
        return self.service._hypervisor.volumes(guest.info)[DISK]

    def journal(self, guest: Guest) -> Path:
        """The journal of that file."""
        return journal_of(self.service._hypervisor.records(self._run_dir.with_name("state")).host_dir, guest.info.uuid)

    def replica(self, guest: Guest) -> ProofResult:
        """Compare the committed replica, memory and disk, with the oracle at the same step."""
        driver = self.driver(guest)
        volume = self._run_dir / "disk-to-compare" if guest.info.disks else None

        def copy() -> tuple[Snapshot, int]:
            replica = driver._worker._replica
            assert replica is not None, f"no replica: {self.service.status()}"
            assert replica.epoch is not None, f"no committed epoch: {self.service.status()}"
            snapshot = Snapshot(replica.nr_pfns)
            for words, contents in replica.pages():
                at = words[0] * PAGE_SIZE
                snapshot.image[at : at + len(contents)] = contents
                snapshot.populated.add(words[0], len(words))
            if volume is not None:
                driver._worker.disks.sync()
                subprocess.run(("cp", "--sparse=always", self.volume(guest), volume), check=True)
            snapshot.devices = replica.devices
            return snapshot, GuestContext.parse(replica.context).step

        # Behind the queued commits. The lock excludes an inline one.
        def copy_between_commits() -> tuple[Snapshot, int]:
            replica = driver._worker._replica
            with replica.lock if replica else nullcontext():
                return copy()

        snapshot, step = driver._jobs.replica._thread.call(copy_between_commits, LIMIT)
        try:
            return snapshot.against(guest.logs[:1], step, volume)
        finally:
            snapshot.close()

    def stop_without_waiting(self) -> None:
        """Make stop() act like SIGKILL: wait for neither a primary nor a pending failover."""
        for driver in self.service._guests.drivers.values():
            driver.may_exit = lambda *, may_request: True  # type: ignore[method-assign]

    def stop(self) -> None:
        self.service.stop()
        self.thread.join()
        self._stack.close()
        if self.thread.error is not None:
            raise self.thread.error


@dataclass(frozen=True)
class GatedLinks(SecondaryLinks):
    gates: list[Gate]  # that of the parts, and that of the digests

    def bulk(self, control: ControlLink, clock: object) -> Gate:
        return self.gates.pop(0)


class Engine:
    """A PrimaryService in a thread, attached to one guest."""

    def __init__(
        self,
        directory: Path,
        guest: Guest,
        ports: tuple[int, int],
        *,
        tap: Callable[[Table], object] | None = None,
        info: DomainInfo | None = None,
        **options: Any,
    ) -> None:
        """`tap` may replace functions of the native table, `info` the guest's description; `options` are
        PrimaryOptions'.
        """
        self._guest = guest
        self._stack = ExitStack()
        with ExitStack() as stack:
            state = directory / "state"
            chosen = {
                "interval": 20 * MS,
                "heartbeat": 20 * MS,
                "buffer_memory": 16 << 20,
                "mapping_budget": 64 << 20,
                **OPTIONS,
                "metrics": ListenAddress("127.0.0.1", 0),
                **options,
            }
            stack.enter_context(DaemonLock(state, guest.info.uuid))
            hypervisor = EmbeddedHypervisor("primary", directory / "run")
            records = hypervisor.records(state)
            context = new_context()
            stack.callback(context.term)
            own = KeyStore(state / "keys").own()
            endpoint = Endpoint("127.0.0.1", own.public, *ports)
            domain = hypervisor.attach(guest.info.domid)
            stack.callback(domain.close)
            self.domain = domain
            self._table = Table(domain)
            if tap:
                tap(self._table)
            opened = stack.enter_context(hypervisor.open_volumes(domain.info))
            volumes = start_gate.probe_open(records.load(guest.info.uuid), opened)
            address = PeerAddress(endpoint.host, endpoint.control_port, endpoint.key.decode())
            record = records.update(
                guest.info.uuid,
                lambda old: start_gate.adopted(old, domain.info, volumes).protected_by(address, domain.info.disks),
            )
            self.gate, self.digests_gate = Gate(context, endpoint, own), Gate(context, endpoint, own)
            self.metrics = PrimaryMetrics(guest.info.name, guest.info.uuid, list(PrimaryState))
            self.clock = SkippingClock(step_ns=EXPIRY_NS)  # in one step, because a tick may wait for a stopped guest
            self.options = PrimaryOptions(
                domid=guest.info.domid,
                state_dir=state,
                run_dir=directory / "run",
                secondary=SecondaryAddress("127.0.0.1", *ports),
                **chosen,
            )
            self._reloader = Reloader(lambda _: self.options, {})
            self.service = PrimaryService(
                self._reloader.current,
                Tapped(domain, self._table.address if tap else domain.table, info or domain.info),
                volumes=opened,
                attachments=(),
                record=EngineRecord(records, domain.info, PairOwnerArbiter()),
                stored=record,
                epochs=EpochAllocator(records, guest.info.uuid),
                links=GatedLinks(context, endpoint, own, [self.gate, self.digests_gate]),
                observer=self,
                replicated=record.next_epoch > 1,
                clock=self.clock,
                metrics=self.metrics,
            )
            self.states: list[str] = []
            self.service._control._on_error = self.service._events.put  # a malformed message fails the test
            self._between = threading.Lock()
            self.before_capture = False  # within no_epochs(): the loop is blocked
            self._taken_at = -1  # the loop's progress counter at the last checkpoint
            self._take = self.service._memory.take
            self.service._memory.take = self._taken  # type: ignore[method-assign]  # the tap
            self._settling: queue.Queue[Callable[[PrimaryStatus], None]] = queue.Queue()
            self._run_once = self.service._run_once
            self.service._run_once = self._iterate  # type: ignore[method-assign]  # the tap
            self.thread = _Thread("engine", self.service.run)
            self.thread.start()
            self._stack = stack.pop_all()

    def on_state(self, change: StateChange) -> None:
        self.states.append(change.state)

    def on_event(self, change: StateChange) -> None:
        pass

    def on_progress(self, copied: int, total: int) -> None:
        pass

    def _iterate(self) -> None:
        self._run_once()
        while not self._settling.empty() and self.service._events.empty():
            self._settling.get()(self.service.status())

    def _taken(self, *arguments: Any, **options: Any) -> Any:
        self.before_capture = True
        with self._between:
            self.before_capture = False
            self._taken_at = self.service._progress
            return self._take(*arguments, **options)

    @contextmanager
    def no_epochs(self) -> Iterator[None]:
        """Block checkpoints, so that everything in the `with` block falls into one epoch."""
        with self._between:
            yield

    @contextmanager
    def at_rest(self) -> Iterator[None]:
        """Block checkpoints, with no epoch in flight. The acks are awaited first, because a blocked loop processes
        none. Meanwhile the machine is offered no arena.
        """
        deadline = time.monotonic() + LIMIT
        self.machine._next_arena = lambda: None  # type: ignore[method-assign]  # the tap
        while True:
            with self.no_epochs():
                # A captured epoch counts as in flight only once the loop has passed it to the machine.
                if self.service._progress > self._taken_at and self.machine.in_flight == 0:
                    del self.machine._next_arena
                    yield
                    return
            assert time.monotonic() < deadline, "always something in flight"
            time.sleep(POLL)

    @property
    def machine(self) -> PrimaryMachine:
        return self.service._machine

    @property
    def epoch(self) -> int:
        """The epoch that is being captured. Like `acked`, it is current even while the loop is blocked."""
        return self.machine.epoch

    @property
    def acked(self) -> int:
        return self.machine.acked_epoch or 0

    def settle(self) -> PrimaryStatus:
        """Return the published status once the loop has drained its queue, or has ended. Its state changes have then
        reached the log and `states`. The loop must not be blocked, as it is by no_epochs().
        """
        found: list[PrimaryStatus] = []
        self._settling.put(found.append)
        until(lambda: found or self.thread.over, "the end of the engine's events")
        return found[0] if found else self.service.status()

    def wait(self, *states: str) -> PrimaryStatus:
        """Return the first settled status in one of these states. That state may have ended since."""
        seen: list[PrimaryStatus] = []

        def reached() -> bool:
            ended = self.thread.over  # first: the status is final only then
            seen.append(self.settle())
            return seen[-1].state in states or ended

        until(reached, f"the engine in {' or '.join(states)}; it was in {self.states}")
        assert seen[-1].state in states, f"the engine ended instead: {self.thread.ending or self.thread.error!r}"
        return seen[-1]

    def reload(self, **changes: Any) -> None:
        """Change these fields of PrimaryOptions, and wait until they are in effect. Raises what a reload does."""
        self.options = replace(self.options, **changes)
        with self._reloader.serving(self.service):
            accepted = self._reloader.reload()
        until(lambda: self.service.status().options == accepted, "the reload")

    def committed(self) -> None:
        """Wait until the replica includes the guest's current state."""
        wanted = self.epoch + 1  # the current epoch's dirty log may have been read already
        until(
            lambda: (self.service.status().committed_epoch or 0) >= wanted or self.thread.over,
            f"the commit of epoch {wanted}; {self.service.status()}",
        )
        assert not self.thread.over, f"the engine ended: {self.thread.ending or self.thread.error!r}"

    def acked_beyond(self, epochs: int) -> None:
        """Wait for the acks of `epochs` more epochs."""
        wanted = self.acked + epochs
        until(lambda: self.acked >= wanted, f"the ack of epoch {wanted}")

    def stop(self) -> None:
        """Stop as on SIGTERM. An error that a planted bug has raised is in `thread.error`."""
        self.gate.let_go()
        self.service.stop()
        self.thread.join()
        self._stack.close()

    def stop_without_waiting(self) -> None:
        """Stop, and expire the wait for the secondary's confirmation."""
        self.gate.let_go()
        self.service.stop()
        self.clock.expire(lambda: self.thread.over, "the engine's exit")
        self._stack.close()


class Pair:
    """Guests, secondaries and engines in one directory. close() stops all of them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._stack = ExitStack()

    def guest(self, program: str = "kv", memory: int = 2 << 20, domid: int = 4, disk: int = 0, data: int = 0) -> Guest:
        guest = Guest(self.directory / "run", program, memory, domid, disk, data)
        self._stack.callback(guest.close)
        return guest

    def secondary(self, **options: Any) -> Secondary:
        made = Secondary(self.directory, **options)
        self._stack.callback(made.stop)
        self._stack.callback(made.stop_without_waiting)  # runs first: a test may leave an unresponsive engine
        return made

    def engine(self, guest: Guest, to: Secondary, *, via: tuple[int, int] | None = None, **options: Any) -> Engine:
        """`via`: the ports of proxies in front of the secondary."""
        made = Engine(self.directory, guest, via or to.ports, **options)
        self._stack.callback(made.stop_without_waiting)  # a test may leave an unresponsive secondary
        return made

    def protected(
        self, program: str = "kv", memory: int = 2 << 20, domid: int = 4, disk: int = 0, **options: Any
    ) -> tuple[Guest, Secondary, Engine]:
        """Return a protected guest, its secondary, and its engine, which gets the `options`."""
        guest, secondary = self.guest(program, memory, domid, disk), self.secondary()
        engine = self.engine(guest, secondary, **options)
        engine.wait("protected")
        engine.committed()
        return guest, secondary, engine

    def promoted(self, guest: Guest) -> DomainInfo:
        return EmbeddedHypervisor("secondary", self.directory / "run").find(uuid=guest.info.uuid)

    def close(self) -> None:
        try:
            self._stack.close()
        finally:
            failpoints.arm("")
            for info in EmbeddedHypervisor("secondary", self.directory / "run").domains():
                _end(info)


def _end(info: DomainInfo) -> None:
    """Kill the host process of a promoted guest, which outlives the secondary."""
    kill(info.host)
    until(lambda: start_time(info.host.pid) != info.host.start_time, "the end of its host")


@contextmanager
def pair_in(directory: Path) -> Iterator[Pair]:
    """A Pair that fails the test if it leaves a thread, a descriptor or a process behind."""
    with nothing_leaks(), long_timeouts():
        pair = Pair(directory)
        try:
            yield pair
        finally:
            pair.close()
