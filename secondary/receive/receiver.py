"""Leads one guest's epochs into its replica: from frames to whole parts, acks and commits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from checkpointd.native import DigestKey
from checkpointd.secondary.disk import DiskError, JournalFullError, TooLargeError
from checkpointd.secondary.guest.jobs import ignore_result
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.receive.assembler import EpochAssembler
from checkpointd.secondary.receive.content import Part
from checkpointd.secondary.receive.decompressor import DeltaBaseError
from checkpointd.secondary.replica import NoSpaceError
from checkpointd.util import failpoints
from checkpointd.wire import messages

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.metrics import ReplicaMetrics
    from checkpointd.secondary.guest.jobs import JobThread
    from checkpointd.secondary.machine import SecondaryMachine
    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.replica.worker import ReplicaWorker
    from checkpointd.util.domain import EndReason
    from checkpointd.util.errors import CheckpointdError
    from checkpointd.wire.frames import BytesLike, Header


# -------------------------------------------------------------------- prefetch
# Has the replica's thread prepare frames for the commit while the rest of their part still arrives.


# Frames that the thread has at a time. With one, it would wait after each for the acceptor's thread, which is busy with
# the next frames. With all of them, frames of a part that was thrown away would stay in memory for as long as the
# thread is busy with something else (invariant 6).
PREFETCH_DEPTH = 4


class Prefetcher:
    """Hands one session's frames to the replica's thread, a few at a time. Used by the acceptor's thread."""

    def __init__(
        self, jobs: JobThread, work: Callable[[int, Any], None], next_frame: Callable[[], tuple[int, Any] | None]
    ) -> None:
        """`work` is called on the thread of `jobs` with epoch and content of each frame that `next_frame` gives."""
        self._jobs = jobs
        self._work = work
        self._next_frame = next_frame
        self._out = 0  # frames that the thread has

    def go_on(self) -> None:
        """Hand frames to the thread until it has enough. To be called after each frame that arrives."""
        while self._out < PREFETCH_DEPTH and (frame := self._next_frame()):
            self._give_out(*frame)

    def _give_out(self, epoch: int, content: Any) -> None:
        def then(_: None) -> None:
            self._out -= 1
            self.go_on()

        self._out += 1
        self._jobs.do(lambda: self._work(epoch, content), then)


