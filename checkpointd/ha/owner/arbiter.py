"""The owner's arbiters: decide when the term of a guest that runs on this host ends, and what follows. Pure.

The primary and its supervisor report what they observe, and obey the decision.

    report                              in a pair                            in a cluster
    the secondary is lost               fence it after a delay; LaterTerm    none: the agent removes the standby
    refused: it has failed over         FailedOver                           none: the agent pauses the guest
    refused: it has returned the guest  LaterTerm                            none
    the reply to a handover             SwitchedOver or HandedBack           none: the agent destroys or resumes it

Times are nanoseconds of the driver's monotonic clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from checkpointd.ha.ownership import Ownership, PeerAddress


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnerReport:
    """What the engine periodically reports to its arbiter, which decides from it whether to fence the secondary."""

    blocked: bool  # a client waits, because the secondary is unreachable and may have a replica
    last_contact_ns: int  # when its last message arrived; 0: never
    lost_ns: int | None  # when the connection of that message ended; None: it is open


@dataclass(frozen=True, slots=True)
class LaterTerm:
    """An arbiter's decision that the guest continues here in `term`, above any term that the secondary can have."""

    term: int


@dataclass(frozen=True, slots=True)
class FailedOver:
    """An arbiter's decision that the guest has failed over to the secondary's host, so its domain here stays paused."""


@dataclass(frozen=True, slots=True)
class SwitchedOver:
    """The secondary has started the guest after a handover, so its domain here is obsolete."""


@dataclass(frozen=True, slots=True)
class HandedBack:
    """An arbiter's decision that the guest resumes here, because the secondary will never act on the handover."""


class OwnerArbiter(Protocol):
    """Decides for one engine when its guest's term ends. A result of None leaves the term and the owner unchanged."""

    can_drop_standby: bool  # a new term releases the output, without a reply or a fence of the secondary

    def standby(self, record: Ownership, name: str, *, unsafe: bool) -> PeerAddress | None:
        """Return the secondary that the engine of the guest `name` must use. None: the operator chooses it. `unsafe`:
        output is not buffered, or a disk is not replicated. Raises OwnershipError or UsageError if no engine may start.
        """

    def has_ended(self, record: Ownership) -> bool:
        """Return whether this engine is obsolete, so that it may neither change the ownership record nor use its
        secondary. That is so if `record` names another arbiter, or in a cluster another term.
        """

    def set_fence_delay(self, fence_delay_ns: int | None) -> None:
        """Set how long after its last message the secondary is fenced; None: never. A change restarts the wait."""

    def must_fence(self, report: OwnerReport, now: int) -> bool:
        """Return whether to fence the lost secondary now, so that blocked output can leave. Call this at each tick."""

    def on_fence_done(self, term: int, *, fenced: bool) -> LaterTerm | None:
        """Return the term in which the guest continues after the secondary's host was fenced; None: the fence failed.

        `term`: the engine's current term. A cluster does not fence, so its arbiter always returns None.
        """

    def on_refused(self, term: int, code: str, peer_term: int) -> LaterTerm | FailedOver | None:
        """Decide how an engine in `term` continues after the secondary has sent REFUSED with `code` and `peer_term`.

        LaterTerm: the guest continues here. FailedOver: it runs on the secondary's host. None: its owner is unchanged.
        """

    def on_handover_reply(self, *, started: bool) -> SwitchedOver | HandedBack | None:
        """Return the outcome of a switchover from the final reply to HANDOVER.

        `started`: the secondary runs the guest. Returns None in a cluster, where the agent decides the outcome.
        """

    def check_detach(self, name: str) -> None:
        """Raise OwnershipError unless guest `name`'s engine may exit without notifying its secondary. Thread-safe."""

    def handles_crash(self) -> bool:
        """Return whether the primary applies the on_crash action of a guest that has crashed."""

    def completes_reboot(self, *, stopping: bool) -> bool:
        """Return whether the primary creates a rebooting guest's next domain. `stopping`: the primary was stopped, and
        no longer waits for the start gate.
        """
