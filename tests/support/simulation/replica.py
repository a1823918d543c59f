"""The parts of an epoch, their order on the secondary, and the replica's memory, in place of
secondary/receive/assembler.py and secondary/guest/worker.py.

Pages have no content. Each part names the version of the memory that its pages change, which exposes a lost part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from checkpointd.secondary.machine import problems
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from tests.support.simulation.event_loop import SECOND, Process, require
from tests.support.simulation.host import Host
from tests.support.simulation.oracles import Data

EMPTY = 0  # the version of memory without pages
NO_MEMORY = problems.memory_unavailable("There is no memory.")
DAMAGE = Problem("replica-unavailable", "The replica's domain is damaged.")


class Pages(NamedTuple):
    version: int  # of the memory after this part
    base: int | None  # before it. None: a sync without digests sends every page
    starts_sync: bool  # so it repairs whatever `base` has


class Epoch(NamedTuple):
    """The message that stands for all bulk frames of one part of an epoch."""

    number: int
    part: int
    data: Data  # the guest's disk with the writes of this part. A checkpoint has the same state of its memory
    final: bool
    pages: Pages | None  # None: the part has only disk writes
    stripped: bool = False
    trial: bool = False


class Assembler:
    """Passes on each part of a session once, and in order."""

    def __init__(self, first_epoch: int) -> None:
        self.current = first_epoch, 0  # the epoch and the part that is acknowledged next
        self._complete: Epoch | None = None  # that part, once it has arrived
        self._next: Epoch | None = None
        self._last: m.Ack | None = None  # of an epoch

    def receive(self, part: Epoch) -> Epoch | m.Ack | None:
        """Return the part if it is to be admitted now, or its ack if that may have been lost."""
        if (part.number, part.part) < self.current:
            return self._acked_before(part.number, part.part)
        if part.number > self.current[0]:
            self.current, self._complete, self._next = (part.number, 0), None, None
        if part.part > self.current[1]:
            is_next = part.part == self.current[1] + 1 and not (self._complete and self._complete.final)
            require(is_next, f"protocol: part {part.part} of epoch {part.number} is sent out of order")
            if self._complete and not (self._next and self._next.stripped):
                self._next = part
        elif not self._complete:
            self._complete = part
            return part
        return None

    def query(self, epoch: int, part: int) -> m.Ack | m.Missing | None:
        if (epoch, part) < self.current:
            return self._acked_before(epoch, part)
        return None if (epoch, part) == self.current and self._complete else m.Missing(epoch, part, m.EVERYTHING)

    def acked(self, ack: m.Ack) -> Epoch | None:
        """Advance to the next part, and return that if it has already arrived."""
        if (ack.epoch, ack.part) != self.current:
            return None
        if ack.final:
            self.current, self._last, self._next = (ack.epoch + 1, 0), ack, None
        else:
            self.current = ack.epoch, ack.part + 1
        self._complete, self._next = self._next, None
        return self._complete

    def _acked_before(self, epoch: int, part: int) -> m.Ack | None:
        if epoch == self.current[0]:
            return m.Ack(epoch, part, final=False)
        if (last := self._last) and epoch == last.epoch and part <= last.part:
            return last if part == last.part else m.Ack(epoch, part, final=False)
        return None


@dataclass(slots=True)
class Image:
    version: int = EMPTY
    buffered: int | None = None  # the version with the parts that wait beside a checkpoint
    is_complete: bool = True  # no part is missing in the later of these
    checkpoint: Data | None = None
    is_intact: bool = True  # no audit or check has failed


class Memory:
    """The memory of one replica. The methods are jobs of the replica thread, or steps of those."""

    def __init__(self, process: Process, host: Host) -> None:
        self.image: Image | None = None
        self.failure: m.MemoryReport | None = None  # why admit() has stopped taking the attempt's pages
        self.is_damaged = False
        self._process, self._host = process, host
        self._mirrors = self._takes_pages = False
        self._attempt = 0
        self._busy_until_ns: int | None = None  # the end of the job on the memory's own thread

    @property
    def checkpoint(self) -> Data | None:
        return self.image.checkpoint if self.image else None

    @property
    def version(self) -> int:
        """What the digests describe."""
        return self.image.version if self.image else EMPTY

    def wait(self) -> Iterator[float]:
        while self._busy_until_ns is not None:
            yield max(self._busy_until_ns - self._process.loop.now, 1) / SECOND

    def start_session(self, *, mirrors: bool) -> None:
        self._mirrors, self._takes_pages, self.failure = mirrors, not mirrors, None
        if self.image:
            self.image.buffered = None
        elif not mirrors:
            self.image = Image()

    def open(self, attempt: int, report: Callable[[m.MemoryReport], None]) -> Iterator[float]:
        def create() -> None:
            if self.image and not self.image.is_intact:
                self.close()
            if self.image is None and self._host.memory_full:
                report(m.MemoryReport(attempt, problem=NO_MEMORY))
                return
            self.image = self.image or Image()
            self.image.buffered, self._takes_pages = None, True
            report(m.MemoryReport(attempt, has_image=self.version != EMPTY))

        yield from self.wait()
        self._attempt, self._takes_pages, self.failure = attempt, False, None
        if self.image and not self.image.is_intact:
            self.invalidate()
        self._run_in_background(create, 0 if self.image and self.image.is_intact else self._host.domain_takes)

    def free(self) -> Iterator[float]:
        yield from self.wait()
        self.invalidate()
        self._takes_pages = False
        self._run_in_background(self.close, self._host.domain_takes if self.image else 0)

    def _run_in_background(self, job: Callable[[], None], seconds: float) -> None:
        def finish() -> None:
            self._busy_until_ns = None
            job()

        self._busy_until_ns = self._process.loop.now + int(seconds * SECOND)
        self._process.after(seconds, finish)

    def admit(self, part: Epoch) -> bool:
        """Take the pages of a part, if it has any. Return whether a final one is a checkpoint."""
        self._takes_pages &= not part.stripped
        if not (self._takes_pages and (pages := part.pages) and (image := self.image)):
            return False
        if self._host.memory_full:
            self._takes_pages, self.failure = False, m.MemoryReport(self._attempt, problem=NO_MEMORY)
            return False
        follows = pages.base in (None, image.buffered or image.version)
        image.is_complete = follows and (pages.starts_sync or image.is_complete)
        if image.checkpoint is None:
            image.version = pages.version
        else:
            image.buffered = pages.version
        require(image.is_complete or not part.final, f"corrupt memory: the checkpoint on {self._host} is incomplete")
        return True

    def commit_checkpoint(self, data: Data) -> bool:
        """Return whether the audit has passed."""
        image, host = self.image, self._host
        assert image is not None, "it has admitted the checkpoint"
        image.version, image.buffered, image.checkpoint = image.buffered or image.version, None, data
        if host.fails_audit:
            host.fails_audit = image.is_intact = False
            self._takes_pages &= not self._mirrors
            return False
        return True

    def commit_disk_epoch(self) -> Iterator[float]:
        if self.checkpoint is not None:
            yield from self.wait()
            if self.image and self.image.buffered and self._takes_pages:
                self._takes_pages, self.failure = False, m.MemoryReport(self._attempt, problem=problems.PAGES_DROPPED)
            self.invalidate()

    def check(self) -> bool:
        """Return whether the replica's domain is damaged, which it stays until it is closed."""
        if self._busy_until_ns is not None or self.image is None:
            return False
        if self._host.damages_replica:
            self._host.damages_replica, self.is_damaged, self.image.is_intact = False, True, False
        self._takes_pages &= not (self.is_damaged and self._mirrors)
        return self.is_damaged

    def invalidate(self) -> None:
        if self.image:
            self.image.checkpoint = self.image.buffered = None

    def drop(self, *, retain: bool) -> None:
        self.invalidate()
        if not (retain and self.image and self.image.is_intact):
            self.close()

    def close(self) -> None:
        self.image, self.is_damaged = None, False
