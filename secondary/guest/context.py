"""The interface between the daemon and the drivers of its guests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from checkpointd.daemon.history import StateChange
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import Fence
from checkpointd.ha.ownership import Lineage
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.secondary.readiness import ReadinessCheck
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import BytesLike, Header
from checkpointd.wire.server import Peer, SendResult

if TYPE_CHECKING:
    from checkpointd.secondary.disk.replica import GuestDisks
    from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts


class ServerLink(Protocol):
    """The part of ReplicationServer that a driver uses."""

    def send(self, peer: Peer, message: messages.FromSecondary, *, session: int, term: int) -> SendResult: ...
    def send_bulk(self, peer: Peer, header: Header, payload: BytesLike = b"") -> SendResult: ...
    def post(self, call: Callable[[], None]) -> None: ...
    def watch(self, fd: int, on_readable: Callable[[], None]) -> None: ...
    def unwatch(self, fd: int) -> None: ...


class GuardedLink:
    """A ServerLink whose callbacks cannot end the server thread."""

    def __init__(self, link: ServerLink, on_error: Callable[[Exception], None]) -> None:
        """`on_error` is called on the server thread with each exception of a callback."""
        self._link = link
        self._on_error = on_error
        self._watched: set[int] = set()
        self._connected = True

    def send(self, peer: Peer, message: messages.FromSecondary, *, session: int, term: int) -> SendResult:
        return self._link.send(peer, message, session=session, term=term)

    def send_bulk(self, peer: Peer, header: Header, payload: BytesLike = b"") -> SendResult:
        return self._link.send_bulk(peer, header, payload)

    def post(self, call: Callable[[], None]) -> None:
        self._link.post(partial(self._run, call))

    def watch(self, fd: int, on_readable: Callable[[], None]) -> None:
        if self._connected:
            self._link.watch(fd, partial(self._run, on_readable))
            self._watched.add(fd)

    def unwatch(self, fd: int) -> None:
        if fd in self._watched:
            self._watched.remove(fd)
            self._link.unwatch(fd)

    def disconnect(self) -> None:
        """Run no more callbacks, not even those that are posted already. Only for the server thread."""
        self._connected = False
        for fd in list(self._watched):
            self.unwatch(fd)

    def _run(self, call: Callable[[], None]) -> None:
        try:
            if self._connected:
                call()
        except Exception as error:  # noqa: BLE001 - forwarded
            self._on_error(error)


@dataclass(frozen=True, slots=True)
class DriverContext:
    """What the drivers of all guests share."""

    timeouts: PeerTimeouts
    engine_restart_ns: int
    promote_paused: bool  # a promoted guest stays paused until an operator unpauses it
    budget: Budget
    failover_log: FailoverLog
    run_dir: Path
    make_fence: Callable[[DomainInfo, str], Fence]  # (guest, primary's address)
    identity: HostIdentity  # of this process
    clock: Clock
    image_exists: Callable[[str], bool]  # (UUID): whether an earlier process left an image file
    is_running: Callable[[str], bool | None]  # (UUID): whether the promoted guest runs here; None: unknown. May block
    publish: Callable[[str], None]  # (UUID): replaces the guest's snapshot
    on_state: Callable[[StateChange], None]  # called after `publish`
    # (UUID, the guest's host): the other guests that a fence of this guest would stop too.
    neighbours: Callable[[str, HostIdentity], list[PeerLiveness]]
    readiness: ReadinessCheck
    check_vm_memory: Callable[[], str | None]  # why the secondary VMs of all guests do not fit into this host's memory


@dataclass(frozen=True, slots=True)
class ReplicaFacts:
    """What a preflight check needs from a guest's driver."""

    protected_from: str = ""  # the location of another domain with the guest's UUID that has the session, if any
    lineage: Lineage | None = None  # of the memory replica
    disks: GuestDisks | None = None
    problem: Problem | None = None  # why a failover from the replica is likely to fail
