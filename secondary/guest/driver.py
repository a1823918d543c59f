"""One guest's standby at work: carries out what the state machine in standby/ decides, and tells it the results.

The driver runs on the acceptor's thread. Threads of the guest's own do what may take long, so that heartbeats are
answered meanwhile: the *replica* thread (admit, commit, digests, keep, start), the *authority* thread (probe, fence,
terms) and, for a guest with disks, the *disks* thread (sync).
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any, assert_never

from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.ownership import Side
from checkpointd.native import DigestKey
from checkpointd.secondary.disk.flusher import DiskFlusher
from checkpointd.secondary.disk.freeze import VolumeFreezer
from checkpointd.secondary.disk.monitor import VolumeMonitor
from checkpointd.secondary.guest.connections import Connections
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.guest.jobs import JobThread, ignore_result
from checkpointd.secondary.guest.liveness import PeerLiveness
from checkpointd.secondary.guest.monitor import FailoverMonitor
from checkpointd.secondary.guest.shutdown import Parting
from checkpointd.secondary.guest.status import GuestReporter
from checkpointd.secondary.machine import MAX_UNREACHABLE_NS, PROMOTED, FailoverPolicy, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.receive.receiver import EpochReceiver
from checkpointd.secondary.replica.digests import DigestSender
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError, VolumeError
from checkpointd.wire import messages
from checkpointd.wire.frames import Header, Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from pathlib import Path

    from checkpointd.daemon.history import StateChange
    from checkpointd.daemon.metrics import ReplicaMetrics
    from checkpointd.ha.ownership import FailoverRecord, Ownership
    from checkpointd.secondary.guest.context import DriverContext, Link
    from checkpointd.secondary.replica.worker import ReplicaWorker
    from checkpointd.wire.frames import BytesLike
    from checkpointd.wire.server import Peer, SendResult

log = logging.getLogger(__name__)

# ns; the hypervisor is asked so often whether a guest that was activated still runs here.
SEEN_NS = 1_000_000_000
EVENTS_TOLD = 20  # an alarm that shows a bug in checkpointd comes into the log with so many of the last events
LOOKED_AT = (
    SecondaryState.SYNCING,
    SecondaryState.STANDBY,
)  # states in which the needs of a failover are tried beforehand
# States in which nothing is amiss, also if there is nothing to protect.
READY = (SecondaryState.WAITING, SecondaryState.STANDBY, *PROMOTED, SecondaryState.INVALIDATED)


class GuestDriver:
    """Connects one guest's state machine with the network, the replica, the fence and the metrics."""

    def __init__(
        self,
        record: Ownership,
        around: DriverContext,
        link: Link,
        worker: ReplicaWorker,
        metrics: ReplicaMetrics,
        left: FailoverRecord | None = None,
        last: StateChange | None = None,
        name: str = "",
    ) -> None:
        """`name`: the guest's, if it is known already. `left`: an activation that an earlier process did not finish.
        `last`: the guest's last change of state in that process.
        """
        limits = around.limits
        self.uuid = record.uuid
        self.machine = SecondaryMachine(FailoverPolicy(limits.engine_restart_ns, limits.fence_timeout_ns), record, left)
        self.story = GuestReporter(self.uuid, self.machine, name, left, last)
        self.signs = PeerLiveness(self.uuid, self.machine, around)
        self.callers = Connections(self.machine, link)
        self._around = around
        self._paused = limits.promote_paused
        self._link = link
        self._worker = worker
        self._metrics = metrics
        self._replica_jobs = JobThread(f"replica-{self.uuid[:8]}", link.post)
        self._authority_jobs = JobThread(f"authority-{self.uuid[:8]}", link.post)
        self._disk_jobs = JobThread(f"disks-{self.uuid[:8]}", link.post)
        self._authority = Fencer(
            self.uuid, around.activations, around.make_fence, limits.fence_timeout_ns / 1e9, around.clock
        )
        self._rehearsal = FailoverMonitor(
            f"look-{self.uuid[:8]}",
            self._authority,
            worker,
            authority_jobs=self._authority_jobs,
            post=link.post,
            clock=around.clock,
            tell=self._rehearsed,
        )
        self._intake = EpochReceiver(
            self.machine,
            worker,
            self._replica_jobs,
            around.budget,
            metrics,
            handle=self.handle,
            send=self._send,
            alarm=lambda text: None if text == self._alarm else self._raise_alarm(text),
        )
        self._syncing = DiskFlusher(
            worker.disks, self._disk_jobs, synced=self._disks_synced, alarm=lambda text: self._raise_alarm(str(text))
        )
        self._volume_monitor = VolumeMonitor(
            worker.disks, self._disk_jobs, lambda found: self._volume_changed(str(found))
        )
        self.freezer = VolumeFreezer(worker.disks, self._disk_jobs, link.post, around.clock)
        self._stalled = False  # an alarm has reported the present stall of the guest's storage
        # Answers that wait until the disks of a new session are open, by their type. None: no session waits for that.
        self._late: dict[type[ev.Instruction], ev.Instruction] | None = None
        # The volumes may lack what the guest, which has ended in order, wrote last. Its engine waits for that.
        self._owes_disks = False
        self._digests: DigestSender | None = None  # the answer to the session's last DIGESTS_REQUEST
        self._alarm = ""  # text of the last alarm, for status
        self._seen_at: int | None = 0  # ns; when to look again whether the guest runs here. None: a look is under way
        self._cause = "peer-timeout"  # why the next activation would come, for the metrics
        self._doubted_ns = 0  # when the replica last came into doubt; an operator's earlier word is not about that
        self.parting = Parting(self.machine, self.story, lambda session: self._send(messages.ShutdownRequest(session)))
        self._metrics.state(str(self.machine.state))
        self._metrics.follow_ready(lambda: not self.not_ready())
        self._metrics.follow_split_brain(self._has_conflict)

    # ------------------------------------------------------------ from the wire

    def hello(self, peer: Peer, hello: messages.Hello, record: Ownership, *, guest_here: bool) -> None:
        self.story.name = self.story.name or hello.info.name
        if hello.session == self.machine.session.number:
            self.signs.hear()
        event = self.callers.ask(peer, hello, record, guest_here=guest_here)
        stall = self._worker.disks.stall
        if stall and self.machine.state is SecondaryState.INVALIDATED and hello.term == self.machine.term:
            self.callers.refuse(hello.session, "storage", str(stall))  # a session would only queue more blocked jobs
        else:
            self.handle(event)

    def control(self, peer: Peer, message: messages.Message) -> None:
        """Handle a control message of the current session."""
        session = self.machine.session.number
        assert session is not None, "the service looks sessions up"
        self.signs.hear()
        # Answers go to the connection that spoke last. That may be the watcher's, when the engine's own is dead. A late
        # message of a connection that was replaced, even a HELLO, misleads them only until the next heartbeat.
        self.callers.peer = peer
        if isinstance(message, messages.EngineLost):
            self._intake.leave()
            detail = f"the guest is {message.guest}; {message.detail}"
            released = message.guest is messages.GuestCondition.RELEASED
            self.handle(ev.EngineLostReceived(session, released, detail, self._around.clock()))
            return
        self.handle(ev.MessageReceived(session))
        self._intake.heard()
        self._end_stalled_session(session)
        match message:
            case messages.Heartbeat():
                self._heartbeat(message)
            case messages.Query(epoch, part):
                self.handle(ev.QueryReceived(session))
                self._intake.query(epoch, part)
            case messages.RegionsRequest():
                self._tell_regions(message)
            case messages.Invalidate(reason, keep_pages):
                self.handle(ev.InvalidateReceived(session, reason, keep_pages))
            case messages.End(reason, disks):
                self.handle(ev.EndReceived(session, reason, disks))

    def bulk(self, peer: Peer, header: Header, payload: BytesLike) -> None:
        """Handle a bulk frame of the current session and term. Raises FrameError."""
        self.callers.bulk(peer)
        if header.kind is Kind.DIGESTS_REQUEST:
            self._answer_digests(peer)
        else:
            self._intake.frame(header, payload)

    def fault(self, text: str) -> None:
        """Tell the state machine that a frame of this session was malformed."""
        if self.machine.session.number is not None:
            self.handle(ev.ProtocolFault(self.machine.session.number, text))

    def tick(self, now_ns: int) -> None:
        silent_ns, detector = 0, self.signs.detector
        if detector:
            silent_ns = detector.tick(now_ns)
            stuck_ns = detector.stuck_for(now_ns)
            if stuck_ns and self.machine.state is not SecondaryState.ENGINE_LOST:
                self._raise_alarm(f"the primary is alive and has done nothing for {stuck_ns // 1_000_000} ms")
            self._metrics.peer_connected(not silent_ns)
            if silent_ns:
                self._intake.leave()
        self._intake.tick()
        self._tick_disks(now_ns)
        if self._digests:
            self._digests.tick()
        if (
            self.machine.state in LOOKED_AT
            and self._rehearsal.look(now_ns)
            and self.machine.state is SecondaryState.STANDBY
        ):
            self._replica_jobs.do(self._worker.sync, self._synced)
            self._replica_jobs.do(self._worker.prepare, ignore_result)  # again, if what was prepared has died
        if self.machine.state in PROMOTED and self._seen_at is not None and now_ns >= self._seen_at:
            self._seen_at = None
            self._authority_jobs.do(lambda: self._around.runs_here(self.uuid), self._seen)
        if silent_ns > MAX_UNREACHABLE_NS and self._worker.in_memory:  # other guests may need its memory
            self._give_up("nobody has spoken for it since")
        others_ns = None
        if self.machine.state in (SecondaryState.ENGINE_LOST, SecondaryState.FAILED):
            others_ns = self.signs.others_ns()
        self.handle(ev.Tick(now_ns, silent_ns, others_ns))

    def _tick_disks(self, now_ns: int) -> None:
        if not self.freezer.holds(journal_full=self._intake.waits_for_sync):
            self._syncing.tick(now_ns)
        self._volume_monitor.tick(now_ns)
        stall = self._worker.disks.stall
        self._metrics.storage_stalled(stall.seconds if stall else 0)
        if stall and not self._stalled:
            self._raise_alarm(f"a failover would have to wait: {stall}")
        self._stalled = stall is not None

    def _end_stalled_session(self, session: int) -> None:
        """End a session that hanging storage blocks, so that the guest's output does not wait for it. Call this only
        when a message of the primary arrives: the replica may be dropped only while the primary is alive.
        """
        state, stall = self.machine.state, self._worker.disks.stall
        if stall and (
            state is SecondaryState.SYNCING or (state is SecondaryState.STANDBY and self._intake.waits_for_sync)
        ):
            self._late = None
            self.handle(ev.DisksUnusable(session, str(stall), temporary=True))

    def _volume_changed(self, problem: str) -> None:
        if self.machine.state in (SecondaryState.SYNCING, SecondaryState.STANDBY):
            self.handle(ev.ImageLost(problem))
        elif problem not in self._alarm:
            self._raise_alarm(problem)

    def _give_up(self, why: str) -> None:
        """Drop the beginning of a copy, if that is all that is here of the guest's memory."""
        if self.machine.state is SecondaryState.SYNCING and not self.machine.pending:
            self.handle(ev.ImageLost(f"its first copy broke off, and {why}"))
        elif self.machine.state is SecondaryState.INVALIDATED and self._intake.has_pages:
            self._intake.drop(keep_pages=False)

    # ------------------------------------------------------------ events and instructions

    def handle(self, event: ev.SecondaryEvent) -> None:
        before, trusted = self.machine.state, not self.machine.doubt
        instructions = self.machine.handle(event)
        if trusted and self.machine.doubt:
            self._doubted_ns = self._around.clock()
        self.story.trail.record(event, instructions, self.machine.state)
        for instruction in instructions:
            self._perform(instruction)
        after = self.machine.state
        if after is not before:
            detector = self.signs.detector
            heard = time.time() - (self._around.clock() - detector.spoke_ns) / 1e9 if detector else None
            self._metrics.state(str(after))
            self._around.on_state(self.story.changed(before, heard))
            if after is SecondaryState.ENGINE_LOST:
                self._cause = "engine-lost"
            elif after is SecondaryState.STANDBY:
                self._cause = "peer-timeout"
                if before is not SecondaryState.PROBING:
                    self._rehearsal.hurry()
            elif before is SecondaryState.PROMOTING and after is SecondaryState.ACTIVE:
                self._metrics.failover(self._cause)
                self._intake.forget()  # the replica became the guest; a partial epoch that came later is worthless

    def _perform(self, step: ev.Instruction) -> None:
        if self._late is not None and isinstance(step, (ev.SendHelloAck, ev.SendResyncRequest)):
            self._late[type(step)] = step
            return
        match step:
            case ev.BeginSession(session):
                self._begin(session)
            case ev.SendHelloAck(session, last_epoch, replica):
                self._welcome(session, last_epoch, replica)
            case ev.SendRefused(session, code, text):
                self._refuse(session, code, text)
            case ev.SendAck(epoch, part, final):
                failpoints.point("secondary.before-ack")
                self._intake.acked(epoch, part, final=final)
                self._send(messages.Ack(epoch, part, final))
                if final:
                    self.story.acked_ns = self._around.clock()
                failpoints.point("secondary.after-ack")
            case ev.SendCommitted(epoch, commit_ns, audited):
                self._send(messages.Committed(epoch, commit_ns, audited))
            case ev.SendResyncRequest(reason):
                self._send(messages.ResyncRequest(reason))
            case ev.SendInvalidated():
                assert self.machine.session.number is not None, "a Retire is of a session"
                retired = messages.Invalidated(self.machine.session.number)
                if self._owes_disks:
                    self._replica_jobs.do(self._worker.end_disks, lambda trouble: self._retired(retired, trouble))
                else:
                    self._send(retired)
            case ev.SendEngineLostAck():
                assert self.machine.session.number is not None, "it is of a session"
                self._send(messages.EngineLostAck(self.machine.session.number))
            case ev.Commit(epoch):
                self._intake.commit(epoch)
            case ev.DropReplica(keep_pages, ended):
                self._owes_disks = ended is not None
                self._intake.drop(keep_pages=keep_pages, ended=ended)
            case ev.SuspendSession():
                self._intake.suspend()
            case ev.ProbePeer(attempt):
                heard = self._heard_ns()
                self._authority_jobs.do(
                    lambda: self._authority.probe(attempt, heard), lambda done: self.handle(self.signs.judged(done))
                )
            case ev.FencePeer(attempt, outrun_ns, doubt):
                term, last = self.machine.term + 1, self.machine.session.replica_epoch
                assert last is not None, "fenced for a committed epoch"
                heard, back = max(self._heard_ns(), self._doubted_ns if doubt else 0), self._watch_for_return()
                may = self.signs.may_fence

                def fence() -> ev.FenceDone:
                    if problem := self._volume_monitor.before_fence():  # the old guest would be stopped for nothing
                        return ev.FenceDone(attempt, FenceResult(False, str(problem)), self._around.clock())
                    return self._authority.fence(attempt, term, last, heard, outrun_ns, doubt, back, may)

                self._authority_jobs.do(fence, self._fenced)
            case ev.StoreTerm(owner=Side.LOCAL):
                # The owner's disks must have every acked write, also if this process dies right after the swap.
                self._replica_jobs.do(self._worker.settle, lambda error: self._settled(step, error))
            case ev.StoreTerm():
                self._authority_jobs.do(lambda: self._authority.store_term(step), self.handle)
            case ev.StartGuest(epoch):
                level = logging.DEBUG if self.story.fails else logging.INFO
                log.log(level, "%s: starting the guest from epoch %d", self.story.called, epoch)
                term = self.machine.term
                self._replica_jobs.do(lambda: self._worker.start(term, paused=self._paused), self.handle)
            case ev.ResumeFailover():
                self._replica_jobs.do(lambda: self._worker.resume(paused=self._paused), self.handle)
            case ev.ClearFailoverRecord():
                self._authority_jobs.do(self._authority.forget, ignore_result)
            case ev.Alarm(text, with_trail):
                self._raise_alarm(text)
                if with_trail:
                    events = "\n".join(self.story.trail.lines()[-EVENTS_TOLD:])
                    log.error("%s: the last events, for a report to its developers:\n%s", self.story.called, events)
            case _:
                assert_never(step)

    def _settled(self, step: ev.StoreTerm, error: str) -> None:
        if error:
            self.handle(ev.TermFailed(error, self._around.clock()))
        else:
            self._authority_jobs.do(lambda: self._authority.store_term(step), self.handle)

    def _refuse(self, session: int, code: str, text: str) -> None:
        """Refuse an engine. A split brain is stored first, so that `status` shows it once that engine has exited."""
        if code != RefusalCode.SPLIT_BRAIN:
            self.callers.refuse(session, code, text)
            return
        if text != self._alarm:
            self._raise_alarm(text)
        self.store_conflict(text, lambda: self.callers.refuse(session, code, text))

    def store_conflict(self, text: str, then: Callable[[], object]) -> None:
        """Store the description of a split brain; "": it is resolved. Then call `then` on the acceptor's thread."""
        name = self.story.name
        self._authority_jobs.do(lambda: self._authority.store_conflict(name, text), lambda _: ignore_result(then()))

    def _has_conflict(self) -> bool:
        try:
            return self._around.records.load(self.uuid).conflict is not None
        except StateError:
            return False  # not_ready() reports a record that cannot be read

    def force(self, now_ns: int) -> None:
        """Let an operator's confirmation at `now_ns` replace the fence. From any thread. Raises VolumeError if the
        guest could not start from its volumes, which no confirmation changes.
        """
        if problem := self._worker.disks.volume_problem or self._worker.disks.stall:
            raise VolumeError(
                f"The guest is not started: {problem}. Restore access to the original volume, and retry. To start the "
                f"guest on its other host instead, run `checkpointd discard {self.uuid}` here"
            )
        self._authority.forced_ns = now_ns

    def release(self, reason: str, *, replica: bool, then: Callable[[bool], None]) -> None:
        """Drop all that this process has of the guest, for an operator. `replica`: a replica of its memory too. `then`
        gets whether that was possible, once the volumes are closed and the failover is forgotten.
        """
        if not self.machine.releasable or (self.machine.has_replica and not replica):
            then(False)
            return
        self.handle(ev.ReleaseRequested(reason))
        self._replica_jobs.do(
            lambda: not self._worker.disks.are_open, lambda closed: self._authority_jobs.do(lambda: closed, then)
        )

    def _heard_ns(self) -> int:
        """Return when the primary was heard last."""
        return self._around.clock() - (self.signs.silent_ns or 0)

    def _watch_for_return(self) -> Callable[[], bool]:
        """Return a function for any thread, which tells whether the session's machine has spoken since this call. A new
        engine's HELLO always counts. A word of the session's engine counts only if that engine is silent now.
        """
        silent, has_asked = self.machine.old.silent_ns > 0, self.callers.watch()
        spoke_ns = self.signs.detector.spoke_ns if self.signs.detector else 0
        return lambda: (silent and self.signs.spoke_since(spoke_ns)) or has_asked()

    def _begin(self, session: int) -> None:
        peer, hello = self.callers.begin(session)
        self.story.begin(hello.info.name, peer.address)
        if self._digests:
            self._digests.cancel()
            self._digests = None
        self._intake.begin(hello)
        self.signs.begin(hello.info.host, fences=hello.fences)
        self._late = {} if hello.info.disks else None
        self._replica_jobs.do(
            lambda: self._worker.begin(hello, peer.address), lambda unfit: self._begun(session, unfit)
        )
        self._rehearsal.begin(hello.info, peer.address)

    def _begun(self, session: int, unfit: ev.DisksUnusable | None) -> None:
        """Answer the engine of a new session, now that it is known whether this host can keep the guest's disks."""
        if session != self.machine.session.number:
            return
        late, self._late = self._late or {}, None
        if unfit:
            self.handle(unfit)
            return
        for step in late.values():
            self._perform(step)

    def recall_disks(self, record: Ownership) -> None:
        """Find out for status what an earlier process has left on the guest's volumes."""
        disks = self._worker.disks
        self._replica_jobs.do(
            lambda: disks.load_stored_state(record.name, record.replicas), lambda _: self._metrics.disks(disks.status())
        )

    def _tell_regions(self, wanted: messages.RegionsRequest) -> None:
        hello = self.callers.hello
        assert hello is not None, "the question is of a session"

        def tell(answer: messages.RegionsReply) -> None:
            if hello.session == self.machine.session.number:
                self._send(answer)

        self._syncing.compare(wanted, DigestKey(hello.digest_seed), tell)

    def _disks_synced(self) -> None:
        self._metrics.disks(self._worker.disks.status())
        self._intake.disks_synced()

    def _retired(self, answer: messages.Invalidated, trouble: str) -> None:
        """Answer the engine's last word, once the guest's volumes have all that they are to get. Otherwise the engine
        asks again.
        """
        if trouble:
            self._raise_alarm(trouble)
            return
        self._owes_disks = False
        if answer.session == self.machine.session.number:
            self._send(answer)

    def _seen(self, here: bool | None) -> None:
        now = self._around.clock()
        self._seen_at = now + SEEN_NS
        if here is not None:
            self.handle(ev.GuestPolled(here, now))

    def _rehearsed(self, trouble: str) -> None:
        if trouble:
            self._raise_alarm(trouble)
        else:
            log.info("%s: all that a failover needs is here", self.story.called)

    def _synced(self, lost: str) -> None:
        if lost:
            self.handle(ev.ImageLost(lost))

    def _fenced(self, event: ev.FenceDone) -> None:
        self._metrics.fence_attempt(event.result.fenced)
        self.handle(event)

    def _welcome(self, session: int, last_epoch: int, replica: int | None) -> None:
        hello = self.callers.welcome(session)
        has_image = self._intake.has_pages or self._around.image_exists(self.uuid)
        around, limits = self._around, self._around.limits
        self.signs.answer(around.clock())
        self._send(
            messages.HelloAck(
                session,
                hello.term,
                last_epoch,
                replica,
                has_image,
                around.budget.limit,
                around.identity,
                limits.silence_ns,
                limits.fence_timeout_ns,
                self._worker.disks.synced_disks,
            )
        )

    def _send(self, message: messages.FromSecondary) -> None:
        self.callers.send(message)

    def _heartbeat(self, beat: messages.Heartbeat) -> None:
        self.signs.beat(beat, f"{self.story.called} at {self.story.address}")
        if self.machine.state not in (SecondaryState.PROMOTING, *PROMOTED):
            now_ns = self._around.clock()
            self.signs.answer(now_ns)
            disks = self._worker.disks
            storage = (disks.synced_epoch, disks.stall is not None, disks.capacities)
            self._send(messages.HeartbeatAck(beat.count, beat.sent_ns, self.machine.committed, now_ns, *storage))

    def _raise_alarm(self, text: str) -> None:
        self._alarm = text
        self._metrics.alarm()
        log.error("%s: %s", self.story.called, text)

    # ------------------------------------------------------------ the replica's thread

    def _answer_digests(self, peer: Peer) -> None:
        hello = self.callers.hello
        assert hello is not None, "frames are of a session"
        if self._digests:
            self._digests.cancel()

        def make(first: int, count: int, then: Callable[[bytes], None]) -> None:
            self._replica_jobs.do(lambda: self._worker.digests(first, count), then)

        def send(header: Header, payload: bytes) -> SendResult:
            # Only by the connection that asked: on any other one nobody would read them.
            return self._link.send_bulk(peer, header, payload)

        self._digests = DigestSender(
            hello.session, hello.term, hello.info.nr_pfns, DigestKey(hello.digest_seed), make, send
        )

    # ------------------------------------------------------------ life

    def may_end(self, *, ask: bool) -> bool:
        """Return whether the process, which was told to end, may do so as far as this guest is concerned. `ask`: see
        Parting.may_end().
        """
        return self.parting.may_end(self._around.clock(), is_over=self.is_over, ask=ask)

    @property
    def volumes(self) -> Collection[Path]:
        """The volumes that this process has open for the guest."""
        return self._worker.disks.paths.values()

    @property
    def lives_on(self) -> str:
        """The machine of the session's guest, by its boot ID; "": no session has begun."""
        return "" if self.callers.hello is None else self.callers.hello.info.host.machine

    def may_need_fence(self, since_ns: int) -> bool:
        """Return whether the guest's machine may still have to be switched off for this guest: the replica may be all
        that is left of it, or its primary has not spoken since `since_ns`.
        """
        machine = self.machine
        if machine.committed is None or not (machine.owes_guest or machine.owes_answer):
            return False
        return machine.owes_guest or not self.signs.spoke_since(since_ns)

    def replica_problem(self) -> str:
        """Return why a failover from the present replica is likely to fail; "": there is no replica or no reason."""
        return self._worker.trouble() if self.machine.state is SecondaryState.STANDBY else ""

    def not_ready(self) -> str:
        """Return why a guest that ought to be protected could not be activated now; "": it could, or need not."""
        machine = self.machine
        if (
            machine.old.silent_ns
            and machine.committed is None
            and machine.state in (SecondaryState.SYNCING, SecondaryState.INVALIDATED)
        ):
            return ""
        if (stall := self._worker.disks.stall) is not None:
            return f"{machine.state}: {stall}"
        if machine.state not in READY or machine.session.why_anew:
            return f"{machine.state}: {machine.reason}"
        if machine.state is not SecondaryState.STANDBY:
            return ""
        trouble = self._rehearsal.trouble()
        return f"{machine.state}: {trouble}" if trouble else ""

    @property
    def ram_pages(self) -> int:
        """How many pages the guest's replica takes, or will take. 0: it has none."""
        if self.callers.hello is None or self.machine.state in (*PROMOTED, SecondaryState.INVALIDATED):
            return 0
        return self.callers.hello.info.ram_pages

    @property
    def is_over(self) -> bool:
        """Whether the replica was given up and the guest's primary is silent. This driver may be closed then."""
        silent_ns = self.signs.silent_ns
        silent = silent_ns is None or silent_ns > self._around.limits.silence_ns
        return silent and self.machine.state is SecondaryState.INVALIDATED

    def close(self) -> None:
        """Free everything, and wait for both threads. Call it on the acceptor's thread, or after that has ended."""
        try:
            self._authority_jobs.close(self._authority.close)
        finally:
            self._replica_jobs.close(self._worker.close)
            self._disk_jobs.close()
            self._rehearsal.close()
        self._intake.forget()

    def status(self) -> dict[str, Any]:
        """Return a snapshot of this guest, for people and programs. From any thread."""
        hello = self.callers.hello
        return {
            **self.story.status(hello, self.signs.detector, self._around.clock()),
            "not_ready": self.not_ready(),
            "unverified": self._worker.unverified(hello.info) if hello and self.machine.state in LOOKED_AT else [],
            "replica_bytes": self._worker.nbytes,
            "disks": self._worker.disks.status(),
            "confirmable": self.machine.confirmable,
            "host_dir": str(self._around.records.host_dir.absolute()),
            "suspect": self.machine.doubt or None,
            "no_fence": self._rehearsal.no_fence or None,
            "alarm": self._alarm or None,
            "warm": self._worker.warm(),
        }
