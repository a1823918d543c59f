"""The agent exports the warnings of `checkpointd status`."""

from __future__ import annotations

import subprocess
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin.status import Health, Status
from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.cluster.agent.status_warnings import FAILED, PERIOD, StatusWarnings, read_warnings
from checkpointd.util import codec
from checkpointd.util.problem import Problem


def test_warnings_of_status_become_one_series_for_each_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = Status(
        health=Health.DEGRADED,
        protected=True,
        problems=(),
        warnings=(Problem("no-spare-capacity", "One host."), Problem("no-spare-capacity", "Another.")),
        etcd=None,
        hosts=(),
        guests=(),
        former_guests=(),
        daemons=(),
    )
    monkeypatch.setattr(subprocess, "run", Mock(return_value=Mock(stdout=codec.dumps(status))))
    metrics = AgentMetrics()
    metrics.warnings = lambda: read_warnings(tmp_path, tmp_path)
    samples = [line for line in metrics.text().splitlines() if line.startswith("checkpointd_status_warning")]
    assert samples == ['checkpointd_status_warning{code="no-spare-capacity",role="agent"} 1.0']


def test_status_that_fails_is_a_warning(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert read_warnings(tmp_path / "file", tmp_path / "file") == [FAILED]


def test_scrape_during_hung_status_returns_last_result_and_starts_no_second_run() -> None:
    clock, proceed, runs = Mock(return_value=0.0), threading.Event(), []

    def read() -> list[str]:
        runs.append(clock())
        proceed.wait()
        return ["certificate-expiring"]

    warnings = StatusWarnings(read, clock)
    assert not warnings.codes()
    clock.return_value = PERIOD
    assert not warnings.codes()
    proceed.set()
    warnings.job.wait()
    assert warnings.codes() == ["certificate-expiring"]
    assert len(runs) == 1

    clock.return_value = 2 * PERIOD
    warnings.codes()
    warnings.job.wait()
    assert len(runs) == 2
