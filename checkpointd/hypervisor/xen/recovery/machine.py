"""Decides when a watcher kills a stuck engine or undoes a dead one's work, and what it tells the secondary. (Pure.)

The driver, supervisor.py, reports events and carries out the instructions that each of them gives, in order. Some
instructions have a result, which comes back as an event before the next instruction is carried out.

    WATCHING ──Bye────────────────────────────► LAST_WORD ──► OVER
       │ │                                        │            ▲
       │ │                                        └─Retired─► OPENING
       │ └─PipeClosed, or silent for too long─► ENDING
       │                                          │
       └─EngineOver───────────────────────────────┴─────────► RELEASING ──► OVER

What the engine has left of the guest's output held stays held (invariant 1), except in two states:

- RELEASING, if the engine's own note permits it: no secondary had a replica when the engine died.
- OPENING: the secondary has answered the engine's INVALIDATE or END, so it has dropped its replica. A guest that has
ended
  may go on all the same, such as after `xl save -c`.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

from checkpointd.wire.messages import End, EngineLost, GuestCondition, Invalidate, Invalidated, Refused

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import EndReason
    from checkpointd.wire.messages import Message

# Share of a tick; an engine that takes more of a processor works, however slowly, and only the thread that beats has
# to wait. One that is stopped or stuck takes next to none. So a working engine gets PATIENCE times the limit.
WORKS: Final = 0.1
PATIENCE: Final = 6
# s; an engine that closed its pipe, or was killed, has ended by then. Unmapping a large guest takes the kernel a while.
GONE: Final = 5.0
TELL_EVERY: Final = 0.2  # s; by default a secondary takes the host for lost after a silence of 1 s
# s; after so long without an answer none will come: a new engine's HELLO has ended the session that the watcher speaks
# for.
UNANSWERED: Final = 2.0
END_FOR: Final = 5.0  # s; how long to say that the guest has ended, which an engine does for as long
# s; for a secondary that was not there to hear the engine's last word. One that is away for longer has acted, or needs
# a person.
LAST_WORD_FOR: Final = 600.0
LAST_WORD_EVERY: Final = 1.0  # s
SELF_SUSPENDED: Final = "the guest is suspended, but not by the engine (`checkpointd recover --force` resumes it)"


class SupervisorState(Enum):
    WATCHING = "the engine lives, as far as can be seen"
    ENDING = "the engine has fallen silent and may still do something, so nothing is undone"
    RELEASING = "the engine is dead: its work is undone, and the secondary hears of it"
    LAST_WORD = "the engine has left in order, and the secondary has not answered its last word"
    OPENING = "the secondary has retired its replica, so the guest's output may open"
    OVER = "nothing is left to do"


# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Beat:
    """The engine has written to its pipe, so it lives."""


@dataclass(frozen=True, slots=True)
class Met:
    """The engine has a session with a secondary, to which the watcher can speak from now on."""


@dataclass(frozen=True, slots=True)
class Bye:
    """The engine has left the guest in order. `word`: its last word, if the secondary has not answered that."""

    word: End | Invalidate | None = None


@dataclass(frozen=True, slots=True)
class Silent:
    """A tick has passed without a beat. `worked`: s of processor time that the engine has had since it began."""

    worked: float


@dataclass(frozen=True, slots=True)
class PipeClosed:
    """The engine has ended, or is about to, without "bye"."""


@dataclass(frozen=True, slots=True)
class EngineOver:
    """The engine is dead: none of its threads does anything any more."""


@dataclass(frozen=True, slots=True)
class Round:
    """It is time to act again: Machine.every has passed, or the state has changed. `replaced`: another engine protects
    the guest by now.
    """

    replaced: bool = False


@dataclass(frozen=True, slots=True)
class Released:
    """Result of Release: the engine's work is undone. `late`: for so many s the guest may still suspend for the dead
    engine.
    """

    done: list[str]  # for a person
    late: float = 0.0


@dataclass(frozen=True, slots=True)
class NotReleased:
    """Result of Release: something could not be undone. `frozen`: the guest stands still, or will."""

    frozen: bool


@dataclass(frozen=True, slots=True)
class LateOver:
    """Result of LookForLate: the guest will not suspend for the dead engine any more."""

    done: list[str]


@dataclass(frozen=True, slots=True)
class Looked:
    """Result of Look. `ended`: why the guest has ended, if it has. `stands`: the guest is suspended, and not because
    somebody else saves it.
    """

    ended: EndReason | None
    stands: bool


@dataclass(frozen=True, slots=True)
class OutputSettled:
    """Result of SettleOutput: the output is open, or has to stay shut, and there is nothing to try again."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The secondary has sent this message."""

    message: Message


