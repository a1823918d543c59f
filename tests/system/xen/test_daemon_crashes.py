"""SIGKILL of either daemon: the guest runs on on host a, and host b does not start it."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.rig import Living, Rig

KEPT = Guest("kept", pages=512, rate=100)
# Steps of an epoch on either side (checkpointd/util/failpoints.py, docs/design/overview.md). No output of a Xen guest
# is held, so that none is released.
PRIMARY_STEPS = ["primary.before-pause", "primary.after-pause", "ship.frame", "ship.end", "ship.shipped"]
SECONDARY_STEPS = [
    "secondary.frame",
    "secondary.part-whole",
    "secondary.before-ack",
    "secondary.after-ack",
    "secondary.before-commit",
    "secondary.mid-commit",
    "secondary.after-commit",
]
DEAD = 900  # s from the start of both daemons to the death of one; a minute on two idle cores
# What comes before the step that is meant: the first copy is over then, and the step is one of an epoch. On host b xl
# has applied an epoch, too, once a second one is sealed: from then on there is a domain whatever happens.
PAUSED, APPLIED = "primary.after-pause@4", "xl.after-seal@2"
LET_GO = re.compile("withdrew the request to suspend|resumed the guest")  # as the watcher says it
ATTEMPTS = 3  # a busy host may need longer for the kill than for a pause


@pytest.mark.short
def test_one_daemon_dies_and_then_the_other(rig: Rig, record_property: Callable[[str, object], None]) -> None:
    """kill -9 of the primary while the guest is suspended for it, or about to be: the watcher lets it run again (within
    a second, at every step of a pause: tests/system/xen/inside/test_engine_crashes.py). And, with another one, of the
    secondary.
    """
    living = rig.create(KEPT)
    secondary = rig.secondary()
    primary = rig.primary(living)
    rig.protected(living, primary)
    for attempt in range(ATTEMPTS):
        stood_still = rig.kill_in_a_pause(living, primary)
        assert primary.wait(DEAD) == 137, "killed"
        killed, primary = primary, goes_on(rig, living, secondary, name=f"again-{attempt}")
        if LET_GO.search(killed.said()):
            break
    else:
        raise AssertionError(f"killed {ATTEMPTS} times, and never in a pause")
    record_property("stranded_s", round(stood_still, 2))
    rig.warm()
    secondary.kill()
    stays(rig, living, primary)


@pytest.mark.campaign
def test_secondary_dies_at_every_step(rig: Rig) -> None:
    """A secondary is killed at each step in turn."""
    living = rig.create(KEPT)
    primary = None
    for step in SECONDARY_STEPS:
        primary = secondary_dies(rig, living, step, primary)


def secondary_dies(rig: Rig, living: Living, step: str, primary: Daemon | None) -> Daemon:
    """Kill the secondary at this step. The guest stays paused on host b and runs on host a; its engine, which is
    returned, says that the secondary is lost.
    """
    secondary = rig.secondary(environment={"CHECKPOINTD_FAULTS": f"{APPLIED}>{step}=kill"})
    primary = primary or rig.primary(living)
    assert secondary.wait(DEAD) == 137, "killed"
    stays(rig, living, primary)
    return primary


def stays(rig: Rig, living: Living, primary: Daemon) -> None:
    """The secondary was killed."""
    assert rig.not_started_on_b(living) == "paused"
    rig.runs_on_a(living)
    assert primary.alive(), primary.said()
    assert rig.domain(rig.a, "primary")["state"] == "holding"


@pytest.mark.campaign
@pytest.mark.parametrize("step", PRIMARY_STEPS)
def test_primary_dies(rig: Rig, step: str) -> None:
    """The primary gets SIGKILL at a step of an epoch. The guest goes on running on host a. Host b hears that host a
    lives, waits for a new engine, and does not start the guest.
    """
    living = rig.create(KEPT)
    secondary = rig.secondary()
    primary = rig.primary(living, environment={"CHECKPOINTD_FAULTS": f"{PAUSED}>{step}=kill"})
    assert primary.wait(DEAD) == 137, "killed"
    goes_on(rig, living, secondary)


def goes_on(rig: Rig, living: Living, secondary: Daemon, *, name: str = "again") -> Daemon:
    """Check that the guest goes on after its engine was killed. Start the next engine, of this name, and return it."""
    rig.runs_on_a(living)
    rig.not_started_on_b(living)
    assert secondary.alive()
    assert rig.domain(rig.b, "secondary")["state"] == "engine-lost"
    again = rig.primary(living, name=name)
    rig.protected(living, again)
    return again
