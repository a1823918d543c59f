"""The COLO policy, the scheduler and the waiting frames, against a seeded model of clients and a secondary VM.

The model connects the three like primary/colo_driver.py. Each workload also runs under Remus, for comparison.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean
from typing import Any

import pytest

from checkpointd.primary.colo.pending_output import Releases, WaitingFrames
from checkpointd.primary.colo.policy import GRACE_INTERVALS, ColoPolicy
from checkpointd.primary.colo.problems import NOT_PROTECTED
from checkpointd.primary.colo_driver import REQUEST_INTERVAL_NS
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven, Scheduler, Trigger
from checkpointd.wire.frames import OutputAck
from checkpointd.wire.messages import ColoReport
from checkpointd.wire.messages import SecondaryVmState as State

MS, S, NEVER = 1_000_000, 1_000_000_000, 1 << 63
INTERVAL, PAUSE, ACK, ROUND_TRIP, CREATION = 100 * MS, MS, 3 * MS, MS // 2, 1_050 * MS
FIXED = Fixed(INTERVAL)


@dataclass(frozen=True)
class Workload:
    frames: float = 20  # per second, at random times
    think_ns: int | None = None  # another client sends a request this long after each reply
    divergences: float = 0  # frames per second, in addition, that differ
    deaths: float = 0  # of the secondary VM, per second
    rollback_ns: int = 10 * MS
    resume_ns: int = 0  # from the end of a rollback until the VM processes input
    lag_ns: int = 0  # of the secondary VM behind the primary VM
    load: float = 0  # of the VM's CPU, which determines how fast it catches up after a rollback
    transfer: float = 0  # time to send an epoch, as a share of its length
    report_loss: float = 0  # share of the reports
    duration_ns: int = 100 * S
    policy: IntervalPolicy = FIXED
    replies_differ: bool = False  # those to the client that waits


class Model:
    def __init__(self, workload: Workload, seed: int, *, colo: bool = True) -> None:
        self.workload, self.random, self.now = workload, Random(seed), 0
        self.obstacle = None if colo else NOT_PROTECTED
        self.policy = ColoPolicy(INTERVAL)
        self.scheduler = Scheduler(workload.policy, -S)  # the full sync has taken a second
        self.frames = WaitingFrames()
        self.active = False
        self.counted = Releases()
        self.queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self.order = itertools.count()
        # Epoch n closes output epoch n.
        self.open, self.acked, self.ack_at = 1, 0, 0
        self.differs: dict[int, list[bool]] = {1: []}  # for each frame of an output epoch
        self.buffer: deque[tuple[int, int, int, bool]] = deque()  # output epoch, number, time, whether it is awaited
        self.vm = ColoReport(0, State.NONE)
        self.vm_generation = 0  # changes when the VM's pending work becomes void
        self.vm_busy_until = 0
        self.rolling_back = False
        self.output_acked = False
        self.waits: list[int] = []
        self.compared_from: set[tuple[int, int]] = set()  # the frames that were sent while the VM was comparing
        self.waits_after_rollback: list[int] = []  # of those frames
        self.checkpoints = [0]
        self.attempts: list[int] = []
        for rate, call, arguments in (
            (workload.frames, self.frame, (False,)),
            (workload.divergences, self.frame, (True,)),
            (workload.deaths, self.kill_vm, ()),
        ):
            at = 0
            while rate and (at := at + round(self.random.expovariate(rate) * S)) < workload.duration_ns:
                self.after(at, call, *arguments)
        for at in range(0, workload.duration_ns, REQUEST_INTERVAL_NS):
            self.after(at, self.report)
        if workload.think_ns is not None:
            self.after(0, self.frame, False, True)
        self.run()

    def after(self, delay: int, call: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self.queue, (self.now + delay, next(self.order), call, arguments))

    def run(self) -> None:
        while self.queue and self.now < self.workload.duration_ns:
            oldest = self.frames.oldest if self.policy.active else None
            late_at = self.policy.late_at(oldest.since) if oldest else NEVER
            due = min(self.queue[0][0], self.scheduler.next_start)
            self.now = max(self.now, min(due, late_at) if late_at > self.now else due)
            if self.now >= late_at:
                self.scheduler.request(Trigger.OUTPUT_LATE, self.now)
            if self.now >= self.scheduler.next_start:
                self.checkpoint()
            elif self.now >= self.queue[0][0]:
                _, _, call, arguments = heapq.heappop(self.queue)
                call(*arguments)
            self.update()

    # ---- the primary

    def update(self) -> None:
        self.policy.released(self.frames.releases.since(self.counted))
        self.counted = self.frames.releases
        self.policy.tick(self.obstacle, self.now, self.scheduler.share)
        if self.policy.active != self.active:
            self.active = self.policy.active
            self.scheduler.colo_changed(self.now, active=self.active)
        if self.buffer and self.buffer[-1][0] == self.open:
            self.scheduler.output_waits(self.buffer[-1][2], self.now)
        if self.policy.attempt != self.vm.attempt:
            self.request_vm(self.policy.attempt)

    def frame(self, differs: bool, awaited: bool = False) -> None:
        frames = self.differs[self.open]
        frames.append(differs)
        self.buffer.append((self.open, len(frames), self.now, awaited))
        if self.policy.attempt:
            self.frames.buffered(self.open, len(frames), self.now)
        if self.vm.state is State.COMPARING and self.vm.base + 1 == self.open:
            self.compared_from.add((self.open, len(frames)))
            self.process(len(frames))

    def checkpoint(self) -> None:
        epoch = self.open
        self.open, self.differs[epoch + 1] = epoch + 1, []
        ack_ns = ACK + round(self.workload.transfer * (self.now - self.checkpoints[-1]))
        self.checkpoints.append(self.now)
        self.scheduler.start(self.now)
        self.scheduler.taken(self.now + PAUSE, PAUSE)
        self.policy.staged(epoch, self.now)
        self.frames.checkpoint(epoch, epoch)
        self.ack_at = max(self.ack_at, self.now + PAUSE + ack_ns)
        self.after(self.ack_at - self.now, self.ack, epoch, ack_ns)

    def ack(self, epoch: int, ack_ns: int) -> None:
        self.acked, self.output_acked, self.vm = epoch, False, replace(self.vm, lost=False)
        self.release(epoch, len(self.differs[epoch]))
        self.frames.acked(epoch, self.now)
        self.scheduler.acked(ack_ns, self.now)
        self.policy.acked(epoch, PAUSE + ack_ns, self.now)
        assert not self.policy.vm_lost
        if self.vm.state in (State.COMPARING, State.DIVERGED, State.ROLLING_BACK):
            self.roll_back()

    def release(self, output_epoch: int, count: int) -> None:
        while self.buffer and self.buffer[0][:2] <= (output_epoch, count):
            epoch, number, since, awaited = self.buffer.popleft()
            self.waits.append(self.now - since)
            if (epoch, number) in self.compared_from:
                self.waits_after_rollback.append(self.now - since)
            if awaited:
                self.after(self.workload.think_ns or 0, self.frame, self.workload.replies_differ, True)

    def report(self) -> None:
        if self.random.random() < self.workload.report_loss:
            return
        if trigger := self.policy.reported(self.vm, self.now):
            self.scheduler.request(trigger, self.now)
        if self.vm.lost:
            assert self.policy.vm_lost
            assert self.open > self.acked + 1 or self.scheduler.next_start <= self.now + 2 * PAUSE

    # ---- the secondary

    def change_vm(self, state: State, **changes: Any) -> None:
        self.vm_generation += 1
        self.vm = replace(self.vm, state=state, **changes)
        self.report()

    def request_vm(self, attempt: int) -> None:
        self.change_vm(State.CREATING if attempt else State.NONE, attempt=attempt)
        if attempt:
            self.attempts.append(self.now)
            self.frames, self.counted = WaitingFrames(), Releases()
            self.rolling_back = True
            self.after(CREATION, self.rolled_back, attempt, self.acked)

    def roll_back(self) -> None:
        self.change_vm(State.ROLLING_BACK)
        if not self.rolling_back:  # otherwise it follows the one in progress
            self.rolling_back = True
            self.after(self.workload.rollback_ns, self.rolled_back, self.vm.attempt, self.acked)

    def rolled_back(self, attempt: int, base: int) -> None:
        if attempt != self.vm.attempt or self.vm.state is State.FAILED:
            return
        self.rolling_back, self.vm_busy_until = False, self.now + self.workload.resume_ns
        if base != self.acked:
            self.roll_back()
            return
        self.change_vm(State.COMPARING, base=base, rollback_ns=self.workload.rollback_ns)
        for index in range(len(self.differs[base + 1])):
            self.process(index + 1)

    def process(self, number: int) -> None:
        work_ns = round(self.workload.load * S / self.workload.frames) if self.workload.load else 0
        self.vm_busy_until = max(self.vm_busy_until, self.now) + work_ns
        delay = self.vm_busy_until - self.now + ROUND_TRIP + self.workload.lag_ns
        self.after(delay, self.compare, self.vm_generation, number)

    def compare(self, generation: int, number: int) -> None:
        base = self.vm.base
        if generation != self.vm_generation:
            return
        if self.differs[base + 1][number - 1]:
            self.change_vm(State.DIVERGED, divergence="payload")
            return
        self.output_acked = True
        if self.frames.output_acked(OutputAck(base, base + 1, number), self.now):
            self.release(base + 1, number)

    def kill_vm(self) -> None:
        if self.vm.state not in (State.NONE, State.FAILED):
            self.change_vm(State.FAILED, lost=self.output_acked)


def test_without_divergence_output_leaves_early_with_one_checkpoint_in_ten_seconds() -> None:
    model = Model(Workload(), 1)
    later = [at for at in model.checkpoints if at > CREATION + 2 * INTERVAL]
    assert {after - before for before, after in itertools.pairwise(later)} == {10 * S}
    assert fmean(model.waits) < 1.5 * MS
    status = model.policy.status(model.now)
    assert (status.mode, status.fallbacks, status.checkpoint_interval_ns) == ("colo", 0, 10 * S)
    assert status.released_by_comparison + status.released_by_checkpoint == len(model.waits)


@pytest.mark.parametrize("rollback_ns", [150 * MS, 300 * MS])
@pytest.mark.parametrize(
    "workload",
    [Workload(frames=50, load=0.3), Workload(frames=0, think_ns=10 * MS), Workload(transfer=0.05, divergences=0.1)],
    ids=["random", "waiting-client", "large-epochs"],
)
def test_rollback_longer_than_interval_still_gains(workload: Workload, rollback_ns: int) -> None:
    workload = replace(workload, rollback_ns=rollback_ns, duration_ns=40 * S)
    colo, remus = Model(workload, 4), Model(workload, 4, colo=False)
    assert (colo.policy.fallbacks, colo.scheduler.early[Trigger.OUTPUT_LATE]) == (0, 0)
    assert fmean(colo.waits) < 0.7 * fmean(remus.waits)


@pytest.mark.parametrize("rollback_ms", [20, 45, 80])
def test_slow_resume_after_short_rollback_causes_no_further_checkpoint(rollback_ms: int) -> None:
    workload = Workload(frames=0, think_ns=5 * MS, rollback_ns=rollback_ms * MS, resume_ns=90 * MS, duration_ns=13 * S)
    assert Model(workload, 4).scheduler.early[Trigger.OUTPUT_LATE] == 0


@pytest.mark.parametrize("rollback_ns", [10 * MS, 150 * MS, 400 * MS, 3 * S])
@pytest.mark.parametrize("divergences", [0.1, 1, 10, 100])
def test_any_divergence_rate_is_no_worse_than_remus(divergences: float, rollback_ns: int) -> None:
    workload = Workload(frames=10, divergences=divergences, rollback_ns=rollback_ns, duration_ns=20 * S)
    colo, remus = Model(workload, 2), Model(workload, 2, colo=False)
    # The backoff that is still running belongs to the last attempt.
    backoff = (colo.policy.status(colo.now).retry_in_ns or 0) / colo.now
    assert (fmean(colo.waits) + backoff * fmean(remus.waits)) / (1 + backoff) <= 1.1 * fmean(remus.waits)
    assert len(colo.checkpoints) <= 1.02 * len(remus.checkpoints)
    if divergences <= 1 and rollback_ns < INTERVAL:
        assert fmean(colo.waits) < fmean(remus.waits) / 10
        assert colo.policy.status(colo.now).fallbacks == 0


@pytest.mark.parametrize(
    ("workload", "code"),
    [
        (Workload(divergences=30), "colo-diverges"),
        (Workload(frames=0, think_ns=MS, divergences=5, rollback_ns=400 * MS), "colo-diverges"),
        (Workload(lag_ns=80 * MS), "colo-slow"),  # it matches all, but later than Remus would release
        (Workload(rollback_ns=2 * S), "colo-slow"),
        (Workload(frames=0, think_ns=MS, rollback_ns=2 * S), "colo-slow"),
    ],
)
def test_vm_without_gain_falls_back_within_seconds(workload: Workload, code: str) -> None:
    model = Model(replace(workload, duration_ns=CREATION + 4 * S), 3)
    status = model.policy.status(model.now)
    assert (status.mode, status.reason and status.reason.code) == ("remus", code)


@pytest.mark.parametrize("seed", range(12))
def test_any_workload_delays_no_frame_beyond_the_grace_period(seed: int) -> None:
    random = Random(seed)
    workload = Workload(
        frames=random.choice([0.5, 5, 30]),
        divergences=random.choice([0, 0.3, 3, 20]),
        deaths=random.choice([0, 0.2]),
        rollback_ns=random.choice([MS, 50 * MS, 2 * S]),
        lag_ns=random.choice([0, 0, 30 * MS, S]),
        report_loss=random.choice([0, 0.5]),
        duration_ns=30 * S,
    )
    model = Model(workload, seed)
    assert max(model.waits) <= GRACE_INTERVALS * INTERVAL + 2 * PAUSE + ACK
    if workload.rollback_ns == MS and not workload.report_loss:
        # Only a frame that is sent between a checkpoint and the end of its rollback also waits for that end.
        assert max(model.waits_after_rollback) <= INTERVAL + 2 * PAUSE + ACK
        assert max(model.waits) <= PAUSE + ACK + workload.rollback_ns + INTERVAL + 2 * PAUSE + ACK
    assert max(after - before for before, after in itertools.pairwise(model.checkpoints)) <= 10 * S


@pytest.mark.parametrize(
    ("workload", "mode"),
    [
        (Workload(frames=100, divergences=0.5), "colo"),
        (Workload(frames=200, divergences=12, rollback_ns=MS), "colo"),  # more checkpoints than at 100 ms
        (Workload(lag_ns=20 * MS), "remus"),  # it would be faster than a fixed interval
        (Workload(frames=0, think_ns=MS, replies_differ=True), "remus"),
    ],
)
def test_without_interval_colo_is_judged_against_output_driven_checkpoints(workload: Workload, mode: str) -> None:
    workload = replace(workload, policy=OutputDriven(), duration_ns=12 * S)
    colo, remus = Model(workload, 5), Model(workload, 5, colo=False)
    status = colo.policy.status(colo.now)
    assert (status.mode, status.fallbacks) == (mode, mode == "remus")
    backoff = (status.retry_in_ns or 0) / colo.now
    assert (fmean(colo.waits) + backoff * fmean(remus.waits)) / (1 + backoff) <= 1.2 * fmean(remus.waits)
