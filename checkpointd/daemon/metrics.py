"""The Prometheus metrics of each daemon. Every series is exported from startup.

Names have the prefix checkpointd_, base units, and _total for counters. Every series has the label `role`. A guest's
series also have `domain` (its name) and `uuid`, which are the same on both hosts and survive reboots and failovers.
Epoch numbers and pfns are never labels, because they are unbounded. At ten epochs per second and a scrape every 15 s, a
gauge samples one epoch in 150; counters and histograms cover all.

The series of a guest's state are derived from its StatusSnapshot at each scrape. The others are set by a method here.
A metric is stable only if stable_metrics.py lists it.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Generic, TypeVar

from prometheus_client import CollectorRegistry, Counter, Gauge, Info, Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, StateSetMetricFamily

from checkpointd import __version__
from checkpointd.daemon.distributions import Histogram, PhaseSummary
from checkpointd.daemon.states import GuestState, RoleState, SecondaryState
from checkpointd.daemon.status import (
    Bottleneck,
    ColoStatus,
    LatencyLimit,
    LightEpochStatus,
    PrimaryStatus,
    ReplicaDiskStatus,
    ReplicaStatus,
    ScrubStatus,
    SyncStatus,
    ThrottleCause,
    ThrottleStatus,
)
from checkpointd.daemon.status_snapshot import ProtectionTimer, Status, StatusSnapshot
from checkpointd.util.fitness import NO_EVIDENCE
from checkpointd.wire.messages import Divergence

if TYPE_CHECKING:
    from checkpointd.devices.net.base import OutputStats
    from checkpointd.native import CaptureResult, MappingStats


# Buckets in seconds. The phases of a pause take tens of microseconds, the pause itself 0.5 ms to 1 s. Steps of 2 to 2.5
# keep the error of a quantile below that factor. (The default buckets of prometheus_client start at 5 ms.)
SECONDS = (
    *(1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4),
    *(5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5),
)

NS = 1e9  # nanoseconds in a second
NEVER = math.nan  # value of a timestamp gauge whose event has not occurred; omitted from scrapes

MetricT = TypeVar("MetricT", Counter, Gauge)


class LabelledRegistry(CollectorRegistry):
    """A Prometheus registry that passes each sample's labels through `labelled`, to add those such as `role`.

    It omits timestamp gauges whose event has not occurred (value NEVER), because 0 would read as 1970. It also omits
    the `_created` samples of counters, which Prometheus does not use.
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


class ExternalCounter:
    """Keeps a counter in step with a total that is counted elsewhere. A decrease of the total means a reset to 0."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._seen = 0.0

    def set(self, total: float) -> None:
        self._counter.inc(total - self._seen if total >= self._seen else total)
        self._seen = total


def _gauge_of(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"checkpointd_{name}", text, value)


def _family_of(
    kind: type[GaugeMetricFamily | CounterMetricFamily], name: str, text: str, label: str, values: Mapping[str, float]
) -> Metric:
    family = kind(f"checkpointd_{name}", text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


class Metrics:
    """Base class of all metric sets. A subclass adds its identifying labels in labelled()."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self.registry = LabelledRegistry(self.labelled)

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        """Return the labels to export with a sample: its own `labels`, to which a subclass adds others, like `role`."""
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
        """Register the function that each scrape calls for the number of dropped log records."""
        self._logs_lost.set_function(lost)

    def text(self) -> str:
        """Return all metrics in the text format of Prometheus."""
        return generate_latest(self.registry).decode()

    def _seconds(self, name: str, text: str, buckets: Sequence[float] = SECONDS) -> Histogram:
        return Histogram(f"checkpointd_{name}_seconds", text, buckets=buckets, registry=self.registry)

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"checkpointd_{name}_total", text, labels, registry=self.registry)

    def _gauge(self, name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"checkpointd_{name}", text, labels, registry=self.registry)


