"""An engine's statistics, for `status` and the metrics. Any thread may read them."""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.daemon.status import LatencyLimit, PrimaryDiskStatus, PrimaryStatus, ScrubStatus
from checkpointd.daemon.units import format_size
from checkpointd.native import CaptureResult
from checkpointd.primary.machine.states import UP_TO_DATE
from checkpointd.primary.suspend_advice import suspend_advice
from checkpointd.util.clock import MONOTONIC, Clock

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.devices.net.base import OutputStats

log = logging.getLogger(__name__)

PAUSES_KEPT = 1000  # samples for the quantiles in `status`: 100 s at an interval of 100 ms
MIN_SUSPENDS = 20  # samples for their median; the first checkpoints after a sync or a boot are not typical
LATENCY_WINDOW_NS = 5_000_000_000  # `status` shows the mean of this time: ten readings of the output buffer
OVERHEAD_WINDOW_NS = 5_000_000_000  # the least time that the overhead covers: five checkpoints of an idle guest


class OutputDelay:
    """Measures how long the guest's output is buffered. Times are nanoseconds."""

    def __init__(self, now: int) -> None:
        self._closed: deque[tuple[int, int]] = deque()  # number and closing time of each unreleased output epoch
        self._since = now  # every buffered packet was sent after this time
        self._held = False  # packets were buffered at the last reading
        # How many packets had ever been buffered at an earlier reading, and its time. They leave in that order.
        self._mark: tuple[int, int] | None = None

    def closed(self, number: int, now: int) -> None:
        self._closed.append((number, now))

    def released(self, number: int) -> list[int]:
        """Stop tracking the output epochs up to `number`, which are released. Return when each was closed."""
        times = []
        while self._closed and self._closed[0][0] <= number:
            times.append(self._closed.popleft()[1])
        self._since, self._mark = max([self._since, *times]), None
        return times

    def unplugged(self, now: int) -> None:
        self._closed.clear()
        self.seen(0, now)

    def seen(self, packets: int, now: int, released: int = 0) -> None:
        """Update the bounds on the age of the oldest buffered packet from a reading of the output buffer.

        `packets`: how many it holds now. `released`: how many it has released in total, also between checkpoints.
        """
        self._held = packets > 0
        if not self._held:
            self._since, self._mark = now, None
        elif self._mark is None or released >= self._mark[0]:
            self._since = max(self._since, self._mark[1] if self._mark else 0)
            self._mark = (released + packets, now)

    def waited(self, now: int) -> int:
        """Return a lower bound on the age of the oldest buffered packet. Valid only right after seen()."""
        return now - self._mark[1] if self._mark else 0

    def waiting(self, now: int) -> int:
        """Return an upper bound on the age of the oldest buffered packet."""
        return now - self._since if self._held else 0


class RecentLatency:
    """Measures the mean wait of recently released packets, and which factor, such as the pause, has determined it.
    Times are nanoseconds.
    """

    def __init__(self) -> None:
        self._readings: deque[tuple[int, OutputStats, LatencyLimit]] = deque()

    def seen(self, stats: OutputStats, limit: LatencyLimit, now: int) -> None:
        """Record the output buffer's counters, and `limit`, the factor that now determines the output's latency."""
        self._readings.append((now, stats, limit))
        while self._readings[0][0] != now and now - self._readings[1][0] >= LATENCY_WINDOW_NS:
            self._readings.popleft()

    def read(self) -> tuple[int | None, LatencyLimit | None]:
        """Return the mean wait in ns of recently released packets, and the factor that has most often determined it.

        Each is None if there is no data for it. Thread-safe.
        """
        if not (readings := tuple(self._readings)):
            return None, None
        first, last = readings[0][1], readings[-1][1]
        packets = last.released_packets - first.released_packets
        limit = Counter(limit for _, _, limit in reversed(readings)).most_common(1)[0][0]
        return (last.waited_ns - first.waited_ns) // packets if packets > 0 else None, limit