@dataclass(frozen=True, slots=True)
class Yielded:
    """Result of PauseGuest: the guest is paused, or is not here any more."""


@dataclass(frozen=True, slots=True)
class Stopped:
    """The watcher was sent a SIGTERM, because its host goes down."""


Event = (
    Beat | Met | Bye | Silent | PipeClosed | EngineOver | Round | Released | NotReleased | LateOver | Looked
    | OutputSettled | Answer | Yielded | Stopped
)  # fmt: skip

# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class Kill:
    """Send SIGKILL to the engine's process, because it is stuck or does not end."""


@dataclass(frozen=True, slots=True)
class Release:
    """Undo the engine's work. Result: Released or NotReleased; none if the domain's lock is taken: try again."""


@dataclass(frozen=True, slots=True)
class LookForLate:
    """Resume the guest if it has suspended for the dead engine. Result: LateOver, or none: look again."""


@dataclass(frozen=True, slots=True)
class Forget:
    """Remove the files that say what the dead engine has done to the guest."""


@dataclass(frozen=True, slots=True)
class SettleOutput:
    """Open the guest's output if the dead engine's note permits it. If the guest has ended, remove that note. Result:
    OutputSettled; none if this failed, or if the domain's lock is taken: try again.

    `retired`: the secondary has dropped its replica for this engine's last word. So write into the note first that the
    output may open.
    """

    retired: bool = False


@dataclass(frozen=True, slots=True)
class Look:
    """Look whether the guest has ended, or stands still. Result: Looked."""


@dataclass(frozen=True, slots=True)
class Say:
    """Send this message to the secondary."""

    message: EngineLost | End | Invalidate


@dataclass(frozen=True, slots=True)
class PauseGuest:
    """Pause the guest for good, because the secondary's host runs it now. Result: Yielded, or none: try again."""

    why: str


@dataclass(frozen=True, slots=True)
class Log:
    """Write a line to the watcher's log."""

    level: int  # of logging
    text: str


Instruction = Kill | Release | LookForLate | Forget | SettleOutput | Look | Say | PauseGuest | Log


