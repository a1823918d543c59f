"""The primary's machine in a session with disk epochs: the levels, the attempts for the memory, and stripped parts."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.memory_attempts import FIRST_RETRY_NS
from checkpointd.primary.machine.policy import COMPARE_NS
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.machine.window import MIN_MIRRORED_BYTES, MIRRORED_PART_NS, Window
from checkpointd.util.problem import Problem
from tests.support.rigs.primary_machine import BASE, MS, MachineWithGuest, kinds, reason_code

NO_SPACE = Problem("replica-unavailable", "There is no space.")
LIMIT = BASE.max_output_delay_ns


class Session:
    """A machine whose captures succeed at once, and whose secondary acknowledges each part while `acks` is set."""

    def __init__(self, *, has_replica: bool = False, has_memory: bool = False, mirrors: bool = True, **changes) -> None:
        policy = replace(BASE, **{"disks": True, **changes})
        self.machine = MachineWithGuest(policy, PairOwnerArbiter(), 1, 0, buffering=has_replica, replicated=has_replica)
        self.now, self.acks, self.closed = 0, True, 0
        self.results: dict[type, e.PrimaryEvent] = {}  # they replace the successful ones, by instruction
        self.capture_precopy = iter(())  # the pages of the next pre-copy parts, and those that each leaves
        self.steps: list[e.Instruction] = []
        replica = {"has_replica": has_replica, "has_memory": has_memory, "replica_epoch": 1 if has_replica else None}
        self.feed(e.HelloAcked(same_process=False, has_image=False, mirrors=mirrors, **replica))

    def feed(self, event: e.PrimaryEvent) -> list[e.Instruction]:
        """Handle `event` and its consequences, and return all instructions."""
        first, events = len(self.steps), [event]
        while events:
            for step in self.machine.handle(events.pop(0), self.now):
                self.steps.append(step)
                if isinstance(step, e.SendPart):
                    events += [e.Sent(step.epoch, step.part), *[e.Acked(step.epoch, step.part)] * self.acks]
                elif result := self.results.get(type(step)) or self._capture(step):
                    events.insert(0, result)
        return self.steps[first:]

    def _capture(self, step: e.Instruction) -> e.PrimaryEvent | None:
        match step:
            case e.CaptureDisks():
                return e.Staged(step.arena, 0)
            case e.Precopy():
                pages, left = next(self.capture_precopy, (0, 0))
                return e.Staged(step.arena, pages, left=left)
            case e.CaptureDiskEpoch(trial=True):
                return e.DiskEpochStaged(step.arena)
            case e.CaptureDiskEpoch():
                self.closed += 1
                return e.DiskEpochStaged(step.arena, 512, self.closed)
            case e.Checkpoint():
                self.closed += 1
                return e.Staged(step.arena, 1, 0, closed=self.closed)
        return None

    def run(self, duration_ns: int = 300 * MS, *, client_since: int | None = None) -> list[e.Instruction]:
        """Pass that time with a live secondary. `client_since`: when the oldest buffered output was sent."""
        first, end = len(self.steps), self.now + duration_ns
        while self.now < end:
            self.now += 50 * MS
            self.feed(e.Tick(self.now, waiting_ns=0 if client_since is None else self.now - client_since))
        return self.steps[first:]

    @property
    def attempt(self) -> int:
        return max(step.attempt for step in self.steps if isinstance(step, e.SendMemoryRequest))

    def protect(self) -> Session:
        self.run()
        self.feed(e.MemoryReported(self.attempt))
        self.run()
        assert self.machine.state is PrimaryState.PROTECTED
        return self


def of_kind(kind: type, steps: list[e.Instruction]) -> list:
    return [step for step in steps if isinstance(step, kind)]


def test_guest_is_mirrored_after_a_trial_and_before_the_memory_is_ready() -> None:
    session = Session()
    session.run()
    assert [step.trial for step in of_kind(e.CaptureDiskEpoch, session.steps)][:3] == [True, False, False]
    assert (session.machine.state, reason_code(session.machine)) == (PrimaryState.MIRRORED, "memory-sync")
    assert not {e.Precopy, e.Checkpoint, e.StartMemorySync} & set(kinds(session.steps))


def test_output_of_a_disk_epoch_is_released_only_at_its_ack() -> None:
    session = Session(replicates_memory=False)
    session.run()
    session.acks = False
    steps = session.run()
    (sent,) = of_kind(e.SendPart, steps)
    assert e.ReleaseOutput not in kinds(steps)
    assert e.ReleaseOutput(session.closed) in session.feed(e.Acked(sent.epoch, sent.part))


def test_mode_disks_between_two_attempts_disables_the_dirty_log_once() -> None:
    session = Session().protect()
    session.acks = False  # so that no attempt follows
    session.feed(e.MemoryReported(session.attempt, problem=NO_SPACE))
    session.feed(e.PolicyChanged(replace(session.machine.policy, replicates_memory=False)))
    session.run()
    assert [step.for_good for step in of_kind(e.EndMemorySync, session.steps)] == [False, True]


def test_mode_disks_declines_the_memory() -> None:
    session = Session(replicates_memory=False)
    session.run(2000 * MS)
    assert (session.machine.state, session.machine.reason) == (PrimaryState.MIRRORED, None)
    assert not any(step.wanted for step in of_kind(e.SendMemoryRequest, session.steps))


@pytest.mark.parametrize("disk_epoch_in_flight", [False, True])
def test_checkpoint_is_not_taken_with_more_pages_than_the_link_has_been_tried_with(disk_epoch_in_flight: bool) -> None:
    session = Session(arena_pages=4096)
    session.run()
    session.acks, first = False, len(session.steps)
    session.capture_precopy = iter([(4, 600)])  # fewer than a window at the assumed speed, so pre-copy converges
    (part,) = of_kind(e.SendPart, session.feed(e.MemoryReported(session.attempt)))
    if disk_epoch_in_flight:
        assert e.CaptureDiskEpoch in kinds(session.run(150 * MS))  # too short to count as a slow part
    session.capture_precopy = iter([(16, 600)] * 9)
    session.feed(e.Acked(part.epoch, part.part))
    session.run()
    assert e.Checkpoint not in kinds(session.steps[first:])


def test_no_page_is_sent_before_the_guest_is_mirrored() -> None:
    session = Session()
    session.acks = False
    session.run()
    session.feed(e.MemoryReported(session.attempt))
    session.run()
    assert e.Precopy not in kinds(session.steps)
    part = of_kind(e.SendPart, session.steps)[-1]
    session.feed(e.Acked(part.epoch, part.part, disks_only=True))
    assert session.machine.state is PrimaryState.MIRRORED
    assert e.Precopy in kinds(session.steps)


def test_large_parts_of_disk_writes_do_not_end_the_slow_start_of_the_memory() -> None:
    """They may have been all zeros."""
    window = Window(BASE)
    window.queued(64 << 20, 0)
    window.completed(MS, MS)
    assert window.mirrored_part_bytes == MIN_MIRRORED_BYTES


def test_first_checkpoint_ends_the_disk_epochs() -> None:
    steps = Session().protect().run()
    assert e.Checkpoint in kinds(steps)
    assert e.CaptureDiskEpoch not in kinds(steps)


def test_checkpoint_of_an_earlier_session_is_not_replaced_by_a_disk_epoch() -> None:
    session = Session(has_replica=True, has_memory=True).protect()
    assert e.CaptureDiskEpoch not in kinds(session.steps)


def test_late_checkpoint_is_stripped_and_the_replica_is_kept() -> None:
    session = Session().protect()
    session.acks = False
    steps = session.run(LIMIT * 7 // 10, client_since=session.now)
    assert e.EndMemorySync(reconnect=True, for_good=False) in steps
    assert session.machine.state is PrimaryState.MIRRORED
    assert not {e.SendInvalidate, e.ReleaseOutput, e.UnplugOutput} & set(kinds(steps))
    first, *_ = stripped = [step for step in of_kind(e.SendPart, steps) if step.stripped]
    assert all(step.final for step in stripped)
    assert e.ReleaseOutput in kinds(session.feed(e.Acked(first.epoch, first.part)))
    assert session.machine.state is PrimaryState.MIRRORED


def test_next_attempt_follows_a_disk_epoch_after_the_stripped_parts() -> None:
    session = Session().protect()
    session.acks = False
    steps = session.run(LIMIT * 7 // 10, client_since=session.now)
    session.acks, before = True, session.attempt
    for step in of_kind(e.SendPart, steps):
        steps += session.feed(e.Acked(step.epoch, step.part))
    steps += session.run()
    request = next(index for index, step in enumerate(steps) if step == e.SendMemoryRequest(before + 1, True))
    assert e.CaptureDiskEpoch in kinds(steps[:request])
    session.protect()


def test_replica_is_invalidated_if_disk_epochs_are_late_too() -> None:
    session = Session(ack_timeout_ns=10 * LIMIT).protect()
    session.acks = False
    steps = kinds(session.run(LIMIT, client_since=session.now))
    assert steps.index(e.EndMemorySync) < steps.index(e.SendInvalidate)
    assert e.UnplugOutput not in steps


def test_refused_memory_is_requested_again_at_growing_intervals() -> None:
    session, times = Session(), []
    session.run()
    while len(times) < 4:
        times.append(session.now)
        attempt = session.attempt
        session.feed(e.MemoryReported(attempt, problem=NO_SPACE))
        while session.attempt == attempt:
            session.run(50 * MS)
        assert session.machine.state is PrimaryState.MIRRORED
    assert [round((b - a) / FIRST_RETRY_NS) for a, b in pairwise(times)] == [0, 1, 2]
    assert len(of_kind(e.Alarm, session.steps)) == 1
    assert session.machine.memory_refusal == NO_SPACE
    session.results[e.Precopy] = e.Staged(0, 0, left=1 << 23, first_pass=True)
    session.feed(e.MemoryReported(session.attempt))
    assert (session.machine.memory_refusal, reason_code(session.machine)) == (None, "memory-sync")


def test_memory_that_does_not_fit_is_requested_again_without_a_backoff() -> None:
    session = Session()
    session.run()
    for _ in range(8):
        attempt = session.attempt
        session.feed(e.MemoryReported(attempt, problem=NO_SPACE, untried=True))
        session.run(FIRST_RETRY_NS + 50 * MS)
        assert session.attempt == attempt + 1


def test_checkpoint_that_is_acked_as_a_disk_epoch_releases_output_only_once_the_guest_is_mirrored() -> None:
    session = Session().protect()
    session.acks = False
    first, *_ = of_kind(e.SendPart, session.run())
    ack = e.Acked(first.epoch, first.part, disks_only=True)
    assert e.ReleaseOutput not in kinds(session.feed(ack))
    session.feed(e.MemoryReported(session.attempt, problem=NO_SPACE))
    assert e.ReleaseOutput in kinds(session.feed(ack))
    assert session.machine.state is PrimaryState.MIRRORED


def test_report_on_an_earlier_attempt_is_ignored() -> None:
    session = Session().protect()
    session.feed(e.MemoryReported(1, problem=NO_SPACE))
    session.protect()
    assert session.feed(e.MemoryReported(1, problem=NO_SPACE)) == []
    assert session.machine.state is PrimaryState.PROTECTED


def test_mode_changes_without_a_new_session() -> None:
    session = Session().protect()
    session.feed(e.PolicyChanged(replace(session.machine.policy, replicates_memory=False)))
    assert e.EndMemorySync(reconnect=False, for_good=True) in session.run()
    assert (session.machine.state, session.machine.reason) == (PrimaryState.MIRRORED, None)
    session.feed(e.PolicyChanged(replace(session.machine.policy, replicates_memory=True)))
    session.protect()
    assert e.NewSession not in kinds(session.steps)


def test_switchover_syncs_the_memory_and_a_refusal_cancels_it() -> None:
    session = Session(replicates_memory=False)
    session.run()
    session.feed(e.SwitchoverRequested())
    assert e.SendSwitchoverRequest not in kinds(session.run())
    session.feed(e.MemoryReported(session.attempt, problem=NO_SPACE))
    assert not session.machine.switching
    assert NO_SPACE.message in str(session.machine.switchover_problem)
    session.feed(e.SwitchoverRequested())
    assert e.SendSwitchoverRequest in kinds(session.protect().steps)


@pytest.mark.parametrize("replicates_memory", [False, True])
def test_earlier_release_gets_checkpoints_in_any_mode(replicates_memory: bool) -> None:
    session = Session(mirrors=False, replicates_memory=replicates_memory)
    session.run()
    assert session.machine.state is PrimaryState.PROTECTED
    assert not {e.CaptureDiskEpoch, e.SendMemoryRequest} & set(kinds(session.steps))


@pytest.mark.parametrize(("disks", "cause"), [(True, "the secondary's release"), (False, "no replicated disks")])
def test_mode_that_cannot_apply_is_reported_with_its_cause(disks: bool, cause: str) -> None:
    (warning,) = of_kind(e.Warn, Session(mirrors=False, replicates_memory=False, disks=disks).steps)
    assert cause in warning.problem.message
    assert of_kind(e.Warn, Session(mirrors=False, disks=disks).steps) == []


def test_earlier_release_is_refused_if_the_memory_cannot_be_replicated() -> None:
    session = Session(mirrors=False, replicates_memory=False, memory_problem=NO_SPACE)
    assert session.machine.state is PrimaryState.STOPPING
    assert "Upgrade checkpointd" in str(session.machine.reason)


def test_failing_checkpoints_do_not_displace_the_disk_epochs() -> None:
    session = Session()
    session.run()
    session.results[e.Checkpoint] = e.StageFailed("the device state cannot be saved")
    session.feed(e.MemoryReported(session.attempt))
    session.run(2 * BASE.stall_timeout_ns)
    assert {e.Checkpoint, e.ReleaseOutput} <= set(kinds(session.run()))
    assert session.machine.state is PrimaryState.MIRRORED


def test_idle_guest_whose_checkpoints_fail_falls_back_instead_of_ending_the_engine() -> None:
    session = Session().protect()
    session.results[e.Checkpoint] = e.StageFailed("the device state cannot be saved")
    session.run(2 * BASE.stall_timeout_ns)
    assert session.machine.state is PrimaryState.MIRRORED


def test_disk_writes_are_sent_while_a_kept_checkpoint_awaits_its_digests() -> None:
    session = Session(has_replica=True, has_memory=True)
    session.feed(e.MemoryReported(session.attempt, has_image=True))
    session.run()
    steps = kinds(session.feed(e.CheckpointRequested(Trigger.DISKS_FULL)))
    assert e.CaptureDisks in steps
    assert e.CaptureDiskEpoch not in steps
    session.feed(e.DigestsReceived())
    session.run()
    assert session.machine.state is PrimaryState.PROTECTED


def test_memory_is_not_freed_while_a_checkpoint_may_still_be_admitted() -> None:
    session = Session().protect()
    session.acks = False
    session.run()
    session.feed(e.PolicyChanged(replace(session.machine.policy, replicates_memory=False)))
    assert e.SendMemoryRequest not in kinds(session.run(2000 * MS))


def test_first_pass_has_short_parts_and_cleans_the_dirty_log_once_a_second() -> None:
    session = Session()
    session.run()
    session.results[e.Precopy] = e.Staged(0, 0, left=1 << 23, first_pass=True)
    session.feed(e.MemoryReported(session.attempt))
    parts = of_kind(e.Precopy, session.run(3000 * MS))
    assert len(parts) > 30
    assert all(part.max_scan * COMPARE_NS <= MIRRORED_PART_NS for part in parts)
    assert sum(not part.skip_log for part in parts) == 3