class EpochReceiver:
    """Admits whole parts to the replica, and commits epochs that the standby's state machine has acked.

    The intake runs on the acceptor's thread; what touches the replica is a job of the replica's thread. The intake
    tells the state machine, by `handle`, which parts are whole and which epochs are committed.

    Each whole part belongs to the intake, which alone releases its memory: that of a live part once the replica has
    taken it in, that of a final part after its commit, and that of any part that is given up or turned away.
    """

    def __init__(
        self,
        machine: SecondaryMachine,
        worker: ReplicaWorker,
        jobs: JobThread,
        budget: Budget,
        metrics: ReplicaMetrics,
        *,
        handle: Callable[[ev.SecondaryEvent], None],
        send: Callable[[messages.FromSecondary], None],
        alarm: Callable[[str], None],
    ) -> None:
        """`jobs` are done by the replica's thread. `handle` gives an event to the state machine, and `send` a message
        to the session's primary.
        """
        self.assembler: EpochAssembler | None = None  # of the session
        self.has_pages = False  # there is a replica or the beginning of one; set before its first part is admitted
        self._machine = machine
        self._worker = worker
        self._jobs = jobs
        self._budget = budget
        self._metrics = metrics
        self._handle = handle
        self._send = send
        self._alarm = alarm
        self._prefetch: Prefetcher | None = None  # of the session
        self._discarded = 0  # how many of assembler.discarded the state machine has been told of
        self._prepared = False  # the restorer was asked to prepare an activation
        self._final: dict[int, Part] = {}  # admitted final parts by epoch, until commit()
        # A part that has no room, with its session and the reason. It waits for a sync of the disks if that makes room.
        # Otherwise it waits for the primary's next word, because the replica may be given up only for a primary that
        # lives.
        self._homeless: tuple[int, Part, CheckpointdError] | None = None

    # ------------------------------------------------------------ from the driver

    def begin(self, hello: messages.Hello) -> None:
        """Begin a session: drop the frames of the one before, and make an assembler for the new one."""
        self._discard()
        self.assembler = EpochAssembler(
            hello.info,
            DigestKey(hello.digest_seed),
            self._budget,
            first_epoch=hello.first_epoch,
            urgent=lambda: self._machine.committed is not None,
        )
        self._prefetch = Prefetcher(
            self._jobs,
            lambda epoch, content: self._worker.prefetch(hello.session, epoch, content),
            self.assembler.next_to_prefetch,
        )
        self._discarded = 0

    def frame(self, header: Header, payload: BytesLike) -> None:
        """Take a frame of the current session and term. Raises FrameError."""
        if not self._machine.taking or self.assembler is None or self._prefetch is None:
            return
        failpoints.point("secondary.frame")
        self._metrics.received(len(payload))
        result = self.assembler.frame(header, payload)
        if self.assembler.discarded != self._discarded:
            # The machine has to know before a part of the higher epoch is acked.
            self._discarded = self.assembler.discarded
            self._release_whole()
            self._handle(ev.EpochAborted())
            self._metrics.discarded()
        if isinstance(result, Part):
            failpoints.point("secondary.part-whole")
            self._admit(result)
        else:
            self._answer(result)
            self._prefetch.go_on()

    def query(self, epoch: int, part: int) -> None:
        """Answer the primary's QUERY: tell it which frames of a part are missing."""
        if not self._machine.taking or self.assembler is None:
            return
        self._answer(self.assembler.query(epoch, part))
        session = self._machine.session.number
        if self.assembler.is_stuck and session is not None:
            used = f"{self._budget.used} of {self._budget.limit}"
            self._handle(ev.OutOfSpace(session, f"{used} bytes of --receive-buffer have been in use for seconds"))

    def heard(self) -> None:
        """Decide about a live part that had no room beside the replica, now that the primary has spoken. The primary
        lives and will finish its copy, so the replica may be given up for that.
        """
        if self._homeless is None or isinstance(self._homeless[2], JournalFullError):
            return
        session, part, error = self._homeless
        self._homeless = None
        if self._awaits(session, part):
            self._handle(ev.OutOfSpace(session, str(error)))
        if self._awaits(session, part) and self._machine.state is SecondaryState.SYNCING:
            self._admit(part)  # now straight into the image
        else:
            self._turn_away(session, part, error)

    @property
    def waits_for_sync(self) -> bool:
        """Whether a part cannot be acknowledged until the disks' journal has room."""
        return self._homeless is not None and isinstance(self._homeless[2], JournalFullError)

    def disks_synced(self) -> None:
        """Admit the part that waits for room in the disks' journal, if any."""
        if self._homeless is None or not isinstance(self._homeless[2], JournalFullError):
            return
        session, part, _ = self._homeless
        self._homeless = None
        if self._awaits(session, part):
            self._admit(part)
        else:
            part.memory.release()

    def tick(self) -> None:
        if self._machine.taking and self.assembler:
            self._answer(self.assembler.turn())

    def leave(self) -> None:
        """Drop a partial part if other guests wait for its memory, because the primary is silent."""
        if self.assembler:
            self.assembler.leave()

    def suspend(self) -> None:
        """Drop the part that is arriving, because the session is suspended until its next HELLO."""
        self._release_homeless()
        if self.assembler:
            self.assembler.restart_part()

    def acked(self, epoch: int, part: int, *, final: bool) -> None:
        if self.assembler:
            self.assembler.acked(epoch, part, final=final)

    def commit(self, epoch: int) -> None:
        """Make an acked epoch the replica, and tell the state machine when that is done."""
        part = self._final.pop(epoch)
        self._metrics.lag(len(self._machine.pending))
        self._jobs.do(lambda: self._worker.commit(part), lambda event: self._committed(part, event))

    def drop(self, *, keep_pages: bool, ended: EndReason | None = None) -> None:
        """Drop the replica. With `keep_pages` its pages are the beginning of the next copy. `ended`: see
        GuestDisks.end().
        """
        if not keep_pages:
            self.forget()
        self._prepared = False
        self._jobs.do(lambda: self._worker.drop(keep_pages=keep_pages, ended=ended), ignore_result)

    def forget(self) -> None:
        """Drop all that has arrived, because the replica became the guest or is dropped, or the driver is closed."""
        self._discard()
        self.has_pages = self._prepared = False

    # ------------------------------------------------------------ whole parts

    def _admit(self, part: Part) -> None:
        session = self._machine.session.number
        assert session is not None, "frames are of a session"
        self.has_pages = True  # already now, because a session may begin before the job is done

        def admit() -> CheckpointdError | None:
            try:
                self._worker.admit(part)
            except (NoSpaceError, DeltaBaseError, JournalFullError, TooLargeError, DiskError) as error:
                return error
            return None

        self._jobs.do(admit, lambda error: self._admitted(session, part, error))

    def _admitted(self, session: int, part: Part, error: CheckpointdError | None) -> None:
        awaited = self._awaits(session, part)
        if error is not None and awaited and self._may_wait(part, error):
            self._homeless = (session, part, error)
        elif isinstance(error, DiskError) and awaited:
            part.memory.release()
            self._handle(ev.ImageLost(str(error)))  # nothing may be started from these disks
        elif error is not None:
            self._turn_away(session, part, error)
        elif not awaited:
            # The primary has given its epoch up: a commit would mix it with parts of the next one.
            part.memory.release()
        else:
            if part.final:
                # The same part may have come before: the state machine held it during a fence, and forgot it when the
                # session was suspended.
                if before := self._final.pop(part.epoch, None):
                    before.memory.release()
                self._final[part.epoch] = part
            else:
                part.memory.release()
            self._handle(ev.PartComplete(session, part.epoch, part.number, part.final))

    def _may_wait(self, part: Part, error: CheckpointdError) -> bool:
        """Return whether there will be room for this part: after a sync, or once the replica is given up."""
        # The memory of a final part is reserved already. Only its writes to disks may be too large.
        too_large = isinstance(error, TooLargeError) or (isinstance(error, NoSpaceError) and not part.final)
        return isinstance(error, JournalFullError) or (too_large and self._machine.state is SecondaryState.STANDBY)

    def _awaits(self, session: int, part: Part) -> bool:
        """Return whether this part is still the one in the making, and frames of the session are accepted."""
        return self._machine.taking and self._assembler_of(session, part) is not None

    def _assembler_of(self, session: int, part: Part) -> EpochAssembler | None:
        """Return the session's assembler if this part is still the one that it is making, otherwise None."""
        assembler = self.assembler if session == self._machine.session.number else None
        return assembler if assembler and assembler.under_way == (part.epoch, part.number) else None

    def _turn_away(self, session: int, part: Part, error: CheckpointdError) -> None:
        """Drop a part that the replica cannot take in. The primary misses the ack, asks, and ships the part again."""
        part.memory.release()
        if assembler := self._assembler_of(session, part):
            assembler.restart_part()
        if not isinstance(error, DeltaBaseError):
            self._alarm(str(error))
            return
        # Its reduced frames do not fit the replica, so it has to come without being reduced. The replica may be wrong:
        # that is for the audit to find, and for people to know.
        self._alarm(f"epoch {part.epoch}: {error}; asking for it again")
        self._metrics.delta_rejected()
        if self._awaits(session, part):
            self._answer(messages.Missing(part.epoch, part.number, messages.EVERYTHING))

    def _committed(self, part: Part, event: ev.CommitDone | ev.CommitFailed) -> None:
        part.memory.release()
        if isinstance(event, ev.CommitDone):
            self._metrics.committed(event.commit_ns)
            self._metrics.audited(event.audited, len(event.mismatches))
            self._metrics.replica_bytes(self._worker.nbytes)
        self._handle(event)
        self._metrics.lag(len(self._machine.pending))
        if not self._prepared and self._machine.state is SecondaryState.STANDBY:
            self._prepared = True
            self._jobs.do(self._worker.prepare, ignore_result)

    def _answer(self, message: messages.Missing | messages.Ack | None) -> None:
        if message is not None:
            self._send(message)

    # ------------------------------------------------------------ memory

    def _discard(self) -> None:
        self._release_whole()
        if self.assembler:
            self.assembler.discard()
            self.assembler = None

    def _release_whole(self) -> None:
        """Release the memory of whole parts that will not be acked."""
        for part in self._final.values():
            part.memory.release()
        self._final.clear()
        self._release_homeless()

    def _release_homeless(self) -> None:
        if self._homeless is not None:
            self._homeless[1].memory.release()
            self._homeless = None
