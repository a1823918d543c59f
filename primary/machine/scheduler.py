"""Decides when the next checkpoint starts. Pure; times are nanoseconds.

The interval is the time between the starts of two checkpoints. It is fixed (--interval TIME), adapts to a target
(--interval auto), ends as soon as output waits (--on-demand), or is stretched while a secondary VM matches output
(--mode colo). A Trigger can start a checkpoint earlier.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import TypeAlias

# The bounds of --interval auto, which are those of --interval TIME.
SHORTEST_NS = 5_000_000
LONGEST_NS = 10_000_000_000
INITIAL_NS = 100_000_000  # the interval of --interval auto before the first measurement
TARGET_MARGIN = 0.9  # --interval auto aims at this fraction of its target, because epochs vary around their mean
EWMA_WEIGHT = 0.2  # of the newest sample in a moving average. The last ten samples make up 90%
# --interval auto fills an arena up to this fraction. A burst may double the dirty set, and an overflow needs pre-copy
# while output is buffered.
MAX_FILL = 0.6
# A checkpoint that is late by up to this fraction of the interval does not delay the next one. Threads always wake
# slightly late, which would otherwise lengthen the mean interval.
JITTER_TOLERANCE = 0.1
# --on-demand: the most that one epoch lengthens an idle guest's interval. The dirty set of a longer one is unknown.
GROWTH = 1.25
# --on-demand: the delay after the first packet. That is often only a TCP ACK, and the reply then joins the same epoch.
COALESCE_NS = 1_000_000
# --on-demand: after an idle period, this many checkpoints may follow the first without delay. A new connection needs up
# to four round trips for its first reply (TCP, TLS, the request), each of which would otherwise take an interval.
BURST_EPOCHS = 3
DEADBAND = 0.05  # --interval auto ignores changes below this fraction as noise


class Interval:
    """The time between the starts of two checkpoints. This base class is fixed; subclasses adapt it."""

    def __init__(self, ns: int) -> None:
        self.ns = ns

    @property
    def min_ns(self) -> int:
        """The interval that applies while output is waiting, or after a failed checkpoint."""
        return self.ns

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        """Record a pause. `fill`: the fraction of an arena that its pages took; 0: unknown. `after_ns`: the time since
        the start of the previous checkpoint.
        """

    def overflowed(self, fill: float) -> None:
        """Record that the dirty pages would have filled `fill` arenas."""

    def acked(self, ack_ns: int) -> None:
        """Record the time from an epoch's capture to its ack."""


@dataclass(frozen=True, slots=True)
class Fixed:
    """--interval TIME."""

    ns: int

    def create(self) -> Interval:
        return Interval(self.ns)


@dataclass(frozen=True, slots=True)
class MaxOverhead:
    """--interval auto --max-overhead: the guest is suspended for at most this fraction of the time.

    The interval grows faster than it shrinks, because an interval that is too short takes CPU time from the guest.
    """

    share: float
    longest_ns: int = LONGEST_NS

    def create(self) -> Interval:
        return AdaptiveInterval(
            lambda pause, ack: pause / (TARGET_MARGIN * self.share), (1 / 1.1, 1.25), self.longest_ns
        )


@dataclass(frozen=True, slots=True)
class AddedLatency:
    """--interval auto --added-latency: output is buffered for at most this long, on average.

    Output waits for half an interval, the pause and the ack. If pause and ack alone exceed the target, the interval is
    their sum, because more frequent epochs would only queue. The interval shrinks faster than it grows, because an
    interval that is too long delays clients.
    """

    latency_ns: int
    longest_ns: int = LONGEST_NS

    def create(self) -> Interval:
        return AdaptiveInterval(
            lambda pause, ack: max(2 * (TARGET_MARGIN * self.latency_ns - pause - ack), pause + ack),
            (1 / 1.5, 1.1),
            self.longest_ns,
        )


@dataclass(frozen=True, slots=True)
class OnDemand:
    """--on-demand: a checkpoint starts as soon as output waits, and at the latest `longest_ns` after the previous one.
    Checkpoints are no more frequent than at a fixed interval of `min_ns`.
    """

    min_ns: int
    longest_ns: int
    share: float | None = None  # --max-overhead, which lengthens both times if necessary
    limit_ns: int = LONGEST_NS  # upper bound of that lengthening

    def create(self) -> Interval:
        return OnDemandInterval(self)


