"""The secondary daemon: the server, and one driver per guest.

SecondaryService routes each message to the driver of its guest. The memory that primaries can claim is bounded: epochs
by --receive-buffer, guests by MAX_DOMAINS, and images and secondary VMs by the host's memory.
"""

from __future__ import annotations

import logging
import queue
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from checkpointd.daemon import history
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.crash_report import CrashReport
from checkpointd.daemon.status import SecondaryStatus, unsafe_settings
from checkpointd.ha import arbiter, permits
from checkpointd.ha.cluster_record import ClusterRecord
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Lineage, Ownership
from checkpointd.hypervisor.capacity import secondary_vm_memory
from checkpointd.secondary.admission import Admission, LocalDomains, refusal_code
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.context import DriverContext, ReplicaFacts
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.guest.fencer import create_fence, fence_scope
from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.machine import SecondaryState, handover
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.cluster import admits
from checkpointd.secondary.preflight import PreflightResponder
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.secondary.replica.worker import ReplicaWorker
from checkpointd.util import codec, failpoints
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError, DaemonError, FenceError, OwnershipError, StateError, UsageError
from checkpointd.util.fs import make_private_directory, refuse_copy_on_write
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify, uptime_ns
from checkpointd.wire import messages
from checkpointd.wire.server import ReplicationServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.daemon.crash_report import EventTrace
    from checkpointd.daemon.history import StateChange
    from checkpointd.daemon.metrics import SecondaryMetrics
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.base import DomainInfo, HostIdentity, Hypervisor
    from checkpointd.secondary.disk.snapshot_freeze import VolumeFreezer
    from checkpointd.wire.frames import FrameError, Header
    from checkpointd.wire.keys import KeyStore
    from checkpointd.wire.messages import Message
    from checkpointd.wire.server import Peer
    from checkpointd.wire.sockets import Context


log = logging.getLogger(__name__)

