"""A complete secondary over real sockets, with a scripted engine, fence and hypervisor.

Every wait is for a condition, with a timeout that only a failure reaches.
"""

from __future__ import annotations

import os
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Self, cast
from unittest.mock import patch

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.metrics import SecondaryMetrics
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking.write_evidence import ContentReport, Reading
from checkpointd.ha import start_gate
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence, FenceResult, HostProbe
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import Capacity, DomainInfo, HostIdentity, Hypervisor
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor, EmbeddedRestorer
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.native import DigestKey
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.service import SecondaryService
from checkpointd.util import codec, failpoints
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fitness import FIT
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire import one_shot_client
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.frames import Header, Kind, PartEnd, seal
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.server import Peer
from checkpointd.wire.sockets import Context, Endpoint, new_context
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from checkpointd.wire.supervisor_client import SupervisorLink
from tests.support import DISK_JOURNAL
from tests.support.harness.clock import ON_REQUEST_NS, TIMED_OUT_NS, SkippingClock, long_timeouts
from tests.support.harness.processes import until
from tests.support.oracles.leaks import send_once_without_copying
from tests.support.rigs.bulk import BlockingLink
from tests.support.rigs.published import SecondaryObserver

LIMIT_S = 60.0  # for any wait
NR_PFNS = 1024
HOST = HostIdentity("boot", 1, 1)
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "g", NR_PFNS, NR_PFNS, "fake", HOST)
BOOT_REQUEST = m.StartRequest(INFO.uuid, ("first",), adopted_term=1, content={}, machine="next boot")
OTHER = replace(INFO, uuid="22345678-1234-4234-8234-123456789abc", domid=5)
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 8)
SEED = bytes(range(32))
KEY = DigestKey(SEED)


class FakeFence(Fence):
    """A fence with scripted results."""

    def __init__(self) -> None:
        self.view = HostProbe(alive=False, engine_attached=False, detail="the host has exited")
        self.result = FenceResult(True, "it has exited")
        self.calls: list[str] = []
        self.problem = ""  # the result of precheck()

    def precheck(self) -> Problem | None:
        return Problem("fence-not-executable", self.problem) if self.problem else None

    def check(self) -> Problem | None:
        return None

    def probe(self, timeout: float) -> HostProbe:
        self.calls.append("probe")
        return self.view

    def fence(self, timeout: float) -> FenceResult:
        self.calls.append("fence")
        return self.result

    def close(self) -> None:
        pass