@dataclass(frozen=True, slots=True)
class Colo:
    """--mode colo: the interval is `min_ns` while Remus is in effect, and otherwise up to `longest_ns`."""

    min_ns: int
    longest_ns: int

    def create(self) -> Interval:
        return ColoInterval(self)


IntervalPolicy: TypeAlias = Fixed | MaxOverhead | AddedLatency | OnDemand | Colo


class AdaptiveInterval(Interval):
    """An interval that follows the recent pause and ack times in small steps."""

    def __init__(self, wanted: Callable[[float, float], float], steps: tuple[float, float], longest_ns: int) -> None:
        """`wanted` maps the pause time and the ack time to the ideal interval. `steps`: the smallest and the largest
        factor by which one epoch changes the interval.
        """
        super().__init__(min(INITIAL_NS, longest_ns))
        self._wanted = wanted
        self._shrink, self._grow = steps
        self._longest = longest_ns
        self._exact = float(self.ns)
        self._pause: float | None = None  # moving average; None: no sample yet
        self._ack = 0.0  # moving average; 0: no sample yet

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        self._pause = _average(self._pause, pause_ns)
        wanted = self._wanted(self._pause, self._ack)
        if fill:
            wanted = min(wanted, self._exact * MAX_FILL / fill)
        if abs(wanted - self._exact) > DEADBAND * self._exact:
            self._move(min(max(wanted, self._exact * self._shrink), self._exact * self._grow))

    def overflowed(self, fill: float) -> None:
        """Shrink the interval, but at most to a quarter: a change of the guest's memory map dirties all pages once."""
        self._move(self._exact * max(MAX_FILL / max(fill, 1.0), 0.25))

    def acked(self, ack_ns: int) -> None:
        self._ack = _average(self._ack or None, ack_ns)

    def _move(self, ns: float) -> None:
        self._exact = min(max(ns, SHORTEST_NS), self._longest)
        self.ns = round(self._exact)


class OnDemandInterval(Interval):
    """The interval of --on-demand: `ns` while the guest sends nothing, `min_ns` while output waits.

    The pages dirtied during a long interval must be sent before the next packet is released. So `ns` grows from
    `min_ns` only until they would fill an arena, or take more than half of `min_ns` to send. That half is the mean
    delay at a fixed interval.
    """

    def __init__(self, policy: OnDemand) -> None:
        super().__init__(policy.min_ns)
        self._policy = policy
        self._min = policy.min_ns
        # Moving averages of the pause time, the ack time, the arena's fill and the actual interval.
        self._pause: float | None = None
        self._ack: float | None = None
        self._fill: float | None = None
        self._after: float | None = None
        self._fastest = LONGEST_NS  # the shortest ack time, which is the fixed cost of an epoch

    @property
    def min_ns(self) -> int:
        return self._min

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        self._pause = _average(self._pause, pause_ns)
        self._after = _average(self._after, after_ns)
        self._fill = _average(self._fill, fill)
        if self._policy.share is not None:
            bound = min(self._pause / (TARGET_MARGIN * self._policy.share), self._policy.limit_ns)
            self._min = max(self._policy.min_ns, round(bound))
        wanted = min(self._policy.longest_ns, self.ns * GROWTH)
        if self._fill:
            wanted = min(wanted, self._after * MAX_FILL / self._fill)
        if self._ack is not None and self._ack > self._fastest:
            wanted = min(wanted, self._after * self._policy.min_ns / 2 / (self._ack - self._fastest))
        self._move(wanted)

    def overflowed(self, fill: float) -> None:
        self._move(self.ns * max(MAX_FILL / max(fill, 1.0), 0.25))

    def acked(self, ack_ns: int) -> None:
        self._fastest = min(self._fastest, ack_ns)
        self._ack = _average(self._ack, ack_ns)

    def _move(self, ns: float) -> None:
        self.ns = max(round(ns), self._min)


