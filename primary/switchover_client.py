"""Requests a switchover from a primary on this host, and follows its progress. For the agent and the command."""

from __future__ import annotations

import time
from typing import Final

from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.ha import requests
from checkpointd.primary.machine import PrimaryState, problems
from checkpointd.util import codec
from checkpointd.util.errors import OwnershipError
from checkpointd.util.problem import Problem

POLL: Final = 0.02  # s between two queries; a switchover of a small guest takes a few times as long
# A guest that the secondary has returned continues in a later term, with a new engine that has no result to report.
_ENGINE_REPLACED: Final = Problem(
    "handover-declined", "The handover was declined or overridden.", "`checkpointd history` shows why."
)


class Handover:
    """A switchover that was requested from a primary. Every switchover begins here, in a pair and in a cluster.

    Each method raises OwnershipError if the guest stays on this host, and DaemonError if the primary exits or does not
    respond.
    """

    def __init__(self, primary: DaemonEntry) -> None:
        """Send the request."""
        self._primary = primary
        send_command(primary, requests.Switchover())

    def status(self) -> PrimaryStatus:
        """Query the primary."""
        status = codec.decode(PrimaryStatus, send_command(self._primary, requests.Status()), lenient=True)
        if status.switching or (status.state == PrimaryState.STOPPED and not status.switchover_problem):
            return status
        raise OwnershipError(str(status.switchover_problem or problems.switchover_failed(_ENGINE_REPLACED)))

    def wait(self) -> None:
        """Return once the primary has handed the guest over. The primary limits each step."""
        while self.status().state != PrimaryState.HANDED_OVER:
            time.sleep(POLL)
