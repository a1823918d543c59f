"""Reads a process's resource usage from /proc, and the status and metrics of a rig's daemon."""

from __future__ import annotations

import json
import os
import re
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.metrics import PrimaryMetrics, SecondaryMetrics
from checkpointd.ha import requests
from deploy.demos.rig import Daemon, Rig

HTTP_TIMEOUT = 60.0  # s; a response takes a millisecond
_KIB = re.compile(r"^(\w+):\s+(\d+) kB$", re.MULTILINE)
_SAMPLE = re.compile(r"^(\w+)(?:\{([^}]*)\})? (\S+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ResourceUsage:
    """Memory, descriptors and threads of one process at one moment."""

    rss_kib: int  # includes the touched pages of mapped guests and replicas
    anonymous_kib: int  # the anonymous part, which grows if objects or buffers leak
    descriptors: int
    threads: int


def resource_usage(pid: int) -> ResourceUsage:
    process = Path(f"/proc/{pid}")
    status = dict(_KIB.findall((process / "status").read_text()))
    return ResourceUsage(
        rss_kib=int(status["VmRSS"]),
        anonymous_kib=int(status["RssAnon"]),
        descriptors=len(os.listdir(process / "fd")),
        threads=len(os.listdir(process / "task")),
    )


def url_of(rig: Rig, daemon: Daemon) -> str:
    """Return the HTTP base URL of a daemon that is ready."""
    for path in (rig.run_dir / "daemons").glob("*.json"):
        entry = json.loads(path.read_text())
        if entry["pid"] == daemon.pid:
            return str(entry["http"])
    raise AssertionError(f"{daemon.name} is not in the daemon registry")


def get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=HTTP_TIMEOUT) as response:
        return str(response.read().decode())


def status_of(rig: Rig, daemon: Daemon) -> dict[str, Any]:
    (entry,) = (entry for entry in registry.running(rig.run_dir) if entry.pid == daemon.pid)
    document: dict[str, Any] = send_command(entry, requests.Status())
    return document


def metrics_of(url: str) -> dict[str, float]:
    """Return all samples by name, or by NAME{LABELS} if they have labels other than role, domain and uuid."""
    found: dict[str, float] = {}
    for name, labels, value in _SAMPLE.findall(get(f"{url}/metrics")):
        identity = ("role=", "domain=", "uuid=")
        rest = ",".join(part for part in labels.split(",") if part and not part.startswith(identity))
        found[f"{name}{{{rest}}}" if rest else name] = float(value)
    return found


def value_of(metrics: PrimaryMetrics | SecondaryMetrics, name: str, **labels: str) -> float:
    """Read a series of a service in this process. The secondary's series have the label `uuid`."""
    value = metrics.registry.get_sample_value(f"checkpointd_{name}", metrics.labelled(labels))
    assert value is not None, f"no such series: {name} {labels}"
    return value