class ColoInterval(Interval):
    """The interval of --mode colo.

    After a divergence, output waits for all pages of the epoch. So the stretched interval has two limits, like
    OnDemandInterval: the arena, and the time for the transfer. But each checkpoint costs a rollback, and so it does not
    grow in small steps: it is extrapolated from the last epoch. That errs on the short side, because a guest dirties
    the same pages repeatedly.
    """

    def __init__(self, policy: Colo) -> None:
        super().__init__(policy.min_ns)
        self._policy = policy
        self.transfer_ns: int | None = None  # see Scheduler.stretch()
        self._affordable = policy.min_ns  # the longest interval within both limits
        self._fill = 0.0  # of the last checkpoint
        self._after = 0
        self._sample: tuple[int, float, int] | None = None  # length, fill and transfer time of the last acked epoch
        self._fastest = LONGEST_NS  # the shortest ack time, which is the fixed cost of an epoch

    @property
    def min_ns(self) -> int:
        return self._policy.min_ns

    def stretch(self, transfer_ns: int | None) -> None:
        self.transfer_ns = transfer_ns
        self._extrapolate()

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        self._fill, self._after = fill, after_ns

    def overflowed(self, fill: float) -> None:
        self._sample = None
        self._move(self._affordable * MAX_FILL / max(fill, 1.0))

    def acked(self, ack_ns: int) -> None:
        self._fastest = min(self._fastest, ack_ns)
        self._sample = (self._after, self._fill, ack_ns - self._fastest)
        self._extrapolate()

    def _extrapolate(self) -> None:
        """An epoch beyond a limit can only shorten the interval, and one within both can only lengthen it."""
        if self._sample is None:
            self._move(self._affordable)
            return
        length_ns, fill, transfer_ns = self._sample
        load = max(fill / MAX_FILL, transfer_ns / (self.transfer_ns or self.min_ns / 2))  # 1: at a limit
        estimate = length_ns / load if load else LONGEST_NS
        self._move(min(self._affordable, estimate) if load > 1 else max(self._affordable, estimate))

    def _move(self, ns: float) -> None:
        self._affordable = min(max(round(ns), self.min_ns), self._policy.longest_ns)
        self.ns = self._affordable if self.transfer_ns else self.min_ns


def _average(expected: float | None, seen: float) -> float:
    return seen if expected is None else expected + EWMA_WEIGHT * (seen - expected)


class Trigger(StrEnum):
    """Why a checkpoint starts before the interval ends."""

    TOO_LARGE = "too-large"  # the last attempt overflowed its arena, and pre-copy has reduced the dirty set
    OUTPUT_FULL = "output-full"  # the output buffer is half full; once it is full, packets are dropped
    DISKS_FULL = "disks-full"  # the write log is half full; once it is full, the guest's writes block
    OUTPUT_WAITS = "output-waits"  # the guest has sent a packet (--on-demand)
    DIVERGED = "diverged"  # COLO: the output of the secondary VM differs
    OUTPUT_LATE = "output-late"  # COLO: a packet has waited for an output ack for too long
    MEMORY_FULL = "memory-full"  # COLO: the dirty pages would fill MAX_FILL of an arena
    VM_LOST = "vm-lost"  # COLO: the secondary VM has ended while it was the copy to promote


