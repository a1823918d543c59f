"""Fences the secondary's host with --peer-fence-command."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from checkpointd.daemon.background import BackgroundCall
from checkpointd.daemon.config import ROUND_TRIPS_LOST
from checkpointd.ha.fencing.command import CommandFence, check_executable, fence_environment
from checkpointd.ha.fencing.fence_windows import FenceWindows
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.peer_fencing import FenceSchedule
from checkpointd.wire.contact import uptime_ns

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
        # Lower bound of the secondary's heartbeat timeout on a slow link. Its failure detector uses the same rule.
        self._min_timeout_ns = 0
        self._info = info
        self._term = term
        self._peer = peer
        self._control = control
        self._report = report
        self._call = BackgroundCall("peer-fence")

    def check_command(self) -> Problem | None:
        """Check that the fence command, if there is one, is executable."""
        return check_executable(OPTION, self._command) if self._command is not None else None

    def schedule(self) -> FenceSchedule | None:
        """Return the fencing windows; call this at each tick. None: there is no command, it is already running, or
        reconnecting has not failed for long enough.
        """
        contact, ack, lost_ns = self._control.contact, self._peer.hello_ack, self._control.lost_ns
        self._min_timeout_ns = max(self._min_timeout_ns, ROUND_TRIPS_LOST * self._control.round_trip_ns)
        if self._command is None or ack is None or contact is None:
            return None
        if lost_ns is None or time.monotonic_ns() - lost_ns < RECONNECT_NS or self._call.running:
            return None
        windows = FenceWindows(max(ack.peer_timeout_ns, self._min_timeout_ns), ack.fence_ns)
        return FenceSchedule(contact, windows, uptime_ns())

    def start(self) -> None:
        """Start the command. Its result is reported as PeerFenced or FenceFailed."""
        last_contact_ns, schedule = self._control.last_received_ns, self.schedule()
        if schedule is None:
            self._report(e.FenceFailed())
        elif not self._call.start(lambda: self._report(self._fence(schedule, last_contact_ns))):
            self._report(e.FenceFailed("cannot start a thread for the command"))

    def _fence(self, schedule: FenceSchedule, last_contact_ns: int | None) -> e.PeerFenced | e.FenceFailed:
        """Run the command, unless the secondary has responded since `last_contact_ns` or this host's window has closed.

        The command is cancelled if the secondary responds meanwhile. Its replica is then valid, and its own fencing
        window has begun: if the link breaks again, it may fence this host.
        """
        control, ack = self._control, self._peer.hello_ack
        assert self._command is not None, "checked by schedule()"
        assert ack is not None, "checked by schedule()"

        def responded() -> bool:
            return control.last_received_ns != last_contact_ns

        if responded() or not schedule.windows.primary_may_fence(schedule.contact, uptime_ns()):
            return e.FenceFailed()
        log.warning(
            "The secondary at %s is unreachable. Fencing its host. If that succeeds, the guest continues "
            "unprotected. Follow it with `checkpointd status`.",
            control.peer_address,
        )
        target = fence_environment(self._info.uuid, self._info.name, None, control.peer_address, ack.secondary.boot_id)
        result = CommandFence(self._command, target, option=OPTION, unwanted=responded).fence(ack.fence_ns / 1e9)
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
