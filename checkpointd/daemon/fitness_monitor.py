"""Gathers the evidence that this host can run a guest, without ever blocking the caller (docs/design/fitness.md)."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final, TypeAlias

from checkpointd.util.errors import BUG_HINT
from checkpointd.util.fitness import OK, UNKNOWN, Condition, Evidence, Fitness, Resource
from checkpointd.util.problem import Problem
from checkpointd.util.threads import Poller

log = logging.getLogger(__name__)

EvidenceSource: TypeAlias = Callable[[], Evidence]  # thread-safe and non-blocking, such as Probe.evidence

# ns; a test that takes longer has hung. A busy disk completes a flush within seconds.
DEADLINE_NS: Final = 15_000_000_000
# A test has hung only if this many calls of evidence(), spread over the deadline, have found it running. So the time in
# which the whole process was stopped is not attributed to the resource.
READINGS: Final = 10
# An ok result becomes unknown once the next one is late by the deadline divided by this. So if the tests of both hosts
# hang at the same time, neither host is still ok when the other has failed.
LATE_DIVISOR: Final = 3
CLOSE_TIMEOUT: Final = 0.2  # s that close() waits for a running test; well below the heartbeat timeout


class Probe:
    """Repeats a blocking test of a resource on a separate thread, and provides its last result. Thread-safe."""

    def __init__(
        self,
        name: str,
        test: Callable[[], Evidence],
        clock: Callable[[], int],
        *,
        interval: float,
        hung: Evidence,
        finish: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare a thread called `name` that runs `test` every `interval` seconds, and `finish` after the last test.
        evidence() returns `hung` while a test has been running for longer than DEADLINE_NS.
        """
        self._name = name
        self._test = test
        self._clock = clock
        self._interval = interval
        self._hung = hung
        self._poller = Poller(name, self._poll, finish=finish)
        self._lock = threading.Lock()  # for the fields below
        self._result = UNKNOWN
        self._result_ns = self._read_ns = clock()
        self._running_ns: int | None = None  # for how long readings have found the test running; None: none runs

    def start(self) -> None:
        """Start the first test. Raises RuntimeError if there is no thread for it."""
        self._poller.start()

    def close(self) -> None:
        """Start no further test. A running one is abandoned after CLOSE_TIMEOUT seconds, or at once if it has hung."""
        self._poller.stop(CLOSE_TIMEOUT if (self._running_ns or 0) < DEADLINE_NS else 0)

    def evidence(self) -> Evidence:
        """Return the result of the last test, or UNKNOWN if it was ok but is outdated. If the current test has run for
        DEADLINE_NS, return the constructor's `hung` value instead.

        Call this at least once a second. A longer gap between calls counts only in part as the test's running time, so
        that a stall of this whole process is not taken for a hung test.
        """
        with self._lock:
            now_ns = self._clock()
            if self._running_ns is not None:
                self._running_ns += min(now_ns - self._read_ns, DEADLINE_NS // READINGS)
                self._read_ns = now_ns
                if self._running_ns >= DEADLINE_NS:
                    return self._hung
            late = now_ns - self._result_ns > self._interval * 1e9 + DEADLINE_NS // LATE_DIVISOR
            return UNKNOWN if late and self._result.ok else self._result

    def _poll(self) -> float:
        with self._lock:
            self._running_ns, self._read_ns = 0, self._clock()
        result = self._test_once()
        with self._lock:
            # A resource that completes each test too late must not count as ok between the deadlines.
            late = self._running_ns >= DEADLINE_NS
            self._result, self._result_ns, self._running_ns = self._hung if late else result, self._clock(), None
        return self._interval

    def _test_once(self) -> Evidence:
        try:
            return self._test()
        except Exception as error:  # a bug in a test, or a shortage of descriptors, must not move a guest
            problem = Problem("probe-failed", f"The probe {self._name} could not run: {error!r}.", BUG_HINT)
            if problem != self._result.problem:
                log.exception("%s", problem)
            return Evidence(Condition.UNKNOWN, problem)


class FitnessMonitor:
    """Combines the evidence on this host's storage, state directory, client network and device model into one Fitness,
    and reports their failures and recoveries.
    """

    def __init__(
        self,
        *,
        storage: EvidenceSource,
        state_directory: EvidenceSource,
        client_network: EvidenceSource,
        device_model: EvidenceSource = lambda: OK,
    ) -> None:
        self._sources = storage, state_directory, client_network, device_model
        self._failed: set[Resource] = set()  # resources whose failure was reported, and that have not recovered

    def read(self) -> Fitness:
        """Return the fitness as of now. Thread-safe and non-blocking."""
        storage, state_directory, client_network, device_model = self._sources
        return Fitness(storage(), state_directory(), client_network(), device_model())

    def report(self, fitness: Fitness, guest: str, alarm: Callable[[Problem], object]) -> None:
        """Call `alarm` for each resource that has newly failed in `fitness`, and log each recovery. Not thread-safe."""
        for resource, evidence in fitness.by_resource().items():
            if evidence.failed and evidence.problem and resource not in self._failed:
                self._failed.add(resource)
                alarm(evidence.problem)
            elif evidence.ok and resource in self._failed:
                self._failed.remove(resource)
                log.info("%s: The %s of this host works again.", guest, resource.replace("-", " "))
