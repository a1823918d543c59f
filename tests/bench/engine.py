"""Takes checkpoints of a domain into one arena, and discards them."""

from __future__ import annotations

from checkpointd import native
from checkpointd.native import Arena, Bitmap, CaptureResult, DigestKey, Mappings
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError

PAGE = 4096  # bytes
AUDIT_PAGES = 16  # pages audited in each pause; on average, `checkpointd primary` audits as many at 200 ms
SUSPEND_TIMEOUT_NS = 30_000_000_000  # ns; never reached, because the domain has no guest


class BenchError(CheckpointdError):
    """A benchmark has failed."""


class BenchEngine(Closing):
    """Runs the native hot path on a domain, and sends nothing. Each epoch counts as acknowledged. A context manager.

    `table` has the domain's functions (csrc/hypervisor.h), and must live until close().
    """

    def __init__(self, table: int, nr_pfns: int, arena_pages: int) -> None:
        self.table = table
        self.nr_pfns = nr_pfns
        self.mappings = Mappings(table, nr_pfns, max(nr_pfns * PAGE, 2 << 20))
        self.pending, self.carried = Bitmap(nr_pfns), Bitmap(nr_pfns)
        self.arena = Arena(arena_pages, nr_pfns, audit_pages=AUDIT_PAGES)
        self.key = DigestKey(bytes(32))
        self._helpers = native.CopyThreads(native.default_copy_threads())
        self._audit_cursor = 0

    def map_all(self) -> None:
        """Stage every page once, as a full sync does. Afterwards all mappings are cached, and holes are known."""
        self.pending.fill()
        cursor = 0
        while self.pending:
            outcome = native.precopy(self.table, self.mappings, self.pending, self.carried, self.arena, cursor=cursor)
            cursor = outcome.cursor
            self._settle(outcome)

    def pause(self, *outputs: int, cache: native.PageCache | None = None) -> CaptureResult:
        """Take one epoch, and close these `struct ck_output`. Raises BenchError if that fails."""
        outcome = native.pause(
            self.table,
            self.mappings,
            self.pending,
            self.carried,
            self.arena,
            key=self.key,
            cache=cache,
            suspend_timeout_ns=SUSPEND_TIMEOUT_NS,
            audit_cursor=self._audit_cursor,
            outputs=outputs,
            copy_threads=self._helpers,
        )
        self._audit_cursor = outcome.cursor
        self._settle(outcome)
        return outcome

    def _settle(self, outcome: CaptureResult) -> None:
        if outcome.problem:
            raise BenchError(f"A checkpoint failed: {outcome.problem}")
        self.carried.clear()

    def close(self) -> None:
        self._helpers.close()
        self.mappings.close()
        self.arena.close()
