"""The replica of one domain: exactly one committed epoch, or none."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from enum import StrEnum

from checkpointd import native
from checkpointd.hypervisor.base import ReplicaMemory
from checkpointd.native import DeltaBaseError
from checkpointd.secondary.receive.content import (
    AUDIT,
    CONTEXT,
    DELTAS,
    DEVICES,
    DEVICES_DELTA,
    PAGES,
    UNPOPULATED,
    ZERO,
    Part,
)
from checkpointd.secondary.replica.image import Image, patched_words
from checkpointd.secondary.replica.precopy import PrecopyBuffer, PrecopySpace, SpillError
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.stream.bodies import words_of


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
        """Create a replica without an epoch, which takes ownership of `memory`. `space` is for the pre-copy buffer."""
        super().__init__(uuid, nr_pfns, memory)
        self.state = ImageState.SYNCING
        self.epoch: int | None = None  # the committed epoch, if any
        self.context = b""  # its tail records: registers and platform devices
        self.devices = b""  # its device model state; empty if the guest has no device model
        self.changed: native.Bitmap | None = None  # pages that commits have changed; None: not tracked
        self.changed_for_snapshot: native.Bitmap | None = None  # the same for a drill, beside a secondary VM
        self.damage: Problem | None = None  # set by a reader that has found a wrong checksum
        self._space = space
        self._precopy: PrecopyBuffer | None = None
        self._bases = native.BasePages((self.address, self.populated, self.checksums))
        self._devices_base = b""  # the last committed `devices`. Like the pages, it outlasts invalidate_epoch()
        self._current_epoch = 0  # the epoch whose parts were admitted last
        self._applied_parts = 0  # its pre-copy parts that are in the buffer or the image
        self._epoch_error: SpillError | DeltaBaseError | None = None  # why it cannot be completed

    @property
    def is_complete(self) -> bool:
        """Whether the image is exactly one committed epoch."""
        return self.state is ImageState.COMPLETE

    @property
    def has_precopy(self) -> bool:
        """Whether pre-copy parts are buffered beside the committed epoch."""
        return self._precopy is not None

    def digests(self, key: native.DigestKey, first: int, count: int) -> bytes:
        """Return the concatenated digests of `count` pages from pfn `first`, computed with `key`.

        Before the first commit, also store these pages' checksums. A full sync omits each page whose digest matches, so
        no commit would compute the checksum of such a page.
        """
        with self.lock:
            checksums = self.checksums if self.state is ImageState.SYNCING else None
            return native.digest_image(self.address, self.populated, key, range(first, first + count), checksums)

    # ------------------------------------------------------------ parts

    def can_block(self, part: Part) -> bool:
        """Return whether admit() or commit() of `part` could be slow, because it may allocate or free memory, or use
        the pre-copy buffer. Otherwise they wait only for `lock`, and take a time proportional to the part's size.
        """
        return bool(
            not part.final
            or self._precopy
            or self._may_have_unused
            or part[UNPOPULATED]
            or (part[ZERO] and self._missing(self._reserved, part[ZERO]))
            or (part[PAGES] and self._missing(self._mapped, map(words_of, part[PAGES])))
        )

    def admit(self, part: Part, key: native.DigestKey) -> None:
        """Prepare a part for its ack, so that its commit cannot fail. The previous acked epoch must be committed,
        because it is the base of the deltas. `key`: the session's.

        A pre-copy part is copied, and may then be freed. A final part must be kept for commit(). Either may be admitted
        again, also after NoSpaceError or BufferFullError. After SpillError or DeltaBaseError, the epoch is lost, and
        its parts raise the same error.
        """
        if part.epoch != self._current_epoch:
            self.discard_precopy()  # of an aborted epoch
            self._current_epoch = part.epoch
        if self._epoch_error:
            raise copy(self._epoch_error)
        if part.number < self._applied_parts:  # retransmitted; its deltas have replaced their own bases
            return
        with_data = [*map(words_of, part[PAGES])]
        if with_memory := with_data + part[ZERO]:
            self.reserve(with_memory)
            self.prefault(with_data)
        self._may_have_unused |= bool(part[UNPOPULATED])
        try:
            self._verify_bases(part, key)
            if delta := part.content.get(DEVICES_DELTA):
                part.content[DEVICES] = delta.apply(self._devices_base, key)
            if not part.final:
                self._apply_precopy(part)
        except (SpillError, DeltaBaseError) as error:
            self._epoch_error = copy(error)  # without the traceback, which would keep the part in memory
            raise

    def _verify_bases(self, part: Part, key: native.DigestKey) -> None:
        if self._precopy:
            self._precopy.verify_bases(part, key)
            return
        for deltas in part[DELTAS]:
            with self.lock:
                self._bases.verify(deltas, key)

    def _apply_precopy(self, part: Part) -> None:
        if self.state is ImageState.SYNCING:
            with self.lock:
                self._apply(part)
        else:
            self._precopy = self._precopy or PrecopyBuffer(self._uuid, self, self._space)
            self._precopy.take(part)
        self._applied_parts = part.number + 1

    def commit(
        self, part: Part, key: native.DigestKey, commit_disks: Callable[[], None] = lambda: None
    ) -> tuple[int, tuple[int, ...]]:
        """Apply the pre-copy buffer and the admitted final part to the image. `commit_disks` is called under the same
        `lock`, so that a secondary VM never starts from memory and disks of different epochs.

        Returns the number of pages audited and the pfns that differ. Raises StateError, and changes nothing, if a part
        of another epoch was admitted since. Raises SpillError.
        """
        if part.epoch != self._current_epoch:
            raise StateError(
                f"Internal error: epoch {part.epoch} would be mixed with parts of epoch {self._current_epoch}. "
                f"{BUG_HINT}"
            )
        with self.lock:
            self.state = ImageState.TORN
            commit_disks()  # first: the writes are acknowledged, and merging a spill file takes long and can fail
            self._merge_precopy()
            failpoints.point("secondary.mid-commit")
            self._apply(part)
            self.context, self.devices = part[CONTEXT], part[DEVICES]
            self._devices_base = self.devices
            self.epoch = part.epoch
            self._mark_changed(part)
            self.state = ImageState.COMPLETE
        self._close_precopy()
        self._release_unused()
        with self.lock:
            return native.audit(part[AUDIT], self.address, self.populated, key)

    def invalidate_epoch(self) -> None:
        """Mark the replica as having no epoch. Its pages and pre-copy pages are kept, for a full sync to build on."""
        with self.lock:
            self.state = ImageState.SYNCING
            self.epoch = None
            self.context = self.devices = b""
            try:
                self._merge_precopy()
            except SpillError as error:
                self._epoch_error = error
        self._close_precopy()

    def discard_precopy(self) -> None:
        """Discard the pre-copy parts of the current epoch."""
        self._epoch_error, self._applied_parts = None, 0
        self._close_precopy()

    def close(self) -> None:
        self._close_precopy()
        super().close()

    def _close_precopy(self) -> None:
        if self._precopy:
            self._precopy.close()
            self._precopy = None

    def _merge_precopy(self) -> None:
        if self._precopy:
            self._precopy.merge()

    def _mark_changed(self, part: Part) -> None:
        for changed in (self.changed, self.changed_for_snapshot):
            if changed is None:
                continue
            if self._precopy:
                self._precopy.add_to(changed)
            for words in (*map(words_of, part[PAGES]), *patched_words(part), *part[ZERO], *part[UNPOPULATED]):
                native.mark(changed, words)
