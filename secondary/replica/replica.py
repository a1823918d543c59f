"""The replica of one domain: exactly one committed epoch, or none."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import NoSpaceError, ReplicaMemory
from checkpointd.secondary.receive.content import (
    AUDIT,
    COMPRESSED,
    CONTEXT,
    DEVICES,
    PAGES,
    UNPOPULATED,
    ZERO,
    CompressedPages,
    Part,
)
from checkpointd.secondary.receive.decompressor import Decompressor, DeltaBaseError
from checkpointd.secondary.replica.digests import audit
from checkpointd.secondary.replica.image import Image, apply_part, words_with_memory
from checkpointd.secondary.replica.precopy import PrecopyBuffer, PrecopySpace, SpillError
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import BytesLike, Digester
from checkpointd.wire.stream.bodies import words_of

if TYPE_CHECKING:
    from checkpointd.secondary.replica.digests import PageDigester


class ImageState(StrEnum):
    SYNCING = "syncing"  # there may be pages, but no committed epoch
    TORN = "torn"  # a commit is in progress, or was interrupted
    COMPLETE = "complete"  # exactly one committed epoch


class Replica(Image):
    """The last committed epoch of one guest: its memory, registers and devices.

    Invariant 2: in state COMPLETE the image is exactly one committed epoch. Only commit() changes such an image, and
    the state is TORN meanwhile. Pre-copy parts are buffered until then. Before the first commit, they go directly
    to the image.

    Invariant 1: admit() reserves every byte that commit() writes, so that the commit cannot fail for lack of space.
    Only a spill file that cannot be read back makes it fail, and the state then stays TORN.

    A second thread may follow the committed epochs. It sets `changed` to an empty bitmap, to which each commit adds its
    pages. No commit runs while it holds `lock`. If `changed` is then empty, it has read exactly the committed epoch.
    """

    def __init__(self, uuid: str, nr_pfns: int, space: PrecopySpace, memory: ReplicaMemory) -> None:
        """`space`: for the pre-copy buffer. Takes ownership of `memory`."""
        super().__init__(uuid, nr_pfns, memory)
        self.state = ImageState.SYNCING
        self.epoch: int | None = None  # the committed epoch, if any
        self.context = b""  # its tail records: registers and platform devices
        self.devices = b""  # its device model state; empty if the guest has no device model
        self.changed: native.Bitmap | None = None  # pages that commits have changed; None: not tracked
        self.changed_for_snapshot: native.Bitmap | None = None  # the same for a drill, beside a secondary VM
        self.checksums = native.PageChecksums(nr_pfns)  # guarded by `lock`
        self.damage: Problem | None = None  # set by a reader that has found a wrong checksum
        self._space = space
        self._decompressor = Decompressor()
        self._precopy: PrecopyBuffer | None = None
        self._precopy_error: SpillError | None = None  # why admitted parts of the current epoch are lost
        self._current_epoch = 0  # the epoch whose parts were admitted last

    @property
    def is_complete(self) -> bool:
        """Whether the image is exactly one committed epoch."""
        return self.state is ImageState.COMPLETE

    # ------------------------------------------------------------ parts

    def prefetch(self, epoch: int, content: BytesLike | CompressedPages, key: Digester) -> None:
        """Do the work of decompress() and admit() for one frame. Errors are ignored, because those calls repeat
        them.
        """
        self._begin_epoch(epoch)
        with suppress(NoSpaceError, DeltaBaseError):
            record = self._decompress(content, key) if isinstance(content, CompressedPages) else content
            self.reserve([words_of(record)])
            self.prefault([words_of(record)])

    def decompress(self, part: Part, key: Digester) -> None:
        """Decompress a complete part. Call this before admit(), which may change the base pages of its deltas. Raises
        DeltaBaseError, after which the part is unusable, and SpillError.
        """
        self._begin_epoch(part.epoch)
        frames = part[COMPRESSED]
        while frames:
            part[PAGES].append(self._decompress(frames[-1], key))
            frames.pop()

    def admit(self, part: Part) -> None:
        """Prepare a decompressed part for its ack, so that its commit cannot fail. Raises NoSpaceError and
        BufferFullError.

        A pre-copy part is copied, and may then be freed. A final part must be kept for commit().
        """
        self._begin_epoch(part.epoch)
        if self._precopy_error:
            raise self._precopy_error
        with_data = [words_of(record) for record in part[PAGES]]
        self.reserve([*with_data, *part[ZERO]])
        self.prefault(with_data)
        self._may_have_unused |= bool(part[UNPOPULATED])
        if part.final:
            return
        if self.state is ImageState.SYNCING:
            with self.lock:
                apply_part(part, self.address, self.nr_pfns, self.populated, self.checksums)
            return
        if self._precopy is None:
            self._precopy = PrecopyBuffer(self._uuid, self.nr_pfns, self._space)
        self._precopy.take(part)

    def commit(
        self, part: Part, key: PageDigester, commit_disks: Callable[[], None] = lambda: None
    ) -> tuple[int, tuple[int, ...]]:
        """Apply the pre-copy buffer and the admitted final part to the image. `commit_disks` is called under the same
        `lock`, so that a secondary VM never starts from memory and disks of different epochs.

        Returns the number of pages audited and the pfns that differ. Raises StateError, and changes nothing, if a part
        of another epoch was admitted since. Raises SpillError.
        """
        if part.epoch != self._current_epoch:
            raise StateError(
                f"Internal error: epoch {part.epoch} would be mixed with parts of epoch {self._current_epoch}. Report "
                "this as a bug, with the output of `checkpointd diagnose`."
            )
        with self.lock:
            self.state = ImageState.TORN
            commit_disks()  # first: the writes are acknowledged, and merging a spill file takes long and can fail
            self._merge_precopy()
            failpoints.point("secondary.mid-commit")
            apply_part(part, self.address, self.nr_pfns, self.populated, self.checksums)
            self.context, self.devices = part[CONTEXT], part[DEVICES]
            self.epoch = part.epoch
            self._mark_changed(part)
            self.state = ImageState.COMPLETE
        self.discard_precopy()
        self._release_unused()
        with self.lock:
            return audit(part[AUDIT], self.address, self.populated, key)

    def invalidate_epoch(self) -> None:
        """Invalidate the committed epoch. Its pages and the pre-copy buffer become the base of the current sync."""
        lost = self._precopy_error
        with self.lock:
            self.state = ImageState.SYNCING
            self.epoch = None
            self.context = self.devices = b""
            try:
                self._merge_precopy()
            except SpillError as error:
                lost = error
        self.discard_precopy()
        self._precopy_error = lost

    def discard_precopy(self) -> None:
        """Discard the pre-copy parts of the current epoch."""
        self._precopy_error = None
        if self._precopy:
            self._precopy.close()
            self._precopy = None

    def close(self) -> None:
        self.discard_precopy()
        self.checksums.close()
        super().close()

    def _merge_precopy(self) -> None:
        if self._precopy:
            self._precopy.merge(self.address, self.populated, self.checksums)

    def _begin_epoch(self, epoch: int) -> None:
        """Discard the pre-copy parts of an aborted epoch, if this one is new."""
        if epoch != self._current_epoch:
            self.discard_precopy()
            self._current_epoch = epoch

    def _decompress(self, pages: CompressedPages, key: Digester) -> BytesLike:
        precopy = self._precopy.delta_bases if self._precopy else None
        with self.lock:
            return self._decompressor.decompress(pages, key, self.nr_pfns, (self.address, self.populated), precopy)

    def _mark_changed(self, part: Part) -> None:
        for changed in (self.changed, self.changed_for_snapshot):
            if changed is None:
                continue
            if self._precopy:
                self._precopy.add_to(changed)
            for words in (*words_with_memory(part), *part[UNPOPULATED]):
                native.mark(changed, words)
