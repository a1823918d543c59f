"""Decides when the next checkpoint starts (docs/design/primary.md, "Scheduling"). Pure; times are nanoseconds.

It starts at the earliest of three times:

- the end of the interval, which is the time between the starts of two checkpoints;
- the time that a Trigger has requested;
- without --interval: when output waits, the last checkpoint is acked, the guest is idle, and the budget allows it.

Before any of them, the guest runs for as long as it was last paused, unless that pause was an isolated stall.
While acks take longer than the interval, only a Trigger starts a checkpoint before the last one is acked.
A disk epoch counts as a checkpoint without a pause.
Flow control (flow_control.py) overrides all of this for a guest that fills its window.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TypeAlias

from checkpointd.daemon.config import BASE_INTERVAL, DEFAULT_MAX_INTERVAL, DEFAULT_MAX_OVERHEAD
from checkpointd.daemon.status import LatencyLimit
from checkpointd.primary.machine.budget import TokenBucket, fair_share

NEVER = 1 << 63
# A checkpoint that is late by up to this fraction of the interval does not delay the next one. Threads always wake
# slightly late, which would otherwise lengthen the mean interval.
JITTER_TOLERANCE = 0.1
# A checkpoint waits until the guest has neither sent nor worked for this long. That joins a TCP ACK with its reply, and
# the replies to several clients. It waits at most as long as a checkpoint takes, which a late reply would cost.
IDLE_NS = 300_000
TURNAROUND_NS = 1_000_000  # after an ack; a client on the LAN needs this long to receive a reply and to send again
# Output that precedes the ack has missed a checkpoint, and waits for two. If those exceed the base interval, as on a
# long link, that interval is faster. It then applies for this long, so that the next miss costs less than 5%.
LONG_LINK_NS = 3_000_000_000
# Acks can become slow later, as on a fallback link. The link then counts as long once this many in a row have each
# taken half of the base interval. Fewer may be a burst of large epochs.
SLOW_ACKS = 8
# A checkpoint within this share of the base interval shows that the delay has passed, as after one slow suspend. It is
# less than half, so that jitter on a long link does not have that effect.
FAST_CHECKPOINT = 0.4
# The longest wait of a checkpoint for a slow ack of the last one. A client that waits for two acks of this length is
# close to the default --max-output-delay. The limit is for an ack that never comes, as after the end of a session.
SLOW_ACK_WAIT_NS = 2_000_000_000
# A guest has clients once its output has waited again and again for this long. A probe with a TLS handshake is shorter.
SUSTAINED_NS = 2_000_000_000
MAX_GAP_NS = 750_000_000  # without output, within that time; the throttle can delay a request by two long epochs
STALL_NS = 2 * BASE_INTERVAL  # a longer pause is a stall, as when a task in the guest waits for `sync`
BURST_NS = 250_000_000  # of cost beyond --max-overhead: 20 checkpoints of 12 ms, for an SSH login or a slow start
# The guest's own CPU time and the cost of its checkpoints may add up to this share. Beyond it the guest is saturated,
# and further checkpoints would lower its throughput. The rest covers work that is not measured, such as the backends'.
SATURATION = 0.9
SATURATED_PAUSES = 0.05  # the share of its time that even a saturated guest may spend in pauses; a job hardly notices
SATURATION_BURST_NS = 50_000_000  # of CPU time, so that one expensive request, such as a key exchange, delays nothing
# COLO with --interval: after an idle period, this many checkpoints may follow the first without delay. A new connection
# diverges in up to four round trips (TCP, TLS, the request), each of which would otherwise take an interval.
BURST_EPOCHS = 3


@dataclass(frozen=True, slots=True)
class Fixed:
    """The scheduling policy of --interval TIME: a checkpoint starts every `ns`."""

    ns: int
    colo_ns: int = DEFAULT_MAX_INTERVAL["colo"]  # the longest interval while COLO is in effect

    @property
    def idle_ns(self) -> int:
        """The ns between two checkpoints while the guest sends no output. A fixed interval applies then too."""
        return self.ns


@dataclass(frozen=True, slots=True)
class OutputDriven:
    """The default scheduling policy: a checkpoint starts when the guest's output waits for one."""

    overhead: float = DEFAULT_MAX_OVERHEAD  # the budget of all guests on the host; 1.0 is one CPU
    idle_ns: int = DEFAULT_MAX_INTERVAL["remus"]  # the longest interval of a guest without output
    colo_ns: int = DEFAULT_MAX_INTERVAL["colo"]  # the longest interval while COLO is in effect
    ns: int = BASE_INTERVAL  # output never waits for longer than at this fixed interval


