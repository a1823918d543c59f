"""Figures about an engine's work, for `status` and the metrics. Any thread may read them."""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import TYPE_CHECKING, Any

from checkpointd.daemon.units import format_size
from checkpointd.util import failpoints

if TYPE_CHECKING:
    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.hypervisor.base import Domain
    from checkpointd.native import CaptureResult, MappingStats
    from checkpointd.net.base import OutputStats

log = logging.getLogger(__name__)

# How many pauses `status` takes its quantiles from: those of the last minute and a half, at an interval of 100 ms.
PAUSES_KEPT = 1000
# The speed of a copy is that of the last 10 to 20 s, because it changes: the link gets other work, and the user's rate
# does not always count.
SPEED_OVER_NS = 10_000_000_000


def about(options: PrimaryOptions, domain: Domain) -> dict[str, Any]:
    """Return what `status` says of every guest with an engine, whether its epochs go to a secondary or into a file."""
    info = domain.info
    return {
        "role": "primary",
        "uuid": info.uuid,
        "domid": info.domid,
        "domain": info.name,
        "hypervisor": info.hypervisor,
        "unsafe": [
            *options.unsafe,
            *map(str, domain.unsafe),
            *(f"faults armed: {rule.point}" for rule in failpoints.armed()),
        ],
    }


