"""The histogram and the summary export the same as those of prometheus_client."""

from __future__ import annotations

import prometheus_client

from checkpointd.daemon.distributions import Histogram, PhaseSummary
from checkpointd.daemon.metrics import PAGES, Metrics


def test_histogram_equals_that_of_the_library() -> None:
    own, library = Metrics(), Metrics()
    histogram = Histogram("pages", "Text.", buckets=PAGES, registry=own.registry)
    reference = prometheus_client.Histogram("pages", "Text.", buckets=PAGES, registry=library.registry)
    for value in (0, *PAGES, *(bound + 0.5 for bound in PAGES)):
        histogram.observe(value)
        reference.observe(value)
        assert own.text() == library.text()


def test_summary_omits_phases_that_were_not_reached() -> None:
    own, library = Metrics(), Metrics()
    summary = PhaseSummary("seconds", "Text.", phases=("a", "b"), registry=own.registry)
    reference = prometheus_client.Summary("seconds", "Text.", ["phase"], registry=library.registry)
    summary.observe((500_000_000, 250_000_000))
    summary.observe((2_000_000_000, 0))
    for phase, seconds in ("a", 0.5), ("b", 0.25), ("a", 2):
        reference.labels(phase).observe(seconds)
    assert own.text() == library.text()