class RecentOverhead:
    """Measures the pauses and the CPU time that protection has cost in the last few epochs. Times are nanoseconds."""

    def __init__(self, now: int, cpu_time: Callable[[], int] = time.process_time_ns) -> None:
        self._cpu_time = cpu_time
        self._totals = deque([(now, 0, cpu_time())])  # after each pause: the time, all pauses, and all CPU time

    def paused(self, pause_ns: int, now: int) -> None:
        self._totals.append((now, self._totals[-1][1] + pause_ns, self._cpu_time()))
        while now - self._totals[1][0] >= OVERHEAD_WINDOW_NS:
            self._totals.popleft()

    def read(self, now: int) -> tuple[float, float]:
        """Return the pauses, and the CPU time of this process, as shares of the elapsed time. Thread-safe."""
        since, paused_ns, cpu_ns = self._totals[0]
        if now <= since:
            return 0.0, 0.0
        return (self._totals[-1][1] - paused_ns) / (now - since), (self._cpu_time() - cpu_ns) / (now - since)


class PrimaryStats:
    """The statistics of one engine. They stay readable while the engine shuts down and frees its memory."""

    def __init__(self, metrics: PrimaryMetrics, ram_pages: int, disk_bytes: int = 0, clock: Clock = MONOTONIC) -> None:
        self._clock = clock
        self._metrics = metrics
        self._ram_pages = ram_pages
        self._disks = PrimaryDiskStatus(bytes=disk_bytes)
        self._disks_sent = 0  # bytes
        self._delay = OutputDelay(self._clock())
        self.latency = RecentLatency()
        self._overhead = RecentOverhead(self._clock())
        self._pauses: deque[int] = deque(maxlen=PAUSES_KEPT)  # durations (ns)
        self._suspends: deque[int] = deque(maxlen=PAUSES_KEPT)  # the first phase of each (ns)
        self._has_suspend_advice = False  # in the last status
        self.copied = 0  # pages of the full sync that were sent or skipped
        self.committed: int | None = None  # the secondary's last committed epoch
        self._staged_at: dict[int, int] = {}  # when each epoch was staged (ns), until its ack
        self._acked_of: int | None = None  # when the last acked epoch was staged (ns)
        self._dirty = 0  # dirty pages of the last epoch
        self._output: OutputStats | None = None  # the last reading of the output buffer
        self._dropped: dict[str, int] = {}  # total dropped packets per interface
        self._dropped_at: int | None = None  # when the last drop was detected (ns)
        self._dropping = False  # the last reading has detected new drops

    def output_waiting(self) -> int:
        """Return an upper bound on the age of the oldest buffered packet, in ns."""
        return self._delay.waiting(self._clock())

    def output_waited(self) -> int:
        """Return a lower bound on the age of the oldest buffered packet, in ns. Valid only right after output()."""
        return self._delay.waited(self._clock())

    def add_to(self, status: PrimaryStatus, *, suspends_itself: bool = False) -> PrimaryStatus:
        """Return `status` with these statistics filled in. `suspends_itself`: the guest's kernel performs its suspend,
        so the median suspend time and any advice on it are included.
        """
        acked_of, dropped_at, output = self._acked_of, self._dropped_at, self._output
        now, pauses = self._clock(), sorted(self._pauses)
        latency_ns, limit = self.latency.read()
        pause_share, cpu_share = self._overhead.read(now)
        suspend_ns = advice = None
        if suspends_itself and len(pauses) >= MIN_SUSPENDS and (suspends := sorted(self._suspends)):
            suspend_ns = suspends[len(suspends) // 2]
            advice = suspend_advice(suspend_ns, pauses[len(pauses) // 2], is_shown=self._has_suspend_advice)
        self._has_suspend_advice = advice is not None
        return replace(
            status,
            overhead=pause_share + cpu_share,
            pause_share=pause_share,
            latency_ns=latency_ns,
            latency_limit=limit if status.state in UP_TO_DATE else None,
            epoch_age_ns=None if acked_of is None else now - acked_of,
            pause_p50_ns=pauses[len(pauses) // 2] if pauses else None,
            pause_p99_ns=pauses[len(pauses) * 99 // 100] if pauses else None,
            suspend_p50_ns=suspend_ns,
            suspend_advice=advice,
            dirty_pages=self._dirty,
            copied_pages=self.copied,
            ram_pages=self._ram_pages,
            disks=replace(self._disks, sent_bytes=self._disks_sent) if self._disks.bytes else None,
            output_waiting_ns=self.output_waiting(),
            output_buffered_packets=output.buffered_packets if output else None,
            output_buffered_bytes=output.buffered_bytes if output else None,
            output_limit_bytes=output.limit_bytes if output else None,
            output_repairs=output.repairs if output else 0,
            output_dropped_by_interface=dict(self._dropped),
            output_dropped_age_ns=None if dropped_at is None else now - dropped_at,
        )

    # ------------------------------------------------------------ per epoch

    def paused(self, outcome: CaptureResult) -> None:
        """Record a finished pause, successful or not."""
        self._metrics.paused(outcome)
        self._dirty = outcome.dirty if outcome.status else outcome.written
        if outcome.pause_ns:
            self._pauses.append(outcome.pause_ns)
            self._suspends.append(outcome.suspend_ns)
            self._overhead.paused(outcome.pause_ns, self._clock())

    def staged(self, epoch: int) -> None:
        self._staged_at[epoch] = self._clock()

    def disk_epoch_staged(self, epoch: int) -> None:
        """Record a disk epoch. It has no pause, and the pauses of earlier checkpoints no longer describe the guest."""
        self.staged(epoch)
        self._dirty = 0
        self._pauses.clear()
        self._suspends.clear()
        self._overhead.paused(0, self._clock())

    def precopied(self, outcome: CaptureResult) -> None:
        self._metrics.precopy_iteration()
        done = outcome.written - outcome.gone + outcome.known
        self.copied = min(self.copied + done, self._ram_pages)

    def acked(self, epoch: int) -> None:
        now = self._clock()
        self._acked_of = self._staged_at.pop(epoch, now)
        self._metrics.acked(now - self._acked_of)

    def closed(self, number: int) -> None:
        """Record that a checkpoint has closed an output epoch. `number` is the output buffer's, not the engine's."""
        self._delay.closed(number, self._clock())

    def released(self, number: int) -> None:
        """Record in the metrics how long the output epochs up to `number` have waited, now that they are released."""
        now = self._clock()
        for closed in self._delay.released(number):
            self._metrics.released(now - closed)

    def unplugged(self) -> None:
        self._delay.unplugged(self._clock())

    def discarded(self) -> None:
        """Count all epochs in flight as abandoned in the metrics, because they will never be acked."""
        for _ in self._staged_at:
            self._metrics.abandoned()
        self._staged_at.clear()

    def has_committed(self, epoch: int | None, commit_ns: int) -> None:
        """Record the secondary's last commit and its duration, which each heartbeat ack repeats. Thread-safe."""
        if epoch not in (None, self.committed):
            self.committed = epoch
            self._metrics.committed(commit_ns)

    def committed_up_to(self, acked_epoch: int | None) -> int | None:
        """Return the secondary's last committed epoch, capped at `acked_epoch`, so that the status never shows a commit
        before its ack. None: no commit was reported.
        """
        return min(self.committed, acked_epoch) if self.committed and acked_epoch else self.committed

    # ------------------------------------------------------------ periodic readings

    def disks(self, to_copy: int) -> None:
        """Record how many bytes the disk resync has left. A block that the guest has rewritten may count twice."""
        self._disks = replace(self._disks, out_of_sync_bytes=min(to_copy, self._disks.bytes))

    def wrote(self, nbytes: int) -> None:
        """Add the bytes of disk data in a staged part to the total that was sent."""
        self._disks_sent += nbytes

    def scrubbed(self, found: ScrubStatus) -> None:
        """Record the counters of the disk scrub for the status and the metrics."""
        if found != self._disks.scrub:
            self._disks = replace(self._disks, scrub=found)
            self._metrics.scrubbed(found)

    def output(self, stats: OutputStats, dropped: dict[str, int]) -> None:
        """Record a reading of the output buffer. `dropped`: total dropped packets per interface. Raises one alarm for
        each burst of drops, and one after a repair of the output path.
        """
        now = self._clock()
        self._metrics.output(stats, dropped)
        self._delay.seen(stats.buffered_packets, now, stats.released_packets)
        more = {name: packets - self._dropped.get(name, 0) for name, packets in dropped.items()}
        more = {name: packets for name, packets in more.items() if packets > 0}
        if stats.repairs > (self._output.repairs if self._output else 0):
            self._metrics.alarm()  # the buffer has logged the details
        self._output, self._dropped = stats, dropped
        if more:
            self._dropped_at = now
        if more and not self._dropping:
            self._metrics.alarm()
            log.error(
                "The output buffer is full and has dropped %s. Its limit is %s. Increase --output-buffer.",
                " and ".join(f"{packets} packets of {name}" for name, packets in more.items()),
                format_size(stats.limit_bytes),
            )
        self._dropping = bool(more)