class SupervisorMachine:
    """The watcher's state machine. It is told events, and answers with instructions.

    Once an engine is dead, the secondary hears of it first, and then the guest is released. The secondary comes first
    because that takes no time, and because a secondary that hears nothing for a second takes the host for lost. Once
    another engine protects the guest, no instruction touches the guest any more.
    """

    def __init__(self, pid: int, uuid: str, *, ticks: int, tick: float, worked: float) -> None:
        """Watch engine `pid`, which is killed if it neither beats nor works for `ticks` ticks. A tick takes `tick` s.
        `worked`: s of processor time that the engine has had until now.
        """
        self.state = SupervisorState.WATCHING
        self._pid = pid
        self._uuid = uuid
        self._ticks = ticks
        self._tick = tick
        self._worked = worked
        self._silent = self._idle = 0  # ticks without a beat; those of them in which the engine did nothing
        self._met = False  # there is a secondary to tell
        self._why = ""  # why the engine is lost, in words
        self._kill_at = 0.0  # ENDING: when to kill the engine, or to do so again
        self._answered = 0.0  # RELEASING: when the secondary last said anything
        self._replaced = False  # as the last Round said
        self._released = self._frozen = False  # as the last result of Release said
        self._settled = False  # RELEASING: SettleOutput had a result
        self._done: list[str] = []  # for the secondary's log: what was undone
        self._late_until: float | None = None  # the guest may suspend until then for the dead engine
        # Why the guest has ended, and until when the secondary is told so.
        self._ended: tuple[EndReason, float] | None = None
        self._word: End | Invalidate | None = None  # LAST_WORD: what to say
        self._until = 0.0  # LAST_WORD: until when to say it

    @property
    def every(self) -> float:
        """Seconds from one Round to the next."""
        return LAST_WORD_EVERY if self.state in (SupervisorState.LAST_WORD, SupervisorState.OPENING) else TELL_EVERY

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Return what to do now that this event has come, in order. `now`: s of a monotonic clock."""
        match self.state:
            case SupervisorState.WATCHING:
                return self._watching(event, now)
            case SupervisorState.ENDING:
                return self._ending(event, now)
            case SupervisorState.RELEASING:
                return self._releasing(event, now)
            case SupervisorState.LAST_WORD:
                return self._saying(event, now)
            case SupervisorState.OPENING:
                return self._opening(event)
        return []

    # ------------------------------------------------------------ while the engine lives

    def _watching(self, event: Event, now: float) -> list[Instruction]:
        match event:
            case Beat():
                self._silent = self._idle = 0
            case Met():
                self._met = True
            case Bye(word):
                self.state = SupervisorState.LAST_WORD if word else SupervisorState.OVER
                self._word, self._until = word, now + LAST_WORD_FOR
            case PipeClosed():
                self.state = SupervisorState.ENDING
                self._why = f"engine {self._pid} died"
                self._kill_at = now + GONE
            case EngineOver():
                self._why = f"engine {self._pid} died"
                return self._begin_release(now)
            case Silent(worked):
                self._silent += 1
                self._idle += worked - self._worked <= WORKS * self._tick
                self._worked = worked
                if self._idle >= self._ticks or self._silent >= self._ticks * PATIENCE:
                    self.state = SupervisorState.ENDING
                    self._why = f"engine {self._pid} was silent for {self._silent * self._tick:g} s and was killed"
                    self._kill_at = now + GONE
                    return [self._stranded(), Kill()]
        return []

    def _ending(self, event: Event, now: float) -> list[Instruction]:
        """Wait for the engine's end, and kill the engine if that takes too long. Tell the secondary meanwhile, because
        an engine that ends by an error of its own may take its time.
        """
        if isinstance(event, EngineOver):
            return self._begin_release(now)
        if not isinstance(event, Round):
            return []
        if now < self._kill_at:
            return [self._stranded()]
        self._kill_at = now + GONE
        return [self._stranded(), Kill(), Log(logging.ERROR, f"engine {self._pid} was killed and is not gone yet")]

    def _stranded(self) -> Say:
        """Make the message that the engine is lost and that the guest may stand still."""
        return Say(EngineLost(self._uuid, GuestCondition.STRANDED, self._why))

    # ------------------------------------------------------------ after its death

    def _begin_release(self, now: float) -> list[Instruction]:
        self.state = SupervisorState.RELEASING
        self._answered = now
        return [Log(logging.ERROR, self._why), self._stranded()]

    def _releasing(self, event: Event, now: float) -> list[Instruction]:
        match event:
            case Stopped():
                self.state = SupervisorState.OVER
            case Round(replaced):
                self._replaced = replaced
                return self._release(now)
            case Released(done, late):
                self._released, self._frozen = True, False
                self._done += done
                self._late_until = now + late if late else None
                return [SettleOutput()]
            case OutputSettled():
                self._settled = True
            case NotReleased(frozen):
                self._frozen = frozen
            case LateOver(done):
                self._done += done
                self._late_until = None
                return [Forget()]
            case Looked(ended, stands):
                return self._tell(ended, stands, now)
            case Answer(message):
                self._answered = now
                return self._answer(message)
            case Yielded():
                self.state = SupervisorState.OVER
        return []

    def _release(self, now: float) -> list[Instruction]:
        """Choose what is still to be undone, and have a look at the guest. Ends the watcher's work once nothing is left
        to do.
        """
        if (
            (self._ended and now >= self._ended[1])
            or (self._replaced and now - self._answered >= UNANSWERED)
            or (self._released and self._settled and self._late_until is None and not self._met)
        ):
            self.state = SupervisorState.OVER
            return []
        out: list[Instruction] = []
        if not self._released and not self._replaced:
            out.append(Release())
        elif not self._settled and not self._replaced:
            out.append(SettleOutput())
        if self._late_until is not None:
            if now >= self._late_until:
                self._late_until = None
                out.append(Forget())
            elif not self._replaced:
                out.append(LookForLate())
        return [*out, Look()]

    def _tell(self, ended: EndReason | None, stands: bool, now: float) -> list[Instruction]:
        """Tell the secondary how the guest is: it has ended, stands still or runs again."""
        out: list[Instruction] = []
        if ended and not self._ended:
            self._ended = (ended, now + END_FOR)
            out += [Log(logging.INFO, f"the guest has ended: {ended}"), SettleOutput()]
        if self._ended:
            return [*out, Say(End(self._ended[0]))]
        # STRANDED leads to a fence, and a guest can suspend itself at any time. So a suspend counts only while the dead
        # engine may be its cause.
        by_engine = not self._released or self._late_until is not None
        guest = GuestCondition.STRANDED if self._frozen or (stands and by_engine) else GuestCondition.RELEASED
        remarks = [SELF_SUSPENDED] if stands and not by_engine else []
        return [Say(EngineLost(self._uuid, guest, ", ".join([self._why, *self._done, *remarks])))]

    def _answer(self, message: Message) -> list[Instruction]:
        """End once the secondary knows that the guest has ended. Pause the guest if the secondary's host runs it."""
        if isinstance(message, Invalidated) and self._ended:
            self.state = SupervisorState.OVER
        if isinstance(message, Refused):
            if not self._replaced:
                return [PauseGuest(message.text)]
            self.state = SupervisorState.OVER  # the new engine hears it, too, and pauses the guest itself
        return []

    # ------------------------------------------------------------ after its end in order

    def _saying(self, event: Event, now: float) -> list[Instruction]:
        """Repeat the engine's last word until the secondary has answered it, or for LAST_WORD_FOR. A secondary that
        does not know that protection has ended would activate the guest.
        """
        assert self._word, "only a word that was not answered leads here"
        match event:
            case Round(replaced=False) if now < self._until:
                return [Say(self._word)]
            case Round() | Stopped():
                self.state = SupervisorState.OVER
                return [Log(logging.ERROR, "the secondary does not know that protection ended"), SettleOutput()]
            case Answer(Invalidated()):
                self.state = SupervisorState.OPENING
                return [Log(logging.INFO, "the secondary has retired its replica"), SettleOutput(retired=True)]
            case Answer(Refused() as refused):
                if isinstance(self._word, Invalidate):
                    return [PauseGuest(refused.text)]
                self.state = SupervisorState.OVER
                return [taken_over(refused.text)]  # what has ended here cannot be paused
            case Yielded():
                self.state = SupervisorState.OVER
        return []

    def _opening(self, event: Event) -> list[Instruction]:
        """Open the guest's output, and try again until that is done or another engine has the guest."""
        match event:
            case Round(replaced=False):
                return [SettleOutput(retired=True)]
            case Round() | Stopped() | OutputSettled():
                self.state = SupervisorState.OVER
        return []


def taken_over(why: str) -> Log:
    """Make the log line for a guest that the secondary has taken over, and that is not here any more to be paused."""
    return Log(logging.CRITICAL, f"the other side has taken this guest over ({why}), which must not run anywhere else")
