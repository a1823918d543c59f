"""The demo tells every reason of a failure, and how to play it again."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli.main import main
from checkpointd.demo import scenario
from checkpointd.demo.proof import Verdict
from checkpointd.hypervisor.embedded.kv import LoadReport
from checkpointd.util.errors import UsageError

LAST = {"acked_epoch": 77, "pause_p50_ns": 60_000, "pause_p99_ns": 90_000, "sent_bytes": 7_000_000}
REPORT = LoadReport(100, 0, 0, 1.2, ())


def judged(**changes: Any) -> tuple[scenario.Figures, str]:
    said: list[str] = []
    facts: dict[str, Any] = {
        "last": LAST,
        "standby": {"committed_epoch": 78},
        "reports": [REPORT],
        "verdict": Verdict(5000, 16384, ""),
        "lost": [],
        "seed": 4711,
        "interval": 100_000_000,
        "ram_pages": 16384,
        "failover": 1.0,
        **changes,
    }
    return scenario._judge(said.append, **facts), "\n".join(said)


def test_nothing_was_lost() -> None:
    figures, said = judged()
    assert figures.ok
    assert said.endswith("Nothing was lost.")


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"verdict": Verdict(5000, 16384, "page 7 differs")}, "page 7 differs"),
        ({"lost": ["what was saved vanished"]}, "what was saved vanished"),
        ({"reports": [LoadReport(9, 0, 0, 1.0, ("a write vanished",))]}, "a write vanished"),
        ({"standby": {"committed_epoch": 76}}, "epoch 77 was acknowledged, and the guest runs from epoch 76"),
        ({"reports": [LoadReport(0, 12, 0, 0.0, ())]}, "no client got an answer"),
    ],
)
def test_each_reason_of_a_failure_is_told_and_the_seed(changes: dict[str, Any], told: str) -> None:
    figures, said = judged(**changes)
    assert not figures.ok
    assert told in said
    assert "FAILED" in said
    assert "--seed 4711" in said


def test_a_work_directory_that_cannot_be_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "f").touch()
    link = Path(f"/tmp/{tmp_path.name[:20]}")  # short enough for sockets
    link.symlink_to(tmp_path)
    try:
        assert main(["demo", "--work-dir", f"{link}/f/d"]) == UsageError.exit_code
    finally:
        link.unlink()
    assert "no directory for the demo can be made there" in capsys.readouterr().err
