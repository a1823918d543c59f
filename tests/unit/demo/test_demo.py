"""The demo reports each reason for a failure, and the seed that repeats it."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pytest

from checkpointd.util.errors import UsageError
from deploy.demos import scenario
from deploy.demos.__main__ import main
from deploy.demos.kv import LoadReport
from deploy.demos.proof import ProofResult

LAST = {"acked_epoch": 77, "pause_p50_ns": 60_000, "pause_p99_ns": 90_000, "sent_bytes": 7_000_000}
REPORT = LoadReport(100, 0, 0, 1.2, ())


def reported(**changes: Any) -> tuple[scenario.DemoResult, str]:
    lines: list[str] = []
    facts: dict[str, Any] = {
        "last": LAST,
        "replica": {"committed_epoch": 78},
        "reports": [REPORT],
        "verdict": ProofResult(5000, 16384, ""),
        "lost": [],
        "seed": 4711,
        "interval": None,
        "ram_pages": 16384,
        "failover": 1.0,
        **changes,
    }
    checks = scenario.Checks(facts.pop("reports"), facts.pop("verdict"), facts.pop("lost"))
    return scenario._report(lines.append, checks=checks, **facts), "\n".join(lines)


def test_report_without_violations_is_ok() -> None:
    result, lines = reported()
    assert result.ok
    assert lines.endswith("Nothing was lost.")


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"verdict": ProofResult(5000, 16384, "page 7 differs")}, "page 7 differs"),
        ({"lost": ["what was saved vanished"]}, "what was saved vanished"),
        ({"reports": [LoadReport(9, 0, 0, 1.0, ("a write vanished",))]}, "a write vanished"),
        ({"replica": {"committed_epoch": 76}}, "epoch 77 was acknowledged, and the guest runs from epoch 76"),
        ({"reports": [LoadReport(0, 12, 0, 0.0, ())]}, "no client received a response"),
    ],
)
def test_report_of_a_failure_has_the_reason_and_the_seed(changes: dict[str, Any], reason: str) -> None:
    result, lines = reported(**changes)
    assert not result.ok
    assert reason in lines
    assert "FAILED" in lines
    assert "--seed 4711" in lines


def test_demo_unusable_work_directory_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:  # short enough for sockets
        assert main(["--work-dir", f"{file.name}/d"]) == UsageError.exit_code
    assert "Choose another --work-dir" in capsys.readouterr().err


def test_demo_with_failing_guest_prints_the_guests_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--memory", "4KiB", "--work-dir", str(tmp_path)]) == 1
    output = capsys.readouterr().err
    assert output.startswith("checkpointd: guest4 did not start. Fix the cause in its log below, then retry.\n")
    assert "--memory must be a multiple of 4KiB, from 64KiB" in output


def test_demo_invalid_size_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--memory", "3"])
    assert "--memory: '3' is not a size" in capsys.readouterr().err
