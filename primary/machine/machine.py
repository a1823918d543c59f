"""The state machine of protection: what the engine does next, and why. Pure: no I/O, no clock.

    connecting ─► syncing ◄─► protected ◄─► holding ─► unprotected
                     ▲             │           │           │    holding: the standby is silent, acks nothing, or drops
                     │             │           │           │             its replica, because it ends or users wait
                     └─────────────┴───────────┴───────────┘   unprotected: --on-peer-loss continue, standby proved gone
                       a new standby begins with a full copy    back to syncing: the last epoch is old, or given up
    connecting ─► unprotected     (the same, if a new standby dies before it takes the session)
    any ─► retiring ─► over       (SIGTERM, or protection given up: the standby drops its replica first)
    any ─► over                   (guest ended, refused by a higher term, host lost)
    holding ─► over               (an operator confirms that the standby's host is off: protected anew in a later term)

Invariants kept here (docs/design/overview.md has all ten):

1. *Output commit.* `Release(n)` is given only once the standby has acked all of the epoch that closed n, and flights
   are acked in the order they were staged. `OpenOutput` is given only while no standby has an epoch from which it could
   run the guest: the standby has retired its replica (`Retired`, `ReplicaRejected`), was proved gone (`StandbyGone`),
   or has begun a new life without any (`Welcomed`).
3. *No lost dirt.* The dirty bits of a flight, which is a staged part, are dropped only at the ack of its epoch's final
   part. Whatever ends a flight otherwise goes through `Abandon`, which makes all its pages pending again, and precedes
   any reuse of an arena.
   An arena is free again only when its part is acked *and* shipped, because the shipper reads from it until then.

The driver (primary/service.py) performs the instructions in order and reports back with events. At most one part is on
the wire at a time; others wait staged, one to an arena.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.ha.arbiter import RefusalCode
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.inflight import InFlightPart, InFlightParts
from checkpointd.primary.machine.next_epoch import CapturePhase, NextEpoch
from checkpointd.primary.machine.output_delay import NetworkDiskDetector, OutputDelayLimit
from checkpointd.primary.machine.peer_fencing import PeerFenceTimer
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.machine.states import REPLICATING, OutputCommit, PrimaryState, contradiction
from checkpointd.util import failpoints
from checkpointd.util.errors import (
    HostLostError,
    ProtectionLostError,
    RefusedError,
    SplitBrainError,
    UnsupportedGuestError,
)

if TYPE_CHECKING:
    from checkpointd.primary.machine.policy import PrimaryPolicy


# -------------------------------------------------------------------- peer_exit
# Lets a guest run on without its standby, once that standby is proved gone (--on-peer-loss continue). (Pure.)


class StandbyProof:
    """Has a silent standby's process looked for, and opens the guest's output once that process has exited. Does
    nothing without --on-peer-loss continue.
    """

    def __init__(self, machine: PrimaryMachine) -> None:
        self._machine = machine
        self._looked_ns = machine.now  # when the process was last looked for

    def lost(self) -> None:
        """Look for the standby's process now, because the standby has just fallen silent."""
        if self._machine.policy.continue_on_peer_loss:
            self._look()

    def tick(self) -> None:
        """Look for the process of a standby that is silent, again and again."""
        machine = self._machine
        if (
            machine.policy.continue_on_peer_loss
            and (
                machine.state is PrimaryState.HOLDING
                or (machine.state is PrimaryState.CONNECTING and machine.output.shut)
            )
            and machine.now - self._looked_ns > machine.policy.exit_check_interval_ns
        ):
            self._look()

    def looked(self, event: e.PeerExitChecked) -> None:
        """Take the answer: let the guest run on if the standby is gone."""
        machine = self._machine
        if (
            machine.state not in (PrimaryState.HOLDING, PrimaryState.CONNECTING)
            or not machine.policy.continue_on_peer_loss
        ):
            return
        if event.proved:
            machine.enter(PrimaryState.UNPROTECTED, "the secondary is gone")
            machine.open(f"--on-peer-loss continue, and {event.detail}")
        else:
            machine.tell(event, f"output stays shut: the secondary may still live ({event.detail})")

    def _look(self) -> None:
        self._looked_ns = self._machine.now
        self._machine.do(e.CheckPeerExit())


# -------------------------------------------------------------------- shutdown
# How an engine ends: with its guest, by its operator, refused by the secondary, or given up. (Pure.)


# ns; the last writes of a guest that has ended may take so long to reach the standby. They are tens of MiB, such as its
# file systems' journals, and a slow link takes seconds for them. A guest that reboots waits meanwhile.
LAST_WRITES_NS = 30_000_000_000


