"""Has the standby's host switched off by the operator's command (--peer-fence-command)."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from checkpointd.daemon.background import BackgroundCall
from checkpointd.daemon.config import ROUND_TRIPS_LOST
from checkpointd.ha.fencing.command import CommandFence, check_executable, fence_environment
from checkpointd.ha.fencing.windows import FenceWindows
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.peer_fencing import FenceSchedule
from checkpointd.wire.contact import uptime_ns

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.primary.peer import SecondaryPeer
    from checkpointd.wire.control_client import ControlLink

log = logging.getLogger(__name__)

OPTION = "--peer-fence-command"
# ns; a new connection has to be tried in vain for so long. The old one may be dead alone (a firewall has forgotten it),
# and then a standby that lives answers on the next one within some round trips.
RECONNECT_NS = 1_000_000_000


class SecondaryFencer:
    """Runs the command for one engine, on a thread of its own, because it takes seconds. Only the engine's loop calls
    the methods.
    """

    def __init__(
        self,
        options: PrimaryOptions,
        info: DomainInfo,
        term: int,
        peer: SecondaryPeer,
        control: ControlLink,
        tell: Callable[[e.PrimaryEvent], None],
    ) -> None:
        """`term`: the term in which the guest lives here. `tell` takes the command's result, from its thread."""
        self._command = options.peer_fence_command
        # ns; the standby takes no shorter silence for a loss, because the link is slow. It has the same rule
        # (`Detector.is_far`).
        self._far_ns = 0
        self._info = info
        self._term = term
        self._peer = peer
        self._control = control
        self._tell = tell
        self._call = BackgroundCall("standby-fence")

    def trouble(self) -> str:
        """Return why the command cannot be run; "" if it can, or if there is none."""
        return str(check_executable(OPTION, self._command) or "") if self._command is not None else ""

    def standoff(self) -> FenceSchedule | None:
        """Return what is known of two hosts that do not hear each other; call this at each tick. None: the standby's
        host is not to be switched off, because there is no command, the command runs already, or no new connection was
        tried for long enough.
        """
        contact, welcome, lost_ns = self._control.contact, self._peer.welcome, self._control.lost_ns
        self._far_ns = max(self._far_ns, ROUND_TRIPS_LOST * self._control.round_trip_ns)
        if self._command is None or welcome is None or contact is None:
            return None
        if lost_ns is None or time.monotonic_ns() - lost_ns < RECONNECT_NS or self._call.running:
            return None
        return FenceSchedule(
            contact, FenceWindows(max(welcome.peer_timeout_ns, self._far_ns), welcome.fence_ns), uptime_ns()
        )

    def begin(self) -> None:
        """Run the command. StandbyOff follows if it succeeds, otherwise StandbyStays."""
        last_contact_ns, standoff = self._control.last_received_ns, self.standoff()
        if standoff is None:
            self._tell(e.FenceFailed(""))
        elif not self._call.start(lambda: self._tell(self._fence(standoff, last_contact_ns))):
            self._tell(e.FenceFailed("no thread could be started for it"))

    def _fence(self, standoff: FenceSchedule, last_contact_ns: int | None) -> e.PeerFenced | e.FenceFailed:
        """Run the command, unless the standby was heard after `last_contact_ns` or this side's turn is over. Called on
        the command's thread.

        Break the command off if the standby is heard meanwhile. Its replica is good then, and its own turn has begun:
        should the link break again, it may have this host switched off.
        """
        control, welcome = self._control, self._peer.welcome
        assert self._command is not None, "it is due"
        assert welcome is not None, "its times are known"

        def heard() -> bool:
            return control.last_received_ns != last_contact_ns

        if heard() or not standoff.turns.primary_may_fence(standoff.contact, uptime_ns()):
            return e.FenceFailed("")
        log.warning("the secondary at %s is silent: having its host switched off", control.peer_address)
        whose = fence_environment(
            self._info.uuid, self._info.name, None, control.peer_address, welcome.secondary.boot_id
        )
        result = CommandFence(self._command, whose, option=OPTION, unwanted=heard).fence(welcome.fence_ns / 1e9)
        if result.fenced:
            return e.PeerFenced(self._term + OVERRIDE_TERM_STEP, control.last_received_ns or 0, result.detail)
        if heard():
            log.warning("the secondary at %s is heard again: its host is left on", control.peer_address)
            return e.FenceFailed("")
        return e.FenceFailed(result.detail)
