"""Serves the combined metrics of all daemons on a host at one address.

Each guest has a primary whose port changes when the guest reboots, which makes static scrape targets impractical. The
exporter finds the daemons through the run directory. It is stateless, and no daemon depends on it.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING

from checkpointd.daemon import logs, registry, signals, systemd
from checkpointd.daemon.control import send_command
from checkpointd.daemon.http import HealthServer
from checkpointd.daemon.metrics import ExporterMetrics
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from checkpointd.daemon.config import ExporterOptions

log = logging.getLogger(__name__)

PARALLEL_QUERIES = 8  # daemons queried in parallel, so that one that hangs does not delay the others


def run(options: ExporterOptions, blocked_guests: Callable[[], list[tuple[str, str]]]) -> int:
    """Serve until SIGTERM or SIGINT, and return the exit code. `blocked_guests` lists the guests whose primary has
    exited and left their output blocked.
    """
    ended = threading.Event()
    with ExitStack() as stack:
        writer = stack.enter_context(logs.started(options.log_level, options.log_format))
        own = ExporterMetrics()
        own.blocked_guests = blocked_guests
        own.follow_logs(lambda: writer.lost)
        stack.enter_context(signals.shutdown_on_signal(ended.set, "guests remain protected"))
        server = HealthServer(
            options.metrics.host,
            options.metrics.port or 0,
            metrics=lambda: metrics_of_host(options.run_dir, own),
            live=list,
            ready=list,
        )
        log.info("Serving the metrics of this host at %s/metrics", stack.enter_context(server).url)
        systemd.notify(systemd.READY)
        ended.wait()
        systemd.notify(systemd.STOPPING)
    return 0


def metrics_of_host(run_dir: Path, own: ExporterMetrics) -> str:
    """Return the metrics of all running daemons, and `own`, which records the daemons that did not respond."""
    entries = registry.running(run_dir)
    with ThreadPoolExecutor(PARALLEL_QUERIES) as pool:
        texts = list(pool.map(_metrics_of, entries))
    own.answered({(entry.role, entry.id): text is not None for entry, text in zip(entries, texts, strict=True)})
    return joined([own.text(), *(text for text in texts if text is not None)])


def _metrics_of(entry: registry.DaemonEntry) -> str | None:
    try:
        return str(send_command(entry, "metrics"))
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
