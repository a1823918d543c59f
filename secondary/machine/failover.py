"""The way from a silent primary to a guest that runs here: probe, fence, term, start. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.ha.ownership import Side
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.peer import EngineStatus, OldGuestStatus
from checkpointd.secondary.machine.states import (
    BROKEN_OFF,
    GONE_NS,
    MAX_STAGED_EPOCHS,
    OTHERS_HEARD,
    PROMOTED,
    RESUME_RETRY_NS,
    RETRY_NS,
    FailoverStep,
    SecondaryState,
)

if TYPE_CHECKING:
    from checkpointd.secondary.machine.machine import SecondaryMachine
    from checkpointd.secondary.machine.states import FailoverPolicy

FENCE_WITHHELD = (
    "the guest has no engine and does not run. Its host is not fenced, because other protected guests run there. "
    "Run `checkpointd recover --domid N --force` on that host, and start the guest's primary"
)


class Takeover:
    """Leads one Standby from its primary's silence to a guest that runs here. Only this class changes `step`."""

    def __init__(self, standby: SecondaryMachine, policy: FailoverPolicy) -> None:
        self.step = FailoverStep.NONE
        self.attempt = 0  # number of the last Probe or Fence. enter() raises it
        # The guest has stalled beyond --engine-restart-timeout, and its host is spared for other guests. Each tick sets
        # it.
        self.fence_withheld = False
        self._standby = standby
        self._fence_timeout_ns = policy.fence_timeout_ns
        self._retry_ns = 0  # in FAILED: when the step that failed is tried again. _fail() sets it
        # Standby.doubt when the last Fence was ordered. Its success is an operator's word on that doubt, and on no
        # other.
        self._asked_with = ""
        # Why the last takeover failed, so that a failure that repeats is one alarm. The next commit clears it.
        self._last_alarm = ""
        # The committed epoch at the last Fence that may have stopped the old guest, though nothing proves it. None: no
        # fence of this session has. _order_fence() sets it. It is cleared once the guest is known to have lived on.
        self._struck_at: int | None = None
        self._strikes_until_ns: int | None = None  # until then a fence that failed may still stop the old host
        # Since when the activated guest is not seen on this host. None: the last look has found it; 0: no look has.
        self._missing_ns: int | None = 0

    @property
    def is_fenced(self) -> bool:
        """Whether the old guest is stopped, and the new one does not run."""
        return self.step in (FailoverStep.ASKING, FailoverStep.FENCED, FailoverStep.TERM_TAKEN, FailoverStep.RESUMED)

    @property
    def has_term(self) -> bool:
        """Whether the activation's term is on stable storage, and the guest does not run."""
        return self.step in (FailoverStep.TERM_TAKEN, FailoverStep.RESUMED)

    @property
    def may_have_struck(self) -> bool:
        """Whether a fence of this session may have stopped the old guest, though nothing proves it."""
        return self._struck_at is not None

    @property
    def may_strike(self) -> bool:
        """Whether a fence that failed may stop the old guest even now."""
        return self._strikes_until_ns is not None and self._standby.old.heard_ns < self._strikes_until_ns

    def enter(self, step: FailoverStep) -> None:
        """Change the step, which is done nowhere else. The result of an earlier Probe or Fence then changes nothing."""
        self.step = step
        if step in (FailoverStep.PROBING, FailoverStep.FENCING, FailoverStep.ASKING):
            self.attempt += 1

    # ------------------------------------------------------------ the old side is silent, or its engine lost

    def tick(self, event: ev.Tick) -> None:
        """Do what is due by now: look at the host of a silent primary, fence the old guest, or retry what failed."""
        standby, old, silent = self._standby, self._standby.old, event.silent_ns > 0
        alone = silent or old.engine is EngineStatus.TOLD_LOST
        # The state of one guest never justifies fencing a host from which other guests' heartbeats arrive.
        others_ns = event.others_ns if alone and not old.deaf else None
        if others_ns is not None:
            self._others_heard(others_ns, silent=silent)
        withheld = (
            others_ns is not None and standby.state is SecondaryState.ENGINE_LOST and old.stood_still(event.now_ns)
        )
        if withheld and not self.fence_withheld:
            standby.order(ev.Alarm(FENCE_WITHHELD))
        self.fence_withheld = withheld
        match standby.state:
            case SecondaryState.STANDBY if silent:
                standby.enter(SecondaryState.PROBING, "the primary is silent")
                self._probe()
            case SecondaryState.ENGINE_LOST if alone:
                if old.stood_still(event.now_ns) and not withheld:
                    standby.enter(SecondaryState.PROBING, "the engine was not started again within its limit")
                    self.fence()
                elif silent and self.step is not FailoverStep.PROBING:
                    self._probe()
            case SecondaryState.SYNCING if silent and standby.reason != BROKEN_OFF:
                standby.reason = BROKEN_OFF
                standby.order(ev.Alarm(BROKEN_OFF))
            case SecondaryState.FAILED if event.now_ns >= self._retry_ns:
                if not self.is_fenced:
                    if alone:
                        self.fence()
                elif not standby.adopting:
                    self.go_on()

    def _others_heard(self, spoke_ns: int, *, silent: bool) -> None:
        """Wait instead of fencing: this guest has no engine, but other guests on its host do, and a fence would end
        them. If its watcher is `silent` too and has not reported a stalled guest, the guest may be running. What a
        fence that failed has done to the guest is not known.
        """
        standby = self._standby
        if standby.state is SecondaryState.FAILED and not self.is_fenced:
            standby.old.lose_engine(standby.old.heard_ns)
            text = f"engine lost, host alive: {OTHERS_HEARD}"
            standby.call_off(SecondaryState.ENGINE_LOST, text)
            standby.order(ev.Alarm(text))
        if (
            standby.state is SecondaryState.ENGINE_LOST
            and silent
            and standby.old.guest is not OldGuestStatus.STANDS_STILL
        ):
            standby.old.may_go_on(spoke_ns)

    def engine_lost(self, event: ev.EngineLostReceived) -> None:
        """Wait for a new engine, because the watcher on the old host says that the engine is gone."""
        standby, old = self._standby, self._standby.old
        if event.session != standby.session.number or old.deaf or self.step is FailoverStep.FENCING:
            return  # while a fence is under way nothing is answered
        if standby.refuse_taken_over(event.session):
            return
        standby.order(ev.SendEngineLostAck())
        news = old.engine is not EngineStatus.TOLD_LOST
        old.engine_lost(event.now_ns, released=event.released)
        reason = f"engine lost, host alive: {event.detail}; it is not protected until its engine is started again"
        if standby.state is SecondaryState.SYNCING:
            standby.reason = f"{reason}; no epoch is committed: there is nothing to activate"
        elif standby.state is SecondaryState.ENGINE_LOST:
            self.call_off()  # the probe was made because the watcher was silent
            standby.reason = reason
        elif standby.state is SecondaryState.STANDBY or (
            standby.state in (SecondaryState.PROBING, SecondaryState.FAILED) and not old.stood_still(event.now_ns)
        ):
            self.forget_note()
            if event.released:  # the guest runs, so no fence has stopped it
                self._struck_at = None
            standby.call_off(SecondaryState.ENGINE_LOST, reason)
        if news:
            standby.order(ev.Alarm(reason))

    def _probe(self) -> None:
        self.enter(FailoverStep.PROBING)
        self._standby.order(ev.ProbePeer(self.attempt))

    def probe_done(self, event: ev.ProbeDone) -> None:
        standby, old, view = self._standby, self._standby.old, event.view
        if event.attempt != self.attempt or self.step is not FailoverStep.PROBING:
            return
        self.enter(FailoverStep.NONE)
        if view.another_engine:
            old.has_another_engine(event.now_ns)
        engine_gone = view.another_engine or (view.alive is True and view.engine_attached is False)
        if standby.state is SecondaryState.PROBING and engine_gone:
            old.seen_alone(event.now_ns)
            standby.enter(SecondaryState.ENGINE_LOST, f"engine lost, host alive: {view.detail}")
            standby.order(ev.Alarm(standby.reason))
        elif standby.state is SecondaryState.PROBING or view.alive is not True:
            standby.enter(SecondaryState.PROBING, view.detail)
            self.fence()

    # ------------------------------------------------------------ fence

    def fence(self) -> None:
        """Stop the old guest, as soon as every acked epoch is committed and its audit has agreed. While the term of a
        HELLO is being stored nobody is fenced, because that guest has lived on and the replica is older.
        """
        standby = self._standby
        if standby.pending or standby.adopting:
            self.enter(FailoverStep.FENCE_WANTED)
            return
        self._order_fence(FailoverStep.FENCING)

    def _order_fence(self, step: FailoverStep) -> None:
        standby = self._standby
        self.enter(step)
        self._asked_with = standby.doubt
        ahead_ns = standby.old.ahead_ns
        if not (ahead_ns or standby.doubt):  # else nobody is stopped without an operator's word
            self._struck_at = standby.committed
        standby.enter(SecondaryState.FENCING, standby.reason)
        standby.order(ev.FencePeer(self.attempt, ahead_ns, standby.doubt))

    def fence_done(self, event: ev.FenceDone) -> None:
        standby, result, asked = self._standby, event.result, self.step is FailoverStep.ASKING
        if event.attempt != self.attempt or not (self.step is FailoverStep.FENCING or asked):
            return
        if not asked:  # else the step stays, and an operator is asked again
            self.enter(FailoverStep.NONE)
        if standby.state is not SecondaryState.FENCING:
            standby.order(ev.ClearFailoverRecord())  # the guest has ended meanwhile
            if result.fenced:
                standby.order(ev.Alarm(f"{standby.reason}; its host was fenced all the same: {result.detail}"))
            standby.release_held()
        elif result.fenced:
            self.enter(FailoverStep.FENCED)
            standby.stop_session(result.detail)
            self.go_on()
        else:
            if event.called_off:
                self.forget_note()
                self._struck_at = None
            if self.may_have_struck:
                self._strikes_until_ns = event.now_ns + self._fence_timeout_ns
            text = f"not fenced, so not activated: {result.detail}"
            # Turns change every few seconds. What has failed in the last one is more worth telling.
            self._fail(self._last_alarm if event.waits and self._last_alarm else text, event.now_ns)
            if not asked and any(not isinstance(word, ev.PartComplete) for word in standby.held):
                standby.is_back()  # the primary has spoken meanwhile, so it lives

    def begin_anew(self, doubt: str) -> None:
        """Have an operator decide whether the guest is started, because the replica may be wrong, and may be all there
        is of the guest.
        """
        self._standby.session.settle()
        if self.step is not FailoverStep.FENCING:
            self.enter(FailoverStep.NONE)
            self._retry_ns = 0
        self._standby.enter(
            SecondaryState.FENCING if self.step is FailoverStep.FENCING else SecondaryState.FAILED, doubt
        )

    def call_off(self) -> None:
        """Give up a probe, or a fence that has not begun. A fence that is under way cannot be called off."""
        if self.step in (FailoverStep.PROBING, FailoverStep.FENCE_WANTED):
            self.enter(FailoverStep.NONE)

    def forget_note(self) -> None:
        """Remove the note of a fence that failed: the old guest is heard of again, so it was not stopped."""
        if self.may_have_struck and self.step is not FailoverStep.FENCING and not self.is_fenced:
            self._standby.order(ev.ClearFailoverRecord())

    def committed(self, epoch: int) -> None:
        """Note that an epoch is committed. If it was staged after a fence, that fence has not stopped the old guest."""
        self._last_alarm = ""
        if self._struck_at is not None and epoch > self._struck_at + MAX_STAGED_EPOCHS:
            self._struck_at = None

    def begin_session(self) -> None:
        self._struck_at = None

    # ------------------------------------------------------------ term and start

    def go_on(self) -> None:
        """Do the next step of a takeover whose old guest is stopped: store the new term, then start the guest. A step
        that failed is done again.
        """
        standby = self._standby
        if self.step is FailoverStep.ASKING or (
            self.step is not FailoverStep.RESUMED and standby.doubt != self._asked_with
        ):
            self._order_fence(
                FailoverStep.ASKING
            )  # no guest is left to stop: this Fence only waits for an operator's word
            return
        standby.enter(SecondaryState.PROMOTING, standby.reason)
        if self.step is FailoverStep.FENCED:
            standby.order(ev.StoreTerm(standby.term + 1, Side.LOCAL, standby.next_epoch))
        elif self.step is FailoverStep.RESUMED:
            standby.order(ev.ResumeFailover())
        else:
            assert standby.committed is not None, "fenced for a committed epoch"
            standby.order(ev.StartGuest(standby.committed))

    def term_stored(self, term: int) -> None:
        if self._standby.state is SecondaryState.PROMOTING and self.step is FailoverStep.FENCED:
            self.enter(FailoverStep.TERM_TAKEN)
            self._standby.term = term
            self.go_on()

    def started(self, domid: int) -> None:
        if self._standby.state is SecondaryState.PROMOTING:
            self.enter(FailoverStep.NONE)
            self._missing_ns = None
            self._standby.enter(SecondaryState.ACTIVE, f"the guest was started here as domain {domid}")
            self._standby.order(ev.ClearFailoverRecord())

    def failed(self, text: str, now_ns: int) -> None:
        """Try again later: the term could not be stored, or the guest could not be started."""
        if self._standby.state is SecondaryState.PROMOTING:
            self._fail(f"fenced, but {text}", now_ns)

    def _fail(self, text: str, now_ns: int) -> None:
        if text != self._last_alarm:
            self._standby.order(ev.Alarm(text))
        self._last_alarm = text
        self._retry_ns = now_ns + (RESUME_RETRY_NS if self.step is FailoverStep.RESUMED else RETRY_NS)
        self._standby.enter(SecondaryState.FAILED, text)

    def seen(self, event: ev.GuestPolled) -> None:
        """Note whether the activated guest was found on this host. Once missing for GONE_NS, it counts as ended."""
        standby = self._standby
        if standby.state not in PROMOTED:
            return
        if event.here:
            self._missing_ns = None
            if standby.state is SecondaryState.ENDED:
                standby.enter(SecondaryState.ACTIVE, f"it runs here again, in term {standby.term}")
            return
        if self._missing_ns is None:
            self._missing_ns = event.now_ns
        if standby.state is SecondaryState.ACTIVE and event.now_ns - self._missing_ns >= GONE_NS:
            text = "it has powered off or crashed, or was destroyed or moved away"
            standby.enter(SecondaryState.ENDED, f"taken over in term {standby.term}, and runs here no more: {text}")
