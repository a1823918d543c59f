"""The requests of a switchover to this host's daemons: the handover, and the retention of the guest's memory."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.ha import requests
from checkpointd.primary.machine import PrimaryState, problems
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo, identity_of
from checkpointd.util.errors import CheckpointdError, OwnershipError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import is_stopped

log = logging.getLogger(__name__)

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

    def __init__(self, primary: DaemonEntry, *, urgent: bool = False) -> None:
        """Ask the primary to start a switchover. `urgent`: proceed even if the standby is slow, for a host shutdown."""
        self._primary = primary
        send_command(primary, requests.Switchover(urgent))

    def status(self) -> PrimaryStatus:
        """Query the primary, and return its status. Raises OwnershipError if the switchover has failed."""
        status = codec.decode(PrimaryStatus, send_command(self._primary, requests.Status()), lenient=True)
        if status.switching or (status.state == PrimaryState.STOPPED and not status.switchover_problem):
            return status
        raise OwnershipError(str(status.switchover_problem or problems.switchover_failed(_ENGINE_REPLACED)))

    def wait(self) -> None:
        """Poll the primary until it has handed the guest over. The primary's own timeouts limit the wait."""
        while self.status().state != PrimaryState.HANDED_OVER:
            time.sleep(POLL)


def retain_memory(run_dir: Path, info: DomainInfo, cancelled: Callable[[], bool], timeout_factor: float = 1) -> bool:
    """Have this host's secondary, if any, retain the memory of a stale domain that is about to be destroyed. Wait until
    it no longer needs the domain. Returns False if `cancelled` ends that wait; a later call continues it. An error is
    only logged.
    """
    request = requests.RetainMemory(info.uuid, identity_of(info))
    try:
        for entry in registry.running(run_dir):
            if entry.role == "secondary" and not is_stopped(entry.pid):
                while not send_command(entry, request, timeout_factor):
                    if cancelled():
                        return False
                    time.sleep(POLL)
    except CheckpointdError as error:
        log.warning("The memory of %s is not retained, so a full sync to this host takes longer. %s", info.name, error)
    return True
