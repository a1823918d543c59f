"""Daemons in separate processes whose failure timeouts expire only on request. They need the fork server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.demo.rig import Daemon, Rig
from tests.support.clock import SkippingClock, environment
from tests.support.processes import WaitTimeoutError

if TYPE_CHECKING:
    from pathlib import Path


class ClockedRig(Rig):
    """A rig that gives each daemon long timeouts and a SkippingClock."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.environment |= environment(directory / "logs")


def clock_of(daemon: Daemon) -> SkippingClock:
    """Return the clock of a ClockedRig's daemon."""
    return SkippingClock.of_process(daemon.log.parent, daemon.pid)


def reported(daemon: Daemon, *states: str, since: int = 0) -> bool:
    """Return whether the daemon has reported one of these states so far."""
    daemon.catch_up()
    return any(word.split()[-1].removeprefix("STATUS=") in states for word in daemon.notifications[since:])


def expire(daemon: Daemon, state: str, *, since: int = 0) -> None:
    """Expire the daemon's timeouts that are ON_REQUEST, and wait as Daemon.state() does."""
    try:
        clock_of(daemon).expire(lambda: reported(daemon, state, since=since) or daemon.ended(0), f"the state {state}")
    except WaitTimeoutError as error:
        error.add_note(daemon.tail())
        raise
    daemon.state(state, since=since)


def heartbeat_ages(rig: Rig) -> dict[str, int]:
    """Return the ns since the secondary has received the last message of each guest, by UUID."""
    return {each["uuid"]: each["last_heartbeat_age_ns"] or 0 for each in rig.status("secondary").get("domains", ())}
