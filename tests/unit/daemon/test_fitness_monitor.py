"""The deadlines of a probe, and the alarms of the monitor."""

from __future__ import annotations

from collections.abc import Iterator
from queue import Queue
from threading import Semaphore

import pytest

from checkpointd.daemon import fitness_monitor
from checkpointd.daemon.fitness_monitor import FitnessMonitor, Probe
from checkpointd.util.fitness import OK, UNKNOWN, Condition, Evidence
from checkpointd.util.problem import Problem
from tests.support.harness.processes import TIMEOUT

HUNG = Evidence.of(Problem("state-directory-failed", "It hangs."))


class SteppedProbe:
    """A probe whose test is always running, until finish() supplies its result."""

    def __init__(self) -> None:
        self.now = 0
        self.results = Queue[Evidence | Exception | None]()
        self._started = Semaphore(0)
        self.probe = Probe("test", self._test, lambda: self.now, interval=0, hung=HUNG)
        self.probe.start()
        assert self._started.acquire(timeout=TIMEOUT)

    def _test(self) -> Evidence:
        self._started.release()
        if isinstance(result := self.results.get(), Exception):
            raise result
        if result is None:  # the end of the test
            self.results.put(None)
        return result or OK

    def finish(self, result: Evidence | Exception) -> Evidence:
        self.results.put(result)
        assert self._started.acquire(timeout=TIMEOUT)
        return self.probe.evidence()

    def after(self, seconds: int) -> Evidence:
        self.now += seconds * 10**9
        return self.probe.evidence()


@pytest.fixture
def stepped(monkeypatch: pytest.MonkeyPatch) -> Iterator[SteppedProbe]:
    monkeypatch.setattr(fitness_monitor, "DEADLINE_NS", 15 * 10**9)
    made = SteppedProbe()
    yield made
    made.results.put(None)
    made.probe.close()


def test_hung_probe_is_unknown_then_failed_until_punctual_result(stepped: SteppedProbe) -> None:
    assert (stepped.after(0), stepped.finish(OK)) == (UNKNOWN, OK)
    assert [stepped.after(1) for _ in range(15)] == [OK] * 5 + [UNKNOWN] * 9 + [HUNG]
    assert (stepped.finish(OK), stepped.finish(OK)) == (HUNG, OK)


def test_stopped_process_is_no_failure(stepped: SteppedProbe) -> None:
    assert (stepped.finish(OK), stepped.after(3600), stepped.finish(OK)) == (OK, UNKNOWN, OK)


def test_exception_is_no_failure(stepped: SteppedProbe) -> None:
    result = stepped.finish(KeyError("bug"))
    assert result.condition is Condition.UNKNOWN
    assert "KeyError" in str(result.problem)
    assert stepped.finish(OK) == OK


def test_monitor_raises_one_alarm_per_failure() -> None:
    results = [UNKNOWN, HUNG, HUNG, UNKNOWN, HUNG, OK, HUNG]
    monitor = FitnessMonitor(storage=lambda: OK, state_directory=iter(results).__next__, client_network=lambda: OK)
    alarms: list[Problem] = []
    for _ in results:
        monitor.report(monitor.read(), "web", alarms.append)
    assert alarms == [HUNG.problem] * 2
