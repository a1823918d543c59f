"""Knows whether the guest's output is held, and whether all of it may open. (Pure.)"""

from __future__ import annotations

from checkpointd.primary.machine.events import OpenOutput


class HeldOutput:
    """The guest's output, which is held until its epoch is acked.

    All of it may open only while no standby has a replica. Otherwise a failover would take back what the guest's users
    have seen.
    """

    def __init__(self, *, shut: bool, replicated: bool) -> None:
        """`shut`: an earlier engine left the output held. `replicated`: that engine may have left a replica."""
        # Packets are held until their epoch is acked. Set by the first pause that closes the output, cleared by open().
        self.shut = shut
        # A standby may have a replica, and would start it if this engine fell silent. Set by the first whole epoch,
        # whose ack may be lost; cleared by no_replica().
        self.replicated = replicated or shut

    def staged(self, *, closed: bool) -> None:
        """Note that a whole epoch is on its way to the standby. `closed`: its pause has closed the output."""
        self.replicated = True
        self.shut |= closed

    def distrust(self) -> None:
        """Assume that output is held and that a standby has a replica. This is the safe assumption."""
        self.shut = self.replicated = True

    def no_replica(self) -> None:
        """Note that no standby has a replica: each one that had it has dropped it, is proved gone, or has begun a new
        life without any.
        """
        self.replicated = False

    def open(self, why: str) -> OpenOutput:
        """Return the instruction to let all output out. Call no_replica() first."""
        assert not self.replicated, "a standby may have a replica, and would take back what now leaves"
        self.shut = False
        return OpenOutput(why)
