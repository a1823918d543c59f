"""The progress and the rate limit of a guest's sync (docs/design/primary.md, "The sync queue"). Pure; times are ns.

Only the disk resync and the first pass over memory count. What the guest writes meanwhile is not limited, because the
sync would then never converge.
"""

from __future__ import annotations

from typing import Final

from checkpointd.daemon.status import SyncStatus
from checkpointd.daemon.units import SECOND
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.wire.messages import SyncRequest

# Credit is added in steps. On Xen, each step reloads the disk's device-mapper table, which takes milliseconds.
STEP_NS: Final = 200_000_000
# A delayed sync may catch up on at most this much time. Otherwise it would saturate the link for as long as the delay.
CATCH_UP_NS: Final = 2 * SECOND
# A sync copies SHORT_BYTES before it queues, or less if that takes longer than SHORT_NS. Its size is not known in
# advance, because the secondary may have most pages.
SHORT_BYTES: Final = 64 << 20
SHORT_NS: Final = 600_000_000  # for SHORT_BYTES at 1 Gb/s
# A sync is stalled unless it gains MIN_GAIN_BYTES in STALLED_NS. That is half of the lowest --sync-rate. The time in
# which the link carries its parts does not count: a second sync would only take half of that link.
MIN_GAIN_BYTES: Final = 15 << 20
STALLED_NS: Final = 30 * SECOND
SPEED_WINDOW_NS: Final = 10 * SECOND  # the speed is averaged over one to two of these; it varies with other traffic


