"""Does the slow work with a guest's volumes, on a thread of its own: brings committed epochs there, and reads what the
primary wants to compare.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.wire.messages import RegionsReply

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.disk.replica import GuestDisks
    from checkpointd.secondary.guest.jobs import JobThread
    from checkpointd.wire.frames import Digester
    from checkpointd.wire.messages import RegionsRequest

AGAIN_NS: Final = 1_000_000_000  # after an error; soon enough once the disk is mended, and a log that can be read
POLL_NS: Final = 1_000_000_000  # between two reads of a closed journal; an operator does not notice that delay


class DiskFlusher:
    """Calls GuestDisks.sync() whenever the last call has ended. Used by the acceptor's thread."""

    def __init__(
        self, disks: GuestDisks, jobs: JobThread, *, synced: Callable[[], None], alarm: Callable[[str], None]
    ) -> None:
        """`jobs` do nothing else. `synced` is called after each sync that went well. `alarm` gets a new trouble."""
        self._disks = disks
        self._jobs = jobs
        self._synced = synced
        self._alarm = alarm
        self._under_way = False
        self._not_before_ns = 0  # when the next call may begin
        self._poll_ns = 0  # when a closed journal is read next
        self._told = ""  # the trouble of which `alarm` knows; cleared by a sync that went well

    def tick(self, now_ns: int) -> None:
        if self._disks.are_open and not self._under_way and now_ns >= self._not_before_ns:
            self._under_way = True
            self._jobs.do(self._disks.sync, lambda well: self._done(now_ns, well=well))
        elif self._disks.resync_interrupted and not self._under_way and now_ns >= self._poll_ns:
            self._under_way, self._poll_ns = True, now_ns + POLL_NS
            self._jobs.do(self._disks.poll_mark, lambda _: self._done(now_ns, well=True))

    def compare(self, wanted: RegionsRequest, key: Digester, then: Callable[[RegionsReply], None]) -> None:
        """Read some regions between two syncs, and call `then` with the answer for the primary."""

        def read() -> RegionsReply:
            return RegionsReply(wanted.number, *self._disks.digests(key, wanted.disk, wanted.first, wanted.count))

        self._jobs.do(read, then)

    def _done(self, began_ns: int, *, well: bool) -> None:
        self._under_way = False
        trouble = self._disks.trouble
        if well:
            self._told = ""
            self._synced()
            return
        self._not_before_ns = began_ns + AGAIN_NS
        if trouble and trouble != self._told:
            self._told = trouble
            self._alarm(trouble)
