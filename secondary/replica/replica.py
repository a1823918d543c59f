"""The replica of one domain: exactly one committed epoch, or none."""

from __future__ import annotations

import threading
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.secondary.receive.content import (
    AUDIT,
    COMPRESSED,
    CONTEXT,
    DEVICES,
    GONE,
    PAGES,
    ZERO,
    CompressedPages,
)
from checkpointd.secondary.receive.decompressor import Decompressor, DeltaBaseError
from checkpointd.secondary.replica.digests import compare
from checkpointd.secondary.replica.image import Image, NoSpaceError, Overlay, lay, words_with_memory
from checkpointd.stream.bodies import words_of
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.receive.content import Part
    from checkpointd.secondary.replica.digests import PageDigester
    from checkpointd.wire.frames import BytesLike, Digester


class ReplicaState(StrEnum):
    COPYING = "copying"  # there may be pages, but no committed epoch: good for digests only
    TORN = "torn"  # a commit is under way, or was cut short
    WHOLE = "whole"  # exactly one committed epoch


class Replica(Image):
    """The last committed epoch of one guest: its memory, registers and devices.

    Invariant 2: in state `whole` the image is exactly one committed epoch, bit for bit.

    Only commit() changes a whole image. It says "torn" before the first byte and "whole" after the last. Live parts of
    an epoch go into an overlay until then. Before the first commit there is nothing to keep, and parts go straight into
    the image.

    Invariant 1, the commit's half: admit() reserves every byte that commit() will write, so that nothing is left that
    could fail.

    A second thread may follow the committed epochs from the image: it sets `changed` to an empty bitmap, which then
    gains the pages of each commit, and reads pages whenever it likes. Under `lock` no commit is under way; if then
    nothing is in `changed`, what it has read is the committed epoch, whole.
    """

    def __init__(self, uuid: str, nr_pfns: int, budget: Budget, *, directory: Path | None = None) -> None:
        """`budget`: for live parts beside a committed epoch. Raises NoSpaceError."""
        super().__init__(uuid, nr_pfns, directory)
        self.state = ReplicaState.COPYING
        self.epoch: int | None = None  # the committed one; None unless `state` is whole
        self.context = b""  # the tail records of that epoch: registers, and the hypervisor's own devices
        self.devices = b""  # the state of the guest's device model in that epoch; b"": it has none
        self.lock = threading.Lock()
        self.changed: native.Bitmap | None = None  # pages that commits have changed; None: nobody follows them
        self._budget = budget
        self._expander = Decompressor()
        self._overlay: Overlay | None = None
        self._live_epoch = 0  # the epoch whose parts were admitted last

    def take_up(self, epoch: int, context: bytes, devices: bytes, populated: bytes) -> None:
        """Take the image file of an earlier process for this epoch, whole. That process had begun to activate the
        epoch, and committed nothing after that.
        """
        self.populated = native.Bitmap.from_bytes(self.nr_pfns, populated)
        self.epoch, self.context, self.devices = epoch, context, devices
        self.state = ReplicaState.WHOLE

    @property
    def is_complete(self) -> bool:
        """Whether the image is exactly one committed epoch."""
        return self.state is ReplicaState.WHOLE

    # ------------------------------------------------------------ parts

    def prefetch(self, epoch: int, content: BytesLike | CompressedPages, key: Digester) -> None:
        """Do the work of expand() and admit() for one frame, while the rest of its part arrives. Failures are ignored:
        they come again once the part is whole.
        """
        self._begin_epoch(epoch)
        with suppress(NoSpaceError, DeltaBaseError):
            record = self._expand(content, key) if isinstance(content, CompressedPages) else content
            self.reserve([words_of(record)])
            self.prefault([words_of(record)])

    def expand(self, part: Part, key: Digester) -> None:
        """Make pages of the reduced frames of a whole part. To be called before admit(), which may change the pages
        that they are laid over. Raises DeltaBaseError; the part is worth nothing then.
        """
        self._begin_epoch(part.epoch)
        reduced = part[COMPRESSED]
        while reduced:
            part[PAGES].append(self._expand(reduced[-1], key))
            reduced.pop()

    def admit(self, part: Part) -> None:
        """Prepare a whole part, expanded, for its ack: afterwards its commit cannot fail. Raises NoSpaceError.

        A live part is copied, and not needed any more. A final one is needed for commit().
        """
        self._begin_epoch(part.epoch)
        with_data = [words_of(record) for record in part[PAGES]]
        self.reserve([*with_data, *part[ZERO]])
        self.prefault(with_data)
        self._forget_manifest()
        if part.final:
            return
        if self.state is ReplicaState.COPYING:
            lay(part, self.address, self.nr_pfns, self.populated)
            return
        if self._overlay is None:
            try:
                self._overlay = Overlay(self._uuid, self.nr_pfns, self._budget)
            except (OSError, MemoryError) as error:
                raise NoSpaceError(f"no room for live parts beside the replica: {error}") from error
        self._overlay.take(part)

    def commit(self, part: Part, key: PageDigester) -> tuple[int, tuple[int, ...]]:
        """Make the admitted final part, over the live parts of its epoch, the replica.

        Returns the number of pages audited and the pfns that differ. Raises StateError, and changes nothing, if a part
        of another epoch was admitted since.
        """
        if part.epoch != self._live_epoch:
            raise StateError(f"epoch {part.epoch} would be mixed with parts of epoch {self._live_epoch}")
        with self.lock:
            self.state = ReplicaState.TORN
            if self._overlay:
                self._overlay.merge(self.address, self.populated)
            failpoints.point("secondary.mid-commit")
            lay(part, self.address, self.nr_pfns, self.populated)
            self.context, self.devices = part[CONTEXT], part[DEVICES]
            self.epoch = part.epoch
            self._note_changes(part)
            self.state = ReplicaState.WHOLE
        self.forget_live()
        return compare(part[AUDIT], self.address, self.populated, key)

    def give_up_epoch(self) -> None:
        """Give up the committed epoch. Its pages, and live parts, are the beginning of the copy that is under way."""
        self.state = ReplicaState.COPYING
        self.epoch = None
        self.context = self.devices = b""
        if self._overlay:
            self._overlay.merge(self.address, self.populated)
            self.forget_live()

    def forget_live(self) -> None:
        """Drop the live parts of an epoch that will not be whole."""
        if self._overlay:
            self._overlay.close()
            self._overlay = None

    def close(self, *, remove: bool = False) -> None:
        self.forget_live()
        super().close(remove=remove)

    def _begin_epoch(self, epoch: int) -> None:
        """Drop the live parts of an earlier epoch, if this one is new."""
        if epoch != self._live_epoch:
            self.forget_live()  # of an epoch that was given up
            self._live_epoch = epoch

    def _expand(self, pages: CompressedPages, key: Digester) -> BytesLike:
        overlay = self._overlay.pages if self._overlay else None
        return self._expander.expand(pages, key, self.nr_pfns, (self.address, self.populated), overlay)

    def _note_changes(self, part: Part) -> None:
        if self.changed is None:
            return
        if self._overlay:
            self._overlay.add_to(self.changed)
        for words in (*words_with_memory(part), *part[GONE]):
            native.mark(self.changed, words)

    def _forget_manifest(self) -> None:
        """Remove the manifest of an image file before the image changes."""
        if self.files:
            try:
                self.files.manifest.unlink(missing_ok=True)
            except OSError as error:
                raise NoSpaceError(f"{self.files.manifest} cannot be removed: {error.strerror}") from error
