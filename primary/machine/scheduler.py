"""When the next epoch starts: an interval after the last one, or earlier if somebody asks for it. (Pure.)

The interval is the time from the start of one epoch to the start of the next. It is fixed (--interval TIME), chosen so
that a target is kept (--interval auto), or ends as soon as output waits (--on-demand). All times are nanoseconds of the
driver's clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable

# The bounds of --interval auto, which are those of --interval TIME.
SHORTEST_NS = 5_000_000
LONGEST_NS = 10_000_000_000
INITIAL_NS = 100_000_000  # the first interval of --interval auto, before any epoch has told what it takes
# --interval auto aims at this share of its target. Epochs vary about their mean, and the target is not to be passed.
TARGET_MARGIN = 0.9
# Weight of the newest epoch in what the next ones are expected to take. The last ten make up nine tenths of it.
EWMA_WEIGHT = 0.2
# --interval auto fills an arena up to this share. Pages that do not fit are copied in live rounds, and output is held
# meanwhile. A burst may double the dirty pages.
MAX_FILL = 0.6
# An epoch that starts late by up to this share of the interval does not move the next one. Threads always wake a little
# late, and the mean interval would otherwise be longer than was asked for.
JITTER_TOLERANCE = 0.1
# Linux tries for so long to freeze its tasks before it suspends (/sys/power/pm_freeze_timeout). The tasks stand still
# meanwhile. If one cannot be frozen, all run again and the suspend request is forgotten.
FREEZE_NS = 20_000_000_000
# --on-demand: each epoch makes the interval of an idle guest longer by at most this factor, because nobody knows how
# much the guest writes in a longer one.
GROWTH = 1.25
# --on-demand: an epoch starts so long after the first packet. That packet is often only TCP's acknowledgement of a
# request. The answer follows within a moment, and one epoch has both.
COALESCE_NS = 1_000_000
# --on-demand: after a quiet time so many epochs may follow the first one at once. A new connection takes up to four
# round trips until its first answer is there (TCP, TLS, the request). Each would otherwise take an interval.
BURST_EPOCHS = 3
# --interval auto leaves the interval alone if it would change by less than this share, or it would follow every chance.
DEADBAND = 0.05


class Interval:
    """The time from the start of one epoch to the next. Here it is fixed, and the methods do nothing.
    `AdaptiveInterval` overrides them, and learns from what they are told.
    """

    def __init__(self, ns: int) -> None:
        self.ns = ns

    @property
    def least_ns(self) -> int:
        """The time from the start of an epoch to the next one, if output waits or the epoch has failed."""
        return self.ns

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        """Learn from a pause of `pause_ns`. The dirty pages filled the share `fill` of an arena; 0: unknown.
        `after_ns`: the time since the start of the epoch before.
        """

    def overflowed(self, fill: float) -> None:
        """Learn that the dirty pages did not fit an arena. They would have filled `fill` arenas."""

    def acked(self, ack_ns: int) -> None:
        """Learn from an epoch that was acked `ack_ns` after it was taken."""


@dataclass(frozen=True, slots=True)
class Fixed:
    """--interval TIME: every interval has the length that the user gave."""

    ns: int

    def begin(self) -> Interval:
        return Interval(self.ns)


@dataclass(frozen=True, slots=True)
class MaxOverhead:
    """--interval auto --max-overhead: the guest stands still for at most this share of the time.

    The interval grows faster than it shrinks, because an interval that is too short takes processor time from the
    guest.
    """

    share: float
    longest_ns: int = LONGEST_NS

    def begin(self) -> Interval:
        return AdaptiveInterval(
            lambda pause, ack: pause / (TARGET_MARGIN * self.share), (1 / 1.1, 1.25), self.longest_ns
        )


@dataclass(frozen=True, slots=True)
class AddedLatency:
    """--interval auto --added-latency: the guest's output is held for at most so long, on average.

    Output waits for half an interval until its epoch is taken, then for the pause and the ack. If pause and ack alone
    take longer than the target, the interval is their sum: epochs that are taken faster only wait for each other. The
    interval shrinks faster than it grows, because users wait while it is too long.
    """

    latency_ns: int
    longest_ns: int = LONGEST_NS

    def begin(self) -> Interval:
        return AdaptiveInterval(
            lambda pause, ack: max(2 * (TARGET_MARGIN * self.latency_ns - pause - ack), pause + ack),
            (1 / 1.5, 1.1),
            self.longest_ns,
        )


@dataclass(frozen=True, slots=True)
class OnDemand:
    """--on-demand: an epoch starts as soon as output waits, and at the latest `longest_ns` after the last one.
    There are no more epochs than at a fixed interval of `least_ns`.
    """

    least_ns: int
    longest_ns: int
    share: float | None = None  # --max-overhead, which makes both times longer if need be; None: no such bound
    limit_ns: int = LONGEST_NS  # --max-overhead makes neither time longer than this

    def begin(self) -> Interval:
        return OnDemandInterval(self)


IntervalPolicy: TypeAlias = Fixed | MaxOverhead | AddedLatency | OnDemand  # the user's choice about the interval


class AdaptiveInterval(Interval):
    """An interval that changes in small steps, by how long the last epochs' pauses and acks took."""

    def __init__(self, wanted: Callable[[float, float], float], steps: tuple[float, float], longest_ns: int) -> None:
        """`wanted` returns the interval that suits epochs whose pause and ack take so long. `steps`: the least and the
        greatest factor by which one epoch changes the interval.
        """
        super().__init__(min(INITIAL_NS, longest_ns))
        self._wanted = wanted
        self._shrink, self._grow = steps
        self._longest = longest_ns
        self._exact = float(self.ns)
        self._pause: float | None = None  # how long the next pause is expected to take; None: there was none
        self._ack = 0.0  # how long the next ack is expected to take; 0: there was none

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        self._pause = _follow(self._pause, pause_ns)
        wanted = self._wanted(self._pause, self._ack)
        if fill:
            wanted = min(wanted, self._exact * MAX_FILL / fill)
        if abs(wanted - self._exact) > DEADBAND * self._exact:
            self._move(min(max(wanted, self._exact * self._shrink), self._exact * self._grow))

    def overflowed(self, fill: float) -> None:
        """Shrink the interval, but to no less than a quarter: all memory may be dirty for once, when the guest's map
        changed.
        """
        self._move(self._exact * max(MAX_FILL / max(fill, 1.0), 0.25))

    def acked(self, ack_ns: int) -> None:
        self._ack = _follow(self._ack or None, ack_ns)

    def _move(self, ns: float) -> None:
        self._exact = min(max(ns, SHORTEST_NS), self._longest)
        self.ns = round(self._exact)