class FakeHypervisor:
    """Records the memory and registers of each guest that it starts."""

    name = "fake"
    process_fence = EmbeddedFence
    creates_volumes = True

    def __init__(self, disks: Path) -> None:
        self.started: list[tuple[DomainInfo, bytes, bytes]] = []
        self.start_directories: dict[Path, int] = {}
        self.start_error: Exception | None = None  # raised by every start
        self.crashed = False  # a guest that is no longer in `started`
        self.failed = 0  # starts that raised it
        self.failing_listings = 0  # this many calls of domains() fail
        self.problem = ""  # the result of check_can_restore()
        self.memory_free = 1 << 40  # bytes
        self.disks = self.namespace = disks  # the folder with the volumes

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        return self.crashed

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Decide by name, because the domains may have the names that xl assigns."""
        return migration_detect.is_guest(info.name, promoted=promoted)

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        return self.volumes(info)

    def domains(self) -> list[DomainInfo]:
        if self.failing_listings:
            self.failing_listings -= 1
            raise HypervisorError("no memory for a hypercall")
        # On a separate host, not the one from which they were replicated.
        return [replace(info, host=replace(info.host, pid=info.host.pid + 1)) for info, _, _ in self.started]

    def capacity(self) -> Capacity:
        return Capacity(self.memory_free, self.memory_free)

    def check_can_restore(self, config: str) -> Problem | None:
        return Problem("requirements-missing", self.problem) if self.problem else None

    def attachments(self, info: DomainInfo) -> tuple[()]:
        return ()

    def require_allowed(self, info: DomainInfo, *, resolve: bool = True) -> None:
        pass

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        return {disk: self.disks / disk for disk in info.disks}

    def restorer(self, failover_log: FailoverLog) -> EmbeddedRestorer:
        return EmbeddedRestorer(cast("EmbeddedHypervisor", self), failover_log)

    def prepare(self, info: DomainInfo, memory_fd: int, state_dir: Path | None = None) -> Any:
        hypervisor = self
        fd = os.dup(memory_fd)

        class Domain:
            is_waiting = True

            def start(self, context: bytes, devices: bytes, populated: bytes, *, term: int = 0) -> DomainInfo:
                if hypervisor.start_error is not None:
                    hypervisor.failed += 1
                    self.discard()
                    raise hypervisor.start_error
                memory = os.pread(fd, NR_PFNS * 4096, 0)
                os.close(fd)
                hypervisor.started.append((info.in_term(term), memory, context))
                return info

            def discard(self) -> None:
                os.close(fd)

        return Domain()


class SecondaryRig:
    def __init__(
        self, directory: Path, context: Context, keys: KeyStore, is_open: Callable[[int | None], bool], **more: Any
    ) -> None:
        self.hypervisor = FakeHypervisor(directory)
        self.fence = FakeFence()
        played = not more.pop("own_fence", False)
        self.records = OwnershipStore(directory)
        self.metrics = SecondaryMetrics(list(SecondaryState))
        self.failures: list[BaseException] = []
        options = SecondaryOptions(
            state_dir=directory,
            run_dir=directory,
            control_port=0,
            bulk_port=0,
            keep_images=directory / "keep",
            **{"peer_timeout": ON_REQUEST_NS, "engine_restart_timeout": 0, "disk_journal": DISK_JOURNAL, **more},
        )
        self.clock = SkippingClock()
        self.service = SecondaryService(
            options,
            cast("Hypervisor", self.hypervisor),
            context=context,
            keys=keys,
            clock=self.clock,
            metrics=self.metrics,
            make_fence=(lambda *_: self.fence) if played else None,
        )
        self._is_open = is_open
        self.ports = self.service.ports
        self._thread = threading.Thread(target=self._run)
        self._observer = SecondaryObserver(self.service, self._thread)
        self._thread.start()

    def _run(self) -> None:
        try:
            self.service.run()
        except BaseException as error:  # noqa: BLE001 - given to the test
            self.failures.append(error)

    def domain(self, info: DomainInfo = INFO) -> dict[str, Any]:
        """Return SecondaryObserver.status() as JSON."""
        status = self._observer.status(info.uuid)
        return cast("dict[str, Any]", codec.encode(status)) if status else {"state": "none"}

    def wait_state(self, state: SecondaryState, info: DomainInfo = INFO) -> dict[str, Any]:
        """Return SecondaryObserver.wait() as JSON."""
        return cast("dict[str, Any]", codec.encode(self._observer.wait(info.uuid, state)))

    def settle(self) -> None:
        """See SecondaryObserver.settle()."""
        self._observer.settle()

    def expire(self, state: SecondaryState, info: DomainInfo = INFO) -> dict[str, Any]:
        """Expire the heartbeat timeout of each closed engine, and continue as wait_state()."""
        self.expire_until(lambda: self.domain(info)["state"] == state or self.failures, f"state {state}")
        return self.wait_state(state, info)

    def expire_lost(self, code: str) -> dict[str, Any]:
        """Like expire(), until the guest INFO stays in `peer-lost` for the reason with this code."""
        self.expire_until(lambda: (self.domain().get("reason") or {}).get("code") == code or self.failures, code)
        return self.wait_state(SecondaryState.PEER_LOST)

    def expire_until(self, condition: Callable[[], object], description: str) -> None:
        """Expire the heartbeat timeout of each closed engine, and wait for the condition."""

        def live_ages() -> list[int]:
            drivers = [
                each
                for each in self.service._guests.drivers.copy().values()
                if self._is_open(each.machine.session.number)
            ]
            return [each._liveness.message_age_ns or 0 for each in drivers]

        self.clock.expire(condition, description, live_ages)

    def outlast_timeout(self) -> None:
        """Expire the heartbeat timeout of the guest INFO, for a test which shows that this has no effect."""
        self.expire_until(lambda: self.domain()["last_heartbeat_age_ns"] > TIMED_OUT_NS, "the heartbeat timeout")

    def close(self) -> None:
        """Exit as if by SIGKILL, because the scripted engines never invalidate their replicas."""
        self.service._may_exit = lambda: True  # type: ignore[method-assign]
        self.service.stop()
        self._thread.join(LIMIT_S)
        assert not self._thread.is_alive()


@contextmanager
def hanging(owner: object, method: str) -> Iterator[threading.Event]:
    """Block all calls of a method. Yield an event that the first one sets."""
    original, entered, resume = getattr(owner, method), threading.Event(), threading.Event()

    def hang(*args: object, **more: object) -> object:
        entered.set()
        resume.wait(10 * LIMIT_S)
        return original(*args, **more)

    with patch.object(owner, method, hang):
        try:
            yield entered
        finally:
            resume.set()


def ask_to_boot(lab: SecondaryLab, request: m.StartRequest = BOOT_REQUEST) -> Problem | None:
    """Query the secondary as the former owner's start gate does, and return the objection. That host's volume is the
    file `owner`.
    """
    endpoint = Endpoint("127.0.0.1", lab.primary_keys.trusted()["beta"], *lab.secondary.ports)
    with one_shot_client.connect(lab.context, endpoint, lab.primary_keys.own(), LIMIT_S) as connection:
        reply = connection.request(request, m.StartReply, LIMIT_S)
        if reply.extents:
            disks = {"xvda": lab.directory / "owner"}
            content = start_gate.read_content(lab.secondary.records, INFO.uuid, disks, {}, reply.extents)
            reply = connection.request(replace(request, content=content), m.StartReply, LIMIT_S)
    return reply.objection


class ScriptedEngine:
    """A primary's engine with real links and synthetic epochs."""

    def __init__(
        self,
        context: Context,
        keys: KeyStore,
        ports: tuple[int, int],
        *,
        session: int,
        term: int = 1,
        info: DomainInfo = INFO,
        resume: bool = False,
        static: bytes = b"",
        tail: bytes = TAIL,
        generations: tuple[str, ...] = ("first",),
        first_epoch: int = 1,
        answers_content: bool = True,
        heartbeat_s: float = 0.02,
        arbiter: ArbiterKind = ArbiterKind.PAIR,
    ) -> None:
        """`static`: the records at the start of its stream. `tail`: those at the end of each epoch."""
        endpoint = Endpoint("127.0.0.1", keys.trusted().get("beta", keys.own().public), *ports)
        self._got: list[m.Message] = []
        self.fatal: list[BaseException] = []
        self.session, self.term = session, term
        self._has_disks = bool(info.disks)
        self.storage_responds = True
        self.tail, self.answers_content = tail, answers_content
        self.control = ControlLink(
            context,
            endpoint,
            keys.own(),
            heartbeat_s=heartbeat_s,
            deliver=self._deliver,
            on_error=self.fatal.append,
            on_fatal=self.fatal.append,
            fitness=lambda: FIT,
            storage_responds=lambda: self.storage_responds,
        )
        self.control.progress(0, 0, 0, ready_until_ns=1 << 62)
        self.bulk = BlockingLink(context, endpoint, keys.own(), on_ack=self._got.append)
        self.control.start()
        hello = m.Hello(session, term, info, 10**8, SEED, static, first_epoch, resume=resume, generations=generations)
        self.control.hello(replace(hello, arbiter=arbiter))

    @property
    def got(self) -> list[m.Message]:
        """The messages that have arrived on either link. Only for the thread that sends."""
        self.bulk.drain()
        return self._got

    def _deliver(self, message: m.Message) -> None:
        self._got.append(message)
        if isinstance(message, m.ContentRequest) and self.answers_content:  # as if the guest had rewritten everything
            content = {
                disk: ContentReport(tuple(Reading(*extent, 0, written=True) for extent in extents))
                for disk, extents in message.extents.items()
            }
            self.control.send(m.ContentReply(content))

    def wait(self, kind: type[m.Message], count: int = 1) -> Any:
        def found() -> list[m.Message]:
            return [message for message in list(self.got) if isinstance(message, kind)]

        until(lambda: len(found()) >= count or self.fatal, f"{count} {kind.__name__}")
        assert not self.fatal
        return found()[count - 1]

    def frames(
        self,
        epoch: int,
        pages: dict[int, int],
        *,
        part: int = 0,
        final: bool = True,
        audit: bytes = b"",
        writes: bytes = b"",
        more: Sequence[tuple[Kind, bytes]] = (),
    ) -> list[tuple[Header, bytes]]:
        """The frames of a part. `pages`: the byte that fills each page, by pfn. `writes`: a WRITES payload."""
        body = struct.pack("<II", len(pages), 0) + struct.pack(f"<{len(pages)}Q", *pages)
        body += b"".join(bytes([fill]) * 4096 for fill in pages.values())
        content = [(Kind.PAGES, record(RecordType.PAGE_DATA, body))] if pages else []
        content += [(Kind.CONTEXT, self.tail)] if final else []
        content += [(Kind.AUDIT, audit)] if audit else []
        content += [(Kind.RESYNC, RegionSet(0, 0, b"").pack())] if self._has_disks and not part else []  # none differs
        content += [(Kind.WRITES, writes)] if writes else []
        content += more
        nbytes = sum(len(payload) for _, payload in content)
        content.append((Kind.PART_END, PartEnd(len(content), final, nbytes).pack()))
        frames = []
        for sequence, (kind, payload) in enumerate(content):
            header = Header(kind, self.session, self.term, epoch, part, sequence)
            frames.append((seal(header, payload, KEY), payload))
        return frames

    def send(self, frames: list[tuple[Header, bytes]]) -> None:
        for header, payload in frames:
            assert self.bulk.send(header, payload, timeout_s=LIMIT_S)
        if frames[-1][0].kind is Kind.PART_END:
            assert self.bulk.flush(LIMIT_S)

    def protect(self, epoch: int = 1, fill: int = 1) -> Self:
        """Send one complete epoch, and wait for its commit."""
        self.wait(m.HelloAck)
        self.send(self.frames(epoch, {1: fill, 2: fill}))
        self.wait_committed(epoch)
        return self

    def wait_committed(self, epoch: int = 1) -> None:
        """Wait until the last acknowledged epoch is committed, and has at least the number `epoch`."""

        def is_committed() -> bool:
            got = list(self.got)
            acked = max((each.epoch for each in got if isinstance(each, m.Ack) and each.final), default=0)
            return acked >= epoch and any(isinstance(g, m.HeartbeatAck) and g.committed_epoch == acked for g in got)

        until(is_committed, f"the commit of epoch {epoch}")

    def close(self) -> None:
        self.control.close()
        self.bulk.close()


