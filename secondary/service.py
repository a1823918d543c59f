"""The standby of all guests of one daemon: its ports, and a driver for each guest.

SecondaryService owns the acceptor, the drivers by UUID, and what the drivers share. It finds out which guest a message
is about, and the driver answers. Four questions belong to others: Admission says which guests are taken in, Presence
which run here, Preflights what a `check` is told, and Parting when the process may end.

Memory that primaries can claim is bounded: epochs by --receive-buffer, guests by their number, images by the machine's
memory.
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
from checkpointd.daemon.crash_report import CrashReport
from checkpointd.ha import arbiter
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.windows import uptime_ns
from checkpointd.ha.ownership import Lineage
from checkpointd.secondary.admission import Admission, LocalDomains, refusal_code
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.context import DriverConfig, DriverContext
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.guest.fencer import create_fence, fence_scope
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.machine import PROMOTED, SecondaryState
from checkpointd.secondary.preflight import PreflightResponder
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.secondary.replica.worker import ReplicaWorker
from checkpointd.util import failpoints
from checkpointd.util.domain import identity_of
from checkpointd.util.errors import CheckpointdError, FenceError, OwnershipError, StateError
from checkpointd.util.fs import make_private_directory, refuse_copy_on_write
from checkpointd.util.proc import identify
from checkpointd.wire import messages
from checkpointd.wire.server import ReplicationServer

if TYPE_CHECKING:
    from collections.abc import Callable
    from fractions import Fraction

    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.daemon.crash_report import EventTrace
    from checkpointd.daemon.history import StateChange
    from checkpointd.daemon.metrics import SecondaryMetrics
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.fencing.windows import FenceWindows, LastContact
    from checkpointd.ha.ownership import FailoverRecord, Ownership
    from checkpointd.hypervisor.base import DomainInfo, HostIdentity, Hypervisor
    from checkpointd.secondary.disk.freeze import VolumeFreezer
    from checkpointd.wire.frames import FrameError, Header
    from checkpointd.wire.keys import KeyStore
    from checkpointd.wire.messages import Message
    from checkpointd.wire.server import Peer
    from checkpointd.wire.sockets import Context


log = logging.getLogger(__name__)

# Guests that one daemon stands by for. No real machine has memory for so many replicas: the limit is for a trusted peer
# that makes up UUIDs.
MAX_DOMAINS = 1024
# ns; between two looks for silent engines. A short --peer-timeout gets at least ten looks.
TICK_NS = 50_000_000
TICKS_IN_SILENCE = 10
# ns; an engine that is heard and makes no progress for so long is an alarm. The primary gives protection up after 60 s
# (--stall-timeout), so an operator hears of it well before.
STUCK_NS = 20_000_000_000
RELEASE_TIMEOUT = 4.0  # s; volumes are synced and closed in a moment, and the operator's command waits for 5 s
CLOSERS = 8  # drivers that are closed at the same time when the daemon ends
NS = 1_000_000_000


class SecondaryService:
    """The secondary's daemon. It serves in the thread that calls run(), until stop(). The constructor binds both ports,
    takes up what an earlier process left, and raises WireError or StateError.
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
        self._options = options
        self._hypervisor = hypervisor
        self._records = records = hypervisor.records(options.state_dir)
        self._metrics = metrics
        self._clock = clock
        self._budget = Budget(options.receive_buffer)
        self._activations = FailoverLog(records)
        self._presence = LocalDomains(hypervisor, clock)
        self._admission = Admission(hypervisor, in_memory=options.replica_storage == "memory")
        self._keeper = ImageExporter(options.keep_images) if options.keep_images else None
        self._drivers: dict[str, GuestDriver] = {}  # by UUID
        self._dropped: Counter[str] = Counter()  # messages of sessions that are not here, counted by kind
        self._stopping = False  # set by stop()
        self._releasing = False  # release() waits for the acceptor's thread, which must not end meanwhile
        self._told_ns = 0  # when stop() was called
        # By UUID: HELLOs that wait until the hypervisor can tell whether the guest runs here. Each tick tries again.
        self._unanswered: dict[str, tuple[Peer, messages.Hello]] = {}
        tick_ns = min(TICK_NS, options.peer_timeout // TICKS_IN_SILENCE)
        self._around = DriverContext(
            limits=DriverConfig(
                silence_ns=options.peer_timeout,
                engine_restart_ns=options.engine_restart_timeout,
                stuck_ns=STUCK_NS,
                tick_ns=tick_ns,
                fence_timeout_ns=options.fence_timeout,
                promote_paused=options.promote_paused,
            ),
            budget=self._budget,
            records=records,
            activations=self._activations,
            make_fence=make_fence or (lambda info, address: create_fence(options, hypervisor, info, address)),
            identity=identify(),
            clock=clock,
            image_exists=self._image_exists,
            runs_here=self._presence.runs_here,
            on_state=self._state_changed,
            others_spoke=self._others_spoke,
            others_turns=self._others_turns,
        )
        self.on_ready: Callable[[], object] | None = None  # called once run() serves
        self.on_state: Callable[[StateChange], None] | None = None  # called when a guest's state changes
        for directory in filter(None, (options.replica_dir, options.keep_images)):
            make_private_directory(directory)
        left = self._activations.unfinished()
        if options.replica_dir and not left:  # else the only copy of a guest may be there
            refuse_copy_on_write(options.replica_dir)
        self._acceptor = ReplicationServer(
            context,
            options.listen,
            options.control_port,
            options.bulk_port,
            keys,
            on_control=self._control,
            on_bulk=self._bulk,
            on_error=self._bad_frame,
            on_tick=self._tick,
            tick_s=tick_ns / NS,
        )
        self._preflights = PreflightResponder(options, hypervisor, self._acceptor)
        with ExitStack() as undo:
            undo.callback(self.close)
            self._take_up(records.records())
            undo.pop_all()

    def _take_up(self, records: list[Ownership]) -> None:
        """Continue with the guests that an earlier process took over, and with the failovers that it did not finish.
        Also show those with a split brain, or with a replica of their disks: that may be all that is left of a guest.
        """
        shown = [each for each in records if each.promoted or each.failover or each.replicas or each.conflict]
        names = self._presence.names() if any(record.promoted for record in shown) else {}
        last = history.last_of("secondary", self._options.state_dir) if shown else {}
        for record in records:
            OverwriteCheck(
                self._records, self._hypervisor, record.uuid
            ).end()  # no replica of memory outlives its process
        for record in shown:
            name = names.get(record.uuid) or record.name or (record.failover.name if record.failover else "")
            self._add(record, name, record.failover, last.get(record.uuid)).recall_disks(record)

    @property
    def ports(self) -> tuple[int, int]:
        """The numbers of the control port and the bulk port, as bound."""
        return self._acceptor.control_port, self._acceptor.bulk_port

    def run(self) -> None:
        """Serve until stop(). Raises what went wrong in any of the threads."""
        if self.on_ready:
            self._acceptor.post(self.on_ready)
        path = self._options.state_dir / "failure-secondary.txt"
        try:
            with CrashReport(path, self.status, self._trails):
                self._acceptor.run()
        finally:
            self.close()

    def stop(self) -> None:
        """Have run() end once no guest depends on this process alone. From any thread or signal handler."""
        self._told_ns = self._clock()
        self._stopping = True

    def close(self) -> None:
        """Close every driver and both ports, even if one of them raises. Idempotent."""
        with ExitStack() as everything:  # from the last to the first
            everything.callback(_close_all, [*self._drivers.values()])
            everything.callback(self._acceptor.close)
            self._drivers = {}

    def status(self) -> dict[str, Any]:
        """Return a snapshot of the daemon and all its guests, for people and programs. From any thread."""
        armed = (f"faults armed: {rule.point}" for rule in failpoints.armed())
        return {
            "role": "secondary",
            "domains": [driver.status() for driver in list(self._drivers.values())],
            "epoch_memory_used": self._budget.used,
            "receive_buffer": self._budget.limit,
            "dropped": dict(self._dropped),
            "stopping": self._stopping,
            "unsafe": [*self._options.unsafe, *armed],
        }

    def failover(self, guest: str) -> None:
        """Start `guest`, a UUID, from its replica without a fence, because an operator confirms that its old host is
        off. From any thread. Raises FenceError if the standby is not waiting for that, and VolumeError.
        """
        now_ns = self._clock()  # first: a later heartbeat must void this confirmation
        driver = self._drivers.get(guest)
        if driver is None or not driver.machine.confirmable:
            raise FenceError(f"{guest} does not wait for its old host to be stopped: see `checkpointd status`")
        driver.force(now_ns)

    def release(self, guest: str, reason: str, replica: bool) -> None:
        """Close the volumes of `guest`, a UUID, and drop what is here of its memory, for `failover --force` and
        `discard`. `replica`: even a complete replica. From any thread but the acceptor's. Raises OwnershipError.
        """
        driver = self._drivers.get(guest)
        if driver is None:
            return
        released: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._releasing = True
        try:
            self._acceptor.post(lambda: driver.release(reason, replica=replica, then=released.put))
            with suppress(queue.Empty):
                if released.get(timeout=RELEASE_TIMEOUT):
                    return
        finally:
            self._releasing = False
        raise OwnershipError(
            f"The secondary still uses its copy of {driver.story.called} (state {driver.machine.state}), so ownership "
            "is unchanged. Stop the guest's primary, check `checkpointd status`, and retry"
        )

    def disk_orders(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers behind `checkpointd disk freeze`. Each takes the guest's UUID, then see Freezer."""

        def freezer(guest: str) -> VolumeFreezer:
            if (driver := self._drivers.get(guest)) is None:
                raise StateError(f"this secondary has no replica of {guest}. See `checkpointd status`")
            return driver.freezer

        return {
            "freeze": lambda guest, timeout_ns: freezer(guest).freeze(timeout_ns),
            "renew-freeze": lambda guest, token: freezer(guest).renew(token),
            "thaw": lambda guest, token: freezer(guest).thaw(token),
        }

    def _trails(self) -> dict[str, EventTrace]:
        return {driver.story.called: driver.story.trail for driver in self._drivers.values()}

    def not_ready(self) -> list[str]:
        """List the guests that could not be activated at this moment though they ought to be protected, and why."""
        return [
            f"{driver.story.called}: {why}" for driver in list(self._drivers.values()) if (why := driver.not_ready())
        ]

    # ------------------------------------------------------------ on the acceptor's thread

    def _control(self, peer: Peer, header: Header, message: Message) -> None:
        if isinstance(message, messages.Hello):
            self._hello(peer, message)
            return
        if isinstance(message, messages.CheckRequest):
            self._check(peer, header, message)
            return
        if isinstance(message, messages.StartRequest):
            self._start_request(peer, header, message)
            return
        driver = self._of(peer, header)
        if driver is not None:
            driver.control(peer, message)
        elif isinstance(message, messages.EngineLost):
            self._refuse_watcher(peer, header, message)
        else:
            self._dropped[header.kind.name] += 1

    def _check(self, peer: Peer, header: Header, check: messages.CheckRequest) -> None:
        driver = self._drivers.get(check.uuid)
        self._preflights.take(
            peer,
            header,
            check,
            guest_here=self._lives_beside(check.uuid, check.domain) is not False,
            protected_from=driver.callers.protected_from(check.domain) if driver else "",
            replica=driver.callers.session_copy if driver else None,
            held=driver.volumes if driver else (),
            replica_problem=driver.replica_problem() if driver else "",
        )

    def _start_request(self, peer: Peer, header: Header, request: messages.StartRequest) -> None:
        """Answer the start gate of the guest's other host. Without a reply that gate stays closed."""
        driver = self._drivers.get(request.uuid)
        running = self._lives_beside(request.uuid, request.domain)
        try:
            record = self._records.load(request.uuid)
        except StateError as error:
            log.error("%s", error)
            return
        refusal = arbiter.objection(
            record,
            Lineage(request.generations, request.domain),
            running=running is not False,
            replica=driver is not None
            and (driver.machine.has_replica or driver.machine.state is SecondaryState.PROMOTING),
        )
        reply = messages.StartReply(refusal)
        send = partial(self._acceptor.send, peer, reply, session=header.session, term=header.term)
        if request.discarded and driver is not None and record.conflict:
            driver.store_conflict("", send)
        else:
            send()

    def _refuse_watcher(self, peer: Peer, header: Header, message: messages.EngineLost) -> None:
        """Tell a watcher whose session is over that this side runs its guest, if it does."""
        driver = self._drivers.get(message.uuid)
        if driver is None or not driver.machine.taken_over or self._came_back(driver, header):
            self._dropped[header.kind.name] += 1
            return
        term = driver.machine.term
        refused = messages.Refused(header.session, term, "active", driver.machine.reason)
        self._acceptor.send(peer, refused, session=header.session, term=term)

    def _came_back(self, driver: GuestDriver, header: Header) -> bool:
        """Return whether the guest no longer runs on this host, and the message is of a later engine than the one from
        which the guest was taken over.
        """
        machine = driver.machine
        left = machine.state in PROMOTED and machine.session.number != header.session
        return left and not self._lives_beside(driver.uuid, told=True)

    def _bulk(self, peer: Peer, header: Header, payload: memoryview) -> None:
        driver = self._of(peer, header)
        if driver is None:
            self._dropped[header.kind.name] += 1
            return
        driver.bulk(peer, header, payload)

    def _of(self, peer: Peer, header: Header) -> GuestDriver | None:
        """Return the driver whose session this message belongs to, if this peer has opened that session."""
        for driver in self._drivers.values():
            if driver.callers.owns(peer.key, header.session, header.term):
                return driver
        return None

    def _hello(self, peer: Peer, hello: messages.Hello) -> None:
        uuid = hello.info.uuid
        again = self._unanswered.pop(uuid, None) is not None
        driver = self._drivers.get(uuid)
        if self._stopping and (
            driver is None or driver.machine.state in (SecondaryState.WAITING, SecondaryState.INVALIDATED)
        ):
            if driver is not None:
                driver.parting.followed = True
            return  # the next secondary will answer
        try:
            self._admission.require(hello.info, self._pages_of_others(driver, hello.info))
            here = self._is_elsewhere_on_this_host(driver, hello.info, told=again)
            if here is None:  # a wrong answer would pause the guest there, or let it run twice
                self._unanswered[uuid] = (peer, hello)
                return
            record = self._records.load(uuid)
            if here and not (record.generations or (driver and driver.machine.taken_over)):
                self._admission.refuse_copy(hello.info)  # otherwise the two copies' ancestry gives the reason
            driver = driver or self._take_in(record)
        except CheckpointdError as error:
            log.error("%s: refused: %s", uuid, error)
            refused = messages.Refused(hello.session, hello.term, refusal_code(error), str(error))
            self._acceptor.send(peer, refused, session=hello.session, term=hello.term)
            return
        self._metrics.name(uuid, hello.info.name)
        driver.hello(peer, hello, record, guest_here=here)

    def _is_elsewhere_on_this_host(self, driver: GuestDriver | None, info: DomainInfo, *, told: bool) -> bool | None:
        """Return whether a guest that asks for protection runs on this host in another domain; None: the hypervisor
        cannot tell yet. Nobody looks for a guest that has a session or a replica here.
        """
        if (
            driver
            and not driver.machine.taken_over
            and driver.machine.state not in (SecondaryState.WAITING, SecondaryState.INVALIDATED)
        ):
            return False
        return self._lives_beside(info.uuid, identity_of(info), told=told)

    def _others_spoke(self, host: HostIdentity, but: str, within: Fraction) -> int | None:
        """Return when an engine of another guest spoke last that a fence of the guest `but`, on `host`, would end, too.
        None: none has spoken within this share of the silence by which an engine counts as lost.
        """
        ends = fence_scope(self._options, self._hypervisor, host)
        spoke = [driver.signs.spoke_from(ends, within) for uuid, driver in self._drivers.items() if uuid != but]
        return max((ns for ns in spoke if ns is not None), default=None)

    def _others_turns(self, host: HostIdentity, but: str) -> tuple[LastContact, FenceWindows] | None:
        """Return the last contact and the turns with an engine that may have this host switched off, and that a fence
        of the guest `but`, on `host`, would end, too. None: there is no such engine. From any thread.
        """
        ends = fence_scope(self._options, self._hypervisor, host)
        found = [driver.signs.turns_with(ends) for uuid, driver in list(self._drivers.items()) if uuid != but]
        return max((known for known in found if known), key=lambda known: known[0].latest_ns, default=None)

    def _pages_of_others(self, driver: GuestDriver | None, info: DomainInfo) -> int:
        """Count the pages of the replicas beside which this guest's must fit.

        0 for a guest whose replica has its place already, and for one that this side has taken over: its driver must be
        able to say so, however little memory there is.
        """
        if driver is not None and (driver.ram_pages >= info.ram_pages or driver.machine.taken_over):
            return 0
        return sum(other.ram_pages for other in self._drivers.values() if other is not driver)

    def _add(
        self, record: Ownership, name: str = "", left: FailoverRecord | None = None, last: StateChange | None = None
    ) -> GuestDriver:
        """Make the driver of a guest. `name`: the guest's, if it is known before its primary says it. `left`: the
        guest's activation that an earlier process did not finish. `last`: the guest's last change of state in that
        process.
        """
        worker = ReplicaWorker(
            self._budget,
            self._hypervisor.restorer(self._activations),
            self._activations,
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
            keeper=self._keeper,
            clock=self._clock,
        )
        if name:
            self._metrics.name(record.uuid, name)
        metrics = self._metrics.domain(record.uuid)
        driver = GuestDriver(record, self._around, self._acceptor, worker, metrics, left, last, name)
        self._drivers[record.uuid] = driver
        return driver

    def _take_in(self, record: Ownership) -> GuestDriver:
        """Make the driver of one more guest. If there are too many, first close those whose protection is over and
        whose engine is silent. Raises CheckpointdError if there is no room.
        """
        if len(self._drivers) >= MAX_DOMAINS:
            for driver in [driver for driver in self._drivers.values() if driver.is_over]:
                del self._drivers[driver.uuid]
                driver.close()
        if len(self._drivers) >= MAX_DOMAINS:
            raise CheckpointdError(f"this secondary has {MAX_DOMAINS} guests already")
        return self._add(record)

    def _state_changed(self, change: StateChange) -> None:
        if self.on_state:
            self.on_state(change)

    def _lives_beside(self, uuid: str, asks: str = "", *, told: bool = False) -> bool | None:
        """Return whether the guest runs on this host in another domain than `asks`; None: the hypervisor cannot tell.
        See Presence.lives_beside().
        """
        driver = self._drivers.get(uuid)
        activated = driver is not None and driver.machine.state is SecondaryState.ACTIVE
        return self._presence.lives_beside(uuid, asks, activated=activated, told=told)

    def _image_exists(self, uuid: str) -> bool:
        directory = self._options.replica_dir
        return directory is not None and (directory / f"{uuid}.image").exists()

    def _bad_frame(self, peer: Peer, error: FrameError) -> None:
        """Count a malformed frame, and tell the driver whose session it came by."""
        self._metrics.bad_frame()
        for driver in self._drivers.values():
            if driver.callers.hears(peer):
                driver.fault(str(error))

    def _all_may_end(self) -> bool:
        """Return whether no guest depends on this process any more. Ask the primaries of those that do to let their
        replicas go.

        A primary is not asked as long as its machine may have to be switched off for another guest: its own guest would
        be lost with the machine.
        """
        drivers = list(self._drivers.values())
        doubtful = [driver for driver in drivers if driver.may_need_fence(self._told_ns)]
        waits = False
        for driver in drivers:  # all of them, because each logs what it waits for
            ask = not any(other is not driver and other.lives_on == driver.lives_on for other in doubtful)
            waits |= not driver.may_end(ask=ask)
        return not waits

    def _tick(self) -> None:
        # Look at the end first, so that no driver begins a fence any more.
        if self._stopping and not self._releasing and self._all_may_end():
            self._acceptor.stop()
            return
        for peer, hello in list(self._unanswered.values()):
            self._hello(peer, hello)
        now = self._clock()
        for driver in self._drivers.values():
            driver.tick(now)
        self._metrics.receive_buffer(self._budget.used)
        self._metrics.auth_failures(self._acceptor.denied)


def _close_all(drivers: list[GuestDriver]) -> None:
    """Close several drivers at a time, because each may wait for an xl to die."""
    if not drivers:
        return
    with ThreadPoolExecutor(CLOSERS, "closer") as pool, ExitStack() as everything:
        for closing in [pool.submit(driver.close) for driver in drivers]:
            everything.callback(closing.result)