@dataclass(slots=True)
class Retirement:
    """The engine's last word to the standby, and how the engine ends once that is answered or time is up."""

    word: e.SendInvalidate | e.SendEnd
    code: int  # the engine's exit code if the standby answers
    text: str  # why the engine ends
    held: bool  # the guest's output is held
    deadline: int  # when the engine ends without an answer (ns, the driver's clock)
    said_ns: int  # when the word was last said

    @property
    def guest_ended(self) -> bool:
        return isinstance(self.word, e.SendEnd)

    def say(self, now: int) -> e.SendInvalidate | e.SendEnd:
        self.said_ns = now
        return self.word

    def unconfirmed(self) -> tuple[int, str]:
        """Return the exit code and the text with which the engine ends if it got no answer."""
        text = f"{self.text}; the secondary did not confirm that it retired its replica"
        if self.held and not self.guest_ended:
            text += ", so the guest's output stays shut until a primary protects it again"
        return max(self.code, 1), text


class Ending:
    """Decides how the engine of one Protection ends.

    While a standby may have a replica, the engine first has it dropped. It says its last word, INVALIDATE or END, until
    the standby answers or time is up. Meanwhile the state is `retiring`.
    """

    def __init__(self, machine: PrimaryMachine, next_epoch: NextEpoch, term: int) -> None:
        """`term`: the term in which the guest lives here."""
        self._machine = machine
        self._next = next_epoch
        self._term = term
        self.retirement: Retirement | None = None  # the last word; cleared with the state `retiring`
        # When the guest's last writes to its disks have to be with the standby. None: the guest has not ended.
        self._writes_until: int | None = None

    def tick(self, retirement: Retirement) -> None:
        """Repeat the last word, or end without an answer once time is up."""
        machine = self._machine
        if machine.now >= retirement.deadline:
            self.finish(*retirement.unconfirmed(), retirement.word)
        elif machine.now - retirement.said_ns > machine.policy.retry_interval_ns:
            machine.do(retirement.say(machine.now))

    def retired(self, retirement: Retirement) -> None:
        """End, because the standby has dropped its replica. All output leaves, also if the guest has ended: its last
        words may still wait, and a guest that was saved may go on here (`xl save -c`).
        """
        self._machine.open("the replica was retired")
        self.finish(retirement.code, retirement.text)

    # ------------------------------------------------------------ why an engine ends

    def guest_ended(self, reason: EndReason) -> None:
        if self.retirement is not None and self.retirement.guest_ended:
            return
        text = f"the guest has ended: {reason}"
        if reason is EndReason.HOST_LOST:
            # Say nothing: silence is what lets the standby act.
            self.finish(HostLostError.exit_code, "the guest's host is gone")
        elif self._nobody_has_it():
            self.finish(0, text)
        elif not self._awaits_last_writes():
            disks = self._has_last_writes()
            if self._machine.policy.disks and not disks:
                text += "; the secondary lacks what it has written last to its disks, so start it on this host"
            self._say_last(e.SendEnd(reason, disks), str(reason), 1 if reason is EndReason.CRASH else 0, text)

    def refused(self, event: e.Refused) -> None:
        """End, because the secondary has refused the session. In a term that is no later than ours the guest here may
        be the only copy that runs.
        """
        if event.code in ("active", "term") and event.term > self._term:
            self._machine.do(e.PauseGuest())
            text = f"refused: {event.text}; the guest stays paused here: destroy it once you have seen it run there"
        elif event.code == "returned" and self.retirement is None:
            text = "the secondary knows a later term of this guest, and has no newer copy of it"
            self.finish(0, text, later_term=event.term + 1)
            return
        else:
            text = f"refused: {event.text}"
            if self.retirement is None or not self.retirement.guest_ended:
                shut = ", its output shut until an engine protects it" if self._machine.output.shut else ""
                text += f"; the guest runs on here, unprotected{shut}"
        self.finish((SplitBrainError if event.code == RefusalCode.SPLIT_BRAIN else RefusedError).exit_code, text)

    def standby_off(self, event: e.PeerFenced) -> None:
        """End, because the standby's host is off. Another engine goes on with the guest, in a later term, so that no
        replica which comes back is activated. This counts only while the standby is silent, which is checked again
        here.
        """
        machine = self._machine
        if machine.now - event.last_contact_ns > machine.policy.peer_timeout_ns and machine.awaits_peer:
            machine.output.no_replica()
            self.finish(0, f"the secondary's host is off, {event.proof}", later_term=event.later_term)

    def give_up(self, why: str, code: int = ProtectionLostError.exit_code) -> None:
        """End, because the guest cannot be protected any longer."""
        self._machine.do(e.Alarm(f"protection is given up: {why}"))
        self.retire(why, code, f"protection was given up: {why}")

    def retire(self, reason: str, code: int, text: str) -> None:
        """End, and let the guest run on unprotected. `reason` is for the standby, `text` for people here."""
        if self._nobody_has_it():
            self.finish(code, text)
        elif self._machine.state is not PrimaryState.RETIRING:
            self._say_last(e.SendInvalidate(reason), reason, code, text)

    # ------------------------------------------------------------ steps

    def _awaits_last_writes(self) -> bool:
        """Have the standby get what the guest has written to its disks since its last epoch, so that the guest may be
        started anew on either host. Returns whether that is under way.
        """
        machine = self._machine
        if self._writes_until is None:
            self._writes_until = machine.now + LAST_WRITES_NS
            if machine.policy.disks:
                self._next.guest_ended(machine.now)
        if self._next.phase is not CapturePhase.LAST or machine.state not in REPLICATING or self._has_last_writes():
            return False
        return machine.now < self._writes_until

    def _has_last_writes(self) -> bool:
        """Return whether the standby has all that the guest has written to its disks before it ended."""
        return self._next.phase is CapturePhase.LAST and self._next.drained and not self._machine.in_flight

    def _nobody_has_it(self) -> bool:
        """Return whether certainly no standby has a replica: it was proved gone, or there never was one."""
        machine = self._machine
        return machine.state in (PrimaryState.UNPROTECTED, PrimaryState.CONNECTING) and not machine.output.replicated

    def _say_last(self, word: e.SendInvalidate | e.SendEnd, reason: str, code: int, text: str) -> None:
        machine = self._machine
        machine.enter(PrimaryState.RETIRING, reason)
        deadline = machine.now + machine.policy.invalidate_timeout_ns
        self.retirement = Retirement(word, code, text, machine.output.shut, deadline, machine.now)
        machine.do(word)

    def finish(
        self,
        code: int,
        text: str,
        unanswered: e.SendInvalidate | e.SendEnd | None = None,
        later_term: int | None = None,
    ) -> None:
        self._machine.enter(PrimaryState.OVER, text)
        self._machine.do(e.Exit(code, text, unanswered, later_term))


