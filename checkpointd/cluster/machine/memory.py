"""What the reconciler remembers of a guest between two steps. It is not stored: a restart only repeats a wait or a
retry. Pure; times are nanoseconds.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.attempts import Attempts
from checkpointd.cluster.machine.restart_policy import RestartPolicy
from checkpointd.cluster.machine.standby_choice import MOVE_HOLD_DOWN, ChoiceMemory
from checkpointd.cluster.machine.timers import BACKOFF_FIRST, Backoff, HoldDown
from checkpointd.cluster.machine.waits import Timers
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util.problem import Problem


@dataclass(slots=True)
class TermMemory:
    """The timers, retries and flags that are reset when this host adopts a new term."""

    term: int = 0
    timers: Timers = field(default_factory=Timers)
    retries: dict[type[a.Action], tuple[a.Action, Backoff]] = field(default_factory=dict)  # the last of each type
    _: KW_ONLY
    standby_failed: bool = False  # the standby has failed, and that has been counted
    learner_failed: bool = False  # the same for the learner
    unfit: bool = False  # by the engine's last reply, this host may be unable to run the guest
    engine_starts: int = 0
    promotion_cancelled: bool = False
    blocked_until: int = 0  # PEER_GRACE after the start of a promoted guest was last blocked; 0: it never was
    next_shutdown_request: int = 0
    failed_boot: tuple[GuestSpec, Problem] | None = None  # a failed boot with a new definition, until it is cancelled
    override: TermRecord | None = None  # a forced term that is to be published, even if its host becomes unreachable

    @property
    def boot_problem(self) -> Problem | None:
        """Why the last boot has failed; None: it has succeeded, or there was none."""
        last = self.retries.get(a.BootGuest)
        return last[1].problem if last else None


@dataclass(slots=True)
class Memory:
    """The state that outlasts a term."""

    in_term: TermMemory = field(default_factory=TermMemory)
    choice: ChoiceMemory = field(default_factory=ChoiceMemory)
    switching: bool = False  # a handover has begun, and its result is not known
    switchover: Backoff = field(default_factory=Backoff)
    move_failure: Problem | None = None  # why `move_to` is to be cleared
    restarts: RestartPolicy = field(default_factory=RestartPolicy)
    boot_failure: Problem | None = None  # why the guest is being moved instead of booted, until `boot_moves` ends
    boot_moves: HoldDown = field(default_factory=lambda: HoldDown(*MOVE_HOLD_DOWN))
    attempts: Attempts = field(default_factory=Attempts)
    poweroff_until: int = 0  # until then the guest may complete a shutdown that its owner's poweroff has begun
    # The results of the last step:
    problem: Problem | None = None
    deadline: int | None = None

    def host_failed(self, spec: GuestSpec, host: HostId, now: int, why: Problem, first: int = BACKOFF_FIRST) -> None:
        """Record that `host` has refused the guest, or failed as its standby or learner, and back off from that host,
        initially for `first` ns. A requested switchover to it is marked as failed.
        """
        self.choice.failed(host, now, why, first)
        if spec.move_to == host:
            self.move_failure = why

    def is_before(self, time: int, now: int) -> bool:
        """Return whether `time` is in the future. If so, schedule another step for that time."""
        if now < time:
            self.deadline = min(time, self.deadline) if self.deadline and self.deadline > now else time
        return now < time

    def is_due(self, action: a.Action, now: int) -> bool:
        """Return False if `action` has been tried before and its back-off is still running. For a retry, also report
        its last failure as the guest's problem, and schedule a step at the end of the back-off.
        """
        last, retry = self.in_term.retries.get(type(action), (None, None))
        if retry is None or action != last:
            return True
        self.problem = retry.problem or self.problem
        return not self.is_before(retry.until, now)
