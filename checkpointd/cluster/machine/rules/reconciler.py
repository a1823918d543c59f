"""Decides the agent's next action for each guest from a View of the cluster. Pure: no I/O and no clock.

Each step starts again from the guest's spec, its record and the hosts' reports (docs/design/cluster.md):

1. situation.py assesses the copies (copies.py), and derives the guest's phase (phases.py).
2. observation.py updates the timers (waits.py).
3. The first of that phase's RULES that returns an action or a Wait decides.
4. safety.py checks the action. It depends on nothing that the reconciler remembers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, problems, safety
from checkpointd.cluster.machine.memory import Memory
from checkpointd.cluster.machine.move_queue import MoveQueue
from checkpointd.cluster.machine.observation import observe
from checkpointd.cluster.machine.phases import Phase
from checkpointd.cluster.machine.rules import down, final_disks, moves, promotion, records, running, standby
from checkpointd.cluster.machine.situation import Situation, Step
from checkpointd.cluster.machine.timers import Backoff, OutageGrace
from checkpointd.cluster.machine.waits import Decision, Wait
from checkpointd.cluster.reports import DomainState
from checkpointd.daemon.failure import Failure
from checkpointd.ha.schema import Desired
from checkpointd.util import failpoints
from checkpointd.util.problem import Problem

_AS_OWNER: Final = (promotion.settle_first_boot, running.serve_clients)
_WITH_DOMAIN: Final = (running.recover_device_model, running.record_early_crash)
_WITHOUT_DOMAIN: Final = (
    promotion.await_unresponsive_secondary,
    *_AS_OWNER,
    running.record_early_crash,
    down.record_end,
)
RULES: Final[Mapping[Phase, tuple[Callable[[Situation], Decision], ...]]] = {
    Phase.ADOPTING: (records.adopt,),
    Phase.NO_ROLE: (
        standby.end_old_domain,
        standby.drop_old_replica,
        records.unmanage_as_other_host,
        standby.keep_old_domain,
    ),
    Phase.STANDBY: (standby.end_old_domain, standby.drop_old_replica, standby.claim),
    Phase.WITHOUT_REPLICA: (standby.end_old_domain, standby.claim_without_memory),
    Phase.CLAIMED: (standby.end_old_domain, standby.complete_claim),
    Phase.SECOND_COPY: (standby.end_old_domain, standby.drop_old_replica, final_disks.manage_disks),
    Phase.RESTORED: (records.refuse_stale_state,),
    Phase.PROMOTING: (promotion.complete_promotion,),
    Phase.STARTING: (promotion.await_secondary,),
    Phase.STOPPED: (
        final_disks.stop_engine,
        final_disks.cancel_failed_move,
        standby.drop_old_replica,
        final_disks.manage_disks,
    ),
    Phase.STOPPED_WITH_DOMAIN: (final_disks.stop_engine, final_disks.admit_domain),
    Phase.LEAVING: (final_disks.stop_engine, *_AS_OWNER, records.unmanage_as_owner),
    Phase.RUNNING: (*_AS_OWNER, *_WITH_DOMAIN, running.run),
    Phase.REBOOTING: (*_AS_OWNER, down.unblock_reboot, *_WITH_DOMAIN, down.complete_shutdown, running.run),
    Phase.ENDING: (*_WITHOUT_DOMAIN, down.end_engine),
    Phase.DOWN: (*_WITHOUT_DOMAIN, down.recover),
}

_URGENT: Final = (a.CompareAndSwap, a.Claim, a.Promote, a.Adopt, a.StopEngine, a.UnblockOutput, a.ResumeGuest)
_BEFORE_STOP_LEARNER: Final = (*_URGENT, a.StoreIntent, a.PauseGuest, a.StartSwitchover)


class Reconciler:
    """Decides what one host's agent does. Not thread-safe. Times are nanoseconds of the driver's monotonic clock."""

    def __init__(self) -> None:
        self._memory: dict[str, Memory] = {}
        self._queue = MoveQueue()
        self._grace = OutageGrace()
        self._deadline: int | None = None

    def step(self, view: a.View, now_ns: int, busy: AbstractSet[str] = frozenset()) -> list[a.Action]:
        """Return the next action of each guest that needs one. `busy`: the guests with an action in progress."""
        self._queue.observe(view, now_ns, busy)
        step = Step(view, now_ns, self._memory, self._queue, self._grace.until)
        actions: list[a.Action] = []
        if step.freeze and not view.cluster.frozen and step.freeze.uuid not in busy:
            memory = self._memory.setdefault(step.freeze.uuid, Memory())
            if memory.is_due(step.freeze, now_ns):
                actions.append(step.freeze)
                busy = {*busy, step.freeze.uuid}
        for uuid, guest in view.cluster.guests.items():
            if uuid in busy:
                continue
            if uuid in view.local.guests or view.host in (guest.record.owner, guest.record.standby, guest.spec.learner):
                memory = self._memory.setdefault(uuid, Memory())
                if action := _decide(Situation(step, uuid, memory)):
                    actions.append(action)
            elif uuid in step.forced_elsewhere:  # this may be the only host that has etcd
                memory = self._memory.setdefault(uuid, Memory())
                if action := records.publish_override(Situation(step, uuid, memory)):
                    actions.append(action)
            else:
                self._memory.pop(uuid, None)
        due = (memory.deadline for memory in self._memory.values())
        self._deadline = min((each for each in due if each is not None and each > now_ns), default=None)
        return actions

    def completed(self, action: a.Action, problem: Problem | None, now_ns: int) -> None:
        """Record the result of an action that step() has returned. `problem` is why it has failed, or None."""
        memory = self._memory.setdefault(action.uuid, Memory())
        in_term = memory.in_term
        match action:
            case a.PrepareStandby(_, spec, host) | a.StartLearner(_, spec, host) if problem:
                refusal = problems.standby_refused(host.name, problem)
                memory.host_failed(spec, host.id, now_ns, refusal)
                memory.attempts.failed(refusal, now_ns)
                return
            case a.PrepareStandby():
                memory.choice.prepared = True
                return
            case a.StartLearner():
                memory.choice.chosen, in_term.learner_failed = None, False
            case a.StartSwitchover():
                memory.switching, memory.move_failure = True, problem
            case a.StartEngine():
                in_term.engine_starts += 1
                if problem:
                    memory.attempts.failed(problem, now_ns)
            case a.CompleteShutdown() if problem is None:
                memory.restarts.domain_removed()
            case a.ShutDownGuest():  # also after a failure, because a guest that does not reply blocks the action
                in_term.next_shutdown_request = now_ns + limits.SHUTDOWN_REPEAT
            case a.BootGuest(spec=spec) if problem and spec.change:
                in_term.failed_boot = spec, problem
            case a.CancelPromotion():
                in_term.promotion_cancelled = problem is None
        # An action that has succeeded without an effect is delayed like one that has failed, so that nothing spins.
        last, retry = in_term.retries.get(type(action), (None, Backoff()))
        if problem or action == last:
            longest = limits.RETRY_MAX_URGENT if isinstance(action, _URGENT) else limits.RETRY_MAX
            retry.fail(now_ns, problem, limits.RETRY_FIRST, longest)
        else:
            retry = Backoff()
        in_term.retries[type(action)] = action, retry

    def read_completed(self, began_ns: int, now_ns: int, *, quorum: bool) -> None:
        """Record the duration and the result of a read of etcd. Call this before the step that uses the read."""
        self._grace.observe(began_ns, now_ns, succeeded=quorum)

    def deadline(self) -> int | None:
        """Return the time at which step() must be called even if the View is unchanged; None if no timer is running."""
        return self._deadline

    def problem(self, uuid: str) -> Problem | None:
        """Return why the reconciler could not run, protect or move a guest in its last step; None if it could."""
        memory = self._memory.get(uuid)
        return memory.problem if memory else None

    def last_failure(self, uuid: str) -> Failure | None:
        """Return the last failed attempt to protect the guest, until one succeeds; None on any host but its owner."""
        memory = self._memory.get(uuid)
        return memory.attempts.last_failure if memory else None

    def recent_crashes(self, uuid: str) -> int:
        """Return how often the guest has crashed on this host since it was last stable; 0 on any but its owner."""
        memory = self._memory.get(uuid)
        return memory.restarts.crashes if memory else 0


def _decide(s: Situation) -> a.Action | None:
    """Return the guest's next action if it is safe and due. Store its problem and its next deadline in its memory."""
    memory = s.memory
    memory.problem = memory.deadline = None
    observe(s)
    stops_learner = moves.has_obsolete_learner(s)
    action = standby.kill_hung_secondary(s) or records.publish_override(s) or _apply_rules(s) or moves.reload_engine(s)
    if stops_learner and not isinstance(action, _BEFORE_STOP_LEARNER):
        action = a.StopLearner(s.uuid)
    if action and (rule := safety.violated_rule(action, s.view)):
        memory.problem = problems.unsafe_action(type(action).__name__, rule)
        assert not failpoints.strict(), memory.problem.message
        return None
    if action and not memory.is_due(action, s.now):
        action = None
    if _reports_switchover(s):
        memory.problem = memory.switchover.problem
    return action


def _apply_rules(s: Situation) -> a.Action | None:
    decision = next(filter(None, (rule(s) for rule in RULES[s.phase])), None)
    if isinstance(decision, Wait):
        s.memory.problem = decision.problem or s.memory.problem
        return None
    return decision


def _reports_switchover(s: Situation) -> bool:
    """Return whether to report the guest's last failed switchover as its problem. That is done until the failure
    expires or another switchover is requested, unless the guest has a more urgent problem.
    """
    memory = s.memory
    if memory.switchover.problem is None or s.obstacle or (s.spec.move_to and not memory.move_failure):
        return False
    is_settled = s.local.domain is DomainState.RUNNING or s.spec.desired is Desired.STOPPED
    return is_settled and s.is_before(memory.switchover.expiry)
