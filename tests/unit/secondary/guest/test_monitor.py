"""FailoverMonitor never runs a check twice concurrently, and reports one that hangs."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from checkpointd.secondary.guest.monitor import CHECK_HUNG_NS, CHECK_PENDING, FailoverMonitor, FenceChecked, HostChecked
from checkpointd.util.problem import Problem
from tests.support.harness.processes import until

LIMIT = 60.0  # s
MISSING = Problem("requirements-missing", "A file is missing.")


class Host:
    """A host whose check may hang."""

    def __init__(self) -> None:
        self.responsive = threading.Event()
        self.responsive.set()
        self.result: Problem | None = None
        self.boot_result: Problem | None = None
        self.checks = 0
        self.now_ns = 0
        self.events: list[HostChecked] = []
        host, fencer = Mock(clock=lambda: self.now_ns), Mock(test_fence=lambda: None)
        host.readiness.problem = lambda info, memory=True, **_: self.check() if memory else self.boot_result
        self.worker = worker = Mock(problem=lambda: None, would_boot=False)
        self.monitor = FailoverMonitor("uuid", host, fencer, worker, Mock(events=Mock(put=self.events.append)))

    def check(self) -> Problem | None:
        self.checks += 1
        assert self.responsive.wait(LIMIT)
        return self.result

    def start_check(self) -> None:
        self.monitor.due_ns = 0
        self.monitor.check_if_due(Mock(), self.now_ns)

    def run_check(self) -> HostChecked:
        self.start_check()
        self.monitor.close()
        return self.events.pop()


@pytest.fixture
def host() -> Iterator[Host]:
    host = Host()
    yield host
    host.responsive.set()
    host.monitor.close()


def test_check_same_result_is_reported_once(host: Host) -> None:
    for host.result, reported in ((None, True), (MISSING, True), (MISSING, False), (None, True)):
        assert host.monitor.on_host_checked(host.run_check()) == reported


def test_result_follows_the_level_without_another_check(host: Host) -> None:
    host.result = older = Problem("peer-version-older", "QEMU is older.")
    host.monitor.on_host_checked(host.run_check())
    assert host.monitor.problem() == host.monitor.incompatibility == older
    host.worker.would_boot = True
    assert (host.monitor.problem(), host.monitor.incompatibility) == (None, older)
    host.result = host.boot_result = MISSING
    assert host.monitor.on_host_checked(host.run_check())
    assert (host.monitor.problem(), host.monitor.incompatibility) == (MISSING, None)


def test_check_hung_is_reported_and_not_started_again(host: Host) -> None:
    host.monitor.on_host_checked(host.run_check())
    host.responsive.clear()
    host.start_check()
    until(lambda: host.checks == 2, "the check")
    host.now_ns = CHECK_HUNG_NS
    host.start_check()
    assert host.monitor.problem() is None
    host.now_ns = 120_000_000_000
    assert "has hung for 120 s" in str(host.monitor.problem())
    host.responsive.set()
    host.monitor.close()
    assert host.monitor.problem() is None
    assert host.checks == 2


@pytest.mark.parametrize("was_running", [False, True])
def test_result_for_an_earlier_domain_with_other_needs_does_not_count(host: Host, *, was_running: bool) -> None:
    monitor, earlier = host.monitor, host.run_check()
    if not was_running:
        monitor.on_host_checked(earlier)
    monitor.start_session(Mock(), "192.0.2.1", needs_fence=False)
    if was_running:
        monitor.on_host_checked(earlier)
    monitor.on_fence_checked(FenceChecked(None, new_session=not was_running))
    assert (monitor.problem(), monitor.due_ns) == (CHECK_PENDING, host.now_ns)
    monitor.on_host_checked(host.run_check())
    assert monitor.problem() is None


def test_check_exception_becomes_a_problem(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "check", lambda: 1 // 0)
    assert "ZeroDivisionError" in str(host.run_check().problem)


def test_monitor_result_changes_only_together_with_its_report(host: Host) -> None:
    host.result = MISSING
    event = host.run_check()
    assert host.monitor.problem() == CHECK_PENDING
    assert host.monitor.on_host_checked(event)
    assert host.monitor.problem() == MISSING
