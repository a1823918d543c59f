"""The session of an engine with a standby: how it begins, its epochs, and its end. Pure."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.ownership import Side
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine import handshake
from checkpointd.secondary.machine.peer import CompetingEngine
from checkpointd.secondary.machine.states import FIRST_COPY, PROMOTED, FailoverStep, SecondaryState

if TYPE_CHECKING:
    from checkpointd.secondary.machine.machine import SecondaryMachine


class EpochAcceptance(Enum):
    """Whether the standby accepts the session's epochs."""

    TAKEN = auto()
    LEFT = auto()  # no, until the engine says HELLO again
    WORTHLESS = auto()  # never: another session has to begin, and `why_anew` says why


class Session:
    """What one Standby knows of its engine's session: which epochs are accepted, acked and committed. The replica of
    the session before is kept until this one has an epoch of its own.
    """

    def __init__(self, standby: SecondaryMachine) -> None:
        self.number: int | None = None  # None: no session has begun in this process
        self.first_epoch = 0  # of the session: an engine's epochs have higher numbers than all earlier engines'
        self.epochs = EpochAcceptance.LEFT
        self.why_anew = ""  # set with WORTHLESS: the reason, for the primary. Cleared when a session begins
        self.acked = 0  # the last epoch of the session that was acked; 0: none
        self.pending: list[int] = []  # epochs that are acked and not committed, also of the session before
        self.committed: int | None = None  # the epoch that the replica is; None: there is no replica
        # Epochs that were in `pending` when the state machine found a bug of its own. Nobody waits for their commit
        # any more, but a bad audit still counts. settle() sets them, and drop_replica() clears them.
        self._settled: list[int] = []
        self._standby = standby

    @property
    def replica_epoch(self) -> int | None:
        """The epoch from which this side would run the guest. Status, HELLO_ACK and fence all ask here. An acked epoch
        counts, because it is committed whatever happens, and before any guest is started.
        """
        return self.pending[-1] if self.pending else self.committed

    # ------------------------------------------------------------ begin

    def hello(self, hello: ev.HelloReceived) -> None:
        standby = self._standby
        old = standby.old
        if handshake.is_split_brain(standby, hello):
            standby.order(ev.SendRefused(hello.session, RefusalCode.SPLIT_BRAIN, hello.split_brain))
        elif standby.takeover.step is FailoverStep.FENCING or standby.adopting:
            standby.hold(hello)
        elif handshake.has_been_followed(standby, hello):
            pass  # the HELLO was on its way while its engine died
        elif handshake.is_rival(standby, hello):
            # Perhaps the guest was started anew, and a word of its old engine is still on its way. That shows by the
            # time the newcomer asks again.
            if hello.again and old.rival is CompetingEngine.OUTLIVED:
                standby.order(ev.SendRefused(hello.session, "busy", handshake.protected_already(hello)))
            old.rival = CompetingEngine.ASKS
        elif refusal := handshake.refusal(standby, hello):
            standby.order(ev.SendRefused(hello.session, *refusal))
        elif hello.term > standby.term:
            # Should this process die, an engine of a lower term must not be let in by the next one.
            standby.adopting = True
            standby.hold(hello)
            standby.order(ev.StoreTerm(hello.term, Side.PEER, standby.next_epoch))
        elif hello.session == self.number:
            standby.engine_speaks()
            if self.epochs is EpochAcceptance.LEFT and standby.state in (
                SecondaryState.SYNCING,
                SecondaryState.STANDBY,
            ):
                self.epochs = EpochAcceptance.TAKEN
            standby.order(ev.SendHelloAck(hello.session, self.acked, self.replica_epoch))
            self.ask_anew()
        else:
            self._begin(hello)
            standby.order(ev.SendHelloAck(hello.session, self.acked, self.replica_epoch))

    def _begin(self, hello: ev.HelloReceived) -> None:
        standby = self._standby
        if self.replica_epoch is not None:
            standby.old.is_followed()
        standby.is_back()
        standby.old.begin_session()
        standby.takeover.begin_session()
        self.number, self.first_epoch, self.acked = hello.session, hello.first_epoch, 0
        if (standby.state is SecondaryState.STANDBY or self.pending) and not hello.same_guest:
            standby.drop_replica("the guest has begun anew, as another domain or with another size")
        self.epochs, self.why_anew = EpochAcceptance.TAKEN, ""
        if hello.resume:  # this process does not know the session, whose epochs change a replica that is not here
            self.epochs, self.why_anew = EpochAcceptance.WORTHLESS, "its earlier epochs are not here"
        if standby.state is not SecondaryState.STANDBY:
            standby.enter(SecondaryState.SYNCING, FIRST_COPY)
        standby.order(ev.BeginSession(hello.session))

    def ask_anew(self) -> None:
        """Ask the engine for a new session with a full copy, if this one's epochs are worthless."""
        if self.epochs is EpochAcceptance.WORTHLESS:
            self._standby.order(ev.SendResyncRequest(self.why_anew))

    def stop(self) -> None:
        """Accept no epoch until the next HELLO."""
        if self.epochs is EpochAcceptance.TAKEN:
            self.epochs = EpochAcceptance.LEFT

    def drop_replica(self) -> None:
        self.stop()
        self.pending.clear()
        self._settled.clear()
        self.committed = None

    def settle(self) -> None:
        """Stop waiting for commits, because `pending` may be wrong. The replica's thread still finishes each commit
        before it starts a guest.
        """
        self.committed = self.replica_epoch
        self._settled, self.pending = self.pending, []

    # ------------------------------------------------------------ epochs

    def part_whole(self, event: ev.PartComplete) -> None:
        standby = self._standby
        if event.session != self.number:
            return
        if self.epochs is EpochAcceptance.WORTHLESS:
            self.ask_anew()
        elif self.epochs is EpochAcceptance.TAKEN:
            if (
                standby.state in (SecondaryState.FENCING, SecondaryState.FAILED)
                or standby.takeover.step is FailoverStep.FENCE_WANTED
            ):
                standby.hold(event)  # a flood of epochs must not put a fence off for ever
                return
            standby.order(ev.SendAck(event.epoch, event.part, event.final))
            if event.final:
                self.acked = event.epoch
                self.pending.append(event.epoch)
                standby.next_epoch = max(standby.next_epoch, event.epoch + 1)
                standby.order(ev.Commit(event.epoch))

    def commit_done(self, event: ev.CommitDone) -> None:
        standby, wrong = self._standby, event.mismatches
        if not self._awaits(event.epoch, bad=bool(wrong)):
            return
        if wrong:
            first = ", ".join(f"{pfn:#x}" for pfn in wrong[:4])
            self.reject(
                f"after epoch {event.epoch} {len(wrong)} of {event.audited} audited pages differ from the primary's "
                f"(pfn {first}{', ...' if len(wrong) > 4 else ''})"
            )
            return
        self.pending.remove(event.epoch)
        self.committed = event.epoch
        if event.epoch >= self.first_epoch:
            standby.old.is_replicated()
        standby.takeover.committed(event.epoch)
        standby.order(ev.SendCommitted(event.epoch, event.commit_ns, event.audited))
        if standby.state is SecondaryState.SYNCING:
            standby.enter(SecondaryState.STANDBY, "")
        if standby.takeover.step is FailoverStep.FENCE_WANTED:
            standby.takeover.fence()

    def commit_failed(self, event: ev.CommitFailed) -> None:
        if self._awaits(event.epoch, bad=True):
            self.reject(f"the commit of epoch {event.epoch} failed: {event.text}")

    def _awaits(self, epoch: int, *, bad: bool) -> bool:
        """Return whether the result of an epoch's commit matters. It does not if the replica was dropped meanwhile.
        `bad`: the commit failed, or its audit did.
        """
        return epoch in self.pending or (bad and epoch in self._settled and not self._standby.takeover.is_fenced)

    def image_lost(self, event: ev.ImageLost) -> None:
        if self._standby.state in (SecondaryState.SYNCING, SecondaryState.STANDBY):
            self.reject(event.text)
        else:  # what is left of the image may be all there is of the guest
            self._standby.order(ev.Alarm(event.text))

    def reject(self, reason: str) -> None:
        """Drop the replica and ask for a new full copy, because a replica that is wrong is worse than none."""
        self._standby.drop_replica(reason)
        self.epochs, self.why_anew = EpochAcceptance.WORTHLESS, reason
        self._standby.order(ev.Alarm(f"the replica is retired: {reason}"))
        self.ask_anew()

    def disks_unfit(self, event: ev.DisksUnusable) -> None:
        """End the session, because without the guest's disks nothing could be started here. The engine first learns
        that there is no replica, so that the guest's output opens.
        """
        standby = self._standby
        if event.session != self.number:
            return
        standby.order(ev.Alarm(event.text))
        if standby.state in (SecondaryState.SYNCING, SecondaryState.STANDBY):
            standby.drop_replica(event.text)
            self.epochs, self.why_anew = EpochAcceptance.WORTHLESS, event.text
            if not event.temporary:  # the code `storage` already implies that there is no replica
                standby.order(ev.SendHelloAck(event.session, 0, None))
            standby.order(ev.SendRefused(event.session, "storage" if event.temporary else event.code, event.text))

    def memory_short(self, event: ev.OutOfSpace) -> None:
        standby = self._standby
        if (
            event.session == self.number
            and standby.state is SecondaryState.STANDBY
            and self.epochs is EpochAcceptance.TAKEN
        ):
            self.pending.clear()
            self.committed = None
            standby.enter(SecondaryState.SYNCING, f"no replica until the copy under way is whole: {event.text}")
            standby.order(ev.Alarm(standby.reason), ev.DropReplica(keep_pages=True))

    def protocol_fault(self, event: ev.ProtocolFault) -> None:
        if event.session == self.number and self.epochs is EpochAcceptance.TAKEN:
            self.epochs = EpochAcceptance.LEFT
            self._standby.order(ev.SuspendSession(), ev.Alarm(f"the session is suspended: {event.text}"))

    # ------------------------------------------------------------ end

    def last_word(self, word: ev.InvalidateReceived | ev.EndReceived) -> None:
        """Drop the replica and answer RETIRED, because the guest or its protection has ended. Keep the replica if it
        may be all there is of the guest.
        """
        standby, takeover = self._standby, self._standby.takeover
        if word.session != self.number:
            return
        if takeover.is_fenced or standby.state in PROMOTED:
            standby.heard(word.session)
            return
        goes_on, reason, ended = True, word.reason, None
        if isinstance(word, ev.EndReceived):
            ended = word.reason if word.disks else None
            if reason is EndReason.HOST_LOST or (reason is EndReason.DESTROYED and takeover.may_have_struck):
                standby.old.deaf = True
                return
            goes_on, reason = reason is EndReason.REBOOT, f"the guest has ended: {reason}"
        if goes_on and standby.state is SecondaryState.FENCING:
            standby.hold(word)
        elif goes_on and standby.state is not SecondaryState.INVALIDATED and takeover.may_strike:
            pass  # no answer before a fence that failed cannot end the guest any more: the primary asks again
        else:
            if standby.state is not SecondaryState.INVALIDATED:
                keep_pages = isinstance(word, ev.InvalidateReceived) and word.keep_pages
                standby.drop_replica(reason, keep_pages=keep_pages, ended=ended)
            standby.order(ev.SendInvalidated())
