"""The metrics of each daemon. Every series is in a scrape from the start.

Names have the prefix checkpointd_, base units, and _total for counters. Every series has the label `role`, and one
about a guest has `domain`, its name, and `uuid`: both sides agree on them, and neither a reboot nor a failover changes
them. Epoch numbers and pfns are never labels, because there is no end of them. With ten epochs a second and a scrape
every 15 s a gauge shows one epoch of 150; counters and histograms miss none.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any, TypeVar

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
from prometheus_client.core import GaugeMetricFamily

from checkpointd import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from prometheus_client import Metric

    from checkpointd.native import CaptureResult, MappingStats
    from checkpointd.net.base import OutputStats


# -------------------------------------------------------------------- collector
# What the metrics of all daemons are built from: a registry that labels each sample, and series that daemons share.


# Buckets in seconds. The parts of a pause take tens of microseconds, a whole pause 0.5 ms to 1 s. Steps of 2 to 2.5
# keep the error of a quantile below that factor. (The buckets of prometheus_client begin at 5 ms.)
SECONDS = (
    *(1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4),
    *(5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5),
)

# States of an engine or a standby. In those of PROTECTED the guest is protected. In those of NOT_EXPECTED nobody means
# to protect it. In every other state it ought to be protected and is not.
PROTECTED = frozenset({"protected", "standby"})
NOT_EXPECTED = frozenset({"retiring", "over", "waiting", "ended", "invalidated"})

NS = 1e9  # nanoseconds in a second
NEVER = math.nan  # the value of a gauge for a moment that has not come: a scrape leaves such a gauge out

MetricT = TypeVar("MetricT", Counter, Gauge, Histogram, Summary)


class LabelledRegistry(CollectorRegistry):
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


class CounterMirror:
    """Makes a counter follow a total that is kept elsewhere. If the total has fallen, it was counted anew from 0."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._seen = 0

    def set(self, total: int) -> None:
        self._counter.inc(total - self._seen if total >= self._seen else total)
        self._seen = total