# -------------------------------------------------------------------- invalidate
# Has the standby drop its replica while the engine goes on, so that the guest's held output may leave. (Pure.)


@dataclass(slots=True)
class Word:
    """The order to the standby to drop its replica, and what the engine does after that."""

    why: str  # why the standby drops its replica
    after: str  # why the new session begins
    keep_pages: bool = False  # this standby takes the new session, too, and need not be sent what it has
    rest_ns: int = 0  # how long the new session waits before it copies memory
    unobeyed: bool = False  # the guest was asked to stop for an epoch, and did not
    said_ns: int = 0  # when the standby was last told; ns of the driver's clock


class Dismissal:
    """Has the standby of one Protection drop its replica. Then all output opens, and a new session begins.

    This happens when the secondary ends, when output has waited for --max-output-delay, and when the guest does not
    stop for an epoch while its output waits. Meanwhile the state is `holding`. A standby that is silent drops nothing:
    output stays held until it is heard, or is known to be off.
    """

    def __init__(self, machine: PrimaryMachine) -> None:
        self._machine = machine
        self._limit = OutputDelayLimit()
        self._disk = NetworkDiskDetector()
        self.word: Word | None = None  # set while the standby is to drop this session's replica

    @property
    def why_copying(self) -> str:
        """Why all memory is copied again, for people. "": not because users waited."""
        return self._limit.why

    def retired(self, word: Word) -> None:
        """Open all output, because the standby has dropped its replica. Begin a new session."""
        machine = self._machine
        machine.open(f"{word.why}, and the replica was retired")
        if word.unobeyed:
            self._disk.opened(machine.now)
        machine.mark_all(word.after, word.rest_ns)

    # ------------------------------------------------------------ why it happens

    def standby_ends(self) -> None:
        """Let the standby end, as it has asked."""
        self._say(Word("the secondary is ending", "the secondary has ended in order: waiting for its next start"))

    def tick(self, waiting_ns: int) -> None:
        """Have the replica dropped if output has waited for too long. Repeat an order that has no answer."""
        machine = self._machine
        if not machine.peer_up:
            return
        if self.word is not None:
            if machine.now - self.word.said_ns > machine.policy.retry_interval_ns:
                self._repeat(self.word)
        elif (
            machine.state in REPLICATING
            and machine.output.shut
            and self._limit.is_reached(
                waiting_ns, machine.policy.max_output_delay_ns, machine.scheduler.interval.least_ns, machine.now
            )
        ):
            why = "the guest's answers had waited for longer than --max-output-delay"
            self._let_out(
                why,
                "use a faster link or a longer --max-output-delay; if epochs do not fit, a larger --checkpoint-buffer",
            )

    def guest_did_not_stop(self) -> None:
        """Let output leave, because the guest was asked to stop for an epoch and did not while some output waited."""
        if self._machine.output.shut:
            why = "the guest did not stop for an epoch while its answers waited"
            self._let_out(why, "its console may name a task that cannot be frozen", unobeyed=True)
        else:  # the output was held for this epoch only, and is open again
            self._disk.opened(self._machine.now)

    # ------------------------------------------------------------ what it has to know

    def silent(self) -> None:
        """Note that the standby is silent."""
        self._limit.silent(self._machine.now)

    def acked(self) -> None:
        """Note that the standby has a whole epoch."""
        self._limit.acked(self._machine.now)

    def guest_stopped_late(self) -> None:
        """Give the guest up if that proves that its own disk is on the network."""
        if self._disk.is_proved(self._machine.policy.max_output_delay_ns, self._machine.now):
            self._machine.ending.give_up(self._disk.TEXT, UnsupportedGuestError.exit_code)

    # ------------------------------------------------------------ steps

    def _let_out(self, why: str, remedy: str, *, unobeyed: bool = False) -> None:
        machine = self._machine
        text = f"{why}: they leave now, and the guest is unprotected until all its memory is copied again"
        machine.do(e.Alarm(text))
        rest_ns = self._limit.reached(why, remedy, machine.now)
        self._say(Word(why, self._limit.why, keep_pages=True, rest_ns=rest_ns, unobeyed=unobeyed))

    def _say(self, word: Word) -> None:
        if self._machine.state not in (*REPLICATING, PrimaryState.HOLDING):
            return  # retiring: it was told already; connecting: the replica is of a session that was given up
        self._machine.enter(PrimaryState.HOLDING, f"{word.why}: the secondary retires its replica first")
        self.word = word
        self._repeat(word)

    def _repeat(self, word: Word) -> None:
        word.said_ns = self._machine.now
        self._machine.do(e.SendInvalidate(word.why, word.keep_pages))


