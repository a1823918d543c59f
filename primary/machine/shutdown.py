"""How an engine ends: with its guest, by its operator, refused by the secondary, or given up. (Pure.)"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.ha.arbiter import Reason
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.next_epoch import NextEpoch, Phase
from checkpointd.primary.machine.states import COPYING, State
from checkpointd.util.errors import HostLostError, ProtectionLostError, RefusedError, SplitBrainError

if TYPE_CHECKING:
    from checkpointd.primary.machine.machine import Protection

# ns; the last writes of a guest that has ended may take so long to reach the standby. They are tens of MiB, such as its
# file systems' journals, and a slow link takes seconds for them. A guest that reboots waits meanwhile.
LAST_WRITES_NS = 30_000_000_000


@dataclass(slots=True)
class Retirement:
    """The engine's last word to the standby, and how the engine ends once that is answered or time is up."""

    word: e.SayRetire | e.SayEnd
    code: int  # the engine's exit code if the standby answers
    text: str  # why the engine ends
    held: bool  # the guest's output is held
    deadline: int  # when the engine ends without an answer (ns, the driver's clock)
    said_ns: int  # when the word was last said

    @property
    def guest_ended(self) -> bool:
        return isinstance(self.word, e.SayEnd)

    def say(self, now: int) -> e.SayRetire | e.SayEnd:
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

    While a standby may have a replica, the engine first has it dropped. It says its last word, RETIRE or END, until the
    standby answers or time is up. Meanwhile the state is `retiring`.
    """

    def __init__(self, machine: Protection, next_epoch: NextEpoch, term: int) -> None:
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
        elif machine.now - retirement.said_ns > machine.policy.ask_every_ns:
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
            self._say_last(e.SayEnd(reason, disks), str(reason), 1 if reason is EndReason.CRASH else 0, text)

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
        self.finish((SplitBrainError if event.code == Reason.SPLIT_BRAIN else RefusedError).exit_code, text)

    def standby_off(self, event: e.StandbyOff) -> None:
        """End, because the standby's host is off. Another engine goes on with the guest, in a later term, so that no
        replica which comes back is activated. This counts only while the standby is silent, which is checked again
        here.
        """
        machine = self._machine
        if machine.now - event.heard_ns > machine.policy.standby_timeout_ns and machine.awaits_standby:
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
        elif self._machine.state is not State.RETIRING:
            self._say_last(e.SayRetire(reason), reason, code, text)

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
        if self._next.phase is not Phase.LAST or machine.state not in COPYING or self._has_last_writes():
            return False
        return machine.now < self._writes_until

    def _has_last_writes(self) -> bool:
        """Return whether the standby has all that the guest has written to its disks before it ended."""
        return self._next.phase is Phase.LAST and self._next.drained and not self._machine.in_flight

    def _nobody_has_it(self) -> bool:
        """Return whether certainly no standby has a replica: it was proved gone, or there never was one."""
        machine = self._machine
        return machine.state in (State.UNPROTECTED, State.CONNECTING) and not machine.output.replicated

    def _say_last(self, word: e.SayRetire | e.SayEnd, reason: str, code: int, text: str) -> None:
        machine = self._machine
        machine.enter(State.RETIRING, reason)
        deadline = machine.now + machine.policy.retire_timeout_ns
        self.retirement = Retirement(word, code, text, machine.output.shut, deadline, machine.now)
        machine.do(word)

    def finish(
        self, code: int, text: str, unanswered: e.SayRetire | e.SayEnd | None = None, later_term: int | None = None
    ) -> None:
        self._machine.enter(State.OVER, text)
        self._machine.do(e.Finish(code, text, unanswered, later_term))
