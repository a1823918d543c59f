"""Writes a guest's memory to a migration stream: pre-copy, then one image or a series of epochs.

`checkpointd save` uses this. There is no secondary, so an epoch is complete once it is written.
"""

from __future__ import annotations

import errno
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE, Domain
from checkpointd.native import TOO_MANY, CaptureResult, DigestKey
from checkpointd.native.mappings import DirtyLogLostError
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.util.errors import HypervisorError, NativeError, ProtectionLostError
from checkpointd.wire.frames import Kind
from checkpointd.wire.messages import SEED_BYTES
from checkpointd.wire.stream.bodies import words_of
from checkpointd.wire.stream.records import BytesLike
from checkpointd.wire.stream.remus import RemusStream

MAX_FINAL_PAGES = 65_536  # pages; copied in less than a tenth of a second


@dataclass(frozen=True, slots=True)
class CaptureLimits:
    arena: int  # bytes that one pre-copy iteration or pause can copy
    mapping_budget: int  # bytes
    suspend_timeout_ns: int
    max_precopy_iterations: int  # per epoch, in multiples of the guest's memory


class PrecopyBudget:
    """Decides when the pre-copy iterations of one epoch end.

    Each iteration leaves the pages that did not fit its arena, and those that the guest has dirtied meanwhile.
    """

    def __init__(self, arena_pages: int, max_pages: int) -> None:
        """Set the limits of an epoch's pre-copy: one pause copies `arena_pages`, and all iterations `max_pages`."""
        self.staged = 0  # pages, by all iterations
        self._max_pages = max_pages
        # Suspend the guest once this few pages are left. The pages that it dirties until then must also fit.
        self._target = min(arena_pages // 2, MAX_FINAL_PAGES)
        # The threshold once iterations stop converging, because the guest dirties pages as fast as they are copied.
        self._limit = arena_pages - arena_pages // 8
        self._left: int | None = None  # dirty pages after the previous iteration

    @property
    def exhausted(self) -> bool:
        return self.staged >= self._max_pages

    def converged(self, staged: int, left: int) -> bool:
        """Record a pre-copy iteration that has copied `staged` pages and left `left` dirty. Return whether to suspend
        the guest now: few pages are left, or their number has stopped falling and they fit the arena.
        """
        self.staged += staged
        shrinking = self._left is None or left < self._left
        self._left = left
        return left <= (self._target if shrinking else self._limit)


class SnapshotWriter:
    """Captures the memory of an attached domain, and passes it to `write` as a migration stream. Not thread-safe.

    No dirty page is lost (invariant 3): there is one arena, and its pages are written before their dirty bits are
    cleared. After a failure the stream ends within an epoch, which no receiver accepts.
    """

    def __init__(
        self,
        domain: Domain,
        write: Callable[[BytesLike], object],
        limits: CaptureLimits,
        *,
        progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        """Allocate an arena to stream `domain` to `write`. Pre-copy calls `progress(pages copied, total)`."""
        info = domain.info
        self._domain = domain
        self._stream = RemusStream(write)
        self._progress = progress
        self._arena_pages = min(limits.arena // PAGE_SIZE, info.nr_pfns)
        self._max_precopy_pages = limits.max_precopy_iterations * max(1, info.ram_pages)
        self._budget = self._new_budget()  # of the current epoch
        self._config = domain.configuration()
        self._sent = native.Bitmap(info.nr_pfns)  # pages written so far
        self._memory = MemoryCapture(
            domain.table,
            info.nr_pfns,
            DigestKey(secrets.token_bytes(SEED_BYTES)),
            arenas=1,
            arena_pages=self._arena_pages,
            mapping_budget=limits.mapping_budget,
            audit_pages=0,
            suspend_timeout_ns=limits.suspend_timeout_ns,
            sealed=False,
        )

    def begin(self) -> None:
        """Write the headers, and pre-copy the guest's memory. This and the following methods raise HypervisorError,
        ProtectionLostError, and the errors of `write`.
        """
        self._domain.enable_dirty_log()
        self._stream.begin(self._config.text, self._domain.static_records())
        self._memory.dirty.mark_all()
        self._memory.mappings.set_replica_pages(None)
        self._precopy()
        ram_pages = self._domain.info.ram_pages
        self._progress(ram_pages, ram_pages)

    def take(self, *, stay: bool = False) -> CaptureResult:
        """Take a checkpoint: pre-copy until the dirty pages fit the arena, suspend the guest, and write them to the
        stream. The guest resumes unless `stay` is set. Call seal() or end() next.

        Raises CaptureFailedError, HypervisorError, ProtectionLostError and the errors of `write`.
        """
        while True:
            outcome = self._memory.take(0, stay=stay)
            if outcome.status != TOO_MANY:
                break
            if self._budget.exhausted:
                raise self._too_fast(outcome.dirty)
            self._precopy()
        if outcome.resume_status not in (0, -errno.EHOSTDOWN, -errno.ESHUTDOWN):
            # When this process exits, the guest is resumed (invariant 5).
            raise HypervisorError(
                f"Cannot resume the guest: {outcome.problem} Exiting. If the guest stays suspended, run `checkpointd "
                "recover`."
            )
        self._check(outcome)
        self._budget = self._new_budget()
        self._write()
        return outcome

    def seal(self) -> None:
        """End the epoch in the stream with the CPU and device state of the last take(). Another epoch may follow."""
        arena = self._memory.arenas[0]
        self._stream.end_epoch(arena.context, arena.devices)
        self._memory.dirty.complete_epoch(0)

    def end(self) -> None:
        """Finish the stream as a single image. Raises HypervisorError if the image could not be restored."""
        most, pages = self._config.max_pages, self._sent.count()
        if most is not None and pages > most:
            raise HypervisorError(
                f"{self._domain.info.name} has grown during the save: the image has {pages} pages, but the saved "
                f"configuration allows {most}. Save the guest again."
            )
        arena = self._memory.arenas[0]
        self._stream.end(arena.context, arena.devices)

    def maintain(self) -> None:
        """Do the memory capture's periodic work between two epochs. Raises HypervisorError if the guest has ended, or
        if its devices or memory map no longer match the stream's configuration.
        """
        with suppress(HypervisorError):  # the next pause reports a persistent error
            self._memory.maintain()
        ended = self._domain.ended()
        if ended is not None:
            raise HypervisorError(
                f"The guest has ended ({ended}), so the save was aborted. Save the guest again when it is running."
            )
        if problem := self._domain.problem:
            raise HypervisorError(str(problem))

    def close(self) -> None:
        with suppress(NativeError):
            # The traceback of a failed write references the arena. Closing the domain and exiting free everything.
            self._memory.close()

    def _new_budget(self) -> PrecopyBudget:
        return PrecopyBudget(self._arena_pages, self._max_precopy_pages)

    def _precopy(self) -> None:
        """Write dirty pages while the guest runs, until few are left. Raises if the epoch exceeds its page limit."""
        budget = self._budget
        while True:
            outcome = self._memory.precopy(0)
            self._check(outcome)
            # No other check during pre-copy detects a guest that has ended, or that another process has taken over.
            if (ended := self._domain.ended()) is not None:
                raise HypervisorError(
                    f"The guest has ended ({ended}), so the save was aborted. Save the guest again when it is running."
                )
            self._write()
            self._memory.dirty.retain(0)
            if budget.converged(outcome.pages + outcome.zeros, outcome.remaining):
                return
            ram_pages = self._domain.info.ram_pages
            self._progress(min(budget.staged, ram_pages - 1), ram_pages)
            if budget.exhausted:
                raise self._too_fast(outcome.remaining)

    def _too_fast(self, left: int) -> ProtectionLostError:
        return ProtectionLostError(
            f"{self._domain.info.name} dirties memory faster than it can be copied: {left} pages remain after "
            f"{self._budget.staged} were copied, and the checkpoint buffer holds {self._arena_pages}. Use a larger "
            "--checkpoint-buffer. The guest's memory size is always enough."
        )

    def _check(self, outcome: CaptureResult) -> None:
        if not outcome.status:
            if problem := self._domain.problem:
                raise HypervisorError(str(problem))
            return
        ended = self._domain.ended()
        if ended is not None or outcome.status in (-errno.ESHUTDOWN, -errno.EHOSTDOWN):
            raise HypervisorError(
                f"The guest has ended ({ended or 'its host is gone'}), so the save was aborted. Save the guest again "
                "when it is running."
            )
        text = f"Cannot capture the guest's memory: {outcome.problem} The save was aborted. Retry it."
        if outcome.status == -errno.ENOTRECOVERABLE:
            raise DirtyLogLostError(text)
        raise CaptureFailedError(text)

    def _write(self) -> None:
        for frame in self._memory.part(0):
            match frame.kind:
                case Kind.PAGES:
                    self._stream.pages(frame.payload)
                    native.mark(self._sent, words_of(frame.payload))
                case Kind.ZERO:
                    self._stream.zero(frame.payload)
                    native.mark(self._sent, frame.payload)
                case Kind.UNPOPULATED:
                    self._stream.unpopulated(frame.payload)


class CaptureFailedError(HypervisorError):
    """A capture has failed without losing dirty bits. The caller may retry."""