class SecondaryLab:
    """Creates engines and secondaries, and closes them all."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.context = new_context()
        self.primary_keys, self.secondary_keys = KeyStore(directory / "primary-keys"), KeyStore(directory / "keys")
        self.secondary_keys.trust("alpha", self.primary_keys.own().public)
        self.primary_keys.trust("beta", self.secondary_keys.own().public)
        self.engines: list[ScriptedEngine] = []
        self._supervisors: list[SupervisorLink] = []
        self.secondary = self._start_secondary()

    def _start_secondary(self, **options: Any) -> SecondaryRig:
        """The periodic messages of a closed link are lost. One that arrived after expire() would undo the timeout, and
        a heartbeat after the supervisor's report would undo that: unlike a real supervisor, a test does not repeat it.
        """
        secondary = SecondaryRig(self.directory, self.context, self.secondary_keys, self._is_open, **options)

        def on_control(peer: Peer, header: Header, message: m.Message) -> None:
            supervised = any(not each._socket.closed for each in self._supervisors)
            lost = isinstance(message, m.Heartbeat) or (isinstance(message, m.EngineLost) and not supervised)
            if self._is_open(header.session) or not lost:
                secondary.service._on_control(peer, header, message)

        secondary.service._server._on_control = on_control
        return secondary

    def _is_open(self, session: int | None) -> bool:
        return any(engine.session == session and not engine.control._closing for engine in self.engines)

    def engine(self, session: int = 7, **more: Any) -> ScriptedEngine:
        ports = self.secondary.ports
        self.engines.append(ScriptedEngine(self.context, self.primary_keys, ports, session=session, **more))
        return self.engines[-1]

    def supervisor(self, session: int = 7, term: int = 1) -> SupervisorLink:
        """Return the link of a dead engine's supervisor. The test closes it."""
        keys = self.primary_keys
        endpoint = Endpoint("127.0.0.1", keys.trusted()["beta"], *self.secondary.ports)
        self._supervisors.append(SupervisorLink(self.context, endpoint, keys.own(), session=session, term=term))
        return self._supervisors[-1]

    def restart_secondary(self, **options: Any) -> None:
        started = self.secondary.hypervisor
        self.secondary.close()
        self.secondary = self._start_secondary(**options)
        self.secondary.hypervisor.started += started.started

    def close(self) -> None:
        for engine in self.engines:
            engine.close()
        self.secondary.close()
        self.context.term()


@contextmanager
def lab_in(directory: Path) -> Iterator[SecondaryLab]:
    """Yield a lab. On exit, check that it had no failure and leaked no thread or descriptor."""
    send_once_without_copying()
    threads = set(threading.enumerate())
    descriptors = len(os.listdir("/proc/self/fd"))
    with long_timeouts():
        lab = SecondaryLab(directory)
        yield lab
        failpoints.arm("")
        lab.close()
    assert not lab.secondary.failures
    assert set(threading.enumerate()) <= threads
    until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors, "descriptors closed")


def page_of(memory: bytes, pfn: int) -> bytes:
    return memory[pfn * 4096 : (pfn + 1) * 4096]
