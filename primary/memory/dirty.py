"""The engine's dirty pages: who owns each dirty bit (invariant 3)."""

from __future__ import annotations

from checkpointd.native import Bitmap


class DirtySet:
    """Keeps each dirty bit that was cleared in the hypervisor until its epoch is acked, in at least one of these:

    - `pending`: the page is still to be staged;
    - `carried[a]`: the page is staged in arena a, and its part is not acked;
    - `unsettled`: the page is in an acked live part of an epoch that is not acked as a whole.

    No bit is lost, because the native call moves bits from `pending` to `carried` and undoes that if it fails; keep()
    copies before it clears; settle() is called only at the ack of an epoch's final part, when `unsettled` holds nothing
    of a later epoch, because parts are acked in the order they were staged; and requeue_all() collects all bits.
    """

    def __init__(self, nr_pfns: int, arenas: int) -> None:
        self.pending = Bitmap(nr_pfns)
        self.carried = [Bitmap(nr_pfns) for _ in range(arenas)]
        self.unsettled = Bitmap(nr_pfns)

    def mark_all(self) -> None:
        """Make every page pending, because no earlier dirty log is trusted."""
        self.pending.fill()

    def keep(self, arena: int) -> None:
        """Free `arena`, whose live part is acked. The dirty bits are kept as `unsettled` until the whole epoch is
        acked.
        """
        self.unsettled.update(self.carried[arena])
        self.carried[arena].clear()

    def requeue(self, arena: int) -> None:
        """Make the pages in `arena` pending again, because their part will not be sent."""
        self.pending.update(self.carried[arena])
        self.carried[arena].clear()

    def settle(self, arena: int) -> None:
        """Drop all dirty bits of the epoch whose final part is in `arena`: it is acked, so the secondary has the pages
        for good.
        """
        self.carried[arena].clear()
        self.unsettled.clear()

    def requeue_all(self) -> None:
        """Make the pages of all parts in flight pending again, because none of these parts will be acked."""
        for arena in range(len(self.carried)):
            self.requeue(arena)
        self.pending.update(self.unsettled)
        self.unsettled.clear()
