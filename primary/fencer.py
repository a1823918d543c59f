"""Fences the secondary's host with --peer-fence-command."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from checkpointd.daemon.background import BackgroundCall
from checkpointd.ha.fencing.command import CommandFence, check_executable, fence_environment
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.primary.machine import events as e

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.primary.peer import SecondaryPeer
    from checkpointd.util.problem import Problem
    from checkpointd.wire.control_client import ControlLink

log = logging.getLogger(__name__)

OPTION = "--peer-fence-command"
# ns; reconnecting must fail for this long before fencing. Only the old connection may be dead, for example if a
# firewall has dropped its state. A running secondary then replies on a new one within a few round trips.
RECONNECT_NS = 1_000_000_000


class SecondaryFencer:
    """Runs the fence command on a background thread, because it takes seconds. Epoch loop thread only."""

    def __init__(
        self,
        options: PrimaryOptions,
        info: DomainInfo,
        term: int,
        peer: SecondaryPeer,
        control: ControlLink,
        report: Callable[[e.PrimaryEvent], None],
    ) -> None:
        """`term`: the guest's term on this host. `report` is called with the result, on the background thread."""
        self._command = options.peer_fence_command
        self._timeout = options.fence_timeout / 1e9
        self._info = info
        self._term = term
        self._peer = peer
        self._control = control
        self._report = report
        self._call = BackgroundCall("peer-fence")

    def check_command(self) -> Problem | None:
        """Check that the fence command, if there is one, is executable."""
        return check_executable(OPTION, self._command) if self._command is not None else None

    def can_fence(self) -> bool:
        """Return whether start() may be called. An engine that has never reached the secondary never fences it, so
        that a host that boots during a partition does not power off the survivor.
        """
        lost_ns = self._control.lost_ns
        if self._command is None or self._peer.hello_ack is None or self._call.running:
            return False
        return lost_ns is not None and time.monotonic_ns() - lost_ns >= RECONNECT_NS

    def start(self) -> None:
        """Start the command. Its result is reported as PeerFenced or FenceFailed."""
        last_contact_ns = self._control.last_received_ns
        if not self.can_fence():
            self._report(e.FenceFailed())
        elif not self._call.start(lambda: self._report(self._fence(last_contact_ns))):
            self._report(e.FenceFailed("cannot start a thread for the command"))

    def _fence(self, last_contact_ns: int | None) -> e.PeerFenced | e.FenceFailed:
        """Run the command, and cancel it if the secondary has responded since `last_contact_ns`."""
        control, ack = self._control, self._peer.hello_ack
        assert self._command is not None, "checked by can_fence()"
        assert ack is not None, "checked by can_fence()"

        def responded() -> bool:
            return control.last_received_ns != last_contact_ns

        if responded():
            return e.FenceFailed()
        log.warning(
            "The secondary at %s is unreachable. Fencing its host. If that succeeds, the guest continues "
            "unprotected. Follow it with `checkpointd status`.",
            control.peer_address,
        )
        target = fence_environment(self._info.uuid, self._info.name, None, control.peer_address, ack.secondary.boot_id)
        result = CommandFence(self._command, target, option=OPTION, unwanted=responded).fence(self._timeout)
        if result.fenced:
            return e.PeerFenced(self._term + OVERRIDE_TERM_STEP, control.last_received_ns or 0, result.detail)
        if responded():
            log.warning(
                "The secondary at %s is reachable again. Fencing was cancelled. Replication resumes automatically. "
                "If this recurs, check the replication link.",
                control.peer_address,
            )
            return e.FenceFailed()
        return e.FenceFailed(result.detail)
