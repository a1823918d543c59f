"""The primary's fence command: its environment, its results, and when it is not run."""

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
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.wire.contact import LastContact, uptime_ns
from checkpointd.wire.messages import HelloAck
from tests.support.processes import until

MS = 1_000_000
S = 1000 * MS
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 9, 9, "xen", HostIdentity("a0", 0, 0))
HELLO_ACK = HelloAck(1, 1, 0, 1, True, 1, HostIdentity("b0/4026532000", 7, 7), peer_timeout_ns=1 * S, fence_ns=30 * S)
PRINT_TARGET = 'echo "$CHECKPOINTD_FENCE_HOST $CHECKPOINTD_FENCE_BOOT_ID ($CHECKPOINTD_FENCE_DOMID)"'
WORKS = ("/bin/sh", "-c", PRINT_TARGET)
FAILS = ("/bin/sh", "-c", f"{PRINT_TARGET}; exit 1")


class Site:
    """A control link whose last contact was so long ago that the primary's fencing window is open."""

    def __init__(self, *command: str) -> None:
        ago = uptime_ns() - (1 + 30 + 2) * S
        self.link = SimpleNamespace(
            last_received_ns=time.monotonic_ns() - 33 * S,
            lost_ns=time.monotonic_ns() - 30 * S,
            contact=LastContact(ago, ago),
            round_trip_ns=0,
            peer_address="192.0.2.2",
        )
        self.peer = SimpleNamespace(hello_ack=HELLO_ACK)
        self.results: SimpleQueue[e.PrimaryEvent] = SimpleQueue()
        options = PrimaryOptions(domid=4, on_peer_loss="continue", peer_fence_command=command or None)
        self.fence = SecondaryFencer(options, INFO, 3, cast("Any", self.peer), cast("Any", self.link), self.results.put)


def test_fence_success_reports_target_and_later_term() -> None:
    site = Site(*WORKS)
    site.fence.start()
    fenced = site.results.get(timeout=30)
    assert isinstance(fenced, e.PeerFenced)
    assert fenced.later_term == 5
    assert fenced.last_contact_ns == site.link.last_received_ns
    assert fenced.proof.endswith(": 192.0.2.2 b0 ()")


def test_fence_failure_reports_error() -> None:
    site = Site(*FAILS)
    site.fence.start()
    failed = site.results.get(timeout=30)
    assert isinstance(failed, e.FenceFailed)
    assert "--peer-fence-command /bin/sh for 192.0.2.2 failed (exit code 1)" in str(failed.error)


def test_fence_peer_responds_before_start_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread may start late on a busy host."""
    site = Site(*WORKS)
    begin = site.fence._call.start

    def late(call: Callable[[], object]) -> bool:
        site.link.last_received_ns += 1
        return begin(call)

    monkeypatch.setattr(site.fence._call, "start", late)
    site.fence.start()
    assert site.results.get(timeout=30) == e.FenceFailed()


def test_fence_peer_responds_during_command_is_cancelled(tmp_path: Path) -> None:
    """If the link broke again, the secondary's window would be open too, and both hosts would be fenced."""
    begun = tmp_path / "begun"
    site = Site("/bin/sh", "-c", f"echo > {begun}; sleep 20; exit 0")
    site.fence.start()
    until(begun.exists, "the command's start")
    site.link.last_received_ns += 1
    assert site.results.get(timeout=10) == e.FenceFailed()


def test_schedule_is_none_until_reconnecting_has_failed() -> None:
    """A running secondary replies on the next connection."""
    site = Site(*WORKS)
    assert site.fence.schedule() is not None
    site.link.lost_ns = time.monotonic_ns()
    assert site.fence.schedule() is None
    site.link.lost_ns = None
    assert site.fence.schedule() is None


def test_schedule_without_command_is_none() -> None:
    assert Site().fence.schedule() is None


def test_schedule_with_long_round_trip_extends_timeout() -> None:
    """A distant secondary waits for three round trips, and both hosts must compute the same windows."""
    site = Site(*WORKS)
    site.link.round_trip_ns = 700 * MS
    schedule = site.fence.schedule()
    assert schedule is not None
    assert schedule.windows.peer_timeout_ns == 2100 * MS


def test_check_command_reports_missing_executable() -> None:
    assert Site(*WORKS).fence.check_command() is None
    problem = Site("no-such-program").fence.check_command()
    assert problem is not None
    assert "--peer-fence-command" in problem.message
    assert "no-such-program" in problem.message
