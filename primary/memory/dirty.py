"""Tracks each dirty page until its epoch is acked, so that no change of memory is lost (invariant 3)."""

from __future__ import annotations

from checkpointd.native import Bitmap


class DirtySet:
    """Keeps each bit that was cleared in the hypervisor's dirty log until its epoch is acked, in at least one of:

    - `pending`: the page is still to be staged;
    - `carried[a]`: the page is staged in arena a, and its part is not acked;
    - `unsettled`: the page is in an acked pre-copy part of an epoch that is not acked yet.

    No bit is lost. The native call moves bits from `pending` to `carried`, and undoes that on failure. retain() copies
    before it clears. complete_epoch() runs when `unsettled` has no bits of a later epoch, because parts are acked in
    order. requeue_all() collects all bits.
    """

    def __init__(self, nr_pfns: int, arenas: int) -> None:
        self.pending = Bitmap(nr_pfns)
        self.carried = [Bitmap(nr_pfns) for _ in range(arenas)]
        self.unsettled = Bitmap(nr_pfns)

    def mark_all(self) -> None:
        """Mark every page as pending, because no earlier dirty log is trusted."""
        self.pending.fill()

    def retain(self, arena: int) -> None:
        """Free the arena of an acked pre-copy part, but remember its pages until the complete epoch is acked."""
        self.unsettled.update(self.carried[arena])
        self.carried[arena].clear()

    def requeue(self, arena: int) -> None:
        """Mark the pages in `arena` as pending again, because their part will not be sent."""
        self.pending.update(self.carried[arena])
        self.carried[arena].clear()

    def complete_epoch(self, arena: int) -> None:
        """Stop tracking the pages of an epoch, because its final part, which is in `arena`, was acked."""
        self.carried[arena].clear()
        self.unsettled.clear()

    def requeue_all(self) -> None:
        """Mark the pages of all parts in flight as pending again, because these parts will never be acked."""
        for arena in range(len(self.carried)):
            self.requeue(arena)
        self.pending.update(self.unsettled)
        self.unsettled.clear()
