"""What the daemon gives to the drivers of its guests: limits, stores, and calls that all of them share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable
    from fractions import Fraction

    from checkpointd.daemon.history import StateChange
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.fencing.windows import FenceWindows, LastContact
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import DomainInfo, HostIdentity
    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.wire import messages
    from checkpointd.wire.frames import BytesLike, Header
    from checkpointd.wire.server import Peer, SendResult


class Link(Protocol):
    """The part of checkpointd.wire.server.Acceptor that a driver uses."""

    def send(self, peer: Peer, message: messages.FromSecondary, *, session: int, term: int) -> SendResult: ...
    def send_bulk(self, peer: Peer, header: Header, payload: BytesLike = b"") -> SendResult: ...
    def post(self, call: Callable[[], None]) -> None: ...


@dataclass(frozen=True, slots=True)
class DriverConfig:
    """The limits that each guest's standby keeps to, in ns, and how it starts a guest."""

    silence_ns: int
    engine_restart_ns: int
    stuck_ns: int  # a primary that is heard and makes no progress for so long is an alarm
    tick_ns: int
    fence_timeout_ns: int
    promote_paused: bool  # the guest is started paused, and an operator lets it run


@dataclass(frozen=True, slots=True)
class DriverContext:
    """Everything that the drivers of all guests share."""

    limits: DriverConfig
    budget: Budget
    records: OwnershipStore
    activations: FailoverLog
    make_fence: Callable[[DomainInfo, str], Fence]  # gets the guest, and its primary's address
    identity: HostIdentity  # of this daemon's process
    clock: Callable[[], int]  # monotonic, ns; goes on while the host sleeps (uptime_ns())
    image_exists: Callable[[str], bool]  # whether an earlier process has left an image file of the guest with this UUID
    # Whether a guest that was activated still runs on this host; None: nobody can tell. May take long.
    runs_here: Callable[[str], bool | None]
    on_state: Callable[[StateChange], None]  # to be called when a guest's state has changed
    # Gets a guest's host and UUID, and a share of the silence by which an engine counts as lost. Returns when an engine
    # of another guest spoke last that a fence of this guest would end, too. None: none has spoken within that share.
    others_spoke: Callable[[HostIdentity, str, Fraction], int | None]
    # Gets a guest's host and UUID. Returns the last contact and the turns with an engine of another guest there, which
    # may have this host switched off. None: there is no such engine. Any thread may call it.
    others_turns: Callable[[HostIdentity, str], tuple[LastContact, FenceWindows] | None]
