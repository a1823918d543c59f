"""Measures how fast parts are replicated, and derives the size of an epoch from that. Pure; times are nanoseconds.

Sizes are those of whole pages, before deltas and compression. So the rate includes all that limits it: this host's
CPU, the content of the pages, the guest's share of the link, and the secondary.
"""

from __future__ import annotations

from collections import deque
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.config import BASE_INTERVAL
from checkpointd.daemon.status import Bottleneck
from checkpointd.hypervisor.base import PAGE_SIZE

if TYPE_CHECKING:
    from checkpointd.primary.machine.policy import PrimaryPolicy

# Twice what the suspend of an idle Linux guest dirties. A throttle could not make such epochs any smaller.
MIN_WINDOW_BYTES: Final = 8 << 20
# Even on a slow link or with a long --interval, the window takes at most this share of --max-output-delay, because a
# client waits for up to three epochs. The same time limits the parts of a sync.
MAX_DELAY_SHARE: Final = 0.2
MIN_PART_BYTES: Final = 64 << 10  # half a second at 1 Mb/s
# A session's first parts have this size, because the rate is not known yet. Each ack multiplies it, as in TCP.
SLOW_START_BYTES: Final = 256 << 10
SLOW_START_FACTOR: Final = 4
SYNC_PART_NS: Final = 1_000_000_000  # the transfer of a sync's part; a round trip and a tenth of --ack-timeout fit
# Heartbeat delays by which a sync's part may take longer. A host that is short of CPU time needs several for any part.
PART_DELAYS: Final = 10
# The transfer of a pre-copy part while the guest is mirrored, because a disk epoch waits behind up to two such parts.
# It also lasts for several times the fixed cost of a part, so that the link is idle for at most a fifth of the time.
MIRRORED_PART_NS: Final = 25_000_000
MIRRORED_PART_COSTS: Final = 4
# Its least size, with which its slow start begins. Two of them take 2 s on an eighth of 1 Mb/s, while clients wait.
MIN_MIRRORED_BYTES: Final = 16 << 10
MAX_WINDOW_BYTES: Final = 512 << 20  # half of the largest arena; a guest that fills this can overshoot by 200 MiB
MAX_WINDOW_FILL: Final = 0.75  # of an arena; the rest is for what the guest dirties until it has suspended
MIN_SAMPLE_BYTES: Final = 2 << 20  # the time of a smaller part is mostly fixed cost
SLOW_SAMPLE_NS: Final = 250_000_000  # unless it takes this long in a sync, where a mistake throttles no guest
INITIAL_NS_PER_BYTE: Final = 8.0  # 1 Gb/s
LINK_HALF_LIFE_NS: Final = 2_000_000_000  # of the measurement of `link_rate`; two parts of a sync
# The capture and transfer of an epoch while the guest has no clients. The next client waits for up to two such epochs.
LONG_TRANSFER_NS: Final = 200_000_000
# An arena holds this many such epochs. The rate varies, and a guest that overflows it is sent in much slower parts.
USEFUL_WINDOWS: Final = 3
# Deltas can stop working at any time, as when a garbage collector moves the heap. So the window is also limited to the
# whole pages that are replicated in this time, unless that is less than RISKED_BYTES.
WHOLE_TRANSFER_NS: Final = 1_000_000_000
RISKED_BYTES: Final = 128 << 20  # what 1 Gb/s carry in about that time; enough for the working set of `xz -6`


@dataclass(frozen=True, slots=True)
class Part:
    nbytes: int
    _: KW_ONLY
    is_uncached: bool  # most of its pages were not in the delta cache
    is_mirrored: bool  # it is pre-copy between disk epochs
    is_full: bool  # it has about `mirrored_part_bytes`, so it counts for the speed however small that is
    in_slow_start: bool  # unless it is also fast, because its time may then be mostly fixed cost