class OnDemandInterval(Interval):
    """The interval of a guest that is paused on demand: `ns` while nothing waits, `least_ns` while output does.

    What a guest writes in a long interval has to be sent before its next answer leaves. So `ns` grows from the shortest
    interval on, until this would fill an arena or take more than half of the shortest one. With a fixed interval an
    answer would wait for that half, on average.
    """

    def __init__(self, pace: OnDemand) -> None:
        super().__init__(pace.least_ns)
        self._pace = pace
        self._least = pace.least_ns
        # What the next epoch is expected to take, its share of an arena, and the time since the one before. None: there
        # was none.
        self._pause: float | None = None
        self._ack: float | None = None
        self._fill: float | None = None
        self._after: float | None = None
        self._fastest = LONGEST_NS  # the fastest ack: what an epoch takes however little the guest has written

    @property
    def least_ns(self) -> int:
        return self._least

    def paused(self, pause_ns: int, fill: float, after_ns: int) -> None:
        self._pause = _follow(self._pause, pause_ns)
        self._after = _follow(self._after, after_ns)
        self._fill = _follow(self._fill, fill)
        if self._pace.share is not None:
            bound = min(self._pause / (TARGET_MARGIN * self._pace.share), self._pace.limit_ns)
            self._least = max(self._pace.least_ns, round(bound))
        wanted = min(self._pace.longest_ns, self.ns * GROWTH)
        if self._fill:
            wanted = min(wanted, self._after * MAX_FILL / self._fill)
        if self._ack is not None and self._ack > self._fastest:
            wanted = min(wanted, self._after * self._pace.least_ns / 2 / (self._ack - self._fastest))
        self._move(wanted)

    def overflowed(self, fill: float) -> None:
        self._move(self.ns * max(MAX_FILL / max(fill, 1.0), 0.25))

    def acked(self, ack_ns: int) -> None:
        self._fastest = min(self._fastest, ack_ns)
        self._ack = _follow(self._ack, ack_ns)

    def _move(self, ns: float) -> None:
        self.ns = max(round(ns), self._least)


def _follow(expected: float | None, seen: float) -> float:
    return seen if expected is None else expected + EWMA_WEIGHT * (seen - expected)


class Trigger(StrEnum):
    """Why an epoch is wanted before the interval is over."""

    TOO_LARGE = "too-large"  # the last one did not fit an arena, and live rounds have made it smaller
    LATE_SUSPEND = "came-to-rest"  # the guest obeyed a suspend request late, and can be stopped again
    OUTPUT_FULL = "output-full"  # the buffer of the guest's output is half full; what it cannot hold is dropped
    DISKS_FULL = "disks-full"  # the recorder of writes to disks is half full; once it is full, the guest's writes wait
    OUTPUT_WAITS = "output-waits"  # the guest has sent a packet, which leaves after the next epoch (--on-demand)


