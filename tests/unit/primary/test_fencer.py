"""The command that switches the standby's host off: whom it stops, and when it is not run."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, cast

import pytest

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.primary.fencer import SecondaryFencer
from checkpointd.primary.machine import events as e
from checkpointd.util.domain import DomainInfo, HostIdentity
from checkpointd.wire.contact import LastContact, uptime_ns
from checkpointd.wire.messages import HelloAck
from tests.support.processes import until

MS = 1_000_000
S = 1000 * MS
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 9, 9, "xen", HostIdentity("a0", 0, 0))
HELLO_ACK = HelloAck(1, 1, 0, 1, True, 1, HostIdentity("b0/4026532000", 7, 7), peer_timeout_ns=1 * S, fence_ns=30 * S)
SAYS = 'echo "$CHECKPOINTD_FENCE_HOST $CHECKPOINTD_FENCE_BOOT_ID ($CHECKPOINTD_FENCE_DOMID)"'
WORKS = ("/bin/sh", "-c", SAYS)
FAILS = ("/bin/sh", "-c", f"{SAYS}; exit 1")


class Site:
    """An engine's link to a standby that was heard last so long ago that it is the primary's turn."""

    def __init__(self, *command: str) -> None:
        ago = uptime_ns() - (1 + 30 + 2) * S
        self.link = SimpleNamespace(
            last_received_ns=time.monotonic_ns() - 33 * S,
            lost_ns=time.monotonic_ns() - 30 * S,
            contact=LastContact(ago, ago),
            round_trip_ns=0,
            peer_address="192.0.2.2",
        )
        self.peer = SimpleNamespace(welcome=HELLO_ACK)
        self.told: SimpleQueue[e.PrimaryEvent] = SimpleQueue()
        options = PrimaryOptions(domid=4, on_peer_loss="continue", peer_fence_command=command or None)
        self.fence = SecondaryFencer(options, INFO, 3, cast("Any", self.peer), cast("Any", self.link), self.told.put)


def test_the_command_learns_of_the_standbys_host_and_its_success_leads_to_a_later_term() -> None:
    site = Site(*WORKS)
    site.fence.begin()
    off = site.told.get(timeout=30)
    assert isinstance(off, e.PeerFenced)
    assert off.later_term == 5
    assert off.last_contact_ns == site.link.last_received_ns
    assert off.proof.endswith(": 192.0.2.2 b0 ()")


def test_a_command_that_fails_says_so() -> None:
    site = Site(*FAILS)
    site.fence.begin()
    stays = site.told.get(timeout=30)
    assert isinstance(stays, e.FenceFailed)
    assert "--peer-fence-command /bin/sh for 192.0.2.2 failed (exit code 1)" in stays.why


def test_a_standby_that_is_heard_before_the_command_begins_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread may begin late on a busy host."""
    site = Site(*WORKS)
    begin = site.fence._call.start

    def late(call: Callable[[], object]) -> bool:
        site.link.last_received_ns += 1
        return begin(call)

    monkeypatch.setattr(site.fence._call, "start", late)
    site.fence.begin()
    assert site.told.get(timeout=30) == e.FenceFailed("")


def test_the_command_is_broken_off_once_the_standby_is_heard(tmp_path: Path) -> None:
    """The link may break again at once. Then the standby has its turn, and both hosts would be switched off."""
    begun = tmp_path / "begun"
    site = Site("/bin/sh", "-c", f"echo > {begun}; sleep 20; exit 0")
    site.fence.begin()
    until(begun.exists, "the command's beginning")
    site.link.last_received_ns += 1
    assert site.told.get(timeout=10) == e.FenceFailed("")


def test_nobody_is_switched_off_for_a_connection_that_is_dead_alone() -> None:
    """A standby that lives answers on the next one."""
    site = Site(*WORKS)
    assert site.fence.standoff() is not None
    site.link.lost_ns = time.monotonic_ns()
    assert site.fence.standoff() is None
    site.link.lost_ns = None
    assert site.fence.standoff() is None


def test_nobody_is_switched_off_without_a_command() -> None:
    assert Site().fence.standoff() is None


def test_a_standby_that_is_far_away_has_a_longer_turn() -> None:
    """Such a standby listens for three round trips, and both sides have to count the same turns."""
    site = Site(*WORKS)
    site.link.round_trip_ns = 700 * MS
    standoff = site.fence.standoff()
    assert standoff is not None
    assert standoff.turns.peer_timeout_ns == 2100 * MS


def test_a_command_that_is_not_there_is_told_beforehand() -> None:
    assert Site(*WORKS).fence.trouble() == ""
    assert "--peer-fence-command: no-such-program cannot be run" in Site("no-such-program").fence.trouble()
