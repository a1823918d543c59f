"""The secondary daemon: the server, and one driver per guest.

SecondaryService routes each message to the driver of its guest. The memory that primaries can claim is bounded: epochs
by --receive-buffer, guests by MAX_DOMAINS, and images and secondary VMs by the host's memory.

Each call of a guest's code is within _isolating() or _reporting(), or goes through its GuardedLink.
"""

from __future__ import annotations

import json
import logging
import queue
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypeVar

from checkpointd.daemon import history
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.background import BackgroundCall
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.crash_report import CrashReport, EventTrace
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ReplicaStatus, SecondaryStatus, unsafe_settings
from checkpointd.daemon.status_snapshot import StatusSnapshot, protection_since
from checkpointd.ha import containment, permits, start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence
from checkpointd.ha.ownership import FailoverRecord, Lineage, Ownership
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.term import TermRecord
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, HostIdentity, Hypervisor
from checkpointd.secondary.admission import LocalDomains, NotReadyError, refusal_code, refuse_clone, refuse_managed
from checkpointd.secondary.disk.quiesce import VolumeQuiescer
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.context import DriverContext, GuardedLink, ReplicaFacts
from checkpointd.secondary.guest.driver import EVENTS_LOGGED, GuestDriver
from checkpointd.secondary.guest.fencer import create_fence, fence_scope
from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.quarantine import Backoff, Quarantine
from checkpointd.secondary.guest.switchover import reply_from_record
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import SecondaryState, problems
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.cluster import admits
from checkpointd.secondary.preflight import PreflightResponder
from checkpointd.secondary.readiness import ReadinessCheck
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.util import codec, failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import ArbiterKind, identity_of
from checkpointd.util.errors import CheckpointdError, DaemonError, FenceError, OwnershipError, StateError, UsageError
from checkpointd.util.fs import make_private_directory, refuse_copy_on_write
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify
from checkpointd.wire import messages
from checkpointd.wire.frames import FrameError, Header
from checkpointd.wire.messages import Message
from checkpointd.wire.server import Peer, ReplicationServer
from checkpointd.wire.sockets import Context

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import SecondaryMetrics
    from checkpointd.wire.keys import KeyStore


log = logging.getLogger(__name__)

Result = TypeVar("Result")

MAX_DOMAINS = 1024  # no real host has memory for so many replicas; this bounds a trusted peer that invents UUIDs
MAX_START_CHECKS = 32  # threads for one guest; each device of a domain may send a request, and hung storage keeps it
TICK_NS = 50_000_000
MIN_TICKS_PER_TIMEOUT = 10  # a short --peer-timeout shortens the tick
# ns; a reachable primary without progress raises an alarm after this time, well before its --stall-timeout of 60 s.
STUCK_NS = 20_000_000_000
EVICT_TIMEOUT = 4.0  # s; closing volumes is quick, and the operator's command times out after 5 s
DROP_TIMEOUT = 1.0  # s that a command waits for a dropped replica's volumes to be closed; it succeeds regardless
COMMAND_TIMEOUT = 3.0  # s for the control thread to run a command; with DROP_TIMEOUT, also less than those 5 s
CLOSE_THREADS = 8  # drivers that are closed concurrently at exit
# What the agent and `failover --force` need of a status that cannot be read in full.
ESSENTIAL_FIELDS = ("uuid", "domain", "state", "since", "term", "committed_epoch", "can_force", "handover", "suspect")


