"""Has the standby drop its replica while the engine goes on, so that the guest's held output may leave. (Pure.)"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.output_delay import HoldLimit, RemoteDisk
from checkpointd.primary.machine.states import COPYING, State
from checkpointd.util.errors import UnfitError

if TYPE_CHECKING:
    from checkpointd.primary.machine.machine import Protection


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

    This happens when the secondary ends, when output has waited for --hold-limit, and when the guest does not stop for
    an epoch while its output waits. Meanwhile the state is `holding`. A standby that is silent drops nothing: output
    stays held until it is heard, or is known to be off.
    """

    def __init__(self, machine: Protection) -> None:
        self._machine = machine
        self._limit = HoldLimit()
        self._disk = RemoteDisk()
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
        machine.begin_anew(word.after, word.rest_ns)

    # ------------------------------------------------------------ why it happens

    def standby_ends(self) -> None:
        """Let the standby end, as it has asked."""
        self._say(Word("the secondary is ending", "the secondary has ended in order: waiting for its next start"))

    def tick(self, waiting_ns: int) -> None:
        """Have the replica dropped if output has waited for too long. Repeat an order that has no answer."""
        machine = self._machine
        if not machine.standby_up:
            return
        if self.word is not None:
            if machine.now - self.word.said_ns > machine.policy.ask_every_ns:
                self._repeat(self.word)
        elif (
            machine.state in COPYING
            and machine.output.shut
            and self._limit.is_reached(
                waiting_ns, machine.policy.hold_limit_ns, machine.pacer.interval.least_ns, machine.now
            )
        ):
            why = "the guest's answers had waited for longer than --hold-limit"
            self._let_out(why, "use a faster link or a longer --hold-limit; if epochs do not fit, a larger --arena")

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
        if self._disk.is_proved(self._machine.policy.hold_limit_ns, self._machine.now):
            self._machine.ending.give_up(self._disk.TEXT, UnfitError.exit_code)

    # ------------------------------------------------------------ steps

    def _let_out(self, why: str, remedy: str, *, unobeyed: bool = False) -> None:
        machine = self._machine
        text = f"{why}: they leave now, and the guest is unprotected until all its memory is copied again"
        machine.do(e.Alarm(text))
        rest_ns = self._limit.reached(why, remedy, machine.now)
        self._say(Word(why, self._limit.why, keep_pages=True, rest_ns=rest_ns, unobeyed=unobeyed))

    def _say(self, word: Word) -> None:
        if self._machine.state not in (*COPYING, State.HOLDING):
            return  # retiring: it was told already; connecting: the replica is of a session that was given up
        self._machine.enter(State.HOLDING, f"{word.why}: the secondary retires its replica first")
        self.word = word
        self._repeat(word)

    def _repeat(self, word: Word) -> None:
        word.said_ns = self._machine.now
        self._machine.do(e.SayRetire(word.why, word.keep_pages))