class StateTimestamps:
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
        elif state in NOT_EXPECTED:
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
        self.registry = LabelledRegistry(self.labelled)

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
        self._since = StateTimestamps(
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


# Buckets in seconds for how long output is held: a fraction of the interval, or much longer once the standby is lost.
HELD = (*SECONDS[6:], 5.0, 10.0, 30.0, 60.0, 300.0)
PAGES = tuple(4.0**power for power in range(11))  # buckets in pages: from a single one to those of 4 GiB

PHASES = ("suspend", "harvest", "stage", "context", "audit", "devices", "output", "resume")
EPOCH_RESULTS = ("acked", "failed", "too-large", "abandoned")
FAILOVER_REASONS = ("peer-timeout", "engine-lost")
FENCE_RESULTS = ("fenced", "failed")
MAPPING_EVENTS = ("hits", "misses", "evicted", "invalidated")
PAGE_KINDS = ("data", "zero", "unpopulated", "unchanged")


class ExporterMetrics(Metrics):
    """The exporter's own metrics, and what no other daemon can say: which daemons do not answer, and which guests'
    users get no answers, because the engine has ended and left the guest's output shut.
    """

    def __init__(self) -> None:
        super().__init__()
        self.describe_process()
        self._answers: dict[tuple[str, str], bool] = {}
        self.blocked_guests: Callable[[], list[dict[str, str]]] = (
            list  # names and UUIDs of guests, asked at each scrape
        )
        self.registry.register(self)

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {"role": "exporter", **labels}

    def answered(self, daemons: dict[tuple[str, str], bool]) -> None:
        """Note which daemons, by role and id, answered when they were asked last."""
        self._answers = daemons

    def collect(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            "checkpointd_daemon_up",
            "1: this daemon of the host told its metrics. 0: it runs and did not answer.",
            labels=["role", "id"],
        )
        for daemon, answers in self._answers.items():
            family.add_metric(daemon, answers)
        yield family
        family = GaugeMetricFamily(
            "checkpointd_output_blocked",
            "1: the guest's engine has ended and left its output shut: its users get no answers.",
            labels=["domain", "uuid"],
        )
        for guest in self.blocked_guests():
            family.add_metric((guest["domain"], guest["uuid"]), 1)
        yield family


class PrimaryMetrics(GuestMetrics):
    """Counts what an engine does for its guest. Methods may be called from any thread; none is called in the pause."""

    def __init__(self, domain: str, uuid: str, states: Sequence[str], clock: Callable[[], float] = time.time) -> None:
        super().__init__(states, clock)
        self.describe_process()
        self._whose = {"role": "primary", "domain": domain, "uuid": uuid}
        self._phases = each(
            Summary("checkpointd_epoch_phase_seconds", "Parts of a pause.", ["phase"], registry=self.registry), PHASES
        )
        self._pause = self._seconds("epoch_pause", "From the guest stopped to the guest running.")
        self._ship = self._seconds("epoch_send", "Sending an epoch's frames.")
        self._ack = self._seconds("epoch_ack", "From an epoch staged to its ack.")
        self._heartbeat_rtt = self._seconds("heartbeat_rtt", "Round trip of a heartbeat.")
        self._interval = self._gauge("interval_seconds", "From one pause to the next, as wanted.")
        self._dirty = Histogram(
            "checkpointd_epoch_dirty_pages", "Dirty pages found in an epoch.", buckets=PAGES, registry=self.registry
        )
        self._dirty_total = self._counter("dirty_pages", "Dirty pages found.")
        self._pages = each(
            self._counter(
                "staged_pages",
                "Pages staged, by what is sent of them: data, only that it is zero or gone, "
                "or nothing since the secondary has it (known).",
                "kind",
            ),
            PAGE_KINDS,
        )
        self._sent = self._counter("sent_bytes", "Bytes of epochs sent.")
        self._unreduced = self._counter(
            "uncompressed_bytes", "Bytes that those sent stand for: before they were reduced."
        )
        self._rounds = self._counter("precopy_iterations", "Copies with the guest running.")
        self._epochs = each(self._counter("epochs", "Epochs, by how they ended.", "result"), EPOCH_RESULTS)
        self._mappings = {
            event: CounterMirror(counter)
            for event, counter in each(
                self._counter("mappings", "Uses of the mapping cache.", "event"), MAPPING_EVENTS
            ).items()
        }
        self._mapped = self._gauge("mapped_bytes", "Guest memory kept mapped.")
        self._to_copy = self._gauge("disk_out_of_sync_bytes", "Bytes of the guest's disks that are still to be copied.")
        self._differences = CounterMirror(
            self._counter("disk_scrub_mismatches", "MiB of the standby's disks that differed, and were sent again.")
        )
        self._damaged = self._gauge(
            "disk_damaged_regions", "MiB of the disks that differed once more after that, or that a host cannot read."
        )
        self._hold = self._seconds("output_delay", "From the close of an epoch's output to its release.", buckets=HELD)
        self._waiting = self._gauge(
            "output_waiting_seconds", "How long the oldest packet that is held may have waited."
        )
        self._hold_limit = self._gauge(
            "output_max_delay_seconds", "How long output may wait for its epoch if the standby is heard; 0: for ever."
        )
        self._held_packets = self._gauge("output_buffered_packets", "Packets held until their epoch is acked.")
        self._held_bytes = self._gauge("output_buffered_bytes", "Bytes of the packets held.")
        self._held_limit = self._gauge("output_limit_bytes", "Bytes that may be held; what comes beyond is dropped.")
        self._shut = self._gauge("output_buffering", "1: output is held until acked.")
        self._dropped = self._counter(
            "output_dropped_packets", "Packets that were dropped because the output buffer was full.", "interface"
        )
        self._dropped_of: dict[str, CounterMirror] = {}  # by the guest's interface; made once an interface is known
        self._released = CounterMirror(self._counter("output_released_packets", "Packets let out."))
        self.state(states[0])

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {**self._whose, **labels}

    def paused(self, outcome: CaptureResult) -> None:
        """Count a pause that is over, also one that failed."""
        times = {phase: getattr(outcome, f"{phase}_ns") for phase in PHASES}
        for phase, nanoseconds in times.items():
            if nanoseconds:  # 0: it was not reached
                self._phases[phase].observe(nanoseconds / NS)
        if outcome.pause_ns:
            self._pause.observe(outcome.pause_ns / NS)
            self._dirty.observe(outcome.dirty)
        if outcome.status > 0:  # the dirty set does not fit an arena
            self._epochs["too-large"].inc()
        self._staged(outcome)

    def precopy_iteration(self, outcome: CaptureResult) -> None:
        self._rounds.inc()
        self._staged(outcome)

    def _staged(self, outcome: CaptureResult) -> None:
        self._dirty_total.inc(outcome.dirty)
        self._pages["data"].inc(outcome.pages)
        self._pages["zero"].inc(outcome.zeros)
        self._pages["unpopulated"].inc(outcome.gone)
        self._pages["unchanged"].inc(outcome.known)

    def failed(self) -> None:
        """Count a pause or live round that failed. Its pages stay dirty."""
        self._epochs["failed"].inc()

    def abandoned(self) -> None:
        """Count a staged epoch that will never be acked, because its session is gone."""
        self._epochs["abandoned"].inc()

    def sent_bytes(self, staged: int, sent: int) -> None:
        """Count the bytes of an epoch: `staged` before it was reduced, `sent` after."""
        self._unreduced.inc(staged)
        self._sent.inc(sent)

    def sent(self, nanoseconds: int) -> None:
        self._ship.observe(nanoseconds / NS)

    def disks_out_of_sync(self, nbytes: int) -> None:
        self._to_copy.set(nbytes)

    def scrubbed(self, found: Mapping[str, int]) -> None:
        """Note what a comparison of the guest's disks with the standby's has found, in MiB."""
        self._differences.set(found["differences"])
        self._damaged.set(found["damaged"] + found["unreadable"])

    def acked(self, nanoseconds: int) -> None:
        """Count an epoch that was acked `nanoseconds` after it was staged."""
        self._epochs["acked"].inc()
        self._ack.observe(nanoseconds / NS)

    def interval(self, nanoseconds: int) -> None:
        self._interval.set(nanoseconds / NS)

    def heartbeat_rtt(self, nanoseconds: int) -> None:
        self._heartbeat_rtt.observe(nanoseconds / NS)

    def mappings(self, stats: MappingStats) -> None:
        for event, counter in self._mappings.items():
            counter.set(getattr(stats, event))
        self._mapped.set(stats.mapped_bytes)

    def released(self, nanoseconds: int) -> None:
        """Count an epoch's output that was released `nanoseconds` after it was closed."""
        self._hold.observe(nanoseconds / NS)

    def follow_waiting(self, nanoseconds: Callable[[], int]) -> None:
        """Have each scrape call `nanoseconds` to show for how long output has waited."""
        self._waiting.set_function(lambda: nanoseconds() / NS)

    def max_output_delay(self, nanoseconds: int) -> None:
        """Note the user's --max-output-delay."""
        self._hold_limit.set(nanoseconds / NS)

    def output(self, stats: OutputStats, dropped: Mapping[str, int]) -> None:
        """Note what the output buffer holds, and how many packets of each interface it has dropped ever."""
        self._held_packets.set(stats.buffered_packets)
        self._held_bytes.set(stats.buffered_bytes)
        self._held_limit.set(stats.limit_bytes)
        self._shut.set(stats.buffering)
        for interface, packets in dropped.items():
            if interface not in self._dropped_of:
                self._dropped_of[interface] = CounterMirror(self._dropped.labels(interface))
            self._dropped_of[interface].set(packets)
        self._released.set(stats.released_packets)


class SecondaryMetrics(Metrics):
    """Counts what a secondary does for all its guests. domain() makes the metrics of one guest."""

    def __init__(self, states: Sequence[str], clock: Callable[[], float] = time.time) -> None:
        super().__init__(clock)
        self.describe_process()
        self._names: dict[str, str] = {}  # of the guests, by UUID
        self._standbys: dict[str, ReplicaMetrics] = {}  # by UUID
        self._states = states
        self._strangers = CounterMirror(
            self._counter("auth_failures", "Connections refused: no key we trust, or no open session.")
        )
        self._bad_frames = self._counter("bad_frames", "Frames that broke the protocol.")
        self._epoch_memory = self._gauge("receive_buffer_bytes", "Bytes of epochs arriving.")
        self.registry.register(self)

    def collect(self) -> Iterator[Metric]:
        """Yield the series of all guests, each family once."""
        families: dict[str, Metric] = {}
        for standby in list(self._standbys.values()):
            for family in standby.registry.collect():
                families.setdefault(family.name, family)
                if families[family.name] is not family:
                    families[family.name].samples += family.samples
        yield from families.values()

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        if "uuid" in labels:
            labels = {"domain": self._names.get(labels["uuid"], labels["uuid"]), **labels}
        return {"role": "secondary", **labels}

    def auth_failures(self, total: int) -> None:
        """Note how many connections were refused since the start, at both ports."""
        self._strangers.set(total)

    def bad_frame(self) -> None:
        self._bad_frames.inc()

    def receive_buffer(self, size: int) -> None:
        self._epoch_memory.set(size)

    def name(self, uuid: str, name: str) -> None:
        """Note the guest's name, once it is known or has changed."""
        self._names[uuid] = name

    def domain(self, uuid: str) -> ReplicaMetrics:
        """Make and return the metrics of one guest. From now on each scrape has them all."""
        self._standbys[uuid] = ReplicaMetrics(uuid, self._states, self._clock)
        return self._standbys[uuid]


class ReplicaMetrics(GuestMetrics):
    """Counts what a standby does for one guest."""

    def __init__(self, uuid: str, states: Sequence[str], clock: Callable[[], float]) -> None:
        super().__init__(states, clock)
        self._uuid = uuid
        self._received = self._counter("received_bytes", "Bytes of epochs received.")
        self._epochs = each(self._counter("epochs", "Epochs, by how they ended.", "result"), ("committed", "discarded"))
        self._replica = self._gauge("replica_bytes", "Bytes that the replica takes.")
        self._audited = self._counter("audit_pages", "Pages compared after a commit.")
        self._mismatches = self._counter("audit_mismatches", "Pages that differed: missed dirt.")
        self._ready = self._gauge(
            "ready", "0: a failover of the guest to this standby would fail now; status says why."
        )
        self._split_brain = self._gauge("split_brain", "1: a primary was refused, because both copies have changed.")
        self._failovers = each(self._counter("failovers", "Guests activated.", "reason"), FAILOVER_REASONS)
        self._fences = each(self._counter("fence_attempts", "Attempts to fence.", "result"), FENCE_RESULTS)
        self._not_held = self._counter(
            "delta_parts_rejected", "Parts whose changes did not fit what is held, and were asked for as they are."
        )
        self._disks_synced = self._gauge("disks_synced_epoch", "The last epoch that is on the volumes of its disks.")
        self._disks_copied = self._gauge("disks_resynced_bytes", "Bytes that a copy of its disks has brought here.")
        self._disks_journal = self._gauge("disks_journal_ratio", "How full the journal of its disks is.")
        self._undo_bytes = self._gauge("disks_undo_log_bytes", "Size of the undo log of a resync of its disks.")
        self._undo_overflowed = self._gauge(
            "disks_undo_log_overflowed", "1: its disks here are inconsistent, and the resync cannot be rolled back."
        )

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {"uuid": self._uuid, **labels}

    def received(self, size: int) -> None:
        self._received.inc(size)

    def committed(self, nanoseconds: int) -> None:
        self._epochs["committed"].inc()
        super().committed(nanoseconds)

    def discarded(self) -> None:
        """Count an epoch that was dropped before all of it had arrived."""
        self._epochs["discarded"].inc()

    def delta_rejected(self) -> None:
        """Count a part that was refused, because its changes do not fit the pages held here."""
        self._not_held.inc()

    def disks(self, status: Mapping[str, Any] | None) -> None:
        """Show how far the guest's disks are, by GuestDisks.status()."""
        if status is not None:
            self._disks_synced.set(status["epoch"] or 0)
            self._disks_copied.set(status.get("copied_bytes") or 0)
            self._disks_journal.set(status.get("journal_used") or 0)
            self._undo_bytes.set(status.get("undo_log_bytes") or 0)
            self._undo_overflowed.set(status.get("undo_log") == "overflowed" and status["state"] != "in-use")

    def replica_bytes(self, size: int) -> None:
        self._replica.set(size)

    def audited(self, pages: int, mismatches: int) -> None:
        self._audited.inc(pages)
        self._mismatches.inc(mismatches)

    def follow_ready(self, ready: Callable[[], bool]) -> None:
        """Have each scrape call `ready`, which tells whether the guest could be run here now, or need not be."""
        self._ready.set_function(ready)

    def follow_split_brain(self, unresolved: Callable[[], bool]) -> None:
        """Have each scrape call `unresolved`, which returns whether the guest's record has a split brain."""
        self._split_brain.set_function(unresolved)

    def failover(self, reason: str) -> None:
        """Count an activation of the guest. `reason` is one of FAILOVER_REASONS."""
        self._failovers[reason].inc()

    def fence_attempt(self, fenced: bool) -> None:
        self._fences["fenced" if fenced else "failed"].inc()
