"""Protects one domain: runs the threads and sockets around the state machine (primary/machine), and carries out its
instructions.

The epoch loop runs in the thread that calls run(). The control link and the shipper have a thread each. All news
reaches the loop through one queue, so the state machine sees one event at a time.
"""

from __future__ import annotations

import logging
import queue
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from checkpointd.daemon import runbook
from checkpointd.daemon.crash_report import CrashReport, EventTrace
from checkpointd.daemon.history import StateChange
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason
from checkpointd.hypervisor.capacity import mapping_limit
from checkpointd.primary.checkpointer import Checkpointer
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.checksums import DiskThread, LocalChecksums, RegionComparer
from checkpointd.primary.fencer import SecondaryFencer
from checkpointd.primary.machine import PrimaryMachine, PrimaryState, problems
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.policy import primary_policy
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.memory.capture import MemoryCapture, part_bytes
from checkpointd.primary.peer import SecondaryPeer, SessionMessage
from checkpointd.primary.send import ReplicaDigests, Sender, create_compressor
from checkpointd.primary.stats import PrimaryStats, about
from checkpointd.primary.triggers import TriggerThread
from checkpointd.primary.watchdog import Watchdog
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, FenceError, NativeError
from checkpointd.wire import messages

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.block.stall import Stall
    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.hypervisor.base import Domain, HostIdentity
    from checkpointd.wire.bulk_client import BulkLink
    from checkpointd.wire.control_client import ControlLink


log = logging.getLogger(__name__)

_PHASES = {
    state: number for number, state in enumerate(PrimaryState)
}  # the numbers that heartbeats have for the states
# s; the shipper may take so long to stop reading the arenas. It looks at least once a second whether it has to stop.
ABANDON_TIMEOUT = 30.0
# s; a pause that takes so much longer than --suspend-timeout is stuck. A pause takes milliseconds, so a longer one is a
# call that hangs, and the guest stands still meanwhile.
PAUSE_LIMIT = 15.0
# ns; if nothing happens, the state machine gets a tick so often. A command that switches the secondary's host off has a
# second to begin in.
TICK_NS = 250_000_000
# s; between two readings of the output buffer, which cost a call to the guest's host.
OUTPUT_STATS_EVERY = 0.5
# s; between two looks for memory that the guest gave back. The guest may want it again at once, and its balloon driver
# waits for a second if it does not get it.
LOOK_AFTER_EVERY = 0.05


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """How an engine has ended, and what its process does next."""

    exit_code: int
    text: str
    guest: EndReason | None  # why the guest is no more; None: it lives
    later_term: int | None = None  # another engine is to protect the guest, in this term; None: the process ends
    replicated: bool = False  # a standby may still have a replica
    taken_over: bool = False  # the secondary runs the guest, and the guest here stays paused
    resize: bool = False  # the guest's disks are to be grown, and another engine is to protect it
    split_brain: str = ""  # the secondary's description, if it has refused the session for that


def _last_word(step: e.SendInvalidate | e.SendEnd) -> messages.Invalidate | messages.End:
    if isinstance(step, e.SendInvalidate):
        return messages.Invalidate(step.reason, step.keep_pages)
    return messages.End(step.reason, step.disks)


