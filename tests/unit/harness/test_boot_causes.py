"""The cluster campaign accepts a boot only after faults that have left no copy of the guest's memory."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.daemon.history import StateChange
from tests.support.oracles.boots import BootCause, Crash, Event, Loss, Outage, cause_of, replica_since

# The guest is protected by b from a sync at time 10, and has replied last at time 19. It boots at time 40.
CRASH = Crash(time=20, host="a", term=5, standby="b", replica_since=10)
OWNER_OFF = Outage("a", Loss.POWER, 20)


def cause(crashes: list[Crash], *outages: Outage) -> BootCause | None:
    return cause_of(Event(40, "a"), Event(19, "a"), crashes, [OWNER_OFF, *outages])


@pytest.mark.parametrize(
    ("crash", "outages", "expected"),
    [
        (replace(CRASH, standby=None), [], BootCause.ALONE),
        (replace(CRASH, replica_since=None), [], BootCause.NO_REPLICA),
        (CRASH, [Outage("b", Loss.POWER, 20)], BootCause.BOTH_OFF),
        (CRASH, [Outage("b", Loss.SECONDARY, 19.5)], BootCause.SECONDARY_KILLED),
        (CRASH, [Outage("b", Loss.CONTACT, 22, 25), Outage("b", Loss.CONTACT, 24, 28)], BootCause.UNREACHABLE),
    ],
)
def test_boot_after_a_second_fault_has_that_cause(crash: Crash, outages: list[Outage], expected: BootCause) -> None:
    assert cause([crash], *outages) is expected


@pytest.mark.parametrize(
    "outages",
    [
        pytest.param([], id="single-failure"),
        pytest.param([Outage("c", Loss.POWER, 20), Outage("c", Loss.CONTACT, 0)], id="third-host"),
        pytest.param([Outage("b", Loss.POWER, 9), Outage("b", Loss.SECONDARY, 9)], id="before-the-sync"),
        pytest.param([Outage("b", Loss.POWER, 41), Outage("b", Loss.CONTACT, 39)], id="after-the-boot"),
        pytest.param([Outage("b", Loss.CONTACT, 10, 23)] * 3, id="short-overlapping-cuts"),
    ],
)
def test_boot_beside_a_valid_replica_has_no_cause(outages: list[Outage]) -> None:
    assert cause([CRASH], *outages) is None


def test_crash_that_the_memory_has_survived_is_no_cause() -> None:
    assert cause([replace(CRASH, time=18, standby=None)]) is None


def test_crash_of_an_obsolete_domain_is_no_cause() -> None:
    assert cause([CRASH, replace(CRASH, time=21, host="c", term=2, standby=None)]) is None


def test_lost_secondary_is_a_cause_only_for_a_standby_that_also_loses_its_owner() -> None:
    boot, last = Event(40, "b"), Event(19, "a")
    killed, cut = Outage("b", Loss.SECONDARY, 21), Outage("a", Loss.CONTACT, 22)
    assert cause_of(boot, last, [], [killed, cut]) is BootCause.TAKEOVER
    assert [cause_of(boot, last, [], [each]) for each in (killed, cut)] == [None, None]
    assert cause([], Outage("a", Loss.SECONDARY, 21)) is None


@pytest.mark.parametrize(
    ("states", "since"),
    [
        ("connecting,syncing,protected", 1),
        ("syncing,protected,colo,disconnected,protected,handed-over", 0),
        ("syncing,protected,invalidating,syncing,protected", 3),
        ("syncing,protected,colo,vm-lost,remus", 0),
        ("syncing,disconnected", None),
        ("syncing,protected,invalidating", None),
        ("syncing,protected,colo,vm-lost", None),
        ("syncing,protected,term 7", None),
    ],
)
def test_replica_is_valid_from_protected_until_output_can_leave_without_it(states: str, since: int | None) -> None:
    names = states.split(",")
    events = [
        StateChange("agent" if "term" in state else "primary", "g", "u", before, state, "", time)
        for time, (before, state) in enumerate(zip(["", *names], names, strict=False))
    ]
    assert replica_since(events) == since
