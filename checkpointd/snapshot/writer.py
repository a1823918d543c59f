"""Copies a guest's memory into a stream: live rounds while the guest runs, then epochs.

`checkpointd save` and `primary --to` use this. No standby acks these epochs: an epoch is done with once it is written.
"""

from __future__ import annotations

import errno
import secrets
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import TOO_MANY, DigestKey
from checkpointd.primary.machine.next_epoch import PrecopyBudget
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.stream.bodies import words_of
from checkpointd.stream.remus import RemusStream
from checkpointd.util.errors import (
    DirtyLogLostError,
    HypervisorError,
    NativeError,
    ProtectionLostError,
    UnsupportedGuestError,
)
from checkpointd.wire.frames import Kind
from checkpointd.wire.messages import SEED_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.hypervisor.base import Domain, DomainInfo
    from checkpointd.native import CaptureResult
    from checkpointd.stream.records import BytesLike


def refuse_disks(info: DomainInfo, way_out: str) -> None:
    """Raise UnsupportedGuestError if the guest has disks, because it goes on and the file gets only its memory.
    `way_out`: for people.
    """
    if info.disks:
        raise UnsupportedGuestError(
            f"{info.name} writes to its disks ({', '.join(info.disks)}), and the file would have only its memory: once "
            f"that is restored beside newer disks, its file systems are damaged. {way_out}"
        )


@dataclass(frozen=True, slots=True)
class CaptureLimits:
    arena: int  # bytes that one round or pause can copy
    mapping_budget: int  # bytes
    suspend_timeout_ns: int
    # How many times over the guest's memory may be copied while it runs. A guest that needs more writes too fast.
    max_precopy_iterations: int