class PrimaryService:
    """Protects one attached domain until run() returns."""

    def __init__(
        self,
        options: PrimaryOptions,
        domain: Domain,
        *,
        term: int,
        first_epoch: int,
        replicated: bool,
        alone: str = "",
        generations: tuple[str, ...] = (),
        reserve: Callable[[int], None],
        control: Callable[[Callable[[messages.Message], None], Callable[[BaseException], None]], ControlLink],
        bulk: Callable[[ControlLink], BulkLink],
        watch: Callable[[HostIdentity], Fence],
        metrics: PrimaryMetrics,
        introduce: Callable[[int], object] = lambda session: None,
    ) -> None:
        """`term`: the term in which the guest lives here. `first_epoch`: the first epoch's number, above every number
        used before. `replicated`: an earlier engine may have left a replica with a standby. `alone`: see
        Protection. `generations`: see Hello. `reserve`: see Stager.
        `watch`, `introduce`: see SecondaryPeer. `control` makes the control link; it gets a function that takes the
        link's messages, and one that takes its fatal errors. `bulk` makes the bulk link.
        """
        self._options = options
        self._domain = domain
        self._term = term
        self._metrics = metrics
        self._events: queue.SimpleQueue[
            e.PrimaryEvent | ReplicaDigests | LocalChecksums | SessionMessage | BaseException
        ] = queue.SimpleQueue()
        info, disks = domain.info, domain.disks
        self._comparison: RegionComparer | None = None
        disk_taker = None
        if disks:
            reader = DiskThread(self._events.put)
            self._comparison = RegionComparer(disks, lambda question: self._control.send(question), reader)
            disk_taker = DiskCapture(
                disks, options.checkpoint_buffers, self._comparison, reader.do, options.resync_rate
            )
        arena_pages = min(
            options.checkpoint_buffer // PAGE_SIZE, info.nr_pfns
        )  # no more than the guest has can be dirty
        self._machine = PrimaryMachine(
            primary_policy(options, info, domain.output.depth, arena_pages, disks=disks is not None),
            first_epoch,
            time.monotonic_ns(),
            output_shut=domain.output.stats().buffering,
            replicated=replicated,
            alone=alone,
            term=term,
        )
        metrics.max_output_delay(options.max_output_delay)
        disk_bytes = sum(info.disks.values()) if disks else 0
        self._stats = PrimaryStats(metrics, info.ram_pages, disk_bytes, options.resync_rate)
        self._peer = SecondaryPeer(
            domain,
            term,
            part_bytes(arena_pages, disks.recorder.ring_bytes if disks else 0),
            watch=watch,
            introduce=introduce,
            figures=self._stats,
            synced=lambda epoch: self._checkpointer.synced(epoch),
            told=self._compare,
            fences=options.peer_fence_command is not None,
            generations=generations,
        )
        self._memory = MemoryCapture(
            domain.table,
            info.nr_pfns,
            self._peer.session.key,
            arenas=options.checkpoint_buffers,
            arena_pages=arena_pages,
            mapping_budget=mapping_limit(info.hypervisor, info.nr_pfns * PAGE_SIZE, options.mapping_budget),
            audit_pages=options.audit_pages,
            suspend_timeout_ns=options.suspend_timeout,
            unlogged=domain.unlogged,
        )
        self._checkpointer = Checkpointer(
            domain,
            self._memory,
            disk_taker,
            self._stats,
            metrics,
            reserve,
            max_output_delay_ns=options.max_output_delay,
        )
        self._control = control(self._deliver, self._events.put)
        self._fencer = SecondaryFencer(options, info, term, self._peer, self._control, self._events.put)
        self._sender = Sender(
            bulk(self._control),
            self._events.put,
            self._events.put,
            metrics.sent_bytes,
            create_compressor(options.compression, options.delta_cache),
        )
        signals = {domain.output.fileno(): Trigger.OUTPUT_WAITS} if options.on_demand else {}
        signals |= {disks.fileno(): Trigger.DISKS_FULL} if disks else {}
        self._output_watch = TriggerThread(signals, self._events.put) if signals else None
        self._progress = 0  # grows with each turn of the loop and each instruction; heartbeats and the watchdog read it
        self._ending: ExitStatus | None = None  # set by Finish: the loop ends
        self._taken_over = False  # the secondary runs the guest; set by PauseGuest
        self._resize = False  # set by resize()
        self._stall: Stall | None = None  # of a volume on this host, at the last check
        self._ship_ns = 0  # when the part on the wire was given to the shipper
        self._output_read = 0.0  # when the output buffer was last read
        self._looked_after = 0.0  # when the guest was last looked after
        self.on_progress: Callable[[int, int], None] | None = None  # (pages copied, pages of RAM)
        self.on_state: Callable[[StateChange], object] | None = None
        self._entered = (self._machine.state, time.time())  # the last state that was announced, and when it began
        self._trail = EventTrace()

    # ------------------------------------------------------------ from other threads

    def stop(self) -> None:
        """End protection in order. run() returns once the secondary has retired its replica, or its time to answer is
        over.
        """
        self._events.put(e.StopRequested())

    def resize(self) -> None:
        """End the session as stop() does, so that the guest's disks can be grown. See Ending.resize."""
        self._resize = True
        self.stop()

    def standalone(self, guest: str) -> int:
        """Let the guest go on without its secondary, because an operator has seen that the secondary's host is off.
        run() returns, so that another engine protects the guest in a later term.

        `guest` is the guest's UUID. Returns the ns since the secondary's last message; 0: there was none. Raises
        FenceError while the secondary is reachable, or if `guest` is another guest.
        """
        if guest != self._domain.info.uuid:
            raise FenceError(f"this primary protects {self._domain.info.name} and no other guest")
        last_contact_ns = self._control.last_received_ns or 0
        silent_ns = time.monotonic_ns() - last_contact_ns
        if self._control.connected or silent_ns <= self._options.peer_timeout:
            raise FenceError(
                f"the secondary at {self._options.secondary} is heard, so its host is not off: nothing is changed"
            )
        self._events.put(e.PeerFenced(self._term + OVERRIDE_TERM_STEP, last_contact_ns))
        return silent_ns if last_contact_ns else 0

    def status(self) -> dict[str, Any]:
        """Return the state and the figures of protection, for people and programs. Any thread may call this."""
        machine, echo = self._machine, self._peer.echo
        state, since = self._state_and_start()
        return {
            **about(self._options, self._domain),
            "state": str(state),
            "since": since,
            "reason": machine.reason,
            "not_ready": self._trouble(state, since),
            "peer": self._options.secondary.host,
            "term": self._term,
            "epoch": machine.epoch,
            "acked_epoch": machine.acked_epoch,
            "in_flight": machine.in_flight,
            "interval_ns": machine.scheduler.interval.ns,
            "early_epochs": dict(machine.scheduler.early),
            **self._stats.status(),
            "sent_bytes": self._sender.sent_bytes,
            "staged_bytes": self._sender.staged_bytes,
            "output_buffering": machine.output.shut,
            "confirmable": machine.awaits_peer,
            "on_peer_loss": self._options.on_peer_loss,
            "standby_fence": (self._options.peer_fence_command or (None,))[0],
            "secondary": str(self._options.secondary),
            "secondary_volumes": dict(zip(self._domain.info.disks, echo.capacities if echo else (), strict=False)),
        }

    def not_ready(self) -> list[str]:
        """Return why the guest is not protected now, or its users get no answers; empty if all is well."""
        return [why] if (why := self._trouble(*self._state_and_start())) else []

    def _state_and_start(self) -> tuple[PrimaryState, float]:
        """Return the state, and when it began (s since 1970). The machine enters a state before the loop has performed
        its instructions, which may take seconds, and only then is the state announced.
        """
        state, (announced, since) = self._machine.state, self._entered
        return state, since if state is announced else time.time()

    def _trouble(self, state: PrimaryState, since: float) -> str:
        machine, timeout = self._machine, self._options.peer_timeout
        why = problems.trouble(
            state,
            machine.reason,
            since=since,
            waiting_ns=self._stats.output_waiting(),
            interval_ns=machine.scheduler.interval.ns,
            limited=self._options.max_output_delay > 0,
            heard=machine.peer_up and time.monotonic_ns() - (self._control.last_received_ns or 0) < timeout,
            fences=self._options.peer_fence_command is not None,
            secondary=self._options.secondary.host,
            guest=self._domain.info.name,
            now=time.time(),
        )
        return "; ".join(filter(None, (self._storage_problem(), why))) or self._fencer.trouble()

    def _storage_problem(self) -> str:
        """Return a message if the guest's storage hangs on either host; otherwise ""."""
        echo = self._peer.echo
        if self._stall is not None:
            return str(self._stall)
        if echo is not None and echo.stalled and self._machine.state is PrimaryState.PROTECTED:
            return "the secondary's storage hangs, so a failover would have to wait. See `checkpointd status` there"
        return ""

    # ------------------------------------------------------------ the loop

    def run(self) -> ExitStatus:
        name = f"{self._domain.info.name} ({self._domain.info.uuid})"
        path = self._options.state_dir / f"failure-primary-{self._domain.info.domid}.txt"
        with CrashReport(path, self.status, lambda: {name: self._trail}) as report:
            return self._serve(lambda: report.write("no progress: the engine was stuck"))

    def _serve(self, last_words: Callable[[], None]) -> ExitStatus:
        # Each change of the mappings counts as progress, too: to map or unmap a guest of many GiB takes longer than any
        # other single call.
        watchdog = Watchdog(
            self._stuck_after,
            lambda: (self._progress, self._checkpointer.pauses, self._memory.mappings.stats()),
            last_words=last_words,
        )
        try:
            self._sender.start()
            self._control.start()
            if self._output_watch is not None:
                self._output_watch.start()
            self._say_hello()
            watchdog.start()
            while self._ending is None:
                self._turn()
            return self._ending
        except BaseException:
            self._domain.supervisor.report_failure()
            raise
        finally:
            watchdog.stop()
            self._close()

    def _stuck_after(self) -> float:
        """Return after how many seconds without progress the loop counts as stuck. An idle loop makes progress once a
        heartbeat; a pause waits until the guest has stopped.
        """
        options = self._options
        rest = PAUSE_LIMIT if self._checkpointer.pausing else (options.stall_timeout + options.heartbeat) / 1e9
        return options.suspend_timeout / 1e9 + rest

    def _turn(self) -> None:
        now = time.monotonic_ns()
        wait = min(self._options.heartbeat, TICK_NS)
        deadline = self._machine.deadline()
        if deadline is not None:
            wait = min(wait, max(0, deadline - now))
        try:
            event = self._events.get(timeout=wait / 1e9) if wait else self._events.get_nowait()
        except queue.Empty:
            self._allow_for(self._control.round_trip_ns)
            last_contact_ns, sent = self._control.last_received_ns or 0, self._sender.confirmed_bytes
            event = e.Tick(last_contact_ns, sent, self._stats.output_waiting(), self._fencer.standoff())
        if isinstance(event, BaseException):
            raise event
        if isinstance(event, e.Sent):
            self._metrics.sent(time.monotonic_ns() - self._ship_ns)
        if isinstance(event, ReplicaDigests):
            self._checkpointer.learn(event)
            event = e.DigestsReceived()
        self._progress += 1
        if isinstance(event, LocalChecksums):
            assert self._comparison is not None, "it has asked for this"
            self._comparison.read(event)
            return
        said = self._peer.understand(event) if isinstance(event, SessionMessage) else event
        if said is not None:
            self._handle(said)
        ended = self._domain.ended() if self._ending is None else None
        if ended is not None:
            self._handle(e.GuestEnded(ended))
        elif self._ending is None and (trouble := self._domain.problem):
            self._handle(e.Unprotectable(str(trouble)))
        self._observe()

    def _allow_for(self, round_trip_ns: int) -> None:
        policy = self._machine.policy.allowing_for(round_trip_ns)
        if policy != self._machine.policy:
            self._machine.policy = policy
            log.warning(
                "a round trip to the secondary takes %d ms: its silence counts from %.1f s on, which is longer than "
                "--peer-timeout",
                round_trip_ns // 1_000_000,
                policy.peer_timeout_ns / 1e9,
            )

    def _handle(self, event: e.PrimaryEvent) -> None:
        before = self._machine.state
        answer: e.PrimaryEvent | None = event
        while answer is not None:
            instructions = self._machine.handle(answer, time.monotonic_ns())
            self._trail.record(answer, instructions, self._machine.state)
            answer = None
            for step in instructions:
                assert answer is None, "an instruction that is answered at once has to be the last of its batch"
                self._progress += 1  # the watchdog gives each instruction the whole limit
                answer = self._perform(step)
        if self._machine.state is not before:
            self._tell_state(before)

    def _tell_state(self, before: PrimaryState) -> None:
        info, state, reason = self._domain.info, self._machine.state, self._machine.reason
        log.info("%s -> %s%s%s", before, state, f": {reason}" * bool(reason), runbook.advice(state))
        self._metrics.state(str(state))
        since = time.time()
        self._entered = (state, since)
        if self.on_state:
            self.on_state(StateChange("primary", info.name, info.uuid, before, state, reason, since))
        if state is PrimaryState.PROTECTED:
            self._memory.known = None

    def _perform(self, step: e.Instruction) -> e.PrimaryEvent | None:
        match step:
            case e.Checkpoint():
                return self._checkpointer.pause(step)
            case e.CaptureDisks():
                return self._checkpointer.disk_round(step)
            case e.Precopy():
                staged = self._checkpointer.live_round(step)
                if self.on_progress:
                    self.on_progress(self._stats.copied, self._domain.info.ram_pages)
                return staged
            case e.SendPart(arena):
                self._ship_ns = time.monotonic_ns()
                self._sender.send(self._peer.session, step, self._checkpointer.frames(arena))
            case e.AbortSend(epoch, part):
                self._sender.abort_part(epoch, part)
            case e.RetainDirty(arena):
                self._checkpointer.keep(arena)
            case e.ClearDirty(arena, epoch):
                self._checkpointer.settle(arena)
                self._stats.acked(epoch)
            case e.ReleaseOutput(closed):
                failpoints.point("primary.before-release")
                self._let_out(lambda: self._domain.output.release(closed))
                self._stats.released(closed)
                failpoints.point("primary.after-release")
            case e.DiscardInFlight():
                if not self._sender.abandon(ABANDON_TIMEOUT):
                    raise CheckpointdError("the shipping thread is stuck; ending, so that no arena is overwritten")
                self._checkpointer.requeue_all()
                self._stats.abandoned()
            case e.NewSession():
                self._peer.begin_session()
                self._memory.key = self._peer.session.key
                self._say_hello()
            case e.StartFullSync(bare):
                welcome = self._peer.welcome
                self._checkpointer.mark_all(welcome.disks if welcome else None, bare=bare)
            case e.FetchDigests():
                self._sender.fetch_digests(self._peer.session, self._domain.info.nr_pfns)
            case e.UnplugOutput(why):
                self._open_output(why)
            case e.SendHello(resume):
                self._say_hello(resume=resume)
            case e.QueryMissing(epoch, part):
                self._control.send(messages.Query(epoch, part))
            case e.SendInvalidate() if not self._domain.is_alive():
                pass  # the replica may be all that is left of the guest; the state machine repeats this
            case e.SendInvalidate() | e.SendEnd():
                self._control.send(_last_word(step))
            case e.CheckPeerExit():
                return self._peer.prove_gone()
            case e.FenceSecondary():
                self._fencer.begin()
            case e.PauseGuest():
                self._taken_over = True
                self._domain.pause()
            case e.Alarm(text):
                log.error("%s", text)
                self._metrics.alarm()
            case e.Exit(code, text, unanswered, later_term):
                if unanswered is not None:
                    self._domain.supervisor.hand_over(_last_word(unanswered))
                guest, left = self._domain.ended(), self._machine.output.replicated
                resize = (
                    self._resize and guest is None and later_term is None and code <= 1
                )  # 1: INVALIDATE had no reply
                self._ending = ExitStatus(
                    code, text, guest, later_term, left, self._taken_over, resize, self._peer.split_brain
                )
        return None

    def _compare(self, answer: messages.RegionsReply) -> None:
        assert self._comparison is not None, "it has asked for this"
        self._comparison.heard(answer, self._peer.session.key)

    def _open_output(self, why: str) -> None:
        ended = self._domain.ended() is not None
        log.log(logging.INFO if ended else logging.WARNING, "the guest's output is open: %s", why)
        self._let_out(self._domain.output.unplug)
        self._stats.opened()

    def _let_out(self, output: Callable[[], None]) -> None:
        """Let some output out. A guest that has ended may have left some, unless its host is gone, too."""
        try:
            output()
        except CheckpointdError as error:
            if self._domain.ended() is None:
                raise
            log.debug("the last output of the guest is lost: %s", error)

    def _say_hello(self, *, resume: bool = False) -> None:
        self._control.hello(self._peer.hello(self._machine.scheduler.interval.ns, self._machine.epoch, resume=resume))

    def _deliver(self, message: messages.Message) -> None:
        """Put a message of the secondary into the loop's queue. Runs on the control link's thread, which stays in the
        old session until it comes to the new Hello.
        """
        if word := self._peer.hear(self._control.session, message):
            self._events.put(word)

    # ------------------------------------------------------------ looking after things

    def _observe(self) -> None:
        machine = self._machine
        self._control.progress(machine.epoch, _PHASES[machine.state], self._progress)
        now = time.monotonic()
        if now - self._looked_after >= LOOK_AFTER_EVERY:
            self._looked_after = now
            if event := self._checkpointer.maintain():
                self._handle(event)
            if machine.state is PrimaryState.PROTECTED and (differ := self._checkpointer.scrub()):
                self._handle(differ)
        if now - self._output_read >= OUTPUT_STATS_EVERY and self._ending is None:
            self._output_read = now
            self._stats.mappings(self._memory.mappings.stats())
            self._metrics.peer_connected(machine.peer_up)
            self._metrics.interval(machine.scheduler.interval.ns)
            self._stats.lag(machine.epoch, machine.acked_epoch)
            self._stats.disks(self._checkpointer.to_copy)
            self._read_output()
            self._check_storage()

    def _check_storage(self) -> None:
        disks = self._domain.disks
        before, self._stall = self._stall, disks.stall() if disks else None
        self._metrics.storage_stalled(self._stall.seconds if self._stall else 0)
        if self._stall and not before:
            log.error("%s", self._stall)
            self._metrics.alarm()

    def _read_output(self) -> None:
        try:
            stats, dropped = self._domain.output.stats(), self._domain.output.dropped()
        except CheckpointdError as error:
            log.debug("output buffer not read: %s", error)
            return
        self._stats.output(stats, dropped)
        if stats.buffered_bytes > stats.limit_bytes // 2:
            self._handle(e.CheckpointRequested(Trigger.OUTPUT_FULL))

    def _close(self) -> None:
        if self._output_watch is not None:
            self._output_watch.close()
        self._sender.close()
        if self._comparison is not None:
            self._comparison.close()
        self._control.close()
        self._peer.close()
        self._checkpointer.requeue_all()
        try:
            self._memory.close()
        except NativeError as error:
            # The traceback of an error that ended the shipper still refers to an arena, which cannot be freed then. The
            # end of the process frees it.
            log.warning("%s", error)