class FullSync:
    """Tracks the progress of a guest's full sync, and holds it to the rate that the sync queue has granted."""

    def __init__(self) -> None:
        self.has_begun = False  # a part of this session's sync has been due; not during a backoff
        self._disk_left = self._memory_left = 0  # bytes
        self._scanned = self._staged = 0  # pages of this session: all that were read, and those that were sent
        self._share = 0.0  # of the remaining memory that probably has to be sent
        self._rate: int | None = None  # see allow()
        self._credit = 0  # bytes; negative after a pre-copy iteration, which cannot stop halfway
        self._credited_ns = 0
        self._marks = ((0, 0), (0, 0))  # (bytes left, time) at the start of the previous window and of the current one
        # These outlast a session, so that a sync that keeps starting over keeps no other waiting.
        self._copied = 0  # bytes
        self._least_left: int | None = None  # bytes left at the last gain
        self._gained_ns = 0  # its time, plus the time since that does not count
        self._transmitting_ns = 0  # see transmitted()
        self._repeated_ns = 0  # the part of it since the last gain or restart in which earlier work was repeated

    @property
    def left(self) -> int:
        """The bytes that are still to be compared or copied."""
        return self._disk_left + self._memory_left

    def start(self, ram_pages: int, *, peer_empty: bool) -> None:
        """Reset the progress for a new session's sync of `ram_pages`. `peer_empty`: the secondary has none of them."""
        self.has_begun, self._disk_left = False, 0
        self.start_memory(ram_pages, peer_empty=peer_empty)

    def start_memory(self, ram_pages: int, *, peer_empty: bool) -> None:
        """Reset only the progress of the memory. The arguments are those of start()."""
        self.has_begun &= self._disk_left > 0
        self._share, self._memory_left = float(peer_empty), ram_pages * PAGE_SIZE
        self._scanned = self._staged = 0
        self._start_over()

    def _start_over(self) -> None:
        """Count the time of the last attempt towards the stall after all, because it has only repeated earlier work."""
        self._gained_ns, self._repeated_ns = self._gained_ns - self._repeated_ns, 0

    def complete(self) -> None:
        """Record that the sync is complete, and reset the progress that is kept across sessions."""
        self.start(0, peer_empty=False)
        self._copied, self._least_left = 0, None

    def begin_part(self, now: int) -> None:
        """Record that a part of the sync is due. The first call of a session starts the measurement of the speed."""
        if not self.has_begun:
            self.has_begun = True
            self._marks = ((self.left, now),) * 2

    def allow(self, rate: int | None, now: int) -> None:
        """Set the sync's rate limit in bytes/s, and update how many bytes it may send now. Call this before each part.

        A `rate` of 0 makes the sync wait, and None removes the limit.
        """
        elapsed_ns = now - self._credited_ns
        if self._rate:
            elapsed_ns -= elapsed_ns % STEP_NS
        self._credited_ns += elapsed_ns
        if self._rate == 0 or self._credit < 0:
            self._gained_ns += elapsed_ns
        if self._rate == 0:
            self._marks = ((self.left, now),) * 2
        most = rate and max(rate * CATCH_UP_NS // SECOND, 2 * REGION_BYTES)  # only whole regions are compared
        self._credit = 0 if most is None else min(self._credit + (self._rate or 0) * elapsed_ns // SECOND, most)
        self._rate = rate

    def transmitted(self, total_ns: int, now: int) -> None:
        """Exclude the time in which the link was busy from the timeout after which this sync counts as stalled.

        Other syncs do not queue behind a stalled one. `total_ns`: the link's total busy time so far. The time in
        which the sync repeats earlier work is excluded only until it starts over again.
        """
        excluded_ns, self._transmitting_ns = min(total_ns - self._transmitting_ns, now - self._gained_ns), total_ns
        self._gained_ns += excluded_ns
        if self._least_left is not None and self.left > self._least_left:
            self._repeated_ns += excluded_ns

    # ------------------------------------------------------------ disks

    def resynced(self, left: int, now: int) -> None:
        """Record that the disk resync has `left` bytes left. The number grows when a resync starts or restarts."""
        copied, self._disk_left = self._disk_left - left, left
        if copied < 0:
            self._start_over()
            self._marks = ((self.left, now),) * 2
        self._advance(max(copied, 0), now)

    @property
    def disk_pause_at(self) -> int:
        """The number of remaining bytes at which the disk resync must pause, to keep to its rate limit. 0: no pause."""
        return 0 if self._rate is None else max(0, self._disk_left - max(self._credit, 0))

    @property
    def disks_wait(self) -> bool:
        return self.disk_pause_at > 0 and self._credit < REGION_BYTES

    # ------------------------------------------------------------ memory

    def precopied(self, staged: int, skipped: int, now: int) -> None:
        """Record a pre-copy part as progress: `staged` pages to send, and `skipped` ones that are zero or unchanged."""
        if self._memory_left:
            self._scanned += staged + skipped
            self._staged += staged
            # The mean alone would grow after a range of zero pages, and equal syncs would overtake each other in turn.
            self._share = max(self._staged / max(self._scanned, 1), staged / max(staged + skipped, 1))
            self._memory_left = max(0, self._memory_left - (staged + skipped) * PAGE_SIZE)
            self._advance(staged * PAGE_SIZE, now)

    @property
    def in_first_pass(self) -> bool:
        return self._memory_left > 0

    @property
    def memory_waits(self) -> bool:
        return self.in_first_pass and (self._rate == 0 or self._credit < 0)

    # ------------------------------------------------------------ results

    def request(self, now: int, ns_per_byte: float = 0) -> SyncRequest:
        """Return this sync's entry for a sync queue. `ns_per_byte`: the measured time to replicate one byte."""
        remaining = self._disk_left + round(self._memory_left * self._share)
        stalled = self._least_left is not None and now - self._gained_ns > STALLED_NS
        short = self._copied < SHORT_BYTES and self._copied * ns_per_byte < SHORT_NS
        return SyncRequest(max(remaining, min(self.left, 1)), short=short, stalled=stalled)

    def status(self, now: int) -> SyncStatus | None:
        """Return the sync's progress for the status, without its place in the queue. None: there is no sync."""
        if not (self.has_begun and (left := self.left)):
            return None
        before, since = self._marks[0]
        speed = (before - left) * SECOND // (now - since) if now - since >= SECOND else 0
        return SyncStatus(
            remaining_bytes=left,
            bytes_per_s=speed or None,
            eta_ns=left * SECOND // speed if speed else None,
            stalled_ns=None if self._least_left is None else max(0, now - self._gained_ns),
            rate_limit=self._rate or None,
        )

    def _advance(self, copied: int, now: int) -> None:
        self._copied += copied
        if self._rate is not None:
            self._credit -= copied
        if self._least_left is None or self.left <= self._least_left - MIN_GAIN_BYTES:
            self._least_left, self._gained_ns, self._repeated_ns = self.left, now, 0
        if now - self._marks[1][1] >= SPEED_WINDOW_NS:
            self._marks = (self._marks[1], (self.left, now))
