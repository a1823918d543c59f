"""Decides when a supervisor kills a hung engine or cleans up after a dead one, and what it sends to the secondary.
Pure.

The driver, supervisor.py, reports events and performs the returned instructions in order. Some instructions have a
result, which is reported as an event before the next instruction is performed.

    MONITORING ──CleanExit──────────────────────► FINAL_MESSAGE ────────────────────► DONE
       │ │                                           │                                 ▲
       │ │                                           └─Invalidated─► UNPLUGGING ───────┤
       │ └─PipeClosed, heartbeat timeout─► AWAITING_EXIT                               │
       │                                        │                                      │
       └─EngineDied─────────────────────────────┴─────────────────► RECOVERING ────────┘

Output that the engine has buffered stays blocked (invariant 1), except in two states:

- RECOVERING, if the output state file permits it: no secondary had a replica when the engine died.
- UNPLUGGING: the secondary has answered the engine's INVALIDATE or END, so it has invalidated its replica. A guest can
  continue to run even after END, for example after `xl save -c`.

The decisions about the guest's NBD server are in devices/block/capture/nbd_machine.py.
"""

from __future__ import annotations

import logging
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import Final

from checkpointd.hypervisor.base import EndReason
from checkpointd.wire.messages import End, EngineLost, GuestCondition, Invalidate, Invalidated, Message, Refused

# An engine that uses more than this share of a CPU is busy, and only its heartbeat thread is delayed. A stopped or hung
# one uses almost none. A busy engine gets BUSY_FACTOR times the heartbeat timeout.
BUSY_SHARE: Final = 0.1
BUSY_FACTOR: Final = 6
# s; an engine that closed its pipe or was killed has exited by then. Unmapping a large guest takes the kernel a while.
EXIT_TIMEOUT: Final = 5.0
NOTIFY_INTERVAL: Final = 0.2  # s; by default a secondary starts failover after 1 s without a message
REPLY_TIMEOUT: Final = 2.0  # s without a reply, after which a new engine's HELLO has ended the dead engine's session
END_TIMEOUT: Final = 5.0  # s for which END is repeated; an engine does the same
# s for which the engine's final message is repeated. A secondary that is unreachable for longer has failed over, or
# needs an operator.
FINAL_MESSAGE_TIMEOUT: Final = 600.0
FINAL_MESSAGE_INTERVAL: Final = 1.0  # s
SELF_SUSPENDED: Final = "the guest is suspended, but not by the engine (`checkpointd recover --force` resumes it)"
AWAITS_DEVICE_MODEL: Final = "the guest is stalled, and its device model may hang"
DEVICE_MODEL_LOST: Final = "the guest's device model has exited"
RESTART_FAILS: Final = "the guest's output is blocked, and a new primary cannot use the state directory"


class SupervisorState(Enum):
    MONITORING = "the engine is running"
    AWAITING_EXIT = "the engine is unresponsive but may still act, so nothing is cleaned up yet"
    RECOVERING = "the engine is dead: its changes are undone, and the secondary is notified"
    FINAL_MESSAGE = "the engine has detached cleanly, and the secondary has not answered its final message"
    UNPLUGGING = "the secondary has invalidated its replica, so the guest's output may be unplugged"
    DONE = "nothing is left to do for this engine"


# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class EngineHeartbeat:
    """The engine has written a heartbeat to its pipe to the supervisor, so it is not hung."""


@dataclass(frozen=True, slots=True)
class SessionStarted:
    """The engine has a session with a secondary, which the supervisor can notify from now on."""

    fences: bool = True  # a failover powers off this host


@dataclass(frozen=True, slots=True)
class TermEnded:
    """Event: the guest has a later term, or has joined or left a cluster, so the supervisor must stop sending messages
    to the engine's secondary.
    """


@dataclass(frozen=True, slots=True)
class CleanExit:
    """The engine has detached cleanly. `message`: its final END or INVALIDATE, if the secondary has not answered it."""

    message: End | Invalidate | None = None


@dataclass(frozen=True, slots=True)
class HeartbeatMissed:
    """Event: the engine has sent no heartbeat for one polling period. `cpu_time`: its total CPU time in seconds."""

    cpu_time: float


