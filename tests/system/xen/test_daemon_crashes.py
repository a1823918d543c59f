"""After SIGKILL of either daemon, the guest keeps running on host a, and host b does not start it."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.rig import Rig, RunningGuest

SMALL_GUEST = Guest("kept", pages=512, rate=100)
# Failpoints of an epoch on each host (checkpointd/util/failpoints.py). This guest has no network, so the failpoints
# of output release are omitted.
PRIMARY_STEPS = ["primary.before-pause", "primary.after-pause", "send.frame", "send.end", "send.done"]
SECONDARY_STEPS = [
    "secondary.frame",
    "secondary.part-complete",
    "secondary.before-ack",
    "secondary.after-ack",
    "secondary.before-commit",
    "secondary.mid-commit",
    "secondary.after-commit",
]
KILL_LIMIT = 900  # s from the start of both daemons to the kill; a minute on two idle cores
# Failpoints that must be passed first, so that the kill hits a regular epoch and not the initial sync.
PAUSED, APPLIED = "primary.after-pause@4", "secondary.after-commit@2"
RESUMED = re.compile("withdrew the request to suspend|resumed the guest")  # logged by the supervisor
ATTEMPTS = 3  # on a busy host the kill may miss the pause


@pytest.mark.short
def test_killing_primary_then_secondary_leaves_the_guest_running(
    rig: Rig, record_property: Callable[[str, object], None]
) -> None:
    """The primary is killed during or just before a suspend, and the supervisor resumes the guest. Its time limit is
    tested in inside/test_engine_crashes.py. The secondary is killed after a new primary has protected the guest.
    """
    secondary = rig.secondary()  # starts while the guest boots
    running = rig.create(SMALL_GUEST)
    primary = rig.primary(running)
    rig.protected(running, primary)
    for attempt in range(ATTEMPTS):
        suspended_for = rig.kill_during_pause(running, primary)
        assert primary.wait(KILL_LIMIT) == 137, "killed"
        killed, primary = primary, restart_engine(rig, running, secondary, name=f"again-{attempt}")
        if RESUMED.search(killed.read_log()):
            break
    else:
        raise AssertionError(f"killed {ATTEMPTS} times, and never in a pause")
    record_property("stranded_s", round(suspended_for, 2))
    rig.warm()
    secondary.kill()
    check_secondary_lost(rig, running, primary)


@pytest.mark.campaign
def test_secondary_killed_at_each_step_leaves_the_guest_running(rig: Rig) -> None:
    running = rig.create(SMALL_GUEST)
    primary = None
    for step in SECONDARY_STEPS:
        primary = kill_secondary_at(rig, running, step, primary)


def kill_secondary_at(rig: Rig, running: RunningGuest, step: str, primary: Daemon | None) -> Daemon:
    """Kill the secondary at this step, check the result, and return the primary."""
    secondary = rig.secondary(environment={"CHECKPOINTD_FAULTS": f"{APPLIED}>{step}=kill"})
    primary = primary or rig.primary(running)
    assert secondary.wait(KILL_LIMIT) == 137, "killed"
    check_secondary_lost(rig, running, primary)
    return primary


def check_secondary_lost(rig: Rig, running: RunningGuest, primary: Daemon) -> None:
    """Check that, without the secondary, the guest runs on host a and not on host b, and the loss is reported."""
    rig.check_not_started_on_b(running)
    rig.check_runs_on_a(running)
    assert primary.alive(), primary.read_log()
    assert rig.domain(rig.a, "primary")["state"] == "disconnected"


@pytest.mark.campaign
@pytest.mark.parametrize("step", PRIMARY_STEPS)
def test_primary_killed_at_each_step_causes_no_failover(rig: Rig, step: str) -> None:
    """The guest keeps running on host a. Host b is notified that host a is alive, and waits for a new engine."""
    running = rig.create(SMALL_GUEST)
    secondary = rig.secondary()
    primary = rig.primary(running, environment={"CHECKPOINTD_FAULTS": f"{PAUSED}>{step}=kill"})
    assert primary.wait(KILL_LIMIT) == 137, "killed"
    restart_engine(rig, running, secondary)


def restart_engine(rig: Rig, running: RunningGuest, secondary: Daemon, *, name: str = "again") -> Daemon:
    """Check that the guest survives the kill of its engine. Start a new engine with this name, and return it."""
    rig.check_runs_on_a(running)
    rig.check_not_started_on_b(running)
    assert secondary.alive()
    assert rig.domain(rig.b, "secondary")["state"] == "engine-lost"
    again = rig.primary(running, name=name)
    rig.protected(running, again)
    return again