class Scheduler:
    """Decides when the next epoch starts. For each attempt at an epoch call start(), and then taken(), too_large() or
    failed().

    An epoch that starts late moves the next one, so that lateness is never made up in a burst.
    """

    def __init__(self, pace: IntervalPolicy, now: int) -> None:
        self.interval = pace.begin()
        self.next_start = now
        # Since when an epoch has been due that could not be taken. Set by too_large(), failed() and blocked(), cleared
        # by taken(); None: no epoch is overdue.
        self.overdue_since: int | None = None
        self.early = dict.fromkeys(Trigger, 0)  # how often ask() has moved an epoch forward, by reason
        self._started = now  # the last attempt
        self._after = 0  # how long after the attempt before it
        self._runs_until = now  # ask() lets no epoch start earlier
        self._answers_from = now  # the same for Early.OUTPUT_WAITS
        # Early.OUTPUT_WAITS lets none start earlier than this either. Each epoch moves this time on by the least
        # interval. While epochs are rarer it falls behind the clock, so that up to SAVED epochs may follow at once.
        self._saved_from = now
        # When the guest was asked to suspend by a pause that gave up waiting for it. Set by failed(), cleared by
        # late_suspend() and by the next attempt; None: no such request is open.
        self._unobeyed: int | None = None

    def ask(self, why: Trigger, now: int) -> None:
        """Start the next epoch early: now, or once the guest has run for as long as it last stood still. Epochs that
        start only because output waits are at least `interval.least_ns` apart on average.
        """
        earliest = max(now, self._runs_until)
        if why is Trigger.OUTPUT_WAITS:
            earliest = max(now + COALESCE_NS, self._answers_from, self._saved_from)
        if earliest < self.next_start:
            self.early[why] += 1
            self.next_start = earliest

    def start(self, now: int) -> None:
        """Note that an attempt at an epoch begins, and plan the next one."""
        self._after, self._started = now - self._started, now
        self._unobeyed = None
        punctual = now - self.next_start <= JITTER_TOLERANCE * self.interval.least_ns
        since = self.next_start if punctual else now
        self.next_start = since + self.interval.ns
        least = self.interval.least_ns
        self._saved_from = max(self._saved_from + least, now - (BURST_EPOCHS - 1) * least)

    def taken(self, now: int, pause_ns: int, fill: float) -> None:
        """Note that the epoch is taken, and let the guest run before the next one. `fill`: see Interval.paused()."""
        self.interval.paused(pause_ns, fill, self._after)
        self.overdue_since = None
        self._runs_until = now + pause_ns
        self.next_start = self._let_run(self.next_start, self.interval.ns, now)
        # The guest runs for as long as it stood still, but output waits no longer than at a fixed interval.
        least = self.interval.least_ns
        at_interval = self._let_run(self._started + least, least, now)
        self._answers_from = min(self._runs_until, at_interval)

    def too_large(self, now: int, fill: float) -> None:
        """Note that the epoch did not fit an arena. Live rounds copy most of it while the guest runs, and then the rest
        is taken at once, before it grows again.
        """
        self.interval.overflowed(fill)
        self._overdue(now)
        self._runs_until = now
        self.ask(Trigger.TOO_LARGE, now)

    def failed(self, now: int, pause_ns: int = 0, trying_ns: int = 0) -> None:
        """Plan the next attempt after one interval. This one took nothing, and the guest stood still for `pause_ns`.

        `trying_ns`: the guest has been trying to suspend for so long, and still is. If it were asked again at once, it
        would never run. So it gets as long to run as a vain attempt takes.
        """
        if pause_ns:
            self.interval.paused(pause_ns, 0, self._after)
        self.next_start = now + self.interval.least_ns  # output may wait
        self._overdue(now)
        self._runs_until = now + pause_ns
        if trying_ns:
            self._unobeyed = now - trying_ns
            self.next_start = self._runs_until = max(self.next_start, self._unobeyed + 2 * FREEZE_NS)
        self._answers_from = self.next_start

    def late_suspend(self, now: int) -> None:
        """Plan an early epoch, because the guest has obeyed a suspend request late and can be stopped again. Before
        that it runs for as long as it stood still.
        """
        asked, self._unobeyed = self._unobeyed, None
        if asked is not None and now < self.next_start:
            self._runs_until = now + (now - asked)
            self.ask(Trigger.LATE_SUSPEND, now)

    def blocked(self, now: int) -> None:
        """Note that no epoch can be taken now, because no arena is free."""
        if now >= self.next_start:
            self._overdue(self.next_start)

    def _let_run(self, planned: int, interval: int, now: int) -> int:
        """Return when the next epoch starts, which was planned for `planned`, now that the guest runs again."""
        if now - self._started > interval // 2:  # a long pause makes up for no lateness
            planned = max(planned, self._started + interval)
        return planned if now < planned else now + interval  # a pause longer than that leaves the guest one to run

    def _overdue(self, since: int) -> None:
        if self.overdue_since is None:
            self.overdue_since = since