@dataclass(frozen=True, slots=True)
class PipeClosed:
    """The engine has exited, or is about to, without detaching cleanly."""


@dataclass(frozen=True, slots=True)
class EngineDied:
    """All threads of the engine have exited."""


@dataclass(frozen=True, slots=True)
class RetryTick:
    """Event: the supervisor's retry timer has expired, or its state has changed, so unfinished cleanup steps and
    messages are due again. `replaced`: another engine now protects the guest.
    """

    replaced: bool = False


@dataclass(frozen=True, slots=True)
class CleanupDone:
    """CleanUp has undone the dead engine's changes. `late`: seconds within which the guest may still obey that engine's
    suspend request.
    """

    done: list[str]  # the steps that were performed, for logs
    late: float = 0.0


@dataclass(frozen=True, slots=True)
class CleanupFailed:
    """A step of undoing the dead engine's changes (CleanUp) has failed. `frozen`: the engine's ioreq server remains and
    no longer replies, so the guest is stalled or soon will be.
    """

    frozen: bool


@dataclass(frozen=True, slots=True)
class LateSuspendResolved:
    """Result of PollLateSuspend: the guest will no longer suspend for the dead engine."""

    done: list[str]


@dataclass(frozen=True, slots=True)
class DomainPolled:
    """Result of PollDomain: whether the guest has ended, is suspended, or has lost its device model."""

    ended: EndReason | None
    _: KW_ONLY
    suspended: bool  # and not for a save or migration by another tool
    suspending: bool = False  # Xen completes its suspend when its device model replies, however late
    io_error: bool = False  # it has ended, and may have received an error from a volume before
    has_device_model: bool = False
    device_model_lost: bool = False
    restart_fails: bool = False  # its output is blocked, and a new primary has just exited with a StateError
    output_open: bool = False  # one of its interfaces is not known to be blocked


@dataclass(frozen=True, slots=True)
class UnplugDone:
    """Result of Unplug: the guest's output now flows unbuffered, or must stay blocked. No retry is needed."""


@dataclass(frozen=True, slots=True)
class PeerReply:
    """The secondary has sent this message."""

    message: Message


@dataclass(frozen=True, slots=True)
class DomainPaused:
    """Result of PauseDomain: the domain is paused or no longer exists."""


@dataclass(frozen=True, slots=True)
class Terminated:
    """The supervisor has received SIGTERM, because its host is shutting down."""


SupervisorEvent = (
    EngineHeartbeat | SessionStarted | CleanExit | HeartbeatMissed | PipeClosed | EngineDied | RetryTick | CleanupDone
    | CleanupFailed | LateSuspendResolved | DomainPolled | UnplugDone | PeerReply | DomainPaused | Terminated
    | TermEnded
)  # fmt: skip

# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class KillEngine:
    """Send SIGKILL to the engine, because it hangs or does not exit."""


@dataclass(frozen=True, slots=True)
class CleanUp:
    """Undo the engine's changes to the domain. Result: CleanupDone or CleanupFailed; none if the domain is locked."""


@dataclass(frozen=True, slots=True)
class PollLateSuspend:
    """Resume the guest if it has obeyed the dead engine's suspend request. Result: LateSuspendResolved; no event while
    the guest may still suspend.
    """


@dataclass(frozen=True, slots=True)
class RemoveState:
    """Instruction: remove the files that record the dead engine's changes to the domain."""


@dataclass(frozen=True, slots=True)
class Unplug:
    """Instruction: unblock the guest's output if its output state file shows that no secondary can have a replica. If
    the guest has ended, remove that file. Result: UnplugDone; none if this failed or the domain is locked.
    """

    invalidated: bool = False  # the secondary has confirmed this engine's final message, which also permits it


@dataclass(frozen=True, slots=True)
class PollDomain:
    """Check whether the guest has ended or is suspended. Result: DomainPolled."""


@dataclass(frozen=True, slots=True)
class SendToPeer:
    """Send this message to the secondary."""

    message: EngineLost | End | Invalidate


@dataclass(frozen=True, slots=True)
class PauseDomain:
    """Pause the guest permanently, because the secondary has failed over. Result: DomainPaused; none if this failed."""

    reason: str