class Pauses:
    """Keeps how long the guest stood still for each of the last epochs."""

    def __init__(self) -> None:
        self._kept: deque[int] = deque(maxlen=PAUSES_KEPT)

    def add(self, pause_ns: int) -> None:
        self._kept.append(pause_ns)

    def status(self) -> dict[str, int | None]:
        pauses = sorted(self._kept)
        return {
            "pause_p50_ns": pauses[len(pauses) // 2] if pauses else None,
            "pause_p99_ns": pauses[len(pauses) * 99 // 100] if pauses else None,
        }


class OutputDelay:
    """Measures for how long a guest's output is held, by what the engine closes and releases. Times are ns."""

    def __init__(self, now: int) -> None:
        self._closed: deque[tuple[int, int]] = deque()  # number and time of each close that is not released
        self._since = now  # the guest sent every packet that is held after this time
        self._held = False  # packets were held at the last look

    def closed(self, number: int, now: int) -> None:
        self._closed.append((number, now))

    def released(self, number: int) -> list[int]:
        """Note that the output up to the close `number` was released. Returns when each close up to it was made."""
        times = []
        while self._closed and self._closed[0][0] <= number:
            times.append(self._closed.popleft()[1])
        self._since = max([self._since, *times])
        return times

    def opened(self, now: int) -> None:
        """Note that the engine has opened the guest's output: all that was held has left, and nothing more is held."""
        self._closed.clear()
        self.seen(0, now)

    def seen(self, packets: int, now: int) -> None:
        """Note how many packets are held now."""
        self._held = packets > 0
        if not self._held:
            self._since = now

    def waiting(self, now: int) -> int:
        """Return for how long the oldest packet that is held may have waited."""
        return now - self._since if self._held else 0


class ResyncProgress:
    """Measures how fast a guest's disks are copied. Times are ns."""

    def __init__(self, disk_bytes: int, rate: int | None) -> None:
        """`disk_bytes`: the size of all disks together; 0: the guest has none in its epochs. `rate`: the most that the
        user lets a copy take, bytes/s; None: no limit.
        """
        self._bytes = disk_bytes
        self._rate = rate
        self._left = 0  # bytes
        # How much was left, and when: at the beginning of the present time of SPEED_OVER_NS, and of the one before.
        self._marks = ((0, 0), (0, 0))
        self.sent = 0  # bytes of records that were staged since the engine's start
        self.scrubbed: dict[str, int] | None = None  # what a comparison with the standby's disks has found

    def seen(self, left: int, now: int) -> None:
        """Note that `left` bytes are still to be copied."""
        if left > self._left:  # another copy has begun
            self._marks = ((left, now), (left, now))
        elif now - self._marks[1][1] >= SPEED_OVER_NS:
            self._marks = (self._marks[1], (left, now))
        self._left = left

    def status(self, now: int) -> dict[str, Any] | None:
        if not self._bytes:
            return None
        (before, since), left = self._marks[0], self._left
        speed = (before - left) / max(now - since, 1)  # bytes/ns
        return {
            "bytes": self._bytes,
            "to_copy_bytes": left,
            "copied_per_s": round(speed * 1e9) if left else None,
            "copy_rate": self._rate,
            "to_copy_ns": round(left / speed) if left and speed else None,
            "sent_bytes": self.sent,
            "scrub": self.scrubbed,
        }


class PrimaryStats:
    """The figures of one engine. They can still be read while the engine's loop ends and frees its memory."""

    def __init__(
        self, metrics: PrimaryMetrics, ram_pages: int, disk_bytes: int = 0, copy_rate: int | None = None
    ) -> None:
        self._metrics = metrics
        self._ram_pages = ram_pages
        self._disks = ResyncProgress(disk_bytes, copy_rate)
        self._hold = OutputDelay(time.monotonic_ns())
        metrics.follow_waiting(self.output_waiting)
        self._pauses = Pauses()
        self.copied = 0  # pages of the first copy that were sent, or that the secondary had
        self.committed: int | None = None  # the replica's epoch, as the secondary said last
        self._staged_at: dict[int, int] = {}  # when each epoch was staged (ns), until its ack
        self._acked_of: int | None = None  # when the last acked epoch was staged (ns)
        self._dirty = 0  # dirty pages of the last epoch
        self._mapped_bytes = 0
        self._output: OutputStats | None = None  # the output buffer at the last look; None: there was none
        self._dropped: dict[str, int] = {}  # packets that the buffer has dropped ever, by the guest's interface
        self._dropped_at: int | None = None  # when it was last seen to have dropped more (ns); None: never
        self._dropping = False  # it had dropped more packets at the last look

    def output_waiting(self) -> int:
        """Return for how long (ns) the guest's users may have waited for an answer that is held."""
        return self._hold.waiting(time.monotonic_ns())

    def status(self) -> dict[str, Any]:
        of = self._acked_of
        return {
            "committed_epoch": self.committed,
            "epoch_age_ns": None if of is None else time.monotonic_ns() - of,
            "output_waiting_ns": self.output_waiting(),
            **self._pauses.status(),
            "dirty_pages": self._dirty,
            "copied_pages": self.copied,
            "ram_pages": self._ram_pages,
            "disks": self._disks.status(time.monotonic_ns()),
            **self._held(),
            "mapped_bytes": self._mapped_bytes,
        }

    def _held(self) -> dict[str, Any]:
        held, at = self._output, self._dropped_at
        return {
            "output_buffered_packets": held and held.buffered_packets,
            "output_buffered_bytes": held and held.buffered_bytes,
            "output_limit_bytes": held and held.limit_bytes,
            "output_repairs": held.repairs if held else 0,
            "output_dropped": sum(self._dropped.values()),
            "output_dropped_of": dict(self._dropped),
            "output_dropped_age_ns": None if at is None else time.monotonic_ns() - at,
        }

    # ------------------------------------------------------------ the way of an epoch

    def paused(self, outcome: CaptureResult) -> None:
        """Note a pause that is over, also one that failed."""
        self._metrics.paused(outcome)
        self._dirty = outcome.dirty
        if outcome.pause_ns:
            self._pauses.add(outcome.pause_ns)

    def staged(self, epoch: int) -> None:
        self._staged_at[epoch] = time.monotonic_ns()

    def live_round(self, outcome: CaptureResult) -> None:
        self._metrics.precopy_iteration(outcome)
        done = outcome.pages + outcome.zeros + outcome.known
        self.copied = min(self.copied + done, self._ram_pages)

    def acked(self, epoch: int) -> None:
        now = time.monotonic_ns()
        self._acked_of = self._staged_at.pop(epoch, now)
        self._metrics.acked(now - self._acked_of)

    def closed(self, number: int) -> None:
        """Note that a pause has ended an epoch of the output buffer. `number`: the buffer's own, not the engine's."""
        self._hold.closed(number, time.monotonic_ns())

    def released(self, number: int) -> None:
        """Note that the guest's users get the output of all epochs up to `number`, which is as in closed()."""
        now = time.monotonic_ns()
        for closed in self._hold.released(number):
            self._metrics.released(now - closed)

    def opened(self) -> None:
        """Note that the engine has opened the guest's output, so that nothing is held any more."""
        self._hold.opened(time.monotonic_ns())

    def abandoned(self) -> None:
        """Note that every epoch that is staged and not acked was given up."""
        for _ in self._staged_at:
            self._metrics.abandoned()
        self._staged_at.clear()

    def has_committed(self, epoch: int, commit_ns: int) -> None:
        """Note that the secondary has committed an epoch, which took it `commit_ns`."""
        self.committed = epoch
        self._metrics.committed(commit_ns)

    # ------------------------------------------------------------ what is looked at now and then

    def lag(self, epoch: int, acked_epoch: int | None) -> None:
        """Note how many epochs the replica is behind. `epoch`: the number of the epoch in the making."""
        if acked_epoch is not None:
            self._metrics.lag(epoch - 1 - (self.committed or acked_epoch))

    def disks(self, to_copy: int) -> None:
        """Note how many bytes of the guest's disks are still to be copied."""
        self._disks.seen(to_copy, time.monotonic_ns())
        self._metrics.disks_out_of_sync(to_copy)

    def wrote(self, nbytes: int) -> None:
        """Note that a part has so many bytes of what is written to disks."""
        self._disks.sent += nbytes

    def scrubbed(self, found: dict[str, int]) -> None:
        """Note what the comparison of the guest's disks with the standby's has found (Scrub.status)."""
        self._disks.scrubbed = found
        self._metrics.scrubbed(found)

    def mappings(self, stats: MappingStats) -> None:
        self._mapped_bytes = stats.mapped_bytes
        self._metrics.mappings(stats)

    def output(self, stats: OutputStats, dropped: dict[str, int]) -> None:
        """Note a reading of the output buffer. `dropped`: how many packets it has dropped ever, by the guest's
        interface. Raises one alarm for each burst of dropped packets, and one after a repair of the output path.
        """
        now = time.monotonic_ns()
        self._metrics.output(stats, dropped)
        self._hold.seen(stats.buffered_packets, now)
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
                "the output buffer is full and has dropped %s: it holds %s at most until their epoch is acked. Shorten "
                "--interval, or set a larger output-buffer",
                " and ".join(f"{packets} packets of {name}" for name, packets in more.items()),
                format_size(stats.limit_bytes),
            )
        self._dropping = bool(more)