class GuestMetrics(Metrics, Generic[Status]):
    """The per-guest metrics that the primary and the secondary share."""

    def __init__(self, states: Sequence[RoleState], clock: Callable[[], float] = time.time) -> None:
        super().__init__(clock)
        self.alarms = 0  # raised so far; a scrape shows them with the next snapshot
        self._alarms_lock = threading.Lock()
        self._states = states
        self._protection = ProtectionTimer(clock)
        self._read_snapshot: Callable[[], StatusSnapshot[Status] | None] = lambda: None
        self.registry.register(self)  # first, so that no counter in a scrape is older than its snapshot
        self._commit = self._seconds("epoch_commit", "Time to commit an epoch to the replica.")
        self._committed_at = self._gauge(
            "last_committed_timestamp_seconds", "Time of the last commit; absent before the first."
        )
        self._committed_at.set(NEVER)
        self._storage_stalled = self._gauge(
            "storage_stalled_seconds", "How long I/O to one of the guest's local volumes has been stalled."
        )

    def follow_snapshot(self, read: Callable[[], StatusSnapshot[Status] | None]) -> None:
        """Register the function that each scrape calls once for the guest's snapshot. While `read` returns None, the
        guest is reported in its role's initial state.
        """
        self._read_snapshot = read

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics that each scrape derives from the guest's latest status snapshot, such as its state."""
        snapshot = self._read_snapshot()
        state = snapshot.status.state if snapshot else self._states[0]
        protected, since = self._protection.observe(snapshot) if snapshot else (None, NEVER)
        yield StateSetMetricFamily(
            "checkpointd_state", "Replication state of the guest.", {str(each): each == state for each in self._states}
        )
        ready = snapshot is not None and not snapshot.status.fault
        yield _gauge_of("ready", "0 if the guest is below its chosen level. See `checkpointd status`.", ready)
        yield _gauge_of(
            "protected_timestamp_seconds",
            "Since when the guest has been protected; absent otherwise.",
            since if protected else NEVER,
        )
        yield _gauge_of(
            "unprotected_timestamp_seconds",
            "Since when the guest has unexpectedly been below its chosen level; absent otherwise.",
            since if protected is False else NEVER,
        )
        yield _gauge_of("peer_connected", "1 if the peer is reachable.", bool(snapshot and snapshot.peer_connected))
        yield CounterMetricFamily(
            "checkpointd_alarms",
            "Alarms raised. See the log for details.",
            snapshot.alarms if snapshot else self.alarms,
        )
        status = snapshot.status if snapshot else None
        yield _gauge_of("term", "The guest's term, which increases with each failover.", status.term if status else 0)
        verdict = GaugeMetricFamily(
            "checkpointd_guest_state",
            "1 for the guest's state and problem code, as this role determines them; absent if it has no part in it.",
            labels=["state", "reason"],
        )
        if status and (not status.inactive or status.state is SecondaryState.ENDED):
            guest_state, problem = status.verdict
            verdict.add_metric([guest_state.value, problem.code if problem else ""], 1)
        yield verdict
        text = "1 with --mode disks, in which `mirrored` is the guest's chosen level."
        yield _gauge_of("disks_mode_enabled", text, status is not None and status.chosen_level is GuestState.MIRRORED)
        fitness = (status.fitness if status else NO_EVIDENCE).by_resource()
        yield _family_of(
            GaugeMetricFamily,
            "resource_failed",
            "1 if this host's storage, state directory, client network or device model has failed for the guest.",
            "resource",
            {resource.value: evidence.failed for resource, evidence in fitness.items()},
        )
        yield from self._collect_status(status)

    def _collect_status(self, status: Status | None) -> Iterator[Metric]:
        """Yield the series that only this role derives from the guest's `status`, which is None at first."""
        raise NotImplementedError

    def committed(self, nanoseconds: int) -> None:
        """Count a committed epoch, and the duration of its commit."""
        self._commit.observe(nanoseconds / NS)
        self._committed_at.set(self._clock())

    def storage_stalled(self, seconds: float) -> None:
        self._storage_stalled.set(seconds)

    def alarm(self) -> None:
        with self._alarms_lock:
            self.alarms += 1


def each(metric: MetricT, values: Sequence[str]) -> dict[str, MetricT]:
    """Create the series of `metric` for each value of its label, so that all are exported at once. Return them by
    value.
    """
    return {value: metric.labels(value) for value in values}


