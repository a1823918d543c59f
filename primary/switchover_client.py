"""Requests a switchover from a primary on this host, and follows its progress. For the agent and the command."""

from __future__ import annotations

import time
from typing import Final

from checkpointd.daemon import requests
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.primary.machine import PrimaryState, problems
from checkpointd.util import codec
from checkpointd.util.errors import OwnershipError
from checkpointd.util.problem import Problem

POLL: Final = 0.02  # s between two queries; a switchover of a small guest takes a few times as long
# A guest that the secondary has returned continues in a later term, with a new engine that has no result to report.
_ENGINE_REPLACED: Final = Problem(
    "handover-declined", "The handover was declined or overridden.", "`checkpointd history` shows why."
)


def hand_over(primary: DaemonEntry) -> None:
    """Start a switchover, and return once the primary has handed the guest over. The primary limits each step.

    Raises OwnershipError if the guest stays on this host, and DaemonError if the primary exits or does not respond.
    """
    send_command(primary, requests.Switchover())
    while switchover_status(primary).state != PrimaryState.HANDED_OVER:
        time.sleep(POLL)


def switchover_status(primary: DaemonEntry) -> PrimaryStatus:
    """Query a primary during a switchover. Raises as hand_over() does."""
    status = codec.decode(PrimaryStatus, send_command(primary, requests.Status()), lenient=True)
    if status.switching or (status.state == PrimaryState.STOPPED and not status.switchover_problem):
        return status
    raise OwnershipError(str(status.switchover_problem or problems.switchover_failed(_ENGINE_REPLACED)))
