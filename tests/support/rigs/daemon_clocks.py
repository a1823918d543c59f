"""Daemons in separate processes whose failure timeouts expire only on request. They need the fork server."""

from __future__ import annotations

from pathlib import Path

from deploy.demos.rig import Daemon, Rig
from tests.support.harness.clock import SkippingClock, environment
from tests.support.harness.processes import WaitTimeoutError, until

CLOSE_WAIT = "08"  # the state in /proc/net/tcp of a connection that only the peer has closed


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


def wait_for_last_messages(rig: Rig) -> None:
    """Wait until the secondary has read its dead peers' connections to the end."""
    ports = tuple(f":{rig.ports[name]:04X}" for name in ("control", "bulk"))

    def unread() -> bool:
        rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
        return any(row[1].endswith(ports) and row[3] == CLOSE_WAIT for row in rows)

    until(lambda: not unread(), "the end of the closed connections")