# Buckets in seconds for output delay: a fraction of the interval, or much longer if the secondary is lost.
DELAY_SECONDS = (*SECONDS[6:], 5.0, 10.0, 30.0, 60.0, 300.0)
COLO_SECONDS = (*SECONDS[6:], 5.0, 9.0, 11.0)  # the last bucket has the checkpoints at the default --max-interval
FAILOVER_SECONDS = (
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.0,
    4.0,
    8.0,
    15.0,
    30.0,
    60.0,
    300.0,
)  # from a switchover to a slow fence
PAGES = tuple(4.0**power for power in range(11))  # buckets in pages: from one page to 4 GiB

PHASES = ("suspend", "harvest", "stage", "context", "audit", "devices", "output", "resume")
_phase_times_ns = attrgetter(*(f"{phase}_ns" for phase in PHASES))  # of a CaptureResult
EPOCH_RESULTS = ("acked", "failed", "too-large", "abandoned")
FAILOVER_REASONS = ("peer-timeout", "engine-lost")
SECONDARY_VM_STATES = ("none", "creating", "rolling-back", "comparing", "diverged", "failed")
FENCE_RESULTS = ("fenced", "failed")
MAPPING_EVENTS = ("hits", "misses", "evicted", "invalidated")


class PrimaryMetrics(GuestMetrics[PrimaryStatus]):
    """The metrics of a primary. Thread-safe. No method is called while the guest is suspended."""

    def __init__(
        self, domain: str, uuid: str, states: Sequence[RoleState], clock: Callable[[], float] = time.time
    ) -> None:
        super().__init__(states, clock)
        self.describe_process()
        self._identity = {"role": "primary", "domain": domain, "uuid": uuid}
        self._phases = PhaseSummary(
            "checkpointd_epoch_phase_seconds",
            "Duration of each phase of a pause. The domain is stopped in all phases except suspend. With a device "
            "model, suspend includes its stop and disk flush, devices is the wait for its state, and resume includes "
            "its restart.",
            phases=PHASES,
            registry=self.registry,
        )
        self._pause = self._seconds("epoch_pause", "Time from a checkpoint's suspend request to the resume.")
        self._send_time = self._seconds("epoch_send", "Time to send an epoch.")
        self._ack = self._seconds("epoch_ack", "Time from staging an epoch to its acknowledgement.")
        self._heartbeat_rtt = self._seconds("heartbeat_rtt", "Round-trip time of a heartbeat.")
        self._dirty = Histogram(
            "checkpointd_epoch_dirty_pages", "Dirty pages per epoch.", buckets=PAGES, registry=self.registry
        )
        self._cleans = self._counter("dirty_log_cleans", "Checkpoints that write-protected all pages again.")
        self._sent = self._counter("sent_bytes", "Bytes of epochs sent.")
        self._uncompressed = self._counter("uncompressed_bytes", "Bytes of epochs after deltas, before compression.")
        self._iterations = self._counter("precopy_iterations", "Pre-copy iterations.")
        self._epochs = each(self._counter("epochs", "Epochs, by result.", "result"), EPOCH_RESULTS)
        self._mappings = {
            event: ExternalCounter(counter)
            for event, counter in each(
                self._counter("mappings", "Mapping cache events.", "event"), MAPPING_EVENTS
            ).items()
        }
        self._mapped = self._gauge("mapped_bytes", "Guest memory kept mapped.")
        self._repairs = ExternalCounter(
            self._counter("disk_scrub_repairs", "MiB of replica disks that were unreadable and were resent.")
        )
        self._differing = self._gauge("disk_differing_regions", "MiB of the disks that differ between the hosts.")
        self._unreadable = self._gauge("disk_unreadable_regions", "MiB of the disks that one host cannot read.")
        self._delay = self._seconds(
            "output_delay", "Time from the end of an epoch to its output release.", buckets=DELAY_SECONDS
        )
        self._max_delay = self._gauge("output_max_delay_seconds", "The value of --max-output-delay; 0 means unlimited.")
        self._buffered_bytes = self._gauge("output_buffered_bytes", "Bytes of buffered packets.")
        self._buffer_limit = self._gauge("output_limit_bytes", "Size of the output buffer. Excess packets are dropped.")
        self._buffering = self._gauge(
            "output_buffering", "1 if network output is buffered until its epoch is acknowledged."
        )
        self._dropped = self._counter(
            "output_dropped_packets", "Packets that were dropped because the output buffer was full.", "interface"
        )
        self._dropped_of: dict[str, ExternalCounter] = {}  # by interface; created on first use
        self._released = ExternalCounter(self._counter("output_released_packets", "Packets released."))
        self._waited = ExternalCounter(
            self._counter("output_wait_seconds", "Total time for which the released packets were buffered.")
        )
        self._switchover_failures = self._counter(
            "switchover_failures", "Switchovers that left the guest on this host."
        )
        self._colo_interval = self._seconds(
            "colo_checkpoint_interval", "Time between two checkpoints while COLO is in effect.", COLO_SECONDS
        )
        self._colo_rollback = self._seconds("colo_rollback", "Time to roll the secondary VM back.", COLO_SECONDS)

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {**self._identity, **labels}

    def _collect_status(self, status: PrimaryStatus | None) -> Iterator[Metric]:
        interval_ns, waiting_ns = (status.interval_ns or 0, status.output_waiting_ns) if status else (0, 0)
        yield _gauge_of(
            "interval_seconds", "Time between two checkpoints, unless output ends it early.", interval_ns / NS
        )
        yield _gauge_of(
            "output_waiting_seconds", "Upper bound for the age of the oldest buffered packet.", waiting_ns / NS
        )
        yield _gauge_of(
            "epoch_age_seconds",
            "Age of the last acknowledged epoch; absent before the first.",
            NEVER if status is None or status.epoch_age_ns is None else status.epoch_age_ns / NS,
        )
        links = {link.address: link.up for link in status.links} if status else {}
        text = "1 if both ports of the secondary reply at this address; absent if it has only one."
        yield _family_of(GaugeMetricFamily, "link_up", text, "address", links)
        yield from self._collect_sync(status.sync if status else None)
        yield from self._collect_scheduling(status)
        yield from self._collect_light_epochs(status.light_epochs if status else None)
        yield from self._collect_throttle(status.throttle if status else None)
        yield from self._collect_colo(status.colo if status else None)

    def _collect_sync(self, sync: SyncStatus | None) -> Iterator[Metric]:
        text = "Disks and memory that a sync has yet to compare or copy."
        yield _gauge_of("sync_remaining_bytes", text, sync.remaining_bytes if sync else 0)
        stalled_ns = (0 if sync.is_queued else sync.stalled_ns) if sync else None
        text = "Time since the sync last came closer to its end; 0 while it is queued; absent without a sync."
        yield _gauge_of("sync_stalled_seconds", text, NEVER if stalled_ns is None else stalled_ns / NS)

    def _collect_scheduling(self, status: PrimaryStatus | None) -> Iterator[Metric]:
        limits = {str(each): status is not None and each is status.latency_limit for each in LatencyLimit}
        yield _family_of(
            GaugeMetricFamily, "latency_limit", "1 for what determines the wait of output.", "limit", limits
        )
        overhead = status.overhead if status else None
        yield _gauge_of("overhead_ratio", "The guest's pauses and its primary's CPU time, in CPUs.", overhead or 0)

    def _collect_light_epochs(self, status: LightEpochStatus | None) -> Iterator[Metric]:
        epochs = status or LightEpochStatus()
        text = "Checkpoints of a virtio guest that have not stopped its QEMU."
        yield CounterMetricFamily("checkpointd_light_epochs", text, epochs.light)
        text = "Checkpoints of a virtio guest that have stopped its QEMU; absent for other guests."
        yield _family_of(CounterMetricFamily, "full_epochs", text, "cause", epochs.full)
        text = "Full epochs that were compared with the prediction of a light one."
        yield CounterMetricFamily("checkpointd_light_epoch_audits", text, epochs.audits)
        text = "Failed audits of light epochs. The first one ends them for this QEMU."
        yield CounterMetricFamily("checkpointd_light_epoch_mismatches", text, epochs.mismatches)

    def _collect_throttle(self, throttle: ThrottleStatus | None) -> Iterator[Metric]:
        # Every label value is always present, so that an average over time includes the time without a throttle.
        shares = {str(each): throttle.share if throttle and each is throttle.cause else 0 for each in ThrottleCause}
        text = "Share of the time for which the throttle keeps the guest suspended."
        yield _family_of(GaugeMetricFamily, "throttle_ratio", text, "cause", shares)
        rates = {
            str(each): throttle.bytes_per_s if throttle and each is throttle.bottleneck else 0 for each in Bottleneck
        }
        text = "Bytes on the link that replication sustains, under its slowest stage; 0 without a throttle."
        yield _family_of(GaugeMetricFamily, "throttle_bytes_per_second", text, "bottleneck", rates)
        text = "1 if --max-throttle prevents a sufficient throttle."
        yield _gauge_of("throttle_at_limit", text, throttle is not None and throttle.at_limit)

    def _collect_colo(self, status: ColoStatus | None) -> Iterator[Metric]:
        colo = status or ColoStatus()
        yield _gauge_of("colo_enabled", "1 with --mode colo.", status is not None)
        yield _gauge_of("colo_active", "1 if COLO is in effect, 0 if Remus is.", colo.mode == "colo")
        yield _family_of(
            GaugeMetricFamily,
            "colo_inactive",
            "1 for the reason why Remus is in effect despite --mode colo; absent otherwise.",
            "reason",
            {colo.reason.code: 1} if colo.reason else {},
        )
        yield _family_of(
            CounterMetricFamily,
            "colo_released_packets",
            "Packets released while a secondary VM was requested, by what released them.",
            "by",
            {"comparison": colo.released_by_comparison, "checkpoint": colo.released_by_checkpoint},
        )
        # Each cause starts at 0, because rate() cannot show the first increment of a new series.
        causes = {**dict.fromkeys(map(str, Divergence), 0), **colo.divergences} if status else {}
        yield _family_of(CounterMetricFamily, "colo_divergences", "Divergences of the secondary VM.", "cause", causes)
        yield _gauge_of(
            "colo_vm_lost_seconds",
            "How long memory has been unprotected because the secondary VM has died; else 0.",
            (colo.vm_lost_ns or 0) / NS,
        )

    def colo_checkpoint(self, nanoseconds: int) -> None:
        """Count a checkpoint in COLO mode, `nanoseconds` after the previous one."""
        self._colo_interval.observe(nanoseconds / NS)

    def colo_rollback(self, nanoseconds: int) -> None:
        self._colo_rollback.observe(nanoseconds / NS)

    def paused(self, result: CaptureResult) -> None:
        """Record the duration, phase times and dirty pages of a checkpoint's pause, even if the checkpoint failed."""
        self._phases.observe(_phase_times_ns(result))
        if result.pause_ns:
            self._pause.observe(result.pause_ns / NS)
            self._dirty.observe(result.dirty if result.status else result.written)
        if result.status > 0:  # the dirty set does not fit an arena
            self._epochs["too-large"].inc()

    def dirty_log_cleaned(self) -> None:
        self._cleans.inc()

    def precopy_iteration(self) -> None:
        self._iterations.inc()

    def failed(self) -> None:
        """Count a pause or pre-copy iteration that failed. Its pages stay dirty."""
        self._epochs["failed"].inc()

    def abandoned(self) -> None:
        """Count a staged epoch that will never be acked, because its session is gone."""
        self._epochs["abandoned"].inc()

    def switchover_failed(self) -> None:
        self._switchover_failures.inc()

    def sent_bytes(self, staged: int, sent: int) -> None:
        """Count the bytes of an epoch before (`staged`) and after (`sent`) compression."""
        self._uncompressed.inc(staged)
        self._sent.inc(sent)

    def sent(self, nanoseconds: int) -> None:
        self._send_time.observe(nanoseconds / NS)

    def scrubbed(self, scrub: ScrubStatus) -> None:
        self._repairs.set(scrub.repaired)
        self._differing.set(scrub.differing)
        self._unreadable.set(scrub.unreadable)

    def acked(self, nanoseconds: int) -> None:
        """Count an epoch that was acked `nanoseconds` after it was staged."""
        self._epochs["acked"].inc()
        self._ack.observe(nanoseconds / NS)

    def heartbeat_rtt(self, nanoseconds: int) -> None:
        self._heartbeat_rtt.observe(nanoseconds / NS)

    def mappings(self, stats: MappingStats) -> None:
        for event, counter in self._mappings.items():
            counter.set(getattr(stats, event))
        self._mapped.set(stats.mapped_bytes)

    def released(self, nanoseconds: int) -> None:
        """Record that an epoch's buffered output was released `nanoseconds` after the end of that epoch."""
        self._delay.observe(nanoseconds / NS)

    def max_output_delay(self, nanoseconds: int) -> None:
        self._max_delay.set(nanoseconds / NS)

    def output(self, stats: OutputStats, dropped: Mapping[str, int]) -> None:
        """Record the statistics of the output buffer, and the total of dropped packets for each interface."""
        self._waited.set(stats.waited_ns / NS)
        self._buffered_bytes.set(stats.buffered_bytes)
        self._buffer_limit.set(stats.limit_bytes)
        self._buffering.set(stats.buffering)
        for interface, packets in dropped.items():
            if interface not in self._dropped_of:
                self._dropped_of[interface] = ExternalCounter(self._dropped.labels(interface))
            self._dropped_of[interface].set(packets)
        self._released.set(stats.released_packets)


