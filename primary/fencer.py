"""Fences the secondary's host (--on-peer-loss fence), and checks periodically that this would succeed."""

from __future__ import annotations

import logging
from collections.abc import Callable

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.ha.fencing.base import FenceTarget, HostFence
from checkpointd.ha.fencing.factory import host_fence, no_fence
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.primary.machine import events as e
from checkpointd.primary.peer import SecondaryPeer
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.problem import Problem
from checkpointd.util.threads import JobThread
from checkpointd.wire.control_client import ControlLink

log = logging.getLogger(__name__)

CHECK_INTERVAL_NS = 60_000_000_000  # as on the secondary


class SecondaryFencer:
    """Fences the secondary's host, and checks the fence periodically. Only the epoch loop may call it.

    Both run on background threads, because they take seconds.
    """

    def __init__(
        self,
        options: PrimaryOptions,
        info: DomainInfo,
        peer: SecondaryPeer,
        control: ControlLink,
        report: Callable[[e.PrimaryEvent], None],
        clock: Clock = MONOTONIC,
    ) -> None:
        """Prepare to fence the secondary's host. `report` gets each result, usually on a background thread."""
        self.problem: Problem | None = None  # why the fence would fail; any thread may read it
        self._options = options
        self._info = info
        self._peer = peer
        self._control = control
        self._clock = clock
        self._report = report
        self._call = JobThread("peer-fence")
        self._check_call = JobThread("fence-check")
        self._check_due_ns = 0
        self._connected_ns = self._clock()  # the last tick without a connection

    def reconfigure(self, options: PrimaryOptions) -> None:
        """Use these options from now on, and check their fence at the next tick. A fence in progress continues."""
        self._options, self._check_due_ns = options, 0

    def check_if_due(self, now_ns: int) -> None:
        """Start a check of the fence once a minute while the secondary is connected. Call this at each tick."""
        enabled = self._options.on_peer_loss == "fence"
        if not enabled:
            self.problem = None
        if not enabled or self._peer.hello_ack is None or self._control.lost_ns is not None:
            self._check_due_ns = 0  # its host may be off. Check again as soon as it has returned
            self._connected_ns = now_ns
        elif now_ns >= self._check_due_ns and self._check_call.start(self._check):
            self._check_due_ns = now_ns + CHECK_INTERVAL_NS

    def start(self) -> None:
        """Start to fence the secondary's host in the background, and then report PeerFenced or FenceFailed."""
        last_contact_ns = self._control.last_received_ns
        if self._control.lost_ns is None or self._call.running:  # reconnected, or the last thread has not ended
            self._report(e.FenceFailed())
        elif not self._call.start(lambda: self._report(self._fence(last_contact_ns))):
            self._report(e.FenceFailed("cannot start a thread for the fence"))

    def _fence(self, last_contact_ns: int | None) -> e.PeerFenced | e.FenceFailed:
        """Fence the secondary's host, and return the result. A message after `last_contact_ns` cancels the fence."""
        control = self._control

        def responded() -> bool:
            return control.last_received_ns != last_contact_ns

        fence = self._create_fence(last_contact_ns or self._clock(), responded)
        if responded():
            return e.FenceFailed()
        if fence is None:
            return e.FenceFailed(str(no_fence(control.peer_address)))
        log.warning(
            "The secondary at %s is unreachable. Fencing its host. If that succeeds, the guest continues "
            "unprotected. Follow it with `checkpointd status`.",
            control.peer_address,
        )
        result = fence.fence(self._options.fence_timeout / 1e9)
        if result.fenced:
            return e.PeerFenced(control.last_received_ns or 0, result.detail)
        if responded():
            log.warning(
                "The secondary at %s is reachable again. Fencing was cancelled. Replication resumes automatically. "
                "If this recurs, check the replication link.",
                control.peer_address,
            )
            return e.FenceFailed()
        return e.FenceFailed(result.detail)

    def _check(self) -> None:
        fence = self._create_fence(self._connected_ns)
        problem = (fence.precheck() or fence.check()) if fence else no_fence(self._control.peer_address)
        if problem and problem != self.problem:
            log.warning("If the secondary is lost, network output may stay blocked. %s", problem)
        self.problem = problem

    def _create_fence(self, alive_ns: int, cancelled: Callable[[], bool] = lambda: False) -> HostFence | None:
        info, ack = self._info, self._peer.hello_ack
        assert ack is not None, "the secondary has accepted a session"
        target = FenceTarget(info.uuid, info.name, None, self._control.peer_address, ack.secondary.boot_id, alive_ns)
        return host_fence(self._options, target, cancelled)
