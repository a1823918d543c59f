"""The guides and the reference promise no more than docs/reference/compatibility.md does."""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Iterable

from checkpointd.admin.daemons import DaemonStatus
from checkpointd.admin.status import Status
from checkpointd.cluster import summary
from checkpointd.daemon import status
from checkpointd.daemon.stable_metrics import STABLE_METRICS
from tests.support import ROOT

GUIDES = " ".join(path.read_text(encoding="utf-8") for path in (ROOT / "docs" / "guide").glob("*.md"))


def field_names(objects: Iterable[object]) -> set[str]:
    classes = (each for each in objects if inspect.isclass(each) and dataclasses.is_dataclass(each))
    return {field.name for cls in classes for field in dataclasses.fields(cls)}


def test_guides_name_no_diagnostic_status_field() -> None:
    """A name of one word, such as `disks`, has other meanings too, and is not checked."""
    stable = field_names([Status, summary.EtcdSummary, summary.HostSummary, summary.GuestSummary])
    diagnostic = {name for name in field_names([DaemonStatus, *vars(status).values()]) - stable if "_" in name}
    assert "awaits_yield" in diagnostic
    assert diagnostic & set(re.findall(r"\w+", GUIDES)) == set()


def metrics_in(text: str) -> set[str]:
    return set(re.findall(r"\bcheckpointd_(\w+?)(?:_total|_info|_bucket|_sum|_count)?\b", text))


def test_alerts_and_panels_use_only_stable_metrics() -> None:
    files = (ROOT / "deploy/prometheus/alerts.yml", ROOT / "deploy/grafana/checkpointd.json")
    assert metrics_in(" ".join(path.read_text(encoding="utf-8") for path in files)) - STABLE_METRICS == set()


def test_each_stable_metric_is_exported() -> None:
    """The reference is generated from the metrics that the daemons export."""
    reference = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    assert metrics_in(" ".join(re.findall(r"^\| `(checkpointd_\w+)", reference, re.MULTILINE))) == STABLE_METRICS