class SecondaryMetrics(Metrics):
    """The metrics of a secondary. domain() creates the metrics of one guest."""

    def __init__(self, states: Sequence[RoleState], clock: Callable[[], float] = time.time) -> None:
        super().__init__(clock)
        self.describe_process()
        self._names: dict[str, str] = {}  # of the guests, by UUID
        self._replicas: dict[str, ReplicaMetrics] = {}  # by UUID
        self._states = states
        self._auth_failures = ExternalCounter(
            self._counter("auth_failures", "Connections rejected for an untrusted key or an unknown session.")
        )
        self._bad_frames = self._counter("bad_frames", "Frames that violated the protocol.")
        self.registry.register(self)

    def collect(self) -> Iterator[Metric]:
        """Yield the series of all guests, each family once."""
        families: dict[str, Metric] = {}
        for replica in list(self._replicas.values()):
            for family in replica.registry.collect():
                families.setdefault(family.name, family)
                if families[family.name] is not family:
                    families[family.name].samples += family.samples
        yield from families.values()

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        if "uuid" in labels:
            labels = {"domain": self._names.get(labels["uuid"], labels["uuid"]), **labels}
        return {"role": "secondary", **labels}

    def auth_failures(self, total: int) -> None:
        """Record the total of rejected connections on both ports."""
        self._auth_failures.set(total)

    def bad_frame(self) -> None:
        self._bad_frames.inc()

    def name(self, uuid: str, name: str) -> None:
        """Set the `domain` label of a guest."""
        self._names[uuid] = name

    def domain(self, uuid: str) -> ReplicaMetrics:
        """Return the metrics of one guest, and include them in every later scrape."""
        if uuid not in self._replicas:
            self._replicas[uuid] = ReplicaMetrics(uuid, self._states, self._clock)
        return self._replicas[uuid]