class SecondaryService:
    """Serves on the thread that calls run(), the server thread, until stop(). The constructor binds both ports and
    loads the state of an earlier process. It raises WireError or StateError.
    """

    def __init__(
        self,
        options: SecondaryOptions,
        hypervisor: Hypervisor,
        *,
        context: Context,
        keys: KeyStore,
        metrics: SecondaryMetrics,
        make_fence: Callable[[DomainInfo, str], Fence] | None = None,
        clock: Clock,
    ) -> None:
        self.on_ready: Callable[[], object] | None = None  # called once run() serves
        self.on_state: Callable[[StateChange], None] | None = None  # called when a guest's state changes
        self._options = options
        self._hypervisor = hypervisor
        self._records = records = hypervisor.records(options.state_dir)
        self._metrics = metrics
        self._clock = clock
        self._budget = Budget(options.receive_buffer)
        self._failover_log = FailoverLog(records)
        self._domains = LocalDomains(hypervisor, clock)
        self._readiness = ReadinessCheck(options, hypervisor, self._guest_statuses)
        self._exporter = ImageExporter(options.keep_images) if options.keep_images else None
        self._drivers: dict[str, GuestDriver] = {}  # by UUID
        self._quarantined: dict[str, Quarantine] = {}  # by UUID; these guests have no driver
        self._snapshots: dict[str, StatusSnapshot[ReplicaStatus]] = {}  # by UUID, of the guests in those two
        self._backoffs: defaultdict[str, Backoff] = defaultdict(Backoff)  # by UUID
        self._internal_errors: dict[str, Problem] = {}  # the last one, by UUID
        self._dropped: Counter[str] = Counter()  # messages of unknown sessions, by kind
        self._start_checks: list[tuple[str, BackgroundCall]] = []  # each with its guest's UUID
        self._stopping = False
        self._stop_requested_ns = 0
        self._evicting = False  # evict() waits for the server thread, which must not exit meanwhile
        # By UUID: HELLOs that are retried at each tick, until the hypervisor reports whether the guest runs here.
        self._unanswered: dict[str, tuple[Peer, messages.Hello]] = {}
        tick_ns = min(TICK_NS, options.peer_timeout // MIN_TICKS_PER_TIMEOUT)
        self._context = DriverContext(
            timeouts=PeerTimeouts(options.peer_timeout, STUCK_NS, tick_ns, options.fence_timeout),
            engine_restart_ns=options.engine_restart_timeout,
            promote_paused=options.promote_paused,
            budget=self._budget,
            failover_log=self._failover_log,
            run_dir=options.run_dir,
            make_fence=make_fence or partial(create_fence, options, hypervisor),
            identity=identify(),
            clock=clock,
            image_exists=self._image_exists,
            is_running=self._domains.runs_promoted,
            publish=self._publish,
            on_state=self._on_state_change,
            neighbours=self._neighbours,
            readiness=self._readiness,
            check_vm_memory=self._check_vm_memory,
        )
        for directory in filter(None, (options.replica_dir, options.keep_images)):
            make_private_directory(directory)
        interrupted = self._failover_log.unfinished()
        if options.replica_dir and not interrupted:  # otherwise it may hold the only copy of a guest
            refuse_copy_on_write(options.replica_dir)
        self._server = ReplicationServer(
            context,
            options.listen,
            options.control_port,
            options.bulk_port,
            keys,
            on_control=self._on_control,
            on_bulk=self._on_bulk,
            on_error=self._on_bad_frame,
            on_tick=self._tick,
            tick_s=tick_ns / 1e9,
            clock=clock,
        )
        self._preflight = PreflightResponder(
            options, hypervisor, self._readiness, GuardedLink(self._server, _log_check_error)
        )
        with ExitStack() as undo:
            undo.callback(self.close)
            self._load()
            undo.pop_all()

    def _load(self) -> None:
        """Create drivers for the guests with a completed or interrupted failover, a split brain, or a disk replica,
        which may be the only copy of the guest.
        """
        shown = []
        for uuid in self._records.uuids():
            with self._isolating(uuid):
                record = self._records.load(uuid)
                OverwriteCheck(self._records, self._hypervisor, uuid).end()  # memory replicas die with the process
                if record.promoted or record.failover or record.replicas or record.conflict:
                    shown.append(record)
        names = self._domains.names() if any(record.promoted for record in shown) else {}
        last = history.last_of("secondary", self._options.state_dir) if shown else {}
        for record in shown:
            with self._isolating(record.uuid):
                driver = self._recover_driver(record, names.get(record.uuid, ""), last.get(record.uuid))
                self._drivers[record.uuid] = driver
                self._publish(record.uuid)
                driver.scan_disks(record)

    def _recover_driver(
        self, record: Ownership, name: str, last: StateChange | None = None, worker: ReplicaWorker | None = None
    ) -> GuestDriver:
        if (
            record.arbiter is ArbiterKind.CLUSTER and record.failover
        ):  # the last driver may have ended before the claim was synced
            self._records.update(record.uuid, lambda unchanged: unchanged)
        name = name or record.name or (record.failover.name if record.failover else "")
        return self._new_driver(record, name, record.failover, last, worker)

    @property
    def ports(self) -> tuple[int, int]:
        """The bound control port and bulk port."""
        return self._server.control_port, self._server.bulk_port

    def run(self) -> None:
        """Serve until stop(). Re-raises an exception that belongs to no guest."""
        if self.on_ready:
            self._server.post(self.on_ready)
        try:
            with CrashReport(self._options.state_dir / "failure-secondary.txt", self.status, self._traces):
                self._server.run()
        finally:
            self.close()

    def stop(self) -> None:
        """Make run() return once no guest depends on this process. Safe in any thread or signal handler."""
        self._stop_requested_ns = self._clock()
        self._stopping = True

    def close(self) -> None:
        """Close the server and then all drivers, even if one of them raises. Idempotent."""
        with ExitStack() as stack:
            stack.callback(_close_all, [*self._drivers.values(), *self._quarantined.values()])
            stack.callback(self._server.close)
            self._drivers, self._quarantined, self._snapshots = {}, {}, {}

    # ------------------------------------------------------------ commands, from other threads

    def status(self) -> SecondaryStatus:
        """Return the status of the daemon, and the published state of each guest."""
        return SecondaryStatus(
            domains=tuple(self._guest_statuses()),
            unsafe=unsafe_settings(self._options.unsafe),
            receive_buffer=self._budget.limit,
            receive_buffer_used=self._budget.used,
            dropped=dict(self._dropped),
            stopping=self._stopping,
        )

    def _guest_statuses(self) -> list[ReplicaStatus]:
        return [snapshot.status for uuid in list(self._snapshots) if (snapshot := self._read_snapshot(uuid))]

    def _read_snapshot(self, uuid: str) -> StatusSnapshot[ReplicaStatus] | None:
        if (published := self._snapshots.get(uuid)) is None:
            return None
        with self._reporting(uuid):
            snapshot = published.read(self._clock(), self._metrics.domain(uuid).alarms)
            json.dumps(codec.encode(snapshot.status))  # one invalid field would fail the reply for all guests
            return replace(snapshot, status=replace(snapshot.status, internal_error=self._internal_errors.get(uuid)))
        error = self._internal_errors[uuid]
        essential = {name: getattr(published.status, name) for name in ESSENTIAL_FIELDS}
        return replace(published, status=ReplicaStatus(**essential, not_ready=error, internal_error=error))

    def _has_conflict(self, uuid: str) -> bool:
        with self._reporting(uuid), suppress(StateError):  # `not_ready` reports an unreadable record
            return self._records.load(uuid).conflict is not None
        return False

    def not_ready(self) -> list[str]:
        """List the guests that should be protected but could not fail over now, with the reasons."""
        return [
            f"{f'{each.domain} ({each.uuid})' if each.domain else each.uuid}: {each.state}: {each.not_ready}"
            for each in self._guest_statuses()
            if each.not_ready
        ]

    def commands(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers of the control socket, by command."""

        def reported(handler: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(handler)
            def run(guest: str, **arguments: Any) -> Any:
                try:
                    return handler(guest, **arguments)
                except Exception as error:
                    if not isinstance(error, CheckpointdError) and guest in self._drivers:
                        self._report_error(guest, error)
                    raise

            return run

        methods = (self.failover, self.evict, self.claim, self.promote, self.cancel_promotion, self.drop_replica)
        handlers = {method.__name__: method for method in methods} | self.disk_commands()
        return {"status": self.status, **{name: reported(handler) for name, handler in handlers.items()}}

    def failover(self, guest: str) -> None:
        """Promote `guest`, a UUID, without a fence, because an operator confirms that the primary is down. Raises
        FenceError or VolumeError.
        """
        now_ns = self._clock()  # first: a later heartbeat must void this confirmation
        if (driver := self._drivers.get(guest)) is None:
            raise FenceError(f"This secondary has no replica of {guest}. Run `checkpointd status`.")
        driver.force_failover(now_ns)

    def evict(self, guest: str, reason: str, replica: bool) -> None:
        """Close the volumes of `guest`, a UUID, and drop its memory, for `failover --force` and `discard`. A complete
        replica is dropped only with `replica`. Raises OwnershipError.
        """
        if guest not in self._drivers and guest not in self._backoffs:
            return
        evicted: queue.SimpleQueue[bool] = queue.SimpleQueue()

        def call() -> None:
            with self._isolating(guest):
                if driver := self._drivers.get(guest):
                    driver.evict(reason, replica=replica, then=evicted.put)
                else:
                    evicted.put(guest not in self._quarantined or self._quarantined[guest].evict(replica=replica))

        self._evicting = True
        try:
            self._server.post(call)
            with suppress(queue.Empty):
                if evicted.get(timeout=EVICT_TIMEOUT):
                    return
        finally:
            self._evicting = False
        driver = self._drivers.get(guest)
        label, state = (driver.label, driver.state) if driver else (guest, SecondaryState.QUARANTINED)
        raise OwnershipError(
            f"The secondary still uses its copy of {label} (state {state}). Ownership is unchanged. Stop the guest's "
            "primary, check `checkpointd status`, and retry."
        )

    def claim(self, guest: str, term: int) -> None:
        """Begin to claim `guest`, a UUID, whose primary is lost in `term`. The state is `claimed` once the claim is
        stored. Idempotent. Raises OwnershipError without such a replica.
        """
        self._command(guest, lambda driver: driver.claim(term))

    def promote(self, guest: str, record: Any) -> None:
        """Adopt `record`, an encoded TermRecord with which this host's claim has won, and begin to start the guest.
        The state is then `promoting`, `active` or `failed`. Idempotent. Raises OwnershipError and StateError.
        """
        try:
            won = codec.decode(TermRecord, record)
        except codec.CodecError as error:
            raise UsageError(f"The record for {guest} is invalid: {error}. Nothing was changed.") from None

        def promoted(old: Ownership) -> Ownership:
            if won.owner != old.host or not (old.has_claim or old.term_record == won):
                raise OwnershipError(
                    f"This host has no claim to {old.display_name} that term {won.term} could follow from. Nothing "
                    "was changed. Check `checkpointd status`."
                )
            return old.adopted(won)

        failpoints.point("secondary.before-promote")
        permits.update(self._records, self._options.run_dir, guest, promoted)
        failpoints.point("secondary.after-term")
        self._command(guest)

    def cancel_promotion(self, guest: str) -> None:
        """Make sure that `guest` is never started from its replica, and withdraw its permit. Idempotent. Raises
        OwnershipError if it may have run here, and StateError.
        """
        permits.update(self._records, self._options.run_dir, guest, Ownership.promotion_cancelled)
        failpoints.point("secondary.after-cancel")
        self._command(guest, await_replica=True)

    def drop_replica(self, guest: str, term: int) -> None:
        """Drop a replica of `guest` from before `term`. Raises OwnershipError unless this host has adopted that term,
        or the guest has left the cluster: until then the replica may belong to a claim that has won.
        """
        record = self._records.load(guest)
        if record.arbiter is ArbiterKind.CLUSTER and record.term < term:
            raise OwnershipError(
                f"The replica of {record.display_name} is not dropped, because this host has not adopted term {term}. "
                "Check `checkpointd status`."
            )
        if (driver := self._drivers.get(guest)) and driver.managed:
            self._command(guest, await_replica=True)

    def _command(
        self, guest: str, run: Callable[[GuestDriver], None] = lambda _: None, *, await_replica: bool = False
    ) -> None:
        """On the server thread, pass the stored record to a managed guest's driver, and then call `run`. Raises what
        that raises, and DaemonError.
        """
        results: queue.SimpleQueue[CheckpointdError | None] = queue.SimpleQueue()

        def call() -> None:
            if guest not in self._quarantined:
                with self._isolating(guest):
                    return execute()
            quarantine = self._quarantined[guest]
            dropped = await_replica and quarantine.evict(replica=False)  # the next driver reads the record
            results.put(None if dropped else DaemonError(str(quarantine.reason)))
            return results.put(None)

        def execute() -> None:
            try:
                record = self._records.load(guest)
                driver = self._follow(record)
                if driver is None and record.arbiter is ArbiterKind.CLUSTER:
                    driver = self._admit(record)
                if driver is None or not driver.managed:
                    raise OwnershipError(f"{record.display_name} is not in a cluster. Nothing was changed.")
                run(driver)
            except CheckpointdError as error:
                results.put(error)
            else:
                results.put(None)
                if await_replica:
                    driver.after_replica_jobs(lambda: results.put(None))

        self._server.post(call)
        try:
            error = results.get(timeout=COMMAND_TIMEOUT)
        except queue.Empty:
            raise DaemonError(
                "The secondary is overloaded or exiting. Check `checkpointd status`, and retry."
            ) from None
        if error:
            raise error
        if await_replica:
            with suppress(queue.Empty):
                results.get(timeout=DROP_TIMEOUT)

    def disk_commands(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers behind `checkpointd disk quiesce`. Each takes a UUID and VolumeQuiescer's arguments."""

        def quiescer(guest: str) -> VolumeQuiescer:
            if (driver := self._drivers.get(guest)) is None:
                raise StateError(f"This secondary has no replica of {guest}. Run `checkpointd status`.")
            return driver.quiescer

        return {
            "quiesce": lambda guest, timeout_ns: quiescer(guest).quiesce(timeout_ns),
            "renew-quiesce": lambda guest, token: quiescer(guest).renew(token),
            "unquiesce": lambda guest, token: quiescer(guest).unquiesce(token),
        }

    def _traces(self) -> dict[str, EventTrace]:
        return {driver.label: driver.trace for driver in self._drivers.values()}

    # ------------------------------------------------------------ messages, on the server thread

    def _on_control(self, peer: Peer, header: Header, message: Message) -> None:
        if isinstance(message, messages.Hello):
            with self._isolating(message.info.uuid):
                self._on_hello(peer, message)
        elif isinstance(message, messages.CheckRequest):
            with self._reporting(message.info.uuid):
                self._on_check_request(peer, header, message)
        elif isinstance(message, messages.StartRequest):
            with self._isolating(message.uuid):
                self._on_start_request(peer, header, message)
        elif isinstance(message, messages.Handover):
            with self._isolating(message.uuid):
                self._on_handover(peer, header, message.uuid)
        elif guest := self._driver_of(peer, header) or self._quarantine_of(peer, header):
            with self._isolating(guest.uuid):
                guest.on_control(peer, message)
        elif isinstance(message, messages.EngineLost):
            with self._isolating(message.uuid):
                self._on_unknown_supervisor(peer, header, message.uuid)
        else:
            self._dropped[header.kind.name] += 1

    def _on_bulk(self, peer: Peer, header: Header, payload: memoryview) -> None:
        if (driver := self._driver_of(peer, header)) is None:
            self._dropped[header.kind.name] += 1
            return
        try:
            driver.on_bulk(peer, header, payload)
        except FrameError:  # the peer's fault, which the server reports
            raise
        except Exception as error:  # noqa: BLE001 - logged
            self._quarantine(driver.uuid, error)

    def _on_bad_frame(self, peer: Peer, error: FrameError) -> None:
        self._metrics.bad_frame()
        self._each(lambda driver: driver.on_bad_frame(peer, str(error)))

    def _driver_of(self, peer: Peer, header: Header) -> GuestDriver | None:
        return next(iter(self._each(lambda driver: driver if driver.owns(peer, header) else None)), None)

    def _quarantine_of(self, peer: Peer, header: Header) -> Quarantine | None:
        return next((each for each in self._quarantined.values() if each.owns(peer, header)), None)

    def _on_check_request(self, peer: Peer, header: Header, check: messages.CheckRequest) -> None:
        driver = self._drivers.get(check.info.uuid)
        guest_here = self._runs_other_domain(check.info.uuid, identity_of(check.info)) is not False
        facts = driver.replica_facts(identity_of(check.info)) if driver else ReplicaFacts()
        if quarantine := self._quarantined.get(check.info.uuid):
            facts = ReplicaFacts(problem=quarantine.reason)
        self._preflight.respond(peer, header, check, guest_here=guest_here, facts=facts)

    def _on_start_request(self, peer: Peer, header: Header, request: messages.StartRequest) -> None:
        """Answer the start gate of the guest's other host. Another thread reads the volumes, which may hang."""
        uuid, driver = request.uuid, self._drivers.get(request.uuid)
        if request.content is None:
            self._answer_start(peer, header, request, ())
            return
        check = OverwriteCheck(self._records, self._hypervisor, uuid)
        disks = driver.replica_facts(request.domain).disks if driver else None

        def answer(volumes: Sequence[VolumeProbe]) -> None:
            with self._isolating(uuid):
                self._answer_start(peer, header, request, volumes)

        def probe() -> None:
            with self._reporting(uuid):
                self._server.post(partial(answer, check.probe_for_boot(disks)))

        self._start_checks = [each for each in self._start_checks if each[1].running]
        if sum(guest == uuid for guest, _ in self._start_checks) < MAX_START_CHECKS:
            self._start_checks.append((uuid, call := BackgroundCall("start-check")))
            call.start(probe)

    def _answer_start(
        self, peer: Peer, header: Header, request: messages.StartRequest, volumes: Sequence[VolumeProbe]
    ) -> None:
        respond = partial(self._server.send, peer, session=header.session, term=header.term)
        running = self._runs_other_domain(request.uuid, request.domain)
        try:
            record = self._records.load(request.uuid)
        except StateError as error:
            log.error("%s: Objecting to a start of the guest on its other host. %s", request.uuid, error)
            respond(messages.StartReply(start_rules.unreadable_record(request.uuid, request.arbiter)))
            return
        source = Lineage(request.generations, request.domain)
        comparison = containment.compare(record, volumes, source, request.content or {})
        driver = self._follow(record)
        refusal = start_rules.objection(
            record,
            comparison,
            running=running is not False,
            replica=driver.may_promote if driver else self._has_quarantined_replica(request.uuid),
            arbiter=request.arbiter,
            term=request.adopted_term,
        )
        if (
            driver
            and refusal is None
            and request.arbiter is record.arbiter
            and admits(record, peer.key.decode(), request.adopted_term)
        ):
            driver.handle(ev.BootPermitted(request.adopted_term))
        extents = containment.extents_of(volumes) if refusal and refusal.code == RefusalCode.NOT_COMPARED else {}
        send = partial(respond, messages.StartReply(refusal, extents))
        if request.discarded and driver is not None and record.conflict:
            driver.store_conflict(None, send)
        else:
            send()

    def _on_handover(self, peer: Peer, header: Header, uuid: str) -> None:
        """Without a reply, the primary keeps its guest paused and repeats the message."""
        driver = self._drivers.get(uuid)
        if self._has_quarantined_replica(uuid) or (driver is not None and driver.on_handover(peer, header)):
            return
        try:
            record = self._records.load(uuid)
        except StateError as error:
            reply = messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unreadable", str(error)))
        else:
            if record.arbiter is ArbiterKind.CLUSTER:
                return
            guest_here = self._runs_other_domain(uuid, quiet=True)
            reply = reply_from_record(self._records, record, header.term, guest_here=guest_here)
        self._server.send(peer, reply, session=header.session, term=header.term)

    def _on_unknown_supervisor(self, peer: Peer, header: Header, uuid: str) -> None:
        def is_running() -> bool:
            return bool(self._runs_other_domain(uuid, quiet=True))

        if (driver := self._drivers.get(uuid)) and (refused := driver.supervisor_refusal(header.session, is_running)):
            self._server.send(peer, refused, session=header.session, term=refused.term)
        else:
            self._dropped[header.kind.name] += 1

    def _on_hello(self, peer: Peer, hello: messages.Hello) -> None:
        info, uuid = hello.info, hello.info.uuid
        retry = self._unanswered.pop(uuid, None) is not None
        try:
            record = self._records.load(uuid)
            if quarantine := self._quarantined.get(uuid):
                if self._runs_other_domain(uuid, identity_of(info), quiet=True) is False:
                    quarantine.on_hello(peer, hello)
                return
            driver = self._follow(record)
            if hello.arbiter is ArbiterKind.CLUSTER and not self._admits_managed(peer, hello, record, driver):
                return
            if record.arbiter is ArbiterKind.CLUSTER and hello.arbiter is ArbiterKind.PAIR:
                refuse_managed(info)
            if driver is not None and driver.managed and hello.arbiter is ArbiterKind.PAIR:
                self._remove_driver(driver)
                driver = None
            idle = driver is None or driver.is_idle
            failed_over = driver is not None and driver.failed_over
            if self._stopping and idle:
                if driver is not None:
                    driver.on_hello_during_exit()
                return  # the next process answers
            admitted = failed_over or (driver is not None and driver.ram_pages >= info.ram_pages)
            if problem := self._readiness.problem_without_blocking(info, admitted=admitted):
                raise NotReadyError(problem)
            # The hypervisor is not queried for a guest that has a session or a replica here.
            here = self._runs_other_domain(uuid, identity_of(info), quiet=retry) if idle or failed_over else False
            if here is None:  # a wrong reply would pause the guest on the primary, or let it run twice
                self._unanswered[uuid] = (peer, hello)
                return
            if here and not (record.generations or failed_over or hello.arbiter is ArbiterKind.CLUSTER):
                refuse_clone(info)  # otherwise the lineage of the two copies decides
            driver = driver or self._admit(record)
        except CheckpointdError as error:
            log.error("%s: Refused the primary: %s", uuid, error)
            refused = messages.Refused(hello.session, hello.term, refusal_code(error), str(error))
            self._server.send(peer, refused, session=hello.session, term=hello.term)
            return
        self._metrics.name(uuid, info.name)
        driver.on_hello(peer, hello, record, guest_here=here)

    def _admits_managed(self, peer: Peer, hello: messages.Hello, record: Ownership, driver: GuestDriver | None) -> bool:
        """Return whether to answer the HELLO of a cluster's engine. It is never refused for its term: an early one is
        repeated until this host has adopted that term, and the sender's agent stops an obsolete one.
        """
        if admits(record, peer.key.decode(), hello.term) and not (driver and driver.machine.muted):
            return True
        log.debug("%s: Ignored a HELLO of term %d from %s.", record.uuid, hello.term, peer.address)
        self._dropped["HELLO"] += 1
        return False

    # ------------------------------------------------------------ drivers

    def _follow(self, record: Ownership) -> GuestDriver | None:
        """Return the guest's driver, if any, after it has taken over what the agent has changed in the record."""
        driver = self._drivers.get(record.uuid)
        if driver is not None and driver.managed:
            driver.handle(ev.RecordLoaded(record))
        elif driver is not None and record.arbiter is ArbiterKind.CLUSTER:
            self._remove_driver(driver)
            return None
        return driver

    def _remove_driver(self, driver: GuestDriver) -> None:
        del self._drivers[driver.uuid], self._snapshots[driver.uuid]
        driver.disconnect()
        driver.close()

    def _check_vm_memory(self) -> str | None:
        reserved = sum(each.status.reserved_bytes for each in self._snapshots.values())
        return self._readiness.secondary_vm_shortage(self._each(lambda each: each.secondary_vm_guest), reserved)

    def _admit(self, record: Ownership) -> GuestDriver:
        """Add a driver, closing obsolete ones if the limit is reached. Raises CheckpointdError."""
        if len(self._drivers) >= MAX_DOMAINS:
            self._each(lambda driver: self._remove_driver(driver) if driver.is_obsolete else None)
        if len(self._drivers) >= MAX_DOMAINS:
            raise CheckpointdError(
                f"The secondary has reached its limit of {MAX_DOMAINS} guests. Use another secondary for this guest."
            )
        self._drivers[record.uuid] = driver = self._new_driver(record)
        self._publish(record.uuid)
        return driver

    def _new_driver(
        self,
        record: Ownership,
        name: str = "",
        unfinished: FailoverRecord | None = None,
        last: StateChange | None = None,
        worker: ReplicaWorker | None = None,
    ) -> GuestDriver:
        budget = self._budget.account()
        worker = worker or ReplicaWorker(
            budget,
            self._hypervisor.restorer(self._failover_log),
            self._failover_log,
            record.uuid,
            GuestDisks(
                record.uuid,
                self._records.host_dir,
                self._options.disk_journal,
                budget,
                self._hypervisor.volumes,
                undo_limit=self._options.disk_undo_log,
            ),
            OverwriteCheck(self._records, self._hypervisor, record.uuid),
            replica_dir=self._options.replica_dir,
            exporter=self._exporter,
            clock=self._clock,
        )
        if name:
            self._metrics.name(record.uuid, name)
        metrics = self._metrics.domain(record.uuid)
        link = GuardedLink(self._server, partial(self._quarantine, record.uuid))
        return GuestDriver(record, self._context, link, worker, metrics, unfinished, last, name)

    def _neighbours(self, uuid: str, host: HostIdentity) -> list[PeerLiveness]:
        scope = fence_scope(self._options, self._hypervisor, host)
        return self._each(lambda driver: None if driver.uuid == uuid else driver.liveness_in(scope))

    def _publish(self, uuid: str) -> None:
        """Replace the snapshot of a guest, unless its driver has been disconnected."""
        if driver := self._drivers.get(uuid):
            self._replace_snapshot(driver, self._status_of(driver), peer_connected=driver.peer_connected)

    def _publish_quarantine(self, quarantine: Quarantine) -> None:
        previous = self._snapshots.get(quarantine.uuid)
        connected = previous is not None and previous.peer_connected  # a quarantine has no failure detector
        self._replace_snapshot(quarantine, quarantine.build_status(), peer_connected=connected)

    def _status_of(self, driver: GuestDriver) -> ReplicaStatus:
        with self._reporting(driver.uuid):
            return driver.build_status()
        return driver.reduced_status(self._internal_errors[driver.uuid])

    def _replace_snapshot(
        self, source: GuestDriver | Quarantine, status: ReplicaStatus, *, peer_connected: bool
    ) -> None:
        uuid = source.uuid
        previous, metrics = self._snapshots.get(uuid), self._metrics.domain(uuid)
        if previous is None:
            metrics.follow_snapshot(partial(self._read_snapshot, uuid))
            metrics.follow_split_brain(partial(self._has_conflict, uuid))
        self._snapshots[uuid] = StatusSnapshot(
            status=replace(status, reserved_bytes=source.ram_pages * PAGE_SIZE),
            alarms=metrics.alarms,
            peer_connected=peer_connected,
            protection_since=protection_since(previous, status),
            published_ns=self._clock(),
            source=source,
        )

    def _on_state_change(self, change: StateChange) -> None:
        wake_agent(self._options.run_dir)
        if self.on_state:
            self.on_state(change)

    def _runs_other_domain(self, uuid: str, requester: str = "", *, quiet: bool = False) -> bool | None:
        driver = self._drivers.get(uuid)
        promoted = driver is not None and driver.state is SecondaryState.ACTIVE
        return self._domains.runs_other_domain(uuid, requester, promoted=promoted, quiet=quiet)

    def _image_exists(self, uuid: str) -> bool:
        directory = self._options.replica_dir
        return directory is not None and (directory / f"{uuid}.image").exists()

    def _may_exit(self) -> bool:
        """Ask the primaries to invalidate their replicas, and return whether no guest depends on this process.

        A primary is not asked while its host may be fenced for another guest, because its guest would be lost too.
        """
        since_ns = self._stop_requested_ns
        at_risk = self._each(lambda each: (each, each.primary_machine) if each.may_need_fence(since_ns) else None)

        def may_exit(driver: GuestDriver) -> bool:
            exposed = any(each is not driver and machine == driver.primary_machine for each, machine in at_risk)
            return driver.may_exit(may_request=not exposed)

        return all(self._each(may_exit)) and not any(each.may_have_replica for each in self._quarantined.values())

    def _tick(self) -> None:
        if self._stopping and not self._evicting and self._may_exit():  # first, so that no driver starts a fence
            self._server.stop()
            return
        for uuid, (peer, hello) in list(self._unanswered.items()):
            with self._isolating(uuid):
                self._on_hello(peer, hello)
        now_ns = self._clock()
        for uuid, quarantine in list(self._quarantined.items()):
            with self._isolating(uuid):
                complete = quarantine.advance()
                self._publish_quarantine(quarantine)
                if complete and now_ns >= self._backoffs[uuid].due_ns:
                    self._restart(quarantine)
        self._each(lambda driver: driver.tick(now_ns))
        self._metrics.receive_buffer(self._budget.used)
        self._metrics.auth_failures(self._server.denied)

    # ------------------------------------------------------------ internal errors

    @contextmanager
    def _isolating(self, uuid: str) -> Iterator[None]:
        """Quarantine the guest at an exception. Only for the server thread."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged
            self._quarantine(uuid, error)

    @contextmanager
    def _reporting(self, uuid: str) -> Iterator[None]:
        """Only raise the alarm at an exception, because the block changes nothing. Thread-safe."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged
            self._report_error(uuid, error)

    def _each(self, call: Callable[[GuestDriver], Result | None]) -> list[Result]:
        """Return the results of `call` for all drivers, without None. An exception quarantines that driver's guest."""
        results = []
        for uuid, driver in list(self._drivers.items()):
            try:
                if uuid in self._drivers and (result := call(driver)) is not None:
                    results.append(result)
            except Exception as error:  # noqa: BLE001 - logged
                self._quarantine(uuid, error)
        return results

    def _report_error(self, uuid: str, error: Exception) -> None:
        """Raise the alarm for an internal error. A repetition is not logged. Thread-safe."""
        if isinstance(error, StateError) and uuid not in self._drivers:  # from loading the record, which is no bug
            problem = Problem("record-unreadable", str(error))
        elif failpoints.strict():
            raise error
        else:
            problem = problems.internal_error(error)
        metrics = self._metrics.domain(uuid)
        metrics.internal_error()
        if problem != self._internal_errors.get(uuid):
            self._internal_errors[uuid] = problem
            events = ""
            with suppress(Exception):  # there may be no driver, or the same bug may affect its trace
                events = "".join(f"\n{line}" for line in self._drivers[uuid].trace.lines()[-EVENTS_LOGGED:])
            log.error("%s: %s Other guests are not affected.%s", uuid, problem, events, exc_info=error)

    def _quarantine(self, uuid: str, error: Exception) -> None:
        self._report_error(uuid, error)
        cause, backoff, now_ns = self._internal_errors[uuid], self._backoffs[uuid], self._clock()
        if now_ns >= backoff.due_ns:  # errors while it waits must not postpone the next attempt forever
            backoff.on_error(now_ns)
        if quarantine := self._quarantined.get(uuid):
            quarantine.cause = cause
            self._publish_quarantine(quarantine)
            return
        driver = self._drivers.pop(uuid, None)
        self._quarantined[uuid] = quarantine = Quarantine(uuid, driver, cause, self._server, self._records)
        if driver:
            driver.disconnect()
        self._publish_quarantine(quarantine)
        log.error("%s: The guest is quarantined. %s See `checkpointd runbook quarantined`.", uuid, cause.message)
        states = driver.machine.state if driver else SecondaryState.WAITING, SecondaryState.QUARANTINED
        change = history.StateChange(
            "secondary", quarantine.name, uuid, *states, str(cause), quarantine.since, True, cause.code
        )
        with self._reporting(uuid):
            self._on_state_change(change)

    def _has_quarantined_replica(self, uuid: str) -> bool:
        return uuid in self._quarantined and self._quarantined[uuid].may_have_replica

    def _restart(self, quarantine: Quarantine) -> None:
        """Replace a quarantine by a new driver, unless its replica has to be closed first."""
        uuid = quarantine.uuid
        record = self._records.load(uuid)
        if failed := quarantine.driver_with_replica(record):
            driver = self._recover_driver(record, quarantine.name, worker=failed.worker)
            driver.inherit(failed, record, quarantine.cause)
        elif quarantine.advance():
            OverwriteCheck(self._records, self._hypervisor, uuid).end()
            driver = self._recover_driver(record, quarantine.name)
            driver.scan_disks(record)
        else:
            return
        self._drivers[uuid] = driver
        del self._quarantined[uuid]
        driver.report_restart(quarantine.cause)


def _log_check_error(error: Exception) -> None:
    log.error("Cannot answer `checkpointd check`. %s", problems.internal_error(error), exc_info=error)


def _close_all(drivers: list[GuestDriver | Quarantine]) -> None:
    """Close drivers concurrently, because each may wait for an xl process to exit."""
    if not drivers:
        return
    with ThreadPoolExecutor(CLOSE_THREADS, "closer") as pool, ExitStack() as stack:
        for closing in [pool.submit(driver.close) for driver in drivers]:
            stack.callback(closing.result)
