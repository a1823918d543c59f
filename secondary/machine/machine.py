"""The state machine of one guest's standby: when to ack, commit and activate. Pure: no I/O, no clock.

    waiting ─► syncing ─► standby ─► probing ─► fencing ─► activating ─► active ◄─► ended
                  ▲          ▲ ▲        │ ▲        │            │
                  │          │ └────────┤ │        ▼            ▼
               retired ◄─────┘    engine-lost   failed ◄────────┘

| from | to | when | by |
|---|---|---|---|
| waiting, retired, unfinished | syncing | a session begins, and there is no replica | Session._begin |
| syncing | standby | its first epoch is committed | Session.commit_done |
| standby | syncing | two copies do not fit into memory | Session.memory_short |
| standby | probing | the primary is silent | Takeover.tick |
| standby, probing, failed | engine-lost | the watcher says that the engine is gone | Takeover.engine_lost |
| probing | engine-lost | a look at the host finds no engine | Takeover.probe_done |
| failed | engine-lost | engines of other guests on the host are heard | Takeover._others_heard |
| engine-lost | probing | no new engine came in time, or its host is lost, too | Takeover.tick, probe_done |
| probing, engine-lost, failed | standby | the primary speaks | Standby.is_back |
| probing, failed | fencing | every acked epoch is committed | Takeover.fence |
| fencing | activating | the old guest is proved to be stopped | Takeover.fence_done |
| fencing, activating | failed | fence, term or start has failed | Takeover._fail |
| failed | activating | what failed after the fence is tried again | Takeover.go_on |
| activating | active | the guest was started | Takeover.started |
| active | ended, and back | a look at this host's guests says so | Takeover.seen |
| any before activating | retired | the replica is wrong, or its guest has ended | Standby.drop_replica |
| any but activating, active | retired | an operator discards the copy, or boots its disks | Standby._release |
| active, ended, failed | waiting | the guest lives elsewhere, in a later term | Standby._adopt |

A process that finds an activation which an earlier process did not finish begins in `activating`, or, if the term of
that activation was not stored, in `unfinished`. invariants.py says what a standby may have in each state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.ha.failover_log import interrupted
from checkpointd.ha.ownership import Side
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine import handshake
from checkpointd.secondary.machine.failover import Takeover
from checkpointd.secondary.machine.invariants import broken
from checkpointd.secondary.machine.peer import OldGuestStatus, PeerState
from checkpointd.secondary.machine.session import EpochAcceptance, Session
from checkpointd.secondary.machine.states import BROKEN_OFF, FIRST_COPY, PROMOTED, FailoverStep, SecondaryState
from checkpointd.util import failpoints

if TYPE_CHECKING:
    from checkpointd.ha.ownership import FailoverRecord, Ownership
    from checkpointd.hypervisor.base import EndReason
    from checkpointd.secondary.machine.states import FailoverPolicy


class SecondaryMachine:
    """The state machine: handle() takes an event and returns instructions. The driver carries these out in order, and
    reports their results as events. An event of a session, an attempt or an epoch that is over changes nothing.

    Invariants kept here and in the parts (docs/design/overview.md has all ten):

    1. *An ack is a promise.* SendAck is given only for a part that is whole and verified, with memory reserved for its
       commit. No guest is started before each acked epoch is committed.
    2. *Whole epochs.* Only a committed epoch is activated, and none of an earlier process, whose epochs died with its
       memory. (An activation that an earlier process had begun is finished if its domain, which outlives that process
       on Xen, certainly has that epoch. The restorer knows this by the activation's note.)
    4. *One runner.* Each step from silence to a guest that runs here is an instruction, and the next is given only by
       the event of its success. Once Fence is given, a primary that returns gets no answer until the result is known.
       If the old guest is proved to be stopped, its primary is refused with "active" for ever. If the fence failed, the
       primary goes on as if nothing had happened.
    9. *Silence alone* leads to a look at the host. A lost engine is waited for while its watcher is heard, without
       limit if the guest goes on there. A guest that went on for longer than the limit has outrun the replica: only an
       operator may want that, until the first epoch of its next engine is committed.

    Never activated: after Retired was sent (or the guest's End taken), after a failed audit, after a higher term than
    the replica's was taken on.
    """

    def __init__(self, policy: FailoverPolicy, record: Ownership, left: FailoverRecord | None = None) -> None:
        """Begin with what stable storage says of this guest: `record`, and `left`, an activation that an earlier
        process began and did not finish.
        """
        self.state = SecondaryState.WAITING
        self.reason = "no primary has been here yet"  # for people: why it is in this state
        self.term = record.term
        self.next_epoch = record.next_epoch  # the first number that no epoch has had
        self.session = Session(self)
        self.old = PeerState(policy.engine_restart_ns)
        self.takeover = Takeover(self, policy)
        # The term of a HELLO is being stored. Session.hello() sets it; the event that says how that ended clears it.
        self.adopting = False
        self.held: list[ev.SecondaryEvent] = []  # events that wait until a fence has ended, or a term is stored
        # Which invariant is broken, so that the replica may be wrong. _distrust() sets it; enter() clears it with the
        # states in which that replica is gone, or runs.
        self.doubt = ""
        self._out: list[ev.Instruction] = []  # what the event that is being handled leads to
        # An earlier process has left an activation, and no alarm has said so. The first tick raises it and clears this.
        self._untold = False
        if left is not None and left.is_of(record):
            self._untold = True
            self.takeover.enter(FailoverStep.RESUMED)
            text = f"an earlier process died while it activated epoch {left.epoch} in term {left.term} ({left.phase})"
            self.enter(SecondaryState.PROMOTING, text)
        elif left is not None and left.is_ahead_of(record):
            self._untold = True
            self.enter(SecondaryState.FAILOVER_INTERRUPTED, str(interrupted(left)))
        elif record.promoted:
            self.enter(SecondaryState.ACTIVE, f"taken over in term {record.term}, by an earlier process")

    # ------------------------------------------------------------ what others ask

    @property
    def committed(self) -> int | None:
        """The epoch that the replica is; None: there is no replica."""
        return self.session.committed

    @property
    def pending(self) -> list[int]:
        """Epochs that are acked, and not committed."""
        return self.session.pending

    @property
    def taking(self) -> bool:
        """Whether frames of the session's epochs are accepted."""
        return self.session.epochs is EpochAcceptance.TAKEN

    @property
    def deaf(self) -> bool:
        """Whether the engine has said that its guest's host is lost. Its words are no sign of life then."""
        return self.old.deaf

    @property
    def taken_over(self) -> bool:
        """Whether this side has the guest's term: the guest runs here, did, or will."""
        return self.state in PROMOTED or self.takeover.has_term

    @property
    def has_replica(self) -> bool:
        """Whether this side may still start the guest from a replica of its memory, or is receiving one."""
        receiving = self.state is SecondaryState.SYNCING and self.old.speaks
        return receiving or (self.session.replica_epoch is not None and self.state not in PROMOTED)

    @property
    def releasable(self) -> bool:
        """Whether an operator may take the guest from this standby: no primary uses it, and nothing is started."""
        served = self.state in (SecondaryState.SYNCING, SecondaryState.STANDBY) and self.old.speaks
        return not (served or self.adopting or self.state is SecondaryState.PROMOTING)

    @property
    def unproved(self) -> bool:
        """Whether the primary is silent and must be fenced, and no fence has proved that the old guest is stopped."""
        unproved = not self.takeover.is_fenced or self.takeover.step is FailoverStep.ASKING
        tried = self.state in (SecondaryState.FENCING, SecondaryState.FAILED) and unproved
        return tried and self.old.silent_ns > 0 and self.committed is not None

    @property
    def confirmable(self) -> bool:
        """Whether the guest would be started here if an operator confirmed that the old guest does not run."""
        spared = self.old.guest is OldGuestStatus.GOES_ON or self.takeover.fence_withheld
        unheard = self.state is SecondaryState.ENGINE_LOST and self.old.silent_ns > 0 and spared
        return self.unproved or unheard

    @property
    def owes_guest(self) -> bool:
        """Whether the replica may be all that is left of the guest: the old guest is silent or stopped, and none runs
        here. An activation that an earlier process left does not count, because the next process finds it, too.
        """
        owed = self.state is SecondaryState.FENCING or self.takeover.is_fenced or self.unproved
        return owed and self.takeover.step is not FailoverStep.RESUMED

    @property
    def owes_answer(self) -> bool:
        """Whether the primary counts on this standby, so that only its INVALIDATE lets the replica go. A replica that
        is too far behind its guest does not count: it would not be started without an operator's word, so this process
        may end without asking.
        """
        match self.state:
            case SecondaryState.SYNCING:
                return self.old.silent_ns == 0 or self.session.replica_epoch is not None
            case SecondaryState.STANDBY | SecondaryState.PROBING:
                return True
            case SecondaryState.ENGINE_LOST:
                return not self.old.ahead_ns
        return False

    # ------------------------------------------------------------ events

    def handle(self, event: ev.SecondaryEvent) -> list[ev.Instruction]:
        self._out = []
        self._handle(event)
        if not self.doubt and (wrong := broken(self)):
            assert not failpoints.strict(), wrong  # in production _distrust() deals with it
            self._distrust(f"a mistake of checkpointd's own: {wrong}")
        return self._out

    def _distrust(self, wrong: str) -> None:
        """Deal with a broken invariant, after which the replica may be wrong. If the primary is heard, drop the replica
        and ask for a new full copy. If the primary is silent, keep the replica, but start nothing without an operator's
        word (Takeover.go_on).
        """
        self.doubt = wrong
        self.order(ev.Alarm(wrong, with_trail=True))
        takeover = self.takeover
        if self.state in PROMOTED or (
            takeover.is_fenced and self.state in (SecondaryState.PROMOTING, SecondaryState.FAILED)
        ):
            return
        under_fence = takeover.step is FailoverStep.FENCING
        if self.session.replica_epoch is None or (self.old.speaks and not under_fence):
            if not under_fence:
                takeover.enter(FailoverStep.NONE)
            self.session.reject(wrong)
        else:
            takeover.begin_anew(wrong)

    def _handle(self, event: ev.SecondaryEvent) -> None:
        """Handle an event that has just come, or was held."""
        match event:
            case ev.HelloReceived():
                self.session.hello(event)
            case ev.PartComplete():
                self.session.part_whole(event)
            case ev.CommitDone():
                self.session.commit_done(event)
            case ev.CommitFailed():
                self.session.commit_failed(event)
            case ev.ImageLost():
                self.session.image_lost(event)
            case ev.DisksUnusable():
                self.session.disks_unfit(event)
            case ev.OutOfSpace():
                self.session.memory_short(event)
            case ev.ProtocolFault():
                self.session.protocol_fault(event)
            case ev.InvalidateReceived() | ev.EndReceived():
                self.session.last_word(event)
            case ev.QueryReceived(session) if session == self.session.number:
                self.session.ask_anew()
            case ev.MessageReceived(session):
                self.heard(session)
            case ev.EpochAborted():
                self.held = [word for word in self.held if not isinstance(word, ev.PartComplete)]
            case ev.Tick():
                self._tick(event)
            case ev.EngineLostReceived():
                self.takeover.engine_lost(event)
            case ev.ProbeDone():
                self.takeover.probe_done(event)
            case ev.FenceDone():
                self.takeover.fence_done(event)
            case ev.TermStored(term, Side.PEER) if self.adopting:
                self._adopt(term)
            case ev.TermStored(term):
                self.takeover.term_stored(term)
            case ev.TermFailed(text) if self.adopting:
                self._not_adopted(text)
            case ev.TermFailed(text, now_ns):
                self.takeover.failed(f"the new term could not be stored: {text}", now_ns)
            case ev.StartFailed(text, now_ns):
                self.takeover.failed(f"the guest could not be started: {text}", now_ns)
            case ev.GuestStarted(domid):
                self.takeover.started(domid)
            case ev.GuestPolled():
                self.takeover.seen(event)
            case ev.ReleaseRequested(reason) if self.releasable:
                self._release(reason)

    def _release(self, reason: str) -> None:
        """Drop the replica and any unfinished failover. A primary that returns has to begin a new session."""
        if self.takeover.step is not FailoverStep.FENCING:
            self.takeover.enter(FailoverStep.NONE)
        self.order(ev.ClearFailoverRecord())
        in_session = self.session.number is not None and self.state is not SecondaryState.INVALIDATED
        self.drop_replica(reason)
        if in_session:
            self.session.epochs, self.session.why_anew = EpochAcceptance.WORTHLESS, reason

    def _tick(self, event: ev.Tick) -> None:
        self.old.tick(event.now_ns, event.silent_ns)
        untold, self._untold = self._untold, False
        if not (untold and self.state in (SecondaryState.PROMOTING, SecondaryState.FAILOVER_INTERRUPTED)):
            self.takeover.tick(event)
            return
        self.order(ev.Alarm(self.reason))
        if self.takeover.step is FailoverStep.RESUMED:
            self.takeover.go_on()

    def heard(self, session: int) -> None:
        """Take a word of the session's primary for a sign of life. If its guest is already stopped, refuse it;
        otherwise call off what was begun because of its silence.
        """
        if session != self.session.number or self.old.deaf:
            return
        self.old.speak()  # also while a fence is under way, which may fail
        if not self.refuse_taken_over(session):
            self.engine_speaks()

    def refuse_taken_over(self, session: int) -> bool:
        """Refuse whoever speaks for the old guest, if that guest is stopped. Return whether it is."""
        if self.takeover.is_fenced or self.state in PROMOTED:
            self.order(ev.SendRefused(session, "active", handshake.taken_over(self)))
            return True
        return False

    def engine_speaks(self) -> None:
        """Go on with the session's engine, which has just spoken. If it has an epoch here, the replica may count as up
        to date again.
        """
        if self.committed is not None and self.committed >= self.session.first_epoch:
            self.old.catch_up()
        self.is_back()

    def is_back(self) -> None:
        """Call off what was begun because of the primary's silence: it speaks again, and its guest was not stopped. If
        the replica is in doubt, ask the primary for a new one.
        """
        self.old.is_back()
        if self.doubt and self.takeover.step is not FailoverStep.FENCING:
            self.session.reject(self.doubt)
        if self.reason == BROKEN_OFF:
            self.reason = FIRST_COPY
        if self.state in (SecondaryState.PROBING, SecondaryState.ENGINE_LOST, SecondaryState.FAILED):
            self.takeover.forget_note()
            self.call_off(SecondaryState.STANDBY, "")

    # ------------------------------------------------------------ a later term

    def _adopt(self, term: int) -> None:
        """Take on a later term, which is now stored. The guest has lived on elsewhere in that term, so give up what is
        here: it is older.
        """
        self.adopting = False
        self.term = term
        self.session.first_epoch = 0
        if self.taken_over:
            self.session.committed = None  # the replica became the guest
            self.takeover.enter(FailoverStep.NONE)
            self.enter(SecondaryState.WAITING, f"the guest is in term {term}, and not here")
        elif self.session.number is not None and self.state is not SecondaryState.INVALIDATED:
            asking: list[ev.SecondaryEvent] = [word for word in self.held if isinstance(word, ev.HelloReceived)]
            self.drop_replica(f"the guest has lived on elsewhere, in term {term}")
            self.held = asking
        self.release_held()

    def _not_adopted(self, why: str) -> None:
        """Refuse the engine that said hello in a later term, because this host could not store that term. Then handle
        the other events, which were held back meanwhile.
        """
        self.adopting = False
        held, self.held = self.held, []
        for word in held:
            if isinstance(word, ev.HelloReceived):
                self.order(ev.SendRefused(word.session, "state", why))
            else:
                self._handle(word)
        self.order(ev.Alarm(why))
        if self.takeover.step is FailoverStep.FENCE_WANTED:
            self.takeover.fence()

    # ------------------------------------------------------------ steps that its parts take, too

    def order(self, *instructions: ev.Instruction) -> None:
        self._out += instructions

    def enter(self, state: SecondaryState, reason: str) -> None:
        """Change the state, which is done nowhere else, and clear what has no meaning in the new state."""
        self.state, self.reason = state, reason
        if state in (SecondaryState.WAITING, SecondaryState.SYNCING, SecondaryState.INVALIDATED, SecondaryState.ACTIVE):
            self.doubt = ""
        if state is not SecondaryState.ENGINE_LOST:
            self.old.forget_look()

    def call_off(self, state: SecondaryState, reason: str) -> None:
        """Give up a probe, or a fence that has not begun. Go on with the replica in `state`."""
        self.takeover.call_off()
        self.enter(state, reason)
        self.release_held()

    def drop_replica(self, reason: str, *, keep_pages: bool = False, ended: EndReason | None = None) -> None:
        """Throw the replica away, so that it is never activated. `keep_pages`: its pages begin the next copy.
        `ended`: see ev.DropReplica.
        """
        self.takeover.forget_note()
        self.takeover.call_off()
        self.session.drop_replica()
        self.held.clear()
        self.enter(SecondaryState.INVALIDATED, reason)
        self.order(ev.DropReplica(keep_pages, ended))

    def stop_session(self, why: str) -> None:
        """End the session, because the old guest is stopped. Refuse an engine that has said HELLO meanwhile, and drop
        the other events that were held.
        """
        self.session.stop()
        self.enter(SecondaryState.PROMOTING, why)
        held, self.held = self.held, []
        for word in held:
            if isinstance(word, ev.HelloReceived):
                self._handle(word)

    def hold(self, event: ev.SecondaryEvent) -> None:
        """Keep an event until a fence has ended, or a term is stored. It replaces an earlier event of its kind, except
        that every PartWhole is kept.
        """
        kind = type(event)
        if kind is not ev.PartComplete:
            self.held = [old for old in self.held if type(old) is not kind]
        self.held.append(event)

    def release_held(self) -> None:
        """Handle the events that were held."""
        held, self.held = self.held, []
        for word in held:
            self._handle(word)