@dataclass(frozen=True, slots=True)
class LogLine:
    """Write a line to the supervisor's log."""

    level: int  # of the logging module
    text: str


SupervisorInstruction = (
    KillEngine | CleanUp | PollLateSuspend | RemoveState | Unplug | PollDomain | SendToPeer | PauseDomain | LogLine
)


class SupervisorMachine:
    """The pure state machine of a supervisor: decides when to kill a hung engine, and how to recover from a dead one.

    When the engine dies, the secondary is notified before the guest is recovered: a message takes no time, and a
    secondary that receives nothing for a second starts failover. Once another engine protects the guest, no instruction
    touches the guest any more.
    """

    def __init__(self, pid: int, uuid: str, *, ticks: int, tick: float, cpu_time: float) -> None:
        """Start to monitor engine `pid`. It is killed if it is idle and sends no heartbeat for `ticks` polling periods
        of `tick` seconds each. `cpu_time`: the CPU seconds that it has used so far.
        """
        self.state = SupervisorState.MONITORING
        self._pid = pid
        self._uuid = uuid
        self._ticks = ticks
        self._tick = tick
        self._cpu_time = cpu_time
        self._missed = self._idle = 0  # ticks without a heartbeat; those of them in which the engine was not busy
        self._has_peer = self._peer_fences = False
        self._cause = f"engine {pid} died"  # for logs
        self._kill_at = 0.0  # AWAITING_EXIT: when to send the next SIGKILL
        self._last_reply = 0.0  # RECOVERING: when the secondary last replied
        self._replaced = False  # from the last RetryTick
        self._cleaned = self._frozen = False  # from the last result of CleanUp
        self._unplug_done = False
        self._done: list[str] = []  # the cleanup steps, for the secondary's log
        self._late = 0.0  # s that the guest may take to obey the dead engine's suspend request
        self._late_until: float | None = None  # the guest may suspend for the dead engine until then
        self._ended: tuple[EndReason, float] | None = None  # why the guest has ended, and until when that is reported
        self._keeps_replica = False  # an I/O error may have caused that end, so a failover replaces END
        self._final: End | Invalidate | None = None  # FINAL_MESSAGE: what to send
        self._final_until = 0.0

    @property
    def interval(self) -> float:
        """The seconds between two retries (RetryTick) of unfinished cleanup steps and messages, in this state."""
        slow = self.state in (SupervisorState.FINAL_MESSAGE, SupervisorState.UNPLUGGING)
        return FINAL_MESSAGE_INTERVAL if slow else NOTIFY_INTERVAL

    def handle(self, event: SupervisorEvent, now: float) -> list[SupervisorInstruction]:
        """Return the instructions for an event, in order. `now`: seconds of a monotonic clock."""
        match self.state:
            case SupervisorState.MONITORING:
                return self._monitoring(event, now)
            case SupervisorState.AWAITING_EXIT:
                return self._awaiting_exit(event, now)
            case SupervisorState.RECOVERING:
                return self._recovering(event, now)
            case SupervisorState.FINAL_MESSAGE:
                return self._final_message(event, now)
            case SupervisorState.UNPLUGGING:
                return self._unplugging(event)
        return []

    # ------------------------------------------------------------ while the engine runs

    def _monitoring(self, event: SupervisorEvent, now: float) -> list[SupervisorInstruction]:
        match event:
            case EngineHeartbeat():
                self._missed = self._idle = 0
            case SessionStarted(fences):
                self._has_peer, self._peer_fences = True, fences
            case CleanExit(message):
                self.state = SupervisorState.FINAL_MESSAGE if message else SupervisorState.DONE
                self._final, self._final_until = message, now + FINAL_MESSAGE_TIMEOUT
            case PipeClosed():
                self.state = SupervisorState.AWAITING_EXIT
                self._kill_at = now + EXIT_TIMEOUT
            case EngineDied():
                return self._start_recovery(now)
            case HeartbeatMissed(cpu_time):
                self._missed += 1
                self._idle += cpu_time - self._cpu_time <= BUSY_SHARE * self._tick
                self._cpu_time = cpu_time
                if self._idle >= self._ticks or self._missed >= self._ticks * BUSY_FACTOR:
                    self.state = SupervisorState.AWAITING_EXIT
                    self._cause = (
                        f"engine {self._pid} was killed after {self._missed * self._tick:g} s without a heartbeat"
                    )
                    self._kill_at = now + EXIT_TIMEOUT
                    return [self._stranded(), KillEngine()]
        return []

    def _awaiting_exit(self, event: SupervisorEvent, now: float) -> list[SupervisorInstruction]:
        """Wait for the engine to exit, and kill it if that takes too long. Notify the secondary meanwhile, because an
        engine that exits on an internal error can be slow to detach.
        """
        if isinstance(event, EngineDied):
            return self._start_recovery(now)
        if not isinstance(event, RetryTick):
            return []
        if now < self._kill_at:
            return [self._stranded()]
        self._kill_at = now + EXIT_TIMEOUT
        return [
            self._stranded(),
            KillEngine(),
            LogLine(
                logging.ERROR,
                f"Engine {self._pid} has not exited. Killing it. The guest is recovered automatically afterwards. If "
                "this repeats, check the kernel log.",
            ),
        ]

    def _stranded(self) -> SendToPeer:
        """Return the instruction to notify the secondary that the engine is lost and the guest is stranded."""
        return SendToPeer(EngineLost(self._uuid, GuestCondition.STRANDED, self._cause))

    # ------------------------------------------------------------ after the engine has died

    def _start_recovery(self, now: float) -> list[SupervisorInstruction]:
        self.state = SupervisorState.RECOVERING
        self._last_reply = now
        text = f"Recovering the guest: {self._cause}. It is unprotected until `checkpointd primary` runs again."
        return [LogLine(logging.ERROR, text), self._stranded()]

    def _recovering(self, event: SupervisorEvent, now: float) -> list[SupervisorInstruction]:
        match event:
            case Terminated() | DomainPaused():
                self.state = SupervisorState.DONE
            case TermEnded():
                self._has_peer = False
            case RetryTick(replaced):
                self._replaced = replaced
                return self._next_steps(now)
            case CleanupDone(done, late):
                self._cleaned, self._frozen = True, False
                self._done += done
                self._late, self._late_until = late, now + late if late else None
                return [Unplug()]
            case UnplugDone():
                self._unplug_done = True
            case CleanupFailed(frozen):
                self._frozen = frozen
            case LateSuspendResolved(done):
                self._done += done
                self._late_until = None
                return [RemoveState()]
            case DomainPolled():
                if event.suspending and self._late_until is not None:
                    self._late_until = now + self._late
                return self._notify(event, now)
            case PeerReply(message):
                self._last_reply = now
                return self._on_reply(message)
        return []

    def _next_steps(self, now: float) -> list[SupervisorInstruction]:
        """Return the instructions that undo what is left of the dead engine's changes, and then poll the domain. If
        recovery is over, enter the state DONE and return none.
        """
        if (
            (self._ended and now >= self._ended[1])
            or (self._replaced and now - self._last_reply >= REPLY_TIMEOUT)
            or (self._cleaned and self._unplug_done and self._late_until is None and not self._has_peer)
        ):
            self.state = SupervisorState.DONE
            return []
        out: list[SupervisorInstruction] = []
        if not self._cleaned and not self._replaced:
            out.append(CleanUp())
        elif not self._unplug_done and not self._replaced:
            out.append(Unplug())
        if self._late_until is not None:
            if now >= self._late_until:
                self._late_until = None
                out.append(RemoveState())
            elif not self._replaced:
                out.append(PollLateSuspend())
        return [*out, PollDomain()]

    def _notify(self, domain: DomainPolled, now: float) -> list[SupervisorInstruction]:
        """Return the instructions that report to the secondary whether the guest has ended, runs again, or is stranded
        and needs a failover.
        """
        out: list[SupervisorInstruction] = []
        ended, suspended = domain.ended, domain.suspended
        if ended and not self._ended:
            self._keeps_replica = domain.io_error and ended in (EndReason.CRASH, EndReason.REBOOT)
            self._ended = (ended, now + (FINAL_MESSAGE_TIMEOUT if self._keeps_replica else END_TIMEOUT))
            out += [LogLine(logging.INFO, f"The guest has ended: {ended}."), Unplug()]
        if self._keeps_replica:
            detail = f"{self._cause}, and the guest has ended after an I/O error"
            return [*out, SendToPeer(EngineLost(self._uuid, GuestCondition.STRANDED, detail))]
        if self._ended:
            return [*out, SendToPeer(End(self._ended[0]))]
        # STRANDED leads to fencing, and a guest can suspend itself at any time. So a suspend counts only while the dead
        # engine may be its cause.
        by_engine = not self._cleaned or self._late_until is not None
        guest = GuestCondition.STRANDED if self._frozen or (suspended and by_engine) else GuestCondition.RUNNING
        remarks = [SELF_SUSPENDED] if suspended and not by_engine else []
        # A guest can also make its device model hang or exit, and must not get this host fenced in that way.
        if guest is GuestCondition.STRANDED and domain.has_device_model and self._peer_fences:
            guest, remarks = GuestCondition.RUNNING, [AWAITS_DEVICE_MODEL]
        if domain.device_model_lost:
            guest = GuestCondition.RUNNING if self._peer_fences else GuestCondition.STRANDED
            remarks = [DEVICE_MODEL_LOST]
        if domain.restart_fails and self._peer_fences:  # in a cluster, the agent decides
            guest, remarks = GuestCondition.STRANDED, [RESTART_FAILS]
        detail = ", ".join([self._cause, *self._done, *remarks])
        return [SendToPeer(EngineLost(self._uuid, guest, detail, domain.output_open))]

    def _on_reply(self, message: Message) -> list[SupervisorInstruction]:
        """Handle the secondary's reply during recovery. Enter DONE if the reply confirms the guest's end. If it reports
        a failover, return the instruction to pause the local guest, unless a new engine will do that.
        """
        if isinstance(message, Invalidated) and self._ended:
            self.state = SupervisorState.DONE
        if isinstance(message, Refused):
            if not self._replaced:
                return [PauseDomain(message.text)]
            self.state = SupervisorState.DONE  # the new engine is refused too, and pauses the guest itself
        return []

    # ------------------------------------------------------------ after the engine has detached cleanly

    def _final_message(self, event: SupervisorEvent, now: float) -> list[SupervisorInstruction]:
        """Handle an event while the detached engine's END or INVALIDATE is unanswered. Resends that message for at most
        FINAL_MESSAGE_TIMEOUT seconds, because a secondary that misses the end of protection would fail over.
        """
        assert self._final, "CleanExit without a message leads to DONE"
        match event:
            case RetryTick(replaced=False) if now < self._final_until:
                return [SendToPeer(self._final)]
            case RetryTick() | Terminated():
                self.state = SupervisorState.DONE
                text = (
                    "The secondary has not confirmed the end of protection. It may still have a replica of the guest. "
                    "Run `checkpointd status` on its host."
                )
                return [LogLine(logging.ERROR, text), Unplug()]
            case PeerReply(Invalidated()):
                self.state = SupervisorState.UNPLUGGING
                return [LogLine(logging.INFO, "The secondary has invalidated its replica."), Unplug(invalidated=True)]
            case PeerReply(Refused() as refused):
                if isinstance(self._final, Invalidate):
                    return [PauseDomain(refused.text)]
                self.state = SupervisorState.DONE
                return [failed_over(refused.text)]  # a guest that has ended here cannot be paused
            case DomainPaused() | TermEnded():
                self.state = SupervisorState.DONE
        return []

    def _unplugging(self, event: SupervisorEvent) -> list[SupervisorInstruction]:
        """Handle an event after the secondary has invalidated its replica: retry unblocking the guest's output until
        that succeeds, or another engine protects the guest.
        """
        match event:
            case RetryTick(replaced=False):
                return [Unplug(invalidated=True)]
            case RetryTick() | Terminated() | UnplugDone():
                self.state = SupervisorState.DONE
        return []


def failed_over(reason: str) -> LogLine:
    """Return the log line for a failover of a guest that no longer exists on this host."""
    return LogLine(logging.CRITICAL, f"The secondary has failed over ({reason}). Do not run the guest anywhere else.")