class Window:
    """Measures the speed of replication, and derives the window: the bytes that one epoch should have at most.

    Call queued() for each part, and later completed() for each in the same order.
    """

    def __init__(self, policy: PrimaryPolicy) -> None:
        self.ns_per_byte = self._whole_ns_per_byte = INITIAL_NS_PER_BYTE
        self._pause_ns_per_byte = 0.0  # with deltas, this exceeds the time of the transfer
        self.round_trip_ns = 0  # every part waits for one, whatever its size
        self.delay_ns = 0  # see PrimaryMachine.sync_delay_ns
        self.disk_limit: int | None = None  # see HeartbeatAck.write_window
        self.bottleneck = Bottleneck.LINK
        self.parts: deque[Part] = deque()  # those in flight
        self._is_measured = False
        self._fixed_ns = 0  # the time of the last small part until its ack
        self._largest = 0  # bytes of the largest part that was acked
        self._largest_mirrored = 0  # the same for pre-copy between disk epochs; disk writes may compress far better
        self._link_bytes = self._link_ns = 0.0  # decaying sums, of the time in which parts were in flight
        self._started = 0  # when the transmission of the first began
        self.blocked_ns = 0  # time since then that the epoch loop has spent on captures, and could not send or receive
        self.has_clients = True
        self.reconfigure(policy)

    def reconfigure(self, policy: PrimaryPolicy) -> None:
        """Set `target_ns`, the longest capture and transfer of an epoch, and `nbytes`, the size of such an epoch."""
        self._policy, self.limit_ns = policy, policy.delay_limit_ns
        self.target_ns = max(policy.interval.ns, BASE_INTERVAL if self.has_clients else LONG_TRANSFER_NS)
        least = min(max(self._bytes_in(MAX_DELAY_SHARE * self.limit_ns), MIN_PART_BYTES), MIN_WINDOW_BYTES)
        in_time = max(self._bytes_in(min(self.target_ns, MAX_DELAY_SHARE * self.limit_ns)), least)
        self.nbytes = round(min(in_time, self._most_bytes, MAX_WINDOW_FILL * policy.checkpoint_bytes))

    def set_clients(self, *, has_clients: bool) -> None:
        """Record whether the guest has clients, and resize the window. Without clients, epochs may be longer."""
        if has_clients != self.has_clients:
            self.has_clients = has_clients
            self.reconfigure(self._policy)

    @property
    def link_rate(self) -> int:
        """The bytes/s that the link has carried while parts were in flight, after deltas and compression."""
        return round(1e9 * self._link_bytes / self._link_ns) if self._link_ns else 0

    @property
    def sync_part_bytes(self) -> int:
        """The size limit in bytes for a part of a sync while the guest is not throttled, from the measured speed."""
        part_ns = min(SYNC_PART_NS, MAX_DELAY_SHARE * self.limit_ns)
        return round(min(self._slow_start, max(part_ns / self.ns_per_byte, MIN_PART_BYTES)))

    @property
    def bulk_part_bytes(self) -> int:
        """The size limit in bytes for a part that is far from the end of a sync.

        It exceeds `sync_part_bytes` while heartbeats are late. A host that is short of CPU time takes as long for a
        small part as for a larger one, so the measured speed would otherwise fall with each part.
        """
        extended = min((SYNC_PART_NS + PART_DELAYS * self.delay_ns) / self.ns_per_byte, MIN_SAMPLE_BYTES)
        return max(self.sync_part_bytes, round(min(self._slow_start, extended)) if self.delay_ns else 0)

    @property
    def mirrored_part_bytes(self) -> int:
        """The size limit in bytes for a pre-copy part while disk epochs release the guest's output."""
        part_ns = max(MIRRORED_PART_NS, MIRRORED_PART_COSTS * max(self._fixed_ns, self.round_trip_ns))
        in_time = min(part_ns, SYNC_PART_NS, MAX_DELAY_SHARE * self.limit_ns) / self.ns_per_byte
        return round(max(min(in_time, SLOW_START_FACTOR * self._largest_mirrored), MIN_MIRRORED_BYTES))

    @property
    def _slow_start(self) -> int:
        return max(SLOW_START_FACTOR * self._largest, SLOW_START_BYTES)

    @property
    def write_limit(self) -> int:
        """The most bytes of disk writes that may be unacknowledged while disk epochs release the guest's output."""
        return max(min(self.nbytes, self.disk_limit or self.nbytes), MIN_PART_BYTES)

    @property
    def useful_arena_pages(self) -> int:
        """The arena size in pages beyond which a larger arena would not lengthen any epoch."""
        in_time = self._bytes_in(USEFUL_WINDOWS * max(self.target_ns, LONG_TRANSFER_NS))
        return round(min(in_time, 2 * self._most_bytes) / PAGE_SIZE)

    @property
    def _most_bytes(self) -> float:
        whole = max(self.target_ns, WHOLE_TRANSFER_NS) / self._whole_ns_per_byte
        return min(max(whole, RISKED_BYTES), MAX_WINDOW_BYTES)

    def _bytes_in(self, ns: float) -> float:
        return ns / (self._pause_ns_per_byte + self.ns_per_byte)

    def captured(self, nbytes: int, ns: int) -> None:
        """Update the measured speed of capture from a checkpoint that has taken `ns` to examine `nbytes` of pages."""
        if nbytes >= MIN_WINDOW_BYTES:
            self._pause_ns_per_byte = (self._pause_ns_per_byte + ns / nbytes) / 2

    def queued(self, nbytes: int, now: int, *, is_uncached: bool = True, is_mirrored: bool = False) -> None:
        """Record a staged part. `is_mirrored`: it is pre-copy between disk epochs."""
        if not self.parts:
            self._started, self.blocked_ns = now, 0
        is_full = is_mirrored and 2 * nbytes >= self.mirrored_part_bytes
        in_slow_start = is_full and self.mirrored_part_bytes >= SLOW_START_FACTOR * self._largest_mirrored
        self.parts.append(
            Part(nbytes, is_uncached=is_uncached, is_mirrored=is_mirrored, is_full=is_full, in_slow_start=in_slow_start)
        )

    def discard(self) -> None:
        """Record that the parts in flight are discarded with their session. The next one measures the rate again."""
        self.parts.clear()
        self.measure_again()

    def measure_again(self) -> None:
        """Return to slow start, because the measured speed may be outdated."""
        self._largest, self._largest_mirrored, self._is_measured = 0, 0, False

    def transmitted(self, nbytes: int, ns: int) -> None:
        """Update the measured rate of the link with the `nbytes` that it has carried in the last `ns`."""
        if self.parts:
            decay = 0.5 ** (ns / LINK_HALF_LIFE_NS)
            self._link_bytes, self._link_ns = decay * self._link_bytes + nbytes, decay * self._link_ns + ns

    def reconnected(self, now: int) -> None:
        """Restart the timing of the parts in flight after a reconnect, so that the outage does not lower the rate."""
        self._started, self.blocked_ns = now, 0

    def completed(self, delivered: int, now: int, *, in_sync: bool = False) -> None:
        """Record the ack of the oldest part in flight, and update the measured speed of replication and the window.

        `delivered`: the time at which the part arrived at the secondary. `in_sync`: it belongs to a sync, where even a
        small part counts for the speed if it was slow.
        """
        part = self.parts.popleft()
        nbytes = part.nbytes
        elapsed_ns, self._started = now - self._started, now
        blocked_ns, self.blocked_ns = self.blocked_ns, 0
        self._largest = max(self._largest, nbytes)
        if part.is_mirrored:
            self._largest_mirrored = max(self._largest_mirrored, nbytes)
        is_large = part.is_full or nbytes >= MIN_PART_BYTES
        is_slow = in_sync and is_large and elapsed_ns - self.round_trip_ns >= SLOW_SAMPLE_NS
        if nbytes < MIN_PART_BYTES // 2 and not part.is_full:
            self._fixed_ns = max(elapsed_ns - blocked_ns, 0)
        if is_slow or (part.is_full and not part.in_slow_start) or nbytes >= min(MIN_SAMPLE_BYTES, self.nbytes // 2):
            # During a capture, the link may have been busy or idle. Any rate between these two cases is possible.
            longest_ns = max(elapsed_ns - self.round_trip_ns, 1)
            sample = min(max(self.ns_per_byte, (longest_ns - blocked_ns) / nbytes), longest_ns / nbytes)
            # A mean of times, not of rates: a slow part shrinks the window at once, and a fast one at most doubles it.
            self.ns_per_byte = (self.ns_per_byte + sample) / 2 if self._is_measured else sample
            self._is_measured = True
            if part.is_uncached:
                self._whole_ns_per_byte = (self._whole_ns_per_byte + sample) / 2
            self.bottleneck = (
                Bottleneck.SECONDARY
                if 2 * (now - delivered - blocked_ns) > elapsed_ns - blocked_ns
                else Bottleneck.LINK
            )
            self.reconfigure(self._policy)

    def weighted(self, writes: int) -> int:
        """Return the bytes of the window that `writes` bytes of disk writes count for.

        They count for more than their size if the secondary's volumes are slow (`disk_limit`). The measured speed does
        not show that, because an ack waits only for the secondary's journal.
        """
        return writes * self.nbytes // min(self.disk_limit or self.nbytes, self.nbytes)

    def transfer_ns(self, nbytes: int) -> int:
        """Return the expected time from sending a part of this size until its ack."""
        return round(nbytes * self.ns_per_byte) + self.round_trip_ns

    def oldest_ns(self, now: int) -> int:
        """Return the expected ns from sending the oldest part in flight until its ack, or the ns that it has already
        taken if that is more. 0: no part is in flight.
        """
        return max(self.transfer_ns(self.parts[0].nbytes), now - self._started) if self.parts else 0

    @property
    def drained_at(self) -> int:
        """When all parts in flight are expected to be acked. In the past if there are none."""
        return self._started + sum([self.transfer_ns(part.nbytes) for part in self.parts])
