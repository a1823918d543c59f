"""Cheap Prometheus histograms and summaries: recording a value takes two additions, and a scrape does the rest.

An epoch makes over a dozen observations. With the classes of prometheus_client, each takes four calls and two locks.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from time import monotonic

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.core import HistogramMetricFamily, SummaryMetricFamily
from prometheus_client.utils import INF, floatToGoString


class Histogram:
    """A histogram without labels. Thread-safe."""

    def __init__(self, name: str, text: str, *, buckets: Sequence[float], registry: CollectorRegistry) -> None:
        """Add the histogram `name` to `registry`, with `text` as its help. `buckets`: the inclusive upper bounds in
        ascending order, without infinity.
        """
        self._name, self._text, self._bounds = name, text, (*buckets, INF)
        self._counts, self._sum = [0] * len(self._bounds), 0.0
        self._lock = threading.Lock()
        registry.register(self)

    def observe(self, value: float) -> None:
        with self._lock:
            self._counts[bisect_left(self._bounds, value)] += 1
            self._sum += value

    @contextmanager
    def time(self) -> Iterator[None]:
        """Observe the duration of a block in seconds, also if it raises."""
        start = monotonic()
        try:
            yield
        finally:
            self.observe(monotonic() - start)

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            counts, total = list(accumulate(self._counts)), self._sum
        buckets = list(zip(map(floatToGoString, self._bounds), counts, strict=True))
        yield HistogramMetricFamily(self._name, self._text, buckets, total)


class PhaseSummary:
    """A Prometheus summary of the seconds spent in each phase of an operation, with the label `phase`. Thread-safe."""

    def __init__(self, name: str, text: str, *, phases: Sequence[str], registry: CollectorRegistry) -> None:
        self._name, self._text, self._phases = name, text, phases
        self._counts, self._sums_ns = [0] * len(phases), [0] * len(phases)
        self._lock = threading.Lock()
        registry.register(self)

    def observe(self, times_ns: Sequence[int]) -> None:
        """Record one run of the operation: `times_ns` has the duration of each phase, in order. A 0 is skipped."""
        with self._lock:
            for index, time_ns in enumerate(times_ns):
                if time_ns:
                    self._counts[index] += 1
                    self._sums_ns[index] += time_ns

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            rows = list(zip(self._phases, self._counts, self._sums_ns, strict=True))
        family = SummaryMetricFamily(self._name, self._text, labels=["phase"])
        for phase, count, sum_ns in rows:
            family.add_metric([phase], count, sum_ns / 1e9)
        yield family