# A standby without an epoch may be silent for so many times --peer-timeout. None of the guest's output waits for it,
# and where answers are slow, as between hosts that have just booted, a copy that rests at each silence may never end.
FULL_SYNC_TIMEOUT_FACTOR = 10
# ns between two sessions that the standby refuses because of its storage: first, and at most. Each attempt is logged.
FIRST_RETRY_NS = 1_000_000_000
LAST_RETRY_NS = 30_000_000_000


class PrimaryMachine:
    """Decides what the engine of one guest does next. Give each event to handle(), and carry out the instructions that
    it returns. Give it a Tick by deadline() at the latest. `state` and `reason` tell people how protection stands.
    """

    def __init__(
        self,
        policy: PrimaryPolicy,
        first_epoch: int,
        now: int,
        *,
        output_shut: bool = False,
        replicated: bool = False,
        alone: str = "",
        term: int = 1,
    ) -> None:
        """`output_buffering`: an earlier engine left the guest's output held. `replicated`: a standby may have a
        replica that an earlier engine made. `alone`: why the guest goes on without its standby, if that is so. `term`:
        the term in which the guest lives here.
        """
        self.policy = policy
        self.state = PrimaryState.UNPROTECTED if alone else PrimaryState.CONNECTING
        self.reason = alone or "waiting for the secondary"
        # The last epoch that was acked. Cleared when a full copy begins, and when the standby gives its replica up.
        self.acked_epoch: int | None = None
        self.output = OutputCommit(shut=output_shut, replicated=replicated)
        # The standby has taken the session and is heard. Set by Welcomed, cleared by _lose_standby().
        self.peer_up = False
        self._dismissal = Dismissal(self)
        self._next = NextEpoch(policy, first_epoch, now)
        self.ending = Ending(self, self._next, term)
        self.scheduler = self._next.scheduler
        self._in_flight = InFlightParts(policy.arenas)
        # Kinds of events that have raised an alarm. They may come ten times a second, so each raises the next one only
        # after an epoch was taken in a single pause, as it should be. Cleared by _staged().
        self._told: set[type[e.PrimaryEvent]] = set()
        self._greeted_ns = now  # when the last SayHello went to a standby that was silent
        self._loss = PeerFenceTimer(now)
        # When to request a new session after a refusal with the code `storage`; None: no refusal is pending.
        self._retry_ns: int | None = None
        self._retry_after_ns = FIRST_RETRY_NS  # doubles with each refusal; reset when a session begins
        # The time of the event in hand, and the instructions that it leads to. Set by handle().
        self.now = now
        self._out: list[e.Instruction] = []
        self._proof = StandbyProof(self)

    # ------------------------------------------------------------ what the driver reads

    @property
    def epoch(self) -> int:
        """The number of the epoch in the making."""
        return self._next.number

    @property
    def in_flight(self) -> int:
        """How many parts are staged and not acked."""
        return len(self._in_flight)

    @property
    def awaits_peer(self) -> bool:
        """Whether an operator can let the guest go on, by confirming that the standby's host is off. This is so while a
        silent standby may have a replica.
        """
        return (
            self.output.replicated
            and not self.peer_up
            and self.state in (PrimaryState.CONNECTING, PrimaryState.HOLDING)
        )

    def deadline(self) -> int | None:
        """Return when (ns, the driver's clock) the next Tick is wanted at the latest. None: any time will do."""
        if self.ending.retirement is not None:
            return self.ending.retirement.deadline
        return None if self._next_arena() is None else self._next.start

    # ------------------------------------------------------------ events

    def handle(self, event: e.PrimaryEvent, now: int) -> list[e.Instruction]:
        """Take an event, and return the instructions that follow from it, in order. After a LiveRound or a Pause the
        next event has to be its answer.
        """
        if self.state is PrimaryState.OVER:
            return []
        self.now, self._out = now, []
        self._loss.turned(now)
        self._understand(event)
        if self.state in REPLICATING and (send := self._in_flight.send(now)):
            self.do(send)
        # After an empty round the driver looks at its queue first: all rounds are empty if the standby has all pages.
        if not (self._next.phase is CapturePhase.LIVE and isinstance(event, e.Staged) and event.pages == 0):
            self._stage()
        if wrong := contradiction(self.state, self._facts()):
            assert not failpoints.strict(), wrong
            self._distrust(wrong)
        return self._out

    def _understand(self, event: e.PrimaryEvent) -> None:
        match event:
            case e.Tick():
                self._tick(event)
            case e.HelloAcked():
                self._welcomed(event)
            case e.Refused("storage", text):
                self._wait_for_storage(text)
            case e.Refused():
                self.ending.refused(event)
            case e.DigestsReceived():
                # The digests come only once, so they count during a silence, too.
                if self._next.phase is CapturePhase.WAITING and self.state in (
                    PrimaryState.SYNCING,
                    PrimaryState.HOLDING,
                ):
                    self._next.copy()
                self._next.stall.progressed(self.now)
            case e.Staged():
                self._staged(event)
            case e.ArenaOverflow():
                self._overflow(event)
            case e.StageFailed():
                self._failed(event)
            case e.WriteLogOverflow():
                text = "the guest has written to its disks faster than the secondary took it: copying what it lacks"
                self.tell(event, text)
                self.enter(PrimaryState.SYNCING, text)
                self._next.copy()
            case e.DisksDiffer(text, again):
                if self.state is PrimaryState.PROTECTED:
                    self.enter(PrimaryState.SYNCING, text)
                    self._next.copy()
                if again:
                    self.do(e.Alarm(text))
            case e.LateSuspend():
                self._next.late_suspend(self.now)
                self._dismissal.guest_stopped_late()
            case e.CheckpointRequested(why):
                self.scheduler.ask(why, self.now)  # if no part can be staged now, the epoch starts as soon as one can
                if why is Trigger.DISKS_FULL:
                    self._next.disks_full(self.now, waits=self.acked_epoch is None and self.in_flight > 0)
            case e.Sent():
                if self._in_flight.delivered(event.epoch, event.part, self.now):
                    self._land()
            case e.SendFailed():
                # Unless the part is acked, all of it is still in its arena, and the standby will say what it lacks.
                if self._in_flight.delivered(event.epoch, event.part, self.now, whole=False) and not self._land():
                    text = f"shipping epoch {event.epoch} was cut short: {event.why}; will ship what is missing"
                    self.tell(event, text)
            case e.Acked():
                if self._in_flight.acked(event.epoch, event.part):
                    self._land()
            case e.FramesMissing():
                if send := self._in_flight.resend(event.epoch, event.part, event.ranges, self.now):
                    self.do(send)
            case e.Deferred():
                self._put_off(event)
            case e.ReplicaRejected():
                self._rejected(event)
            case e.ReplicaDropped():
                if self.acked_epoch is not None and self.state in REPLICATING:
                    text = "the secondary had no room for a large copy beside its replica: none until that is whole"
                    self.do(e.Alarm(f"{text}; a larger --receive-buffer there avoids it"))
                    self.enter(PrimaryState.SYNCING, text)
                self.acked_epoch = None
            case e.Invalidated():
                self._retired()
            case e.PeerShutdownRequested():
                self._dismissal.standby_ends()
            case e.PeerFenced():
                self.ending.standby_off(event)
            case e.FenceFailed(why):
                if why and self.awaits_peer:
                    self.reason = f"the secondary is silent, and its host could not be switched off: {why}"
                    self.tell(event, f"{self.reason}; its users get no answers, and it is tried again")
            case e.PeerExitChecked():
                self._proof.looked(event)
            case e.GuestEnded(reason):
                self.ending.guest_ended(reason)
            case e.Unprotectable(why):
                if self.state is not PrimaryState.RETIRING:
                    self.ending.give_up(why)
            case e.StopRequested():
                self.ending.retire("stopped by its operator", 0, "stopped: the guest runs unprotected")

    def _tick(self, event: e.Tick) -> None:
        if self.ending.retirement is not None:
            self.ending.tick(self.ending.retirement)
            return
        if self._retry_ns is not None and self.now >= self._retry_ns:
            self.mark_all(self.reason)
        silent = self._listen(event.last_contact_ns)
        self._watch_progress(event.sent)
        if self._next.phase is not CapturePhase.LAST:  # else END follows, which drops the replica, too
            self._dismissal.tick(event.waiting_ns)
        due = self._loss.is_due(self.now, event.last_contact_ns, event.standoff)
        if due and self.awaits_peer and event.waiting_ns:  # else nobody waits for the guest
            self.do(e.FenceSecondary())
        if silent:
            self._proof.tick()

    def _listen(self, last_contact_ns: int) -> bool:
        """Note when the standby was last heard. Enter `holding` once it has been silent for too long, and say hello
        once it is heard again. Returns whether it has been silent for too long.
        """
        silent_ns, limit_ns = self.now - last_contact_ns, self.policy.peer_timeout_ns
        if silent_ns > limit_ns:
            self._next.stall.silent(self.now)
            self._dismissal.silent()
        elif self.peer_up:
            self._next.stall.heard(self.now)
        silent = silent_ns > limit_ns * (
            1 if self.acked_epoch is not None or self.output.shut else FULL_SYNC_TIMEOUT_FACTOR
        )
        if self.peer_up and silent:
            self._lose_standby("the secondary is silent")
        elif (
            not self.peer_up
            and last_contact_ns
            and silent_ns < limit_ns // 2
            and self.state in (PrimaryState.HOLDING, PrimaryState.UNPROTECTED)
            and self.now - self._greeted_ns > self.policy.retry_interval_ns
        ):
            self._greeted_ns = self.now
            self.do(e.SendHello(resume=True))
        return silent

    def _watch_progress(self, sent: int) -> None:
        head = self._in_flight.head
        first_time = head is not None and head.sent and not head.delivered_ns
        self._next.stall.sending(self.now, sent, first_time=first_time)
        if self._next.phase is not CapturePhase.WAITING and self._in_flight.free_arena is None:
            self.scheduler.blocked(self.now)
        if self.state is PrimaryState.PROTECTED and self._next.is_late(self.now):
            self.enter(PrimaryState.SYNCING, f"nothing since epoch {self.acked_epoch}: the next one takes long")
        if self.peer_up and head and head.delivered:
            if self.now - head.delivered_ns > self.policy.ack_timeout_ns:
                self._lose_standby(f"no ack of epoch {head.epoch} within the limit")
            elif self.now - head.asked_ns > self.policy.retry_interval_ns:
                self.do(head.ask(self.now))
        # While the standby says which pages it has, another limit counts (primary/send/sender.py).
        copying = self._next.phase is not CapturePhase.WAITING and self.state in REPLICATING
        if copying and self._next.stall.is_over(self.now):
            self.ending.give_up("no progress within --stall-timeout")

    def _welcomed(self, event: e.HelloAcked) -> None:
        self.peer_up = True
        self._next.stall.heard(self.now)
        if self.ending.retirement is not None:
            self.do(self.ending.retirement.say(self.now))  # the last word may have been lost with the connection
        elif self.state is PrimaryState.CONNECTING:
            self._begin_session(event)
        elif not event.same_process:
            self.mark_all("a new secondary: copying all memory")
        elif self._dismissal.word is None:  # else the next tick repeats the order to drop the replica
            self._resume()

    def _wait_for_storage(self, text: str) -> None:
        """Let the guest run unprotected, and retry later: the standby has no replica, and its storage hangs or is too
        small.
        """
        if self.state is PrimaryState.RETIRING or self._retry_ns is not None:
            return
        if self._retry_after_ns == FIRST_RETRY_NS:
            self.do(e.Alarm(f"the guest is unprotected until the secondary's storage is usable: {text}"))
        if self.output.shut:
            self.open("the secondary has no replica")
        self.output.no_replica()
        self.enter(PrimaryState.CONNECTING, f"waiting for the secondary's storage: {text}")
        self._retry_ns = self.now + self._retry_after_ns
        self._retry_after_ns = min(2 * self._retry_after_ns, LAST_RETRY_NS)

    def _begin_session(self, event: e.HelloAcked) -> None:
        self._retry_after_ns = FIRST_RETRY_NS
        if not event.has_replica:
            if self.output.shut:
                self.open("the secondary has no replica yet, so no answer can be taken back")
            self.output.no_replica()
        self._next.stall.progressed(self.now)
        self._next.number = max(self._next.number, event.last_epoch)
        self.acked_epoch = None
        self._abandon()
        self.do(e.StartFullSync(bare=not event.has_image))
        self.enter(PrimaryState.SYNCING, self._dismissal.why_copying or "copying all memory")
        if event.has_image:
            self.do(e.FetchDigests())
        else:
            self._next.copy()

    def _resume(self) -> None:
        """Go on with the parts in flight, because the standby is back with its memory intact."""
        if self.state is PrimaryState.HOLDING:
            synced = self.acked_epoch is not None and not self._next.is_late(self.now)
            self.enter(PrimaryState.PROTECTED if synced else PrimaryState.SYNCING, "the secondary is back")
        self._in_flight.reset_timers(self.now)
        head = self._in_flight.head
        if head and head.sent:
            self.do(head.ask(self.now))

    def _staged(self, event: e.Staged) -> None:
        epoch, part, final = self._next.number, self._next.part, self._next.phase is CapturePhase.PAUSE
        self._next.staged(event, self.now)
        if final or event.pages or event.writes:
            self._in_flight.add(InFlightPart(event.arena, epoch, part, final, event.closed, self.now))
        else:
            # Nothing to ship, but the arena owns the dirt of pages that the standby has already. No earlier epoch is in
            # flight that could settle this dirt, because a pause ends the use of what the standby has
            # (primary/memory/capture.py).
            self.do(e.RetainDirty(event.arena))
        if final:
            if part == 0:  # no live round was needed
                self._told.clear()
            self.output.staged(closed=event.closed is not None)

    def _failed(self, event: e.StageFailed) -> None:
        self.tell(event, f"epoch {self.epoch}: {event.where}; every dirty page is kept")
        if event.shut:  # so that it opens only by the rules for a guest with a replica
            self.output.distrust()
        self._next.failed(event, self.now)
        if event.waits:
            self._dismissal.guest_did_not_stop()

    def _overflow(self, event: e.ArenaOverflow) -> None:
        if self.state is PrimaryState.PROTECTED:
            text = f"{event.dirty} dirty pages do not fit an arena of {self.policy.arena_pages}"
            held = ", its output held" if self.output.shut else ""
            self.tell(event, f"epoch {self.epoch}: {text}; copying while the guest runs{held}")
        self._next.too_large(event, self.now)
        if self._next.outrun:
            self.ending.give_up(
                f"the guest dirties memory faster than it can be shipped: {event.dirty} pages after "
                f"{self.policy.max_precopy_iterations} rounds; enlarge --checkpoint-buffer or use a faster link"
            )

    def _land(self) -> bool:
        """Finish the part on the wire, if it is acked and shipped: free its arena, and release the guest's output if
        the part ends an epoch. Returns False if it is not acked and shipped.
        """
        head = self._in_flight.land()
        if head is None:
            return False
        self._next.stall.progressed(self.now)
        if not head.final:
            self.do(e.RetainDirty(head.arena))
            return True
        if head.closed is not None:
            self.do(e.ReleaseOutput(head.closed))  # first, because users wait for it
        self.do(e.ClearDirty(head.arena, head.epoch))
        self.acked_epoch = head.epoch
        self._dismissal.acked()
        self.scheduler.interval.acked(self.now - head.staged_ns)
        if self.state is PrimaryState.SYNCING and not self._next.is_late(self.now):
            self.enter(PrimaryState.PROTECTED, "")
        return True

    def _put_off(self, event: e.Deferred) -> None:
        abort_part = self._in_flight.deferred(event.epoch, event.part, self.now)
        if abort_part is None:
            return
        self.do(abort_part)
        if self.acked_epoch is not None:
            return  # a guest with a replica comes before those without, so this one waits for a moment only
        text = (
            "the secondary's --receive-buffer is less than --checkpoint-buffer and 3 MiB for each guest: "
            "they are copied in turns"
        )
        self.tell(event, text)
        if self.state is PrimaryState.SYNCING:
            self.reason = text
        self._next.stall.progressed(self.now)

    def _rejected(self, event: e.ReplicaRejected) -> None:
        # While connecting, the word is of a session that was given up. It may come from a new standby, and then says
        # nothing about the replica of the old one.
        if self.state in (PrimaryState.RETIRING, PrimaryState.CONNECTING):
            return
        self.do(e.Alarm(f"the secondary retired its replica: {event.reason}; beginning again with a full copy"))
        self.open("the replica was retired")
        self.mark_all("beginning again after a failed audit")
        self._next.stall.progressed(self.now)

    def _retired(self) -> None:
        if self.ending.retirement is not None:
            self.ending.retired(self.ending.retirement)
        elif self._dismissal.word is not None:
            self._dismissal.retired(self._dismissal.word)

    # ------------------------------------------------------------ moves

    def enter(self, state: PrimaryState, reason: str) -> None:
        """Change the state, and reset what has no meaning in the new one (states.py). No other code changes it."""
        self.state = state
        self.reason = reason
        self._retry_ns = None
        if state is not PrimaryState.HOLDING:
            self._dismissal.word = None
        if state is not PrimaryState.RETIRING:
            self.ending.retirement = None
        if state in (PrimaryState.CONNECTING, PrimaryState.UNPROTECTED, PrimaryState.RETIRING):
            self._abandon()

    def _facts(self) -> dict[str, bool]:
        """Return what is so now, for the check against the table in states.py."""
        return {
            "the standby is heard": self.peer_up,
            "the standby drops its replica": self._dismissal.word is not None,
            "parts may be staged": self._next.phase is not CapturePhase.WAITING,
            "parts are in flight": self.in_flight > 0,
            "an epoch of the session is acked": self.acked_epoch is not None,
            "a standby may have a replica": self.output.replicated,
            "output is held without a replica": self.output.shut and not self.output.replicated,
            "the last word is said": self.ending.retirement is not None,
        }

    def do(self, step: e.Instruction) -> None:
        self._out.append(step)

    def open(self, why: str) -> None:
        """Let all of the guest's output out, because no standby has a replica any more."""
        self.output.no_replica()
        self.do(self.output.open(why))

    def _distrust(self, wrong: str) -> None:
        """Begin a new session with a full copy, because the facts kept here contradict the state: a bug in checkpointd.
        The instructions for the present event are dropped. The guest's output counts as held until the standby has said
        that it has no replica.
        """
        self.output.distrust()
        text = "beginning again with a full copy, after an error of checkpointd's own"
        self._out = [e.Alarm(f"{text}: {wrong}")]
        self.mark_all(text)

    def tell(self, event: e.PrimaryEvent, text: str) -> None:
        """Raise an alarm, unless an event of this kind has raised one already (_told)."""
        if type(event) not in self._told:
            self.do(e.Alarm(text))
        self._told.add(type(event))

    def _next_arena(self) -> int | None:
        """Return the arena for the next part. None: no part may be staged now.

        The pause that ends a first copy waits for the acks of its live parts. From this pause on the guest's output is
        held until all of them have arrived, which may take a slow link a minute. A copy of the disks that begins waits
        for them, too, because it drops the records from which they are sent.
        """
        early = self.in_flight and (
            self._next.copies_disks or (self._next.phase is CapturePhase.PAUSE and self.acked_epoch is None)
        )
        if self.state not in REPLICATING or self._next.phase is CapturePhase.WAITING or early:
            return None
        return self._in_flight.free_arena

    def _stage(self) -> None:
        """Have the next part copied, in a live round or in a pause, if its time has come."""
        arena, making = self._next_arena(), self._next
        if arena is None or self.now < making.start:
            return
        if making.phase is CapturePhase.LIVE:
            self.do(e.Precopy(arena, making.number, making.part))
            return
        if making.phase is not CapturePhase.PAUSE:
            self.do(e.CaptureDisks(arena, making.number, making.part, making.copies_disks, hurry=self.output.shut))
            return
        self.scheduler.start(self.now)
        close = self._in_flight.unreleased < self.policy.output_depth
        self.do(e.Checkpoint(arena, making.number, making.part, close, self.output.shut))

    def _lose_standby(self, why: str) -> None:
        self.peer_up = False
        if self.state not in REPLICATING:
            return
        self.enter(PrimaryState.HOLDING, why)
        self.do(e.Alarm(f"{why}; the guest runs on, its output held" if self.output.shut else why))
        self._told.discard(e.PeerExitChecked)
        self._proof.lost()

    def _abandon(self) -> None:
        """Give up all parts in flight. Their pages are pending again, and the numbers of their epochs are never used
        again.
        """
        self.do(e.DiscardInFlight())
        self._in_flight.clear()
        self._next.renumber()
        self._next.phase = CapturePhase.WAITING

    def mark_all(self, reason: str, rest_ns: int = 0) -> None:
        """Begin a new session, with a full copy that starts after `rest_ns`."""
        self.enter(PrimaryState.CONNECTING, reason)
        self.do(e.NewSession())
        self._next.rest(self.now, rest_ns)
