"""What the metrics of all daemons are built from: a registry that labels each sample, and series that daemons share."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, TypeVar

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Enum,
    Gauge,
    Histogram,
    Info,
    ProcessCollector,
    Summary,
    generate_latest,
)

from checkpointd import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from prometheus_client import Metric

# Buckets in seconds. The parts of a pause take tens of microseconds, a whole pause 0.5 ms to 1 s. Steps of 2 to 2.5
# keep the error of a quantile below that factor. (The buckets of prometheus_client begin at 5 ms.)
SECONDS = (
    *(1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4),
    *(5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5),
)

# States of an engine or a standby. In those of PROTECTED the guest is protected. In those of NOT_MEANT nobody means to
# protect it. In every other state it ought to be protected and is not.
PROTECTED = frozenset({"protected", "standby"})
NOT_MEANT = frozenset({"retiring", "over", "waiting", "ended", "invalidated"})

NS = 1e9  # nanoseconds in a second
NEVER = math.nan  # the value of a gauge for a moment that has not come: a scrape leaves such a gauge out

MetricT = TypeVar("MetricT", Counter, Gauge, Histogram, Summary)


class Registry(CollectorRegistry):
    """Adds to every sample the labels that `labelled` returns.

    Gauges of moments that have not come (NEVER) are left out, because 0 would read as 1970. So are the `_created`
    samples of counters, which Prometheus does not use.
    """

    def __init__(self, labelled: Callable[[Mapping[str, str]], dict[str, str]]) -> None:
        super().__init__()
        self._labelled = labelled

    def collect(self) -> Iterator[Metric]:
        for family in super().collect():
            family.samples = [
                sample._replace(labels=self._labelled(sample.labels))
                for sample in family.samples
                if not math.isnan(sample.value) and not sample.name.endswith("_created")
            ]
            yield family


class Follow:
    """Makes a counter follow a total that is kept elsewhere. If the total has fallen, it was counted anew from 0."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._seen = 0

    def set(self, total: int) -> None:
        self._counter.inc(total - self._seen if total >= self._seen else total)
        self._seen = total


class Since:
    """Sets two gauges: since when a guest is protected, and since when it is not although it ought to be. At most one
    of them has a value at a time.
    """

    def __init__(self, protected: Gauge, unprotected: Gauge, clock: Callable[[], float]) -> None:
        self._protected, self._unprotected, self._clock = protected, unprotected, clock
        self._told: Gauge | None = None
        for gauge in (protected, unprotected):
            gauge.set(NEVER)

    def state(self, state: str) -> None:
        tells: Gauge | None = self._unprotected
        if state in PROTECTED:
            tells = self._protected
        elif state in NOT_MEANT:
            tells = None
        if tells is self._told:
            return
        for gauge in (self._protected, self._unprotected):
            gauge.set(self._clock() if gauge is tells else NEVER)
        self._told = tells


class Metrics:
    """The base class of all metrics: has a registry, and makes series in it. A subclass adds in labelled() the labels
    that say whose they are.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self.registry = Registry(self.labelled)

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return all labels that a sample is shown with. `labels`: those that its series has."""
        return dict(labels)

    def describe_process(self) -> None:
        """Add the metrics that every daemon has about its own process: memory, CPU, version, log records lost."""
        ProcessCollector(registry=self.registry)  # memory, descriptors, CPU
        info = Info("checkpointd_build", "Version of this daemon.", registry=self.registry)
        info.info({"version": __version__})
        self._logs_lost = self._gauge(
            "log_records_lost", "Log records lost since the start because stderr was blocked."
        )

    def follow_logs(self, lost: Callable[[], int]) -> None:
        """Have each scrape call `lost` to show how many log records were lost so far."""
        self._logs_lost.set_function(lost)

    def text(self) -> str:
        """Return all metrics in the text format of Prometheus."""
        return generate_latest(self.registry).decode()

    def _seconds(self, name: str, text: str, buckets: Sequence[float] = SECONDS) -> Histogram:
        return Histogram(f"checkpointd_{name}_seconds", text, buckets=buckets, registry=self.registry)

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"checkpointd_{name}_total", text, labels, registry=self.registry)

    def _gauge(self, name: str, text: str) -> Gauge:
        return Gauge(f"checkpointd_{name}", text, registry=self.registry)


class GuestMetrics(Metrics):
    """The metrics about one guest's protection that its engine and its standby both have."""

    def __init__(self, states: Sequence[str], clock: Callable[[], float] = time.time) -> None:
        super().__init__(clock)
        self._commit = self._seconds("epoch_commit", "Committing an epoch to the replica.")
        self._committed_at = self._gauge(
            "last_committed_timestamp_seconds", "When the last epoch was committed; no sample before the first."
        )
        self._committed_at.set(NEVER)
        self._lag = self._gauge("lag_epochs", "Epochs that are not in the replica yet.")
        self._peer = self._gauge("peer_connected", "1: the other side is heard.")
        self._alarms = self._counter("alarms", "Alarms raised; the log says which.")
        self._storage_stalled = self._gauge(
            "storage_stalled_seconds", "How long I/O to a volume of the guest on this host has hung; 0: it does not."
        )
        self._states = Enum(
            "checkpointd_state", "State of the domain's protection.", states=list(states), registry=self.registry
        )
        self._since = Since(
            self._gauge("protected_timestamp_seconds", "Since when the guest is protected; no sample while it is not."),
            self._gauge(
                "unprotected_timestamp_seconds",
                "Since when the guest is not protected and ought to be; no sample otherwise.",
            ),
            clock,
        )

    def committed(self, nanoseconds: int) -> None:
        """Count an epoch that has become the replica. Its commit took `nanoseconds`."""
        self._commit.observe(nanoseconds / NS)
        self._committed_at.set(self._clock())

    def lag(self, epochs: int) -> None:
        self._lag.set(epochs)

    def peer_connected(self, connected: bool) -> None:
        self._peer.set(connected)

    def storage_stalled(self, seconds: float) -> None:
        """Set for how long I/O to this host's storage of the guest has hung; 0: it does not."""
        self._storage_stalled.set(seconds)

    def alarm(self) -> None:
        self._alarms.inc()

    def state(self, state: str) -> None:
        self._states.state(state)
        self._since.state(state)


def each(metric: MetricT, values: Sequence[str]) -> dict[str, MetricT]:
    """Make a child of `metric` for every value of its label at once, so that none is missing in a scrape."""
    return {value: metric.labels(value) for value in values}