class SnapshotWriter:
    """Copies one attached domain into `write`, from its first page on. One thread may use it.

    No written page is missed (invariant 3). The dirty set works as under protection, with one arena: the pages of a
    round or an epoch are written before their dirty bits are dropped. After a failure nothing more is written. The
    stream then ends within an epoch, which no receiver takes, and a new one begins with every page.
    """

    def __init__(
        self,
        domain: Domain,
        write: Callable[[BytesLike], object],
        limits: CaptureLimits,
        *,
        progress: Callable[[int, int], None] = lambda done, total: None,
        seen: Callable[[CaptureResult], object] = lambda outcome: None,
    ) -> None:
        """`progress` gets (pages copied, pages of RAM) during the first copy; `seen` gets the outcome of every native
        call.
        """
        info = domain.info
        self._domain = domain
        self._stream = RemusStream(write)
        self._progress = progress
        self._seen = seen
        self._arena_pages = min(limits.arena // PAGE_SIZE, info.nr_pfns)
        self._most_live = limits.max_precopy_iterations * max(1, info.ram_pages)
        self._rounds = self._new_rounds()  # for the epoch in the making
        self._config = domain.configuration()
        self._sent = native.Bitmap(info.nr_pfns)  # pages, so far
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
        """Write the headers, and then the guest's memory in live rounds, until little is left. This and each method
        below raise HypervisorError, ProtectionLostError, and whatever `write` does.
        """
        self._domain.enable_dirty_log()
        self._stream.begin(self._config.text, self._domain.static_records())
        self._memory.dirty.mark_all()
        self._memory.mappings.set_replica_pages(None)
        self._copy_live()
        ram_pages = self._domain.info.ram_pages
        self._progress(ram_pages, ram_pages)

    def take(self, *, stay: bool = False) -> CaptureResult:
        """Stop the guest once its dirty pages fit the arena, and write them. `stay` leaves the guest suspended.

        The epoch still needs write_tail() and seal(), or end(). Raises CaptureFailedError, too.
        """
        while True:
            outcome = self._memory.take(0, stay=stay)
            self._seen(outcome)
            if outcome.status != TOO_MANY:
                break
            if self._rounds.used_up:
                raise self._outrun(outcome.dirty)
            self._copy_live()
        if outcome.resume_status not in (0, -errno.EHOSTDOWN, -errno.ESHUTDOWN):
            # Our death makes the host resume it: invariant 5.
            raise HypervisorError(f"ending, since the guest could not be resumed: {outcome.problem}")
        self._check(outcome)
        self._rounds = self._new_rounds()
        self._write()
        return outcome

    def write_tail(self) -> None:
        """Write all of the epoch of the last take() that is still missing, except its last record, so that it can be
        synced before seal().
        """
        arena = self._memory.arenas[0]
        self._stream.tail(arena.context, arena.devices)

    def seal(self) -> None:
        """Mark the epoch as whole: write its last record."""
        self._stream.end_epoch()
        self._memory.dirty.settle(0)

    def end(self) -> None:
        """Finish the stream as a single image, with tail records and END. Raises HypervisorError if no domain could be
        built from it.
        """
        most, pages = self._config.max_pages, self._sent.count()
        if most is not None and pages > most:
            raise HypervisorError(
                f"{self._domain.info.name} has grown while it was copied: {pages} pages have come, and its "
                f"configuration of before lets it have {most}: save it once more"
            )
        arena = self._memory.arenas[0]
        self._stream.end(arena.context, arena.devices)

    def maintain(self) -> None:
        """Do what the guest needs between two epochs (MemoryCapture.maintain). Raises GuestEndedError if the guest
        has ended, and HypervisorError if its devices or its memory map no longer match the configuration at the
        stream's beginning.
        """
        with suppress(HypervisorError):  # the next pause says what is wrong, also if that lasts
            self._memory.maintain()
        ended = self._domain.ended()
        if ended is not None:
            raise GuestEndedError(f"the guest has ended ({ended})")
        if trouble := self._domain.problem:
            raise HypervisorError(str(trouble))

    def close(self) -> None:
        with suppress(NativeError):
            # A write that failed holds its pages in the traceback. Closing the domain unmaps, too; the arena goes with
            # the process.
            self._memory.close()

    def _new_rounds(self) -> PrecopyBudget:
        return PrecopyBudget(self._arena_pages, self._most_live)

    def _copy_live(self) -> None:
        """Copy in live rounds until little is left. All rounds of one epoch count together, also those after a pause
        that did not fit.
        """
        rounds = self._rounds
        while True:
            outcome = self._memory.live_round(0)
            self._seen(outcome)
            self._check(outcome)
            if (ended := self._domain.ended()) is not None:  # or is somebody else's: nothing else asks for that here
                raise GuestEndedError(f"the guest has ended ({ended})")
            self._write()
            self._memory.dirty.keep(0)
            if rounds.enough(outcome.pages + outcome.zeros, outcome.remaining):
                return
            ram_pages = self._domain.info.ram_pages
            self._progress(min(rounds.staged, ram_pages - 1), ram_pages)
            if rounds.used_up:
                raise self._outrun(outcome.remaining)

    def _outrun(self, left: int) -> ProtectionLostError:
        return ProtectionLostError(
            f"{self._domain.info.name} dirties its memory faster than it can be copied: after {self._rounds.staged} "
            f"pages {left} are still to be sent, and a pause takes {self._arena_pages}. Give a larger "
            "--checkpoint-buffer (one as "
            "large as the guest is always enough)"
        )

    def _check(self, outcome: CaptureResult) -> None:
        if not outcome.status:
            if trouble := self._domain.problem:
                raise HypervisorError(str(trouble))
            return
        ended = self._domain.ended()
        if ended is not None or outcome.status in (-errno.ESHUTDOWN, -errno.EHOSTDOWN):
            raise GuestEndedError(f"the guest has ended ({ended or 'its host is gone'})")
        text = f"the guest's memory could not be taken: {outcome.problem}"
        if outcome.status == -errno.ENOTRECOVERABLE:
            raise DirtyLogLostError(text)
        raise CaptureFailedError(text, outcome.suspend_pending_ns)

    def _write(self) -> None:
        for frame in self._memory.frames(0):
            match frame.kind:
                case Kind.PAGES:
                    self._stream.pages(frame.payload)
                    native.mark(self._sent, words_of(frame.payload))
                case Kind.ZERO:
                    self._stream.zero(frame.payload)
                    native.mark(self._sent, frame.payload)
                case Kind.UNPOPULATED:
                    self._stream.gone(frame.payload)


class CaptureFailedError(HypervisorError):
    """No page was copied, and every dirty bit is kept: the caller may try again."""

    def __init__(self, text: str, trying_ns: int = 0) -> None:
        """`trying_ns`: see Outcome."""
        super().__init__(text)
        self.trying_ns = trying_ns


class GuestEndedError(HypervisorError):
    """The guest has ended. Epochs that were whole by then stay whole."""