class ReplicaMetrics(GuestMetrics[ReplicaStatus]):
    """The metrics of a secondary for one guest."""

    def __init__(self, uuid: str, states: Sequence[RoleState], clock: Callable[[], float]) -> None:
        super().__init__(states, clock)
        self._uuid = uuid
        self._epochs = each(self._counter("epochs", "Epochs, by result.", "result"), ("committed", "discarded"))
        self._audited = self._counter("audit_pages", "Pages compared after a commit.")
        self._mismatches = self._counter(
            "audit_mismatches", "Audited pages that differed: missed writes, or a corrupt replica."
        )
        self._internal_error_at = self._gauge(
            "internal_error_timestamp_seconds", "Time of the last internal error for this guest; 0 before the first."
        )
        self._split_brain = self._gauge("split_brain", "1 if a primary was rejected because both copies have changed.")
        self._failovers = each(self._counter("failovers", "Failovers, by cause.", "reason"), FAILOVER_REASONS)
        self._failover_duration = self._seconds(
            "failover_duration", "Time from the primary's last message until the guest ran here.", FAILOVER_SECONDS
        )
        self._switchovers = self._counter("switchovers", "Switchovers to this host.")
        self._switchover_duration = self._seconds(
            "switchover_duration", "Time from the primary's handover until the guest ran here.", FAILOVER_SECONDS
        )
        self._fences = each(self._counter("fence_attempts", "Fencing attempts, by result.", "result"), FENCE_RESULTS)
        self._delta_rejected = self._counter(
            "delta_parts_rejected", "Parts whose delta base did not match. Each causes a full sync."
        )

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {"uuid": self._uuid, **labels}

    def _collect_status(self, status: ReplicaStatus | None) -> Iterator[Metric]:
        vm = status.secondary_vm if status else None
        yield _gauge_of(
            "guest_crashed",
            "1 if the guest has crashed, and has not been protected by this secondary since.",
            bool(status and status.reason and status.reason.code == "guest-crashed"),
        )
        states = {state: state == (vm.state if vm else "none") for state in SECONDARY_VM_STATES}
        yield _family_of(
            GaugeMetricFamily, "secondary_vm_state", "1 for the state of the secondary VM.", "state", states
        )
        yield _gauge_of(
            "secondary_vm_output_acked",
            "1 if a failover would promote the secondary VM.",
            status is not None and status.copy_to_promote == "secondary-vm",
        )
        yield _gauge_of(
            "secondary_vm_lost_seconds",
            "How long memory has been unprotected because the secondary VM has ended.",
            (vm.lost_ns or 0) / NS if vm else 0,
        )
        drill = status.last_drill if status else None
        yield _gauge_of(
            "drill_failed",
            "1 if this host has the replica, and its last drill has failed.",
            bool(status and status.failed_drill),
        )
        yield _gauge_of(
            "drill_timestamp_seconds",
            "Time of the last drill that has passed or failed on this host; 0 before the first.",
            drill.time if drill else 0,
        )
        yield from self._collect_disks(status.disks if status and status.disks else ReplicaDiskStatus(state="unknown"))

    def _collect_disks(self, disks: ReplicaDiskStatus) -> Iterator[Metric]:
        yield _gauge_of("disks_journal_ratio", "Used fraction of the disk journal.", disks.journal_used or 0)
        yield _gauge_of(
            "disks_undo_log_overflowed",
            "1 if the replica disks are inconsistent and the resync cannot be rolled back.",
            disks.undo_log == "overflowed" and disks.state != "in-use",
        )

    def internal_error(self) -> None:
        self._internal_error_at.set(self._clock())
        self.alarm()

    def committed(self, nanoseconds: int) -> None:
        self._epochs["committed"].inc()
        super().committed(nanoseconds)

    def discarded(self) -> None:
        """Count an epoch that was discarded incomplete."""
        self._epochs["discarded"].inc()

    def delta_rejected(self) -> None:
        """Count a part that was rejected because the replica lacks the data on which one of its deltas is based."""
        self._delta_rejected.inc()

    def audited(self, pages: int, mismatches: int) -> None:
        self._audited.inc(pages)
        self._mismatches.inc(mismatches)

    def follow_split_brain(self, unresolved: Callable[[], bool]) -> None:
        """Register `unresolved`, which each scrape calls for whether the guest's ownership record has a split brain."""
        self._split_brain.set_function(unresolved)

    def failover(self, reason: str, nanoseconds: int | None = None) -> None:
        """Count a failover. `reason` is one of FAILOVER_REASONS. `nanoseconds`: its duration; None: not known."""
        self._failovers[reason].inc()
        if nanoseconds is not None:
            self._failover_duration.observe(nanoseconds / NS)

    def switchover(self, nanoseconds: int) -> None:
        self._switchovers.inc()
        self._switchover_duration.observe(nanoseconds / NS)

    def fence_attempt(self, fenced: bool) -> None:
        self._fences["fenced" if fenced else "failed"].inc()