IntervalPolicy: TypeAlias = Fixed | OutputDriven


class Trigger(StrEnum):
    """Why a checkpoint starts before the interval ends."""

    TOO_LARGE = "too-large"  # the last attempt overflowed its arena, and pre-copy has reduced the dirty set
    OUTPUT_FULL = "output-full"  # the output buffer is half full; once it is full, packets are dropped
    DISKS_FULL = "disks-full"  # the write log is half full; once it is full, the guest's writes block
    OUTPUT_WAITS = "output-waits"  # the guest has sent a packet
    VM_CREATED = "vm-created"  # COLO: the new secondary VM needs a checkpoint that the packet feed includes
    DIVERGED = "diverged"  # COLO: the output of the secondary VM differs
    OUTPUT_LATE = "output-late"  # COLO: a packet has waited for an output ack for too long
    WINDOW_FULL = "window-full"  # flow control: the dirty pages and disk writes exceed the window
    VM_LOST = "vm-lost"  # COLO: the secondary VM has ended while it was the copy to promote


class Scheduler:
    """Decides when the next checkpoint starts. For each attempt call start(), then taken(), overflowed() or failed().

    A checkpoint that starts late delays the following ones, so that there is no burst to catch up.
    """

    def __init__(self, policy: IntervalPolicy, now: int) -> None:
        self.policy = policy
        self.next_start = now
        self.overdue_since: int | None = None  # since when a checkpoint has been due that could not be taken
        self.early = dict.fromkeys(Trigger, 0)  # how often each trigger has advanced a checkpoint
        self.share: float | None = None  # this guest's part of --max-overhead; None: the interval is fixed
        self.spent_ns = 0  # the total cost of the checkpoints that output has waited for
        self._neighbours: Sequence[float] = ()
        self._in_colo = False
        self._fastest_ack_ns = NEVER  # the fixed cost of an epoch
        self._ack_ns = 0  # how long the last ack has taken
        self._output_since = self._output_until = now - MAX_GAP_NS  # the last period in which output has waited
        # The last attempt:
        self._started = now
        self._interval_start = now  # `_started` without the jitter
        self._length_ns = 0  # since the start of the one before
        self._pause_ns = 0
        self._run_ns = 0  # the least time for which the guest runs after it
        self._taken = now
        self._acked = now  # NEVER: the ack is outstanding
        self._has_output = False  # its ack releases output
        # The next attempt:
        self._requested = now  # the earliest time that a trigger has requested
        self._not_before = now  # the guest runs until then
        self._retry = now  # after a failure, neither the interval nor output starts it before this
        self._first_output = self._last_active = NEVER  # its first packet, and the guest's last packet or work
        # The limits on the rate:
        self._engine_cpu_ns = self._guest_cpu_ns = 0  # not yet deducted
        self._budget = TokenBucket(BURST_NS, now)
        self._spare_cpu = TokenBucket(SATURATION_BURST_NS, now)
        self._divergence_at = now  # a token bucket that counts checkpoints; see BURST_EPOCHS
        self._long_link_until = now  # see LONG_LINK_NS
        self._slow_acks = 0  # see SLOW_ACKS
        self._stall_ended = now  # see STALL_NS
        self._output_limit = LatencyLimit.CHECKPOINT  # what the latest output has waited for
        self.share_with(())

    # ------------------------------------------------------------ state

    @property
    def interval_ns(self) -> int:
        """The present time between two checkpoints, unless output, a trigger or a full window starts one earlier."""
        return self.policy.colo_ns if self._in_colo else self.policy.idle_ns

    def has_clients(self, now: int) -> bool:
        """Return whether the guest is assumed to serve clients, so that its epochs have to be short.

        That is so if its output is sustained, and always with --interval or in COLO, where the output is not watched.
        """
        if self.share is None or self._in_colo:
            return True
        until = now if self.output_waiting else self._output_until
        return now - until < MAX_GAP_NS and until - self._output_since >= SUSTAINED_NS

    @property
    def output_waiting(self) -> bool:
        """Whether a client waits for a checkpoint or its ack. Always False with --interval."""
        return self._first_output != NEVER or (self._has_output and self._acked == NEVER)

    @property
    def longest_wait_ns(self) -> int:
        """How long output may have to wait for the start of its checkpoint, unless that fails or is blocked."""
        return max(self.policy.ns, self._run_ns)

    @property
    def limit(self) -> LatencyLimit:
        """The factor that now determines the latency of the guest's output, such as the pause or --max-overhead."""
        if self._in_colo:
            return LatencyLimit.COMPARISON
        if 2 * self._pause_ns > self.policy.ns:
            return LatencyLimit.PAUSE
        return LatencyLimit.INTERVAL if self.share is None else self._output_limit

    # ------------------------------------------------------------ parameters

    def reconfigure(self, policy: IntervalPolicy, now: int) -> None:
        """Replace the policy. Measurements, requested checkpoints and the delay after a failure are kept."""
        self.policy = policy
        self.share_with(self._neighbours)
        if self.share is None:
            self._first_output = NEVER
        self._plan(now)

    def share_with(self, neighbours: Sequence[float]) -> None:
        """Recompute this guest's part of --max-overhead from the CPU shares that the other guests' checkpoints use."""
        self._neighbours = neighbours
        self.share = fair_share(self.policy.overhead, neighbours) if isinstance(self.policy, OutputDriven) else None

    def colo_changed(self, now: int, *, active: bool) -> None:
        """Record that COLO has come into effect or has ended, and reschedule the next checkpoint.

        The start of COLO cancels the checkpoint that waiting output has requested, because it would roll the secondary
        VM back.
        """
        self._in_colo = active
        if active:
            self._first_output = NEVER
        self._plan(now)

    # ------------------------------------------------------------ reasons for a checkpoint

    def output_waits(self, sent: int, now: int, *, busy: bool = False) -> None:
        """Schedule a checkpoint for buffered output, whose newest packet the guest has sent at the time `sent`.

        Call this after an epoch's first packet, and again when the checkpoint is due. A newer packet postpones it, and
        so does `busy`: a vCPU or disk is active, so that a further reply may follow.
        """
        if self.share is not None and not self._in_colo:
            if not self.output_waiting and sent - self._output_until >= MAX_GAP_NS:
                self._output_since = sent
            self._output_until = now
            busy = busy and self._spare_cpu.ready_at <= now  # a saturated guest would not become idle
            self._first_output, self._last_active = min(self._first_output, sent), now if busy else sent
            self._plan(now)

    def request(self, trigger: Trigger, now: int) -> None:
        """Bring the next checkpoint forward for `trigger`, but let the guest first run for as long as it was last
        paused. Checkpoints for COLO divergences also keep within --max-overhead, or to one per --interval on average.
        """
        earliest = max(now, self._not_before)
        if trigger is Trigger.DIVERGED:
            allowed = self._divergence_at if self.share is None else self._budget.ready_at
            earliest = max(earliest, min(allowed, self._started + self.policy.ns))
        if trigger in (Trigger.DIVERGED, Trigger.OUTPUT_LATE):  # repeated until one succeeds
            earliest = max(earliest, self._retry)
        self.early[trigger] += earliest < self.next_start
        self._requested = min(self._requested, earliest)
        self._plan(now)

    def request_soon(self, now: int) -> None:
        """Schedule the end of the epoch within the policy's interval, even if no output waits, as a sync needs."""
        self._requested = min(
            self._requested, max(self._interval_start + self.policy.ns, self._not_before, self._retry)
        )
        self._plan(now)

    def blocked(self, now: int) -> None:
        """Record that no arena is free. If a checkpoint is due, it cannot start, and is marked as overdue."""
        if now >= self.next_start:
            self._overdue(self.next_start)

    # ------------------------------------------------------------ an attempt

    def start(self, now: int) -> None:
        """Record that an attempt at a checkpoint starts, and schedule the next one."""
        base = self.policy.ns
        self._has_output = self._first_output != NEVER
        self.early[Trigger.OUTPUT_WAITS] += self._has_output and now < self._interval_start + self.interval_ns
        self._length_ns, self._started = now - self._started, now
        self._interval_start = self.next_start if 0 <= now - self.next_start <= JITTER_TOLERANCE * base else now
        self._requested = self._first_output = NEVER
        self._retry = now
        self._divergence_at = max(self._divergence_at + base, now - (BURST_EPOCHS - 1) * base)
        self.next_start = self._interval_start + self.interval_ns

    def charge(self, engine_cpu_ns: int, vcpus_ns: Sequence[int]) -> None:
        """Record the CPU time that the engine and each vCPU have used between two pauses, for the limits on the rate of
        checkpoints. Only the busiest vCPU counts, because one thread cannot use the others to make up for a pause.
        """
        self._engine_cpu_ns += engine_cpu_ns
        self._guest_cpu_ns += max(vcpus_ns, default=0)

    def taken(self, now: int, pause_ns: int) -> None:
        """Record a successful checkpoint, charge its cost to --max-overhead, and schedule the next one."""
        self._pause_ns, self._taken, self._acked = pause_ns, now, NEVER
        self.overdue_since = None
        self._compensate(pause_ns, now)
        if (duration := now - self._started) > self.policy.ns // 2:
            # Do not catch up after a long checkpoint. If it has outlasted the interval, a full one follows.
            self._interval_start = self._started if duration < self.policy.ns else now
        if self.share is not None:
            cost = pause_ns + self._engine_cpu_ns
            self._budget.charge(cost, self.share, self._started)
            load = min(cost + self._guest_cpu_ns, round(pause_ns * SATURATION / SATURATED_PAUSES))
            self._spare_cpu.charge(load, SATURATION, self._started)
            diverges = self._in_colo and self._length_ns < self.policy.ns
            if self._has_output or diverges:
                self.spent_ns += cost
        self._engine_cpu_ns = self._guest_cpu_ns = 0
        self._plan(now)

    def acked(self, ack_ns: int, now: int) -> None:
        """Record that a checkpoint was acked `ack_ns` after it was taken, and reschedule the next one."""
        if self.output_waiting:
            self._output_until = now
        if now - ack_ns >= self._taken:  # otherwise a later one is outstanding
            self._acked = now
        self._ack_ns, self._fastest_ack_ns = ack_ns, min(self._fastest_ack_ns, ack_ns)
        shortest_ns = TURNAROUND_NS + self._pause_ns + self._fastest_ack_ns
        self._slow_acks = self._slow_acks + 1 if 2 * ack_ns > self.policy.ns else 0
        if self._first_output != NEVER and (2 * shortest_ns > self.policy.ns or self._slow_acks >= SLOW_ACKS):
            self._long_link_until = now + LONG_LINK_NS
        elif TURNAROUND_NS + self._pause_ns + ack_ns < FAST_CHECKPOINT * self.policy.ns:
            self._long_link_until = now
        self._plan(now)

    def overflowed(self, now: int) -> None:
        """Record that a checkpoint did not fit its arena, and schedule the retry for immediately after pre-copy."""
        self._overdue(now)
        self._not_before = now
        self.request(Trigger.TOO_LARGE, now)

    def failed(self, now: int, pause_ns: int = 0) -> None:
        """Record a failed checkpoint that has paused the guest for `pause_ns`, and retry it after `policy.ns`."""
        self._overdue(now)
        self._requested = NEVER
        self._not_before = now + pause_ns
        self._retry = now + self.policy.ns
        self._plan(now)

    # ------------------------------------------------------------ the decision

    def _compensate(self, pause_ns: int, now: int) -> None:
        """Delay the next checkpoint, so that the guest runs for as long as it was just paused.

        That doubles the wait of its clients, so after an isolated stall the delay is only BASE_INTERVAL ns. A stall is
        a pause longer than STALL_NS. It is isolated if it began at least 2 * `pause_ns` after the previous stall ended.
        """
        self._run_ns = pause_ns
        if pause_ns > STALL_NS:
            if now - pause_ns - self._stall_ended >= 2 * pause_ns:
                self._run_ns = BASE_INTERVAL
            self._stall_ended = now
        self._not_before = now + self._run_ns

    def _plan(self, now: int) -> None:
        start = self._interval_start + (self.interval_ns if self.overdue_since is None else self.policy.ns)
        if self._first_output != NEVER:
            start = min(start, self._start_for_output())
        if self._acked == NEVER and self._ack_ns > self.policy.ns:
            # The epoch could not be sent before that ack, and all later output would wait for one more.
            start = max(start, self._taken + SLOW_ACK_WAIT_NS)
        start = min(max(start, self._not_before, self._retry), self._requested)
        self.next_start = max(start, min(now, self.next_start))  # a start in the past would count as overdue

    def _start_for_output(self) -> int:
        """Return the start time of the checkpoint for the waiting output, and record which factor has determined it.

        It waits for the previous checkpoint's ack, to include the requests that the released replies cause. It also
        waits for an idle guest and for the CPU budget, but never starts later than at the fixed interval `policy.ns`.
        """
        base, first = self.policy.ns, self._first_output
        base_end = self._interval_start + base
        acked = min(self._acked, base_end)
        idle = min(self._last_active + IDLE_NS, max(first, acked) + self._pause_ns + self._ack_ns)
        start, self._output_limit = max(
            (max(idle, acked + TURNAROUND_NS, min(self._long_link_until, base_end)), LatencyLimit.CHECKPOINT),
            (min(self._budget.ready_at, base_end), LatencyLimit.MAX_OVERHEAD),
            (min(self._spare_cpu.ready_at, base_end), LatencyLimit.GUEST_CPU),
        )
        at_fixed_interval = max(base_end, first + (base_end - first) % base)
        return min(start, at_fixed_interval)

    def _overdue(self, since: int) -> None:
        if self.overdue_since is None:
            self.overdue_since = since
