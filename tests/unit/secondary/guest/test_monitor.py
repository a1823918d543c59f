"""BackgroundCheck never runs twice concurrently, and reports a check that hangs."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from checkpointd.secondary.guest.monitor import CHECK_HUNG_NS, CHECK_PENDING, BackgroundCheck
from checkpointd.util.problem import Problem
from tests.support.processes import until

LIMIT = 20.0  # s
MISSING = Problem("file-missing", "A file is missing.")


class Host:
    """A host whose check may hang."""

    def __init__(self) -> None:
        self.responsive = threading.Event()
        self.responsive.set()
        self.result: Problem | None = None
        self.checks = 0
        self.reported: list[Problem | None] = []
        self.background = BackgroundCheck("monitor", self._check, lambda: self.reported.append(self.result))

    def _check(self) -> Problem | None:
        self.checks += 1
        assert self.responsive.wait(LIMIT)
        return self.result

    def run_check(self) -> None:
        self.background.start(0)
        self.background.close()


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr("checkpointd.secondary.guest.monitor.CLOSE_TIMEOUT", LIMIT)  # close() must wait for the check
    host = Host()
    yield host
    host.responsive.set()
    host.background.close()


def test_check_same_result_is_reported_once(host: Host) -> None:
    assert host.background.problem(0) == CHECK_PENDING, "not ready before the first check"
    for host.result in (None, MISSING, MISSING, None):
        host.run_check()
        assert host.background.problem(0) == host.result
    assert host.reported == [None, MISSING, None]


def test_check_hung_is_reported_and_not_started_again(host: Host) -> None:
    host.run_check()
    host.responsive.clear()
    host.background.start(0)
    until(lambda: host.checks == 2, "the check")
    host.background.start(CHECK_HUNG_NS)
    assert host.background.problem(CHECK_HUNG_NS) is None
    assert "has hung for 120 s" in str(host.background.problem(120_000_000_000))
    host.responsive.set()
    host.background.close()
    assert host.background.problem(120_000_000_000) is None
    assert host.checks == 2


def test_check_exception_becomes_a_problem(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host.background, "_check", lambda: 1 // 0)
    host.run_check()
    assert "ZeroDivisionError" in str(host.background.problem(0))