class Scheduler:
    """Decides when the next checkpoint starts. For each attempt call start(), then taken(), overflowed() or failed().

    A checkpoint that starts late delays the following ones, so that there is no burst to catch up.
    """

    def __init__(self, policy: IntervalPolicy, now: int) -> None:
        self.interval = policy.create()
        self.next_start = now
        self.overdue_since: int | None = None  # since when a checkpoint has been due that could not be taken
        self.early = dict.fromkeys(Trigger, 0)  # how often request() has advanced a checkpoint
        self._started = now  # start of the last attempt
        self._after = 0  # time between the last two attempts
        self._requested = False  # request() has been called since the last attempt
        self._not_before = now  # request() schedules no checkpoint before this
        self._output_not_before = now  # the same for OUTPUT_WAITS
        # A token bucket for OUTPUT_WAITS and DIVERGED. Each checkpoint advances this time by the minimum interval. It
        # falls behind the clock while checkpoints are rarer, which allows a burst of BURST_EPOCHS.
        self._bucket_ns = now

    def request(self, trigger: Trigger, now: int) -> None:
        """Advance the next checkpoint: to now, or to when the guest has run for as long as it was last suspended.
        Checkpoints for OUTPUT_WAITS and DIVERGED are at least `interval.min_ns` apart on average.
        """
        self._requested = True
        earliest = max(now, self._not_before)
        if trigger is Trigger.OUTPUT_WAITS:
            earliest = max(now + COALESCE_NS, self._output_not_before, self._bucket_ns)
        elif trigger is Trigger.DIVERGED:
            earliest = max(now, self._output_not_before, min(self._bucket_ns, self._started + self.interval.min_ns))
        elif trigger is Trigger.OUTPUT_LATE:  # it is repeated, and must not cut short the delay after a failed attempt
            earliest = max(now, self._output_not_before)
        if earliest < self.next_start:
            self.early[trigger] += 1
            self.next_start = earliest

    @property
    def stretched(self) -> bool:
        """Whether COLO is in effect."""
        return isinstance(self.interval, ColoInterval) and self.interval.transfer_ns is not None

    def stretch(self, transfer_ns: int | None, now: int) -> None:
        """Use an interval whose epochs take up to `transfer_ns` to send. None: return to the interval of Remus.

        The next periodic checkpoint of Remus is dropped, because it would make the secondary VM start over.
        """
        assert isinstance(self.interval, ColoInterval), "only --mode colo stretches the interval"
        self.interval.stretch(transfer_ns)
        if transfer_ns is None:
            self._apply_shorter_interval(now)
        elif not self._requested and self.overdue_since is None:
            self.next_start = max(self.next_start, self._started + self.interval.ns)

    def acked(self, ack_ns: int, now: int) -> None:
        """Record the time from an epoch's capture to its ack, which may show that a stretched interval is too long."""
        before = self.interval.ns
        self.interval.acked(ack_ns)
        if self.interval.ns < before:
            self._apply_shorter_interval(now)

    def _apply_shorter_interval(self, now: int) -> None:
        """Advance the next checkpoint, which was scheduled with the earlier interval."""
        self.next_start = min(self.next_start, max(now, self._not_before, self._started + self.interval.ns))

    def start(self, now: int) -> None:
        """Record the start of an attempt, and schedule the next one."""
        self._after, self._started = now - self._started, now
        self._requested = False
        punctual = now - self.next_start <= JITTER_TOLERANCE * self.interval.min_ns
        since = self.next_start if punctual else now
        self.next_start = since + self.interval.ns
        minimum = self.interval.min_ns
        self._bucket_ns = max(self._bucket_ns + minimum, now - (BURST_EPOCHS - 1) * minimum)

    def taken(self, now: int, pause_ns: int, fill: float) -> None:
        """Record a successful checkpoint, and leave the guest time to run. `fill`: see Interval.paused()."""
        self.interval.paused(pause_ns, fill, self._after)
        self.overdue_since = None
        self._not_before = now + pause_ns
        self.next_start = self._let_run(self.next_start, self.interval.ns, now)
        # The guest runs for as long as it was suspended, but output waits no longer than at a fixed interval.
        minimum = self.interval.min_ns
        at_interval = self._let_run(self._started + minimum, minimum, now)
        self._output_not_before = min(self._not_before, at_interval)

    def overflowed(self, now: int, fill: float) -> None:
        """Record an arena overflow. The next attempt follows pre-copy immediately, before the dirty set grows again."""
        self.interval.overflowed(fill)
        self._overdue(now)
        self._not_before = now
        self.request(Trigger.TOO_LARGE, now)

    def failed(self, now: int, pause_ns: int = 0) -> None:
        """Retry after one interval. The failed attempt has suspended the guest for `pause_ns`."""
        if pause_ns:
            self.interval.paused(pause_ns, 0, self._after)
        self.next_start = now + self.interval.min_ns  # output may be waiting
        self._overdue(now)
        self._not_before = now + pause_ns
        self._output_not_before = self.next_start

    def blocked(self, now: int) -> None:
        """Record that no arena is free for a checkpoint."""
        if now >= self.next_start:
            self._overdue(self.next_start)

    def _let_run(self, planned: int, interval: int, now: int) -> int:
        """Adjust the `planned` start of the next checkpoint when the guest is resumed."""
        if now - self._started > interval // 2:  # do not catch up after a long pause
            planned = max(planned, self._started + interval)
        return (
            planned if now < planned else now + interval
        )  # after a pause longer than the interval, run for a full one

    def _overdue(self, since: int) -> None:
        if self.overdue_since is None:
            self.overdue_since = since
