"""BackgroundCheck never runs twice concurrently, and reports a check that hangs."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from checkpointd.secondary.guest.monitor import CHECK_HUNG_NS, CHECK_PENDING, BackgroundCheck, FailoverMonitor
from checkpointd.util.problem import Problem
from tests.support.processes import until

LIMIT = 60.0  # s
MISSING = Problem("file-missing", "A file is missing.")


class Host:
    """A host whose check may hang."""

    def __init__(self) -> None:
        self.responsive = threading.Event()
        self.responsive.set()
        self.result: Problem | None = None
        self.checks = 0
        self.reported: list[Problem | None] = []
        self.background = BackgroundCheck("monitor", self._check, self.reported.append)

    def _check(self) -> Problem | None:
        self.checks += 1
        assert self.responsive.wait(LIMIT)
        return self.result

    def run_check(self) -> None:
        self.background.start(0)
        self.background.close()


@pytest.fixture
def host() -> Iterator[Host]:
    host = Host()
    yield host
    host.responsive.set()
    host.background.close()


def test_check_same_result_is_reported_once(host: Host) -> None:
    for host.result in (None, MISSING, MISSING, None):
        host.run_check()
    assert host.reported == [None, MISSING, None]


def test_check_hung_is_reported_and_not_started_again(host: Host) -> None:
    host.run_check()
    host.responsive.clear()
    host.background.start(0)
    until(lambda: host.checks == 2, "the check")
    host.background.start(CHECK_HUNG_NS)
    assert host.background.hung(CHECK_HUNG_NS) is None
    assert "has hung for 120 s" in str(host.background.hung(120_000_000_000))
    host.responsive.set()
    host.background.close()
    assert host.background.hung(120_000_000_000) is None
    assert host.checks == 2


def test_check_exception_becomes_a_problem(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host.background, "_check", lambda: 1 // 0)
    host.run_check()
    assert "ZeroDivisionError" in str(host.reported)


def test_monitor_result_changes_only_together_with_its_report() -> None:
    fencer, post, report = Mock(test_fence=lambda: None), Mock(), Mock()
    readiness = Mock(problem=lambda _: MISSING)
    monitor = FailoverMonitor(
        "monitor", fencer, Mock(), readiness, fencer_jobs=Mock(), post=post, clock=lambda: 0, report=report
    )
    monitor.start_session(Mock(), "192.0.2.1")
    monitor._background._run()
    assert monitor.problem() == CHECK_PENDING
    post.call_args.args[0]()
    assert monitor.problem() == MISSING
    report.assert_called_once_with(MISSING)
