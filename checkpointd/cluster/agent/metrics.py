"""The agent's metrics, merged with those of all daemons on its host.

A primary's port changes when its guest reboots, and in a cluster it has none. The agent finds the daemons through the
run directory, and queries their control sockets. Every agent exports its own view of the whole cluster.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final, Literal

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from checkpointd.cluster.summary import ClusterSummary, GuestSummary
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.metrics import Metrics
from checkpointd.daemon.states import GuestState
from checkpointd.ha import requests
from checkpointd.ha.term import Cause
from checkpointd.util.errors import CheckpointdError

log = logging.getLogger(__name__)

PARALLEL_QUERIES: Final = 8  # daemons queried in parallel, so that one that hangs does not delay the others
ETCD_SECONDS: Final = (1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)  # up to all its timeouts


def _gauges(name: str, text: str, labels: Sequence[str], samples: Iterable[tuple[Sequence[str], int]]) -> Metric:
    family = GaugeMetricFamily(f"checkpointd_{name}", text, labels=labels)
    for values, value in samples:
        family.add_metric(values, value)
    return family


class AgentMetrics(Metrics):
    """The agent's own metrics. Thread-safe. The gauges of the cluster have no samples until follow_cluster()."""

    def __init__(self) -> None:
        super().__init__()
        self.describe_process()
        self._up: dict[tuple[str, str], bool] = {}
        self.blocked_guests: Callable[[], list[tuple[str, str]]] = list  # name and UUID; called at each scrape
        self.stopped_guests: Callable[[], list[str]] = list  # UUIDs; called at each scrape
        self.warnings: Callable[[], Sequence[str]] = list  # problem codes; called at each scrape
        self.host, self.cluster = socket.gethostname(), ""  # in a cluster: the member's name, and etcd's cluster ID
        self._summary: Callable[[], ClusterSummary | None] = lambda: None
        self._members: Callable[[], Mapping[str, bool]] = dict
        self.registry.register(self)  # before the counters, so that none in a scrape is older than its summary
        self._requests = self._seconds(
            "cluster_etcd_request", "Duration of this agent's requests to etcd, including failed ones.", ETCD_SECONDS
        )
        self._record_changes = self._counter(
            "cluster_record_changes",
            "Attempts of this agent to change a guest's record in etcd. The result is won, lost or failed.",
            "cause",
            "result",
        )
        self._failures = self._counter("cluster_action_failures", "Actions of this agent that have failed.", "action")
        self._hook_failures = self._counter("event_hook_failures", "Events for which the event hook has failed.")

    def labelled(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {"role": "agent", **labels}

    def follow_cluster(self, summary: Callable[[], ClusterSummary], members: Callable[[], Mapping[str, bool]]) -> None:
        """Start to export the cluster's metrics. Each scrape calls `summary` for the state of the cluster, and
        `members` for whether each etcd member, by URL, is healthy.
        """
        self._summary, self._members = summary, members
        for cause in Cause:
            for result in ("won", "lost", "failed"):
                self._record_changes.labels(cause.value, result)

    def answered(self, daemons: dict[tuple[str, str], bool]) -> None:
        """Record which daemons, by role and id, responded to the last query."""
        self._up = daemons

    def etcd_request(self) -> AbstractContextManager[Any]:
        """Return a context manager that records the duration of its block as that of a request to etcd."""
        return self._requests.time()

    def compare_and_swap(self, cause: Cause, result: Literal["won", "lost", "failed"]) -> None:
        self._record_changes.labels(cause.value, result).inc()

    def action_failed(self, action: str) -> None:
        self._failures.labels(action).inc()

    def hook_failed(self) -> None:
        self._hook_failures.inc()

    def collect(self) -> Iterator[Metric]:
        yield _gauges(
            "daemon_up",
            "1 if the daemon returned its metrics, 0 if it is running but unresponsive.",
            ["role", "id"],
            self._up.items(),
        )
        yield _gauges(
            "output_blocked",
            "1 if the guest's primary has exited and left its network output blocked.",
            ["domain", "uuid"],
            ((guest, 1) for guest in self.blocked_guests()),
        )
        yield _gauges(
            "protection_stopped",
            "1 for an hour after an operator has stopped the guest or its primary.",
            ["uuid"],
            (([uuid], 1) for uuid in self.stopped_guests()),
        )
        yield _gauges(
            "status_warning",
            "1 for the problem code of each warning of `checkpointd status` on this host; up to two minutes old.",
            ["code"],
            (([code], 1) for code in self.warnings()),
        )
        yield _gauges(
            "host_info",
            "The name of this host, and the ID of its cluster if it is a member.",
            ["host", "cluster_id"],
            [([self.host, self.cluster], 1)],
        )
        yield from self._collect_cluster(self._summary())

    def _collect_cluster(self, summary: ClusterSummary | None) -> Iterator[Metric]:
        hosts, guests = (summary.hosts, summary.guests) if summary else ((), ())
        yield _gauges(
            "cluster_host_failed_links",
            "Addresses at which the host cannot reach an agent that replies at another one.",
            ["host"],
            (([host.name], len(host.failed_links)) for host in hosts),
        )
        yield _gauges(
            "cluster_host_up",
            "1 if the host is alive by any path: its agent, its heartbeat in etcd, replication, or a third host. "
            "Absent while that is unknown.",
            ["host"],
            (([host.name], host.up) for host in hosts if host.up is not None),
        )
        yield _gauges(
            "cluster_host_reachable",
            "1 if the host's agent reports to this one.",
            ["host"],
            (([host.name], bool(host.reachable)) for host in hosts),
        )
        yield _gauges(
            "cluster_host_fit",
            "1 if the host reports that it can write to etcd and to its state directory, and that its secondary runs.",
            ["host"],
            (([host.name], bool(host.reachable and not host.problem)) for host in hosts),
        )
        yield _gauges(
            "cluster_host_drained",
            "1 if the host is drained.",
            ["host"],
            (([host.name], host.drain is not None) for host in hosts),
        )
        yield _gauges(
            "cluster_etcd_reachable",
            "1 if this agent's last write to etcd has succeeded, which needs a quorum.",
            [],
            [([], summary.etcd.quorum)] if summary else [],
        )
        yield _gauges(
            "cluster_etcd_member_healthy",
            "1 if the member of etcd responds and has a leader.",
            ["member"],
            (([url], healthy) for url, healthy in self._members().items()),
        )
        yield _gauges(
            "cluster_frozen",
            "1 if no ownership may change until `checkpointd cluster rebuild`.",
            [],
            [([], summary.frozen is not None)] if summary else [],
        )
        yield _gauges(
            "cluster_guest_recent_crashes",
            "Crashes of the guest since it last ran for 10 minutes.",
            ["domain", "uuid"],
            (([guest.name, guest.uuid], guest.recent_crashes) for guest in guests),
        )
        yield _gauges(
            "cluster_guest_state",
            "1 for the current state of each guest of the cluster, with its problem code, owner and standby.",
            ["domain", "uuid", "state", "reason", "host", "standby"],
            ((_labels_of(guest), 1) for guest in guests),
        )
        yield _gauges(
            "cluster_guest_disks_mode",
            "1 if the guest's chosen level is `mirrored`, also while its memory is replicated for a switchover.",
            ["domain", "uuid"],
            (([guest.name, guest.uuid], guest.level is GuestState.MIRRORED) for guest in guests),
        )
        yield _gauges(
            "cluster_stopped_guest_copies",
            "Hosts that are up, and have a verified copy of the stopped guest's disks. Normally 2.",
            ["domain", "uuid"],
            (([guest.name, guest.uuid], len(guest.copies)) for guest in guests if guest.state is GuestState.STOPPED),
        )
        yield _gauges(
            "cluster_guest_left_term",
            "The term in which `checkpointd unprotect` has removed the guest from the cluster.",
            ["uuid"],
            (([uuid], term) for uuid, term in (summary.left.items() if summary else ())),
        )


def _labels_of(guest: GuestSummary) -> list[str]:
    reason = guest.detail.code if guest.detail else ""
    return [guest.name, guest.uuid, guest.state.value, reason, guest.host, guest.standby or "none"]


def metrics_of_host(run_dir: Path, own: AgentMetrics) -> str:
    """Return the metrics of all running daemons, and `own`, which records the daemons that did not respond."""
    entries = registry.running(run_dir)
    with ThreadPoolExecutor(PARALLEL_QUERIES) as pool:
        texts = list(pool.map(_metrics_of, entries))
    own.answered({(entry.role, entry.id): text is not None for entry, text in zip(entries, texts, strict=True)})
    return joined([own.text(), *(text for text in texts if text is not None)])


def _metrics_of(entry: registry.DaemonEntry) -> str | None:
    try:
        return send_command(entry, requests.Metrics())
    except CheckpointdError as error:
        log.warning("A daemon's metrics are missing from this scrape, which affects only monitoring. %s", error)
        return None


def joined(texts: Iterable[str]) -> str:
    """Merge Prometheus texts. Each family is described once; of duplicate samples, the first is kept."""
    families: dict[str, dict[str, str]] = {}
    family: dict[str, str] = {}
    for text in texts:
        for line in text.split("\n"):  # not splitlines(): a guest's name may contain other line separators
            if line.startswith("# HELP "):
                family = families.setdefault(line.split(" ", 3)[2], {})
            # The key of a comment is "# HELP" or "# TYPE"; that of a sample is everything but its value.
            name = line[:6] if line.startswith("#") else line.rpartition(" ")[0]
            if line:
                family.setdefault(name, line)
    return "".join(f"{line}\n" for lines in families.values() for line in lines.values())
