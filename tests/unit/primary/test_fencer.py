"""The primary's fence command: its environment, its results, and when it is not run."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from queue import Queue
from types import SimpleNamespace
from typing import Any, cast

import pytest

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.primary.fencer import SecondaryFencer
from checkpointd.primary.machine import events as e
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.wire.messages import HelloAck
from tests.support.harness.processes import TIMEOUT, until

MS = 1_000_000
S = 1000 * MS
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 9, 9, "xen", HostIdentity("a0", 0, 0))
HELLO_ACK = HelloAck(1, 1, 0, 1, True, 1, HostIdentity("b0/4026532000", 7, 7))
PRINT_TARGET = 'echo "$CHECKPOINTD_FENCE_HOST $CHECKPOINTD_FENCE_BOOT_ID ($CHECKPOINTD_FENCE_DOMID)"'
WORKS = ("/bin/sh", "-c", PRINT_TARGET)
FAILS = ("/bin/sh", "-c", f"{PRINT_TARGET}; exit 1")


class Site:
    """A control link that was lost half a minute ago."""

    def __init__(self, *command: str, check: tuple[str, ...] | None = None) -> None:
        self.link = SimpleNamespace(
            last_received_ns=time.monotonic_ns() - 33 * S,
            lost_ns=time.monotonic_ns() - 30 * S,
            peer_address="192.0.2.2",
        )
        self.peer = SimpleNamespace(hello_ack=HELLO_ACK)
        self.results: Queue[e.PrimaryEvent] = Queue()
        options = PrimaryOptions(
            domid=4, fence_timeout=60 * S, on_peer_loss="fence", fence_command=command, fence_check=check
        )
        self.fence = SecondaryFencer(options, INFO, cast("Any", self.peer), cast("Any", self.link), self.results.put)


def test_fence_success_reports_target() -> None:
    site = Site(*WORKS)
    site.fence.start()
    fenced = site.results.get(timeout=30)
    assert isinstance(fenced, e.PeerFenced)
    assert fenced.last_contact_ns == site.link.last_received_ns
    assert fenced.proof.endswith(": 192.0.2.2 b0 ()")


def test_fence_failure_reports_error() -> None:
    site = Site(*FAILS)
    site.fence.start()
    failed = site.results.get(timeout=30)
    assert isinstance(failed, e.FenceFailed)
    assert "--fence-command /bin/sh for 192.0.2.2 failed (exit code 1)" in str(failed.error)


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
    begun = tmp_path / "begun"
    site = Site("/bin/sh", "-c", f"echo > {begun}; sleep 20; exit 0")
    site.fence.start()
    until(begun.exists, "the command's start")
    site.link.last_received_ns += 1
    assert site.results.get(timeout=TIMEOUT) == e.FenceFailed()


def test_fence_after_reconnection_is_cancelled() -> None:
    site = Site(*WORKS)
    site.link.lost_ns = None
    site.fence.start()
    assert site.results.get(timeout=TIMEOUT) == e.FenceFailed()


def checked(site: Site, now_ns: int) -> str:
    """Run a check if one is due, and return the resulting problem's code, or ""."""
    site.fence.check_if_due(now_ns)
    site.fence._check_call.wait(30)
    return site.fence.problem.code if site.fence.problem else ""


def test_check_reports_missing_executable() -> None:
    site = Site("no-such-program")
    site.link.lost_ns = None
    assert checked(site, 0) == "fence-not-executable"


def test_check_runs_once_a_minute_and_after_reconnecting(tmp_path: Path) -> None:
    on = tmp_path / "on"
    site = Site(*WORKS, check=("test", "-e", str(on)))
    assert checked(site, 0) == "", "the host of a lost secondary may be off"
    site.link.lost_ns = None
    assert checked(site, 0) == "fence-check-failed"
    on.touch()
    assert (checked(site, 59 * S), checked(site, 60 * S)) == ("fence-check-failed", "")
    on.unlink()
    site.link.lost_ns = 1
    assert checked(site, 61 * S) == ""
    site.link.lost_ns = None
    assert checked(site, 62 * S) == "fence-check-failed"