MAX_DOMAINS = 1024  # no real host has memory for so many replicas; this bounds a trusted peer that invents UUIDs
TICK_NS = 50_000_000
MIN_TICKS_PER_TIMEOUT = 10  # a short --peer-timeout shortens the tick
# ns; a reachable primary without progress raises an alarm after this time, well before its --stall-timeout of 60 s.
STUCK_NS = 20_000_000_000
RELEASE_TIMEOUT = 4.0  # s; closing volumes is quick, and the operator's command times out after 5 s
DROP_TIMEOUT = 1.0  # s that a command waits for a dropped replica's volumes to be closed; it succeeds regardless
CLOSE_THREADS = 8  # drivers that are closed concurrently at exit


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
        clock: Callable[[], int] = uptime_ns,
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
        self._admission = Admission(hypervisor, in_memory=options.replica_storage == "memory")
        self._exporter = ImageExporter(options.keep_images) if options.keep_images else None
        self._drivers: dict[str, GuestDriver] = {}  # by UUID
        self._dropped: Counter[str] = Counter()  # messages of unknown sessions, by kind
        self._stopping = False
        self._stop_requested_ns = 0
        self._releasing = False  # release() waits for the server thread, which must not exit meanwhile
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
            on_state=self._on_state_change,
            neighbours=self._neighbours,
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
        )
        self._preflight = PreflightResponder(options, hypervisor, self._server)
        with ExitStack() as undo:
            undo.callback(self.close)
            self._load(records.records())
            undo.pop_all()

    def _load(self, records: list[Ownership]) -> None:
        """Create drivers for the guests with a completed or interrupted failover, a split brain, or a disk replica,
        which may be the only copy of the guest.
        """
        shown = [each for each in records if each.promoted or each.failover or each.replicas or each.conflict]
        names = self._domains.names() if any(record.promoted for record in shown) else {}
        last = history.last_of("secondary", self._options.state_dir) if shown else {}
        for record in records:
            OverwriteCheck(self._records, self._hypervisor, record.uuid).end()  # memory replicas die with the process
        for record in shown:
            if record.cluster and record.failover:  # the last process may have died before the claim was synced
                self._records.update(record.uuid, lambda unchanged: unchanged)
            name = names.get(record.uuid) or record.name or (record.failover.name if record.failover else "")
            self._add_driver(record, name, record.failover, last.get(record.uuid)).scan_disks(record)

    @property
    def ports(self) -> tuple[int, int]:
        """The bound control port and bulk port."""
        return self._server.control_port, self._server.bulk_port

    def run(self) -> None:
        """Serve until stop(). Re-raises an exception from any of the threads."""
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
            stack.callback(_close_all, [*self._drivers.values()])
            stack.callback(self._server.close)
            self._drivers = {}

    # ------------------------------------------------------------ commands, from other threads

    def status(self) -> SecondaryStatus:
        """Return a snapshot of the daemon and all its guests."""
        return SecondaryStatus(
            domains=tuple(driver.status() for driver in list(self._drivers.values())),
            unsafe=unsafe_settings(self._options.unsafe),
            receive_buffer=self._budget.limit,
            receive_buffer_used=self._budget.used,
            dropped=dict(self._dropped),
            stopping=self._stopping,
        )

    def not_ready(self) -> list[str]:
        """List the guests that should be protected but could not fail over now, with the reasons."""
        drivers = list(self._drivers.values())
        return [f"{each.label}: {each.state}: {problem}" for each in drivers if (problem := each.not_ready())]

    def failover(self, guest: str) -> None:
        """Promote `guest`, a UUID, without a fence, because an operator confirms that the primary is down. Raises
        FenceError or VolumeError.
        """
        now_ns = self._clock()  # first: a later heartbeat must void this confirmation
        if (driver := self._drivers.get(guest)) is None:
            raise FenceError(f"This secondary has no replica of {guest}. Run `checkpointd status`.")
        driver.force_failover(now_ns)

    def release(self, guest: str, reason: str, replica: bool) -> None:
        """Close the volumes of `guest`, a UUID, and drop its memory, for `failover --force` and `discard`. A complete
        replica is dropped only with `replica`. Raises OwnershipError.
        """
        driver = self._drivers.get(guest)
        if driver is None:
            return
        released: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._releasing = True
        try:
            self._server.post(lambda: driver.release(reason, replica=replica, then=released.put))
            with suppress(queue.Empty):
                if released.get(timeout=RELEASE_TIMEOUT):
                    return
        finally:
            self._releasing = False
        raise OwnershipError(
            f"The secondary still uses its copy of {driver.label} (state {driver.state}). Ownership is unchanged. Stop "
            "the guest's primary, check `checkpointd status`, and retry."
        )

    def claim(self, guest: str, term: int) -> None:
        """Begin to claim `guest`, a UUID, whose primary is lost in `term`. The state is `claimed` once the claim is
        stored. Idempotent. Raises OwnershipError without such a replica.
        """
        self._command(guest, lambda driver: driver.claim(term))

    def promote(self, guest: str, record: Any) -> None:
        """Adopt `record`, an encoded ClusterRecord with which this host's claim has won, and begin to start the guest.
        The state is then `promoting`, `active` or `failed`. Idempotent. Raises OwnershipError and StateError.
        """
        try:
            won = codec.decode(ClusterRecord, record)
        except codec.CodecError as error:
            raise UsageError(f"The record for {guest} is invalid: {error}. Nothing was changed.") from None

        def promoted(old: Ownership) -> Ownership:
            stored = old.cluster
            if stored is None or won.owner != stored.host or not (stored.has_claim or stored.record == won):
                raise OwnershipError(
                    f"This host has no claim to {old.display_name} that term {won.term} could follow from. Nothing "
                    "was changed. Check `checkpointd status`."
                )
            return old.adopted(stored.host, won, None)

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
        if record.cluster and record.term < term:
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
            try:
                record = self._records.load(guest)
                driver = self._follow(record)
                if driver is None and record.cluster:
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
            error = results.get(timeout=RELEASE_TIMEOUT - DROP_TIMEOUT)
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
        """Return the handlers behind `checkpointd disk freeze`. Each takes a UUID and VolumeFreezer's arguments."""

        def freezer(guest: str) -> VolumeFreezer:
            if (driver := self._drivers.get(guest)) is None:
                raise StateError(f"This secondary has no replica of {guest}. Run `checkpointd status`.")
            return driver.freezer

        return {
            "freeze": lambda guest, timeout_ns: freezer(guest).freeze(timeout_ns),
            "renew-freeze": lambda guest, token: freezer(guest).renew(token),
            "thaw": lambda guest, token: freezer(guest).thaw(token),
        }

    def _traces(self) -> dict[str, EventTrace]:
        return {driver.label: driver.trace for driver in self._drivers.values()}

    # ------------------------------------------------------------ messages, on the server thread

    def _on_control(self, peer: Peer, header: Header, message: Message) -> None:
        if isinstance(message, messages.Hello):
            self._on_hello(peer, message)
        elif isinstance(message, messages.CheckRequest):
            self._on_check_request(peer, header, message)
        elif isinstance(message, messages.StartRequest):
            self._on_start_request(peer, header, message)
        elif isinstance(message, messages.Handover):
            self._on_handover(peer, header, message.uuid)
        elif driver := self._driver_of(peer, header):
            driver.on_control(peer, message)
        elif isinstance(message, messages.EngineLost) and (refused := self._supervisor_refusal(message.uuid, header)):
            self._server.send(peer, refused, session=header.session, term=refused.term)
        else:
            self._dropped[header.kind.name] += 1

    def _on_bulk(self, peer: Peer, header: Header, payload: memoryview) -> None:
        if driver := self._driver_of(peer, header):
            driver.on_bulk(peer, header, payload)
        else:
            self._dropped[header.kind.name] += 1

    def _on_bad_frame(self, peer: Peer, error: FrameError) -> None:
        self._metrics.bad_frame()
        for driver in self._drivers.values():
            driver.on_bad_frame(peer, str(error))

    def _driver_of(self, peer: Peer, header: Header) -> GuestDriver | None:
        for driver in self._drivers.values():
            if driver.owns(peer, header):
                return driver
        return None

    def _on_check_request(self, peer: Peer, header: Header, check: messages.CheckRequest) -> None:
        driver = self._drivers.get(check.uuid)
        guest_here = self._runs_other_domain(check.uuid, check.domain) is not False
        facts = driver.replica_facts(check.domain) if driver else ReplicaFacts()
        self._preflight.respond(peer, header, check, guest_here=guest_here, facts=facts)

    def _on_start_request(self, peer: Peer, header: Header, request: messages.StartRequest) -> None:
        """Answer the start gate of the guest's other host. Without a reply, that gate stays closed."""
        running = self._runs_other_domain(request.uuid, request.domain)
        try:
            record = self._records.load(request.uuid)
        except StateError as error:
            log.error(
                "%s: Cannot answer the other host's request to start the guest, so it is not started there. %s",
                request.uuid,
                error,
            )
            return
        driver = self._follow(record)
        refusal = arbiter.objection(
            record,
            Lineage(request.generations, request.domain),
            running=running is not False,
            replica=driver is not None and driver.may_promote,
            term=request.cluster_term,
        )
        if driver and refusal is None and admits(record, peer.key.decode(), request.cluster_term):
            driver.handle(ev.BootPermitted(request.cluster_term))
        reply = messages.StartReply(refusal)
        send = partial(self._server.send, peer, reply, session=header.session, term=header.term)
        if request.discarded and driver is not None and record.conflict:
            driver.store_conflict(None, send)
        else:
            send()

    def _on_handover(self, peer: Peer, header: Header, uuid: str) -> None:
        """Without a reply, the primary keeps its guest paused and repeats the message."""
        driver = self._drivers.get(uuid)
        if driver is not None and driver.on_handover(peer, header):
            return
        try:
            record = self._records.load(uuid)
        except StateError as error:
            reply = messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unreadable", str(error)))
        else:
            if record.cluster:
                return
            reply = handover.from_record(record, header.term, guest_here=self._runs_other_domain(uuid, quiet=True))
        self._server.send(peer, reply, session=header.session, term=header.term)

    def _supervisor_refusal(self, uuid: str, header: Header) -> messages.Refused | None:
        if (driver := self._drivers.get(uuid)) is None:
            return None
        return driver.supervisor_refusal(header.session, lambda: bool(self._runs_other_domain(uuid, quiet=True)))

    def _on_hello(self, peer: Peer, hello: messages.Hello) -> None:
        info, uuid = hello.info, hello.info.uuid
        retry = self._unanswered.pop(uuid, None) is not None
        try:
            record = self._records.load(uuid)
            driver = self._follow(record)
            if hello.managed and not self._admits_managed(peer, hello, record, driver):
                return
            if record.cluster and not hello.managed:
                self._admission.refuse_managed(info)
            if driver is not None and driver.managed and not hello.managed:
                self._remove_driver(driver)
                driver = None
            idle = driver is None or driver.is_idle
            failed_over = driver is not None and driver.failed_over
            if self._stopping and idle:
                if driver is not None:
                    driver.on_hello_during_exit()
                return  # the next process answers
            self._admission.require(info, self._other_replica_pages(driver, info))
            # The hypervisor is not queried for a guest that has a session or a replica here.
            here = self._runs_other_domain(uuid, identity_of(info), quiet=retry) if idle or failed_over else False
            if here is None:  # a wrong reply would pause the guest on the primary, or let it run twice
                self._unanswered[uuid] = (peer, hello)
                return
            if here and not (record.generations or failed_over or hello.managed):
                self._admission.refuse_clone(info)  # otherwise the lineage of the two copies decides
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
        elif driver is not None and record.cluster:
            self._remove_driver(driver)
            return None
        return driver

    def _remove_driver(self, driver: GuestDriver) -> None:
        del self._drivers[driver.uuid]
        driver.close()

    def _other_replica_pages(self, driver: GuestDriver | None, info: DomainInfo) -> int:
        """Count the pages of the other replicas. Return 0 if this guest's replica already has its memory, or if the
        guest has failed over: its primary must be refused for that reason, however little memory there is.
        """
        if driver is not None and (driver.ram_pages >= info.ram_pages or driver.failed_over):
            return 0
        return sum(other.ram_pages for other in self._drivers.values() if other is not driver)

    def _check_vm_memory(self) -> str | None:
        drivers, journal = self._drivers.values(), self._options.disk_journal
        vm_bytes = sum(secondary_vm_memory(info, journal) for each in drivers if (info := each.secondary_vm_guest))
        return self._admission.check_secondary_vms(sum(each.ram_pages for each in drivers), vm_bytes)

    def _admit(self, record: Ownership) -> GuestDriver:
        """Add a driver, closing obsolete ones if the limit is reached. Raises CheckpointdError."""
        if len(self._drivers) >= MAX_DOMAINS:
            for driver in [driver for driver in self._drivers.values() if driver.is_obsolete]:
                self._remove_driver(driver)
        if len(self._drivers) >= MAX_DOMAINS:
            raise CheckpointdError(
                f"The secondary has reached its limit of {MAX_DOMAINS} guests. Use another secondary for this guest."
            )
        return self._add_driver(record)

    def _add_driver(
        self,
        record: Ownership,
        name: str = "",
        unfinished: FailoverRecord | None = None,
        last: StateChange | None = None,
    ) -> GuestDriver:
        worker = ReplicaWorker(
            self._budget,
            self._hypervisor.restorer(self._failover_log),
            self._failover_log,
            record.uuid,
            GuestDisks(
                record.uuid,
                self._records.host_dir,
                self._options.disk_journal,
                self._budget,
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
        driver = GuestDriver(record, self._context, self._server, worker, metrics, unfinished, last, name)
        self._drivers[record.uuid] = driver
        return driver

    def _neighbours(self, uuid: str, host: HostIdentity) -> list[PeerLiveness]:
        scope = fence_scope(self._options, self._hypervisor, host)
        others = [driver.liveness_in(scope) for driver in list(self._drivers.values()) if driver.uuid != uuid]
        return [each for each in others if each]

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
        drivers = list(self._drivers.values())
        at_risk = [driver for driver in drivers if driver.may_need_fence(self._stop_requested_ns)]
        may_exit = True
        for driver in drivers:  # all of them, because each logs what it waits for
            exposed = any(each is not driver and each.primary_machine == driver.primary_machine for each in at_risk)
            may_exit &= driver.may_exit(may_request=not exposed)
        return may_exit

    def _tick(self) -> None:
        if self._stopping and not self._releasing and self._may_exit():  # first, so that no driver starts a fence
            self._server.stop()
            return
        for peer, hello in list(self._unanswered.values()):
            self._on_hello(peer, hello)
        now_ns = self._clock()
        for driver in self._drivers.values():
            driver.tick(now_ns)
        self._metrics.receive_buffer(self._budget.used)
        self._metrics.auth_failures(self._server.denied)


def _close_all(drivers: list[GuestDriver]) -> None:
    """Close drivers concurrently, because each may wait for an xl process to exit."""
    if not drivers:
        return
    with ThreadPoolExecutor(CLOSE_THREADS, "closer") as pool, ExitStack() as stack:
        for closing in [pool.submit(driver.close) for driver in drivers]:
            stack.callback(closing.result)
