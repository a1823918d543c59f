"""A campaign reports what it has reached."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from checkpointd.cli.result import Result
from tests.campaign.runs import OPTIONS_VARIABLE, Run
from tests.support.chaos.cluster import outcome_of
from tests.support.docs import report


@pytest.fixture(autouse=True)
def _document(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "report").write_text("<!-- a: begin -->\nold\n<!-- a: end -->\n")
    monkeypatch.setattr(report, "DOCUMENTS", [tmp_path / "report"])
    monkeypatch.setenv(OPTIONS_VARIABLE, '{"minutes": 0}')


def test_run_whose_only_round_raises_fails_and_reports_that() -> None:
    def campaign() -> None:
        with Run("a") as run:
            for number in run.rounds(range(5)):
                with run.round(number):
                    raise ValueError("planted")

    with pytest.raises(pytest.fail.Exception, match="planted"):
        campaign()
    assert "failed**" in report.read_section("a")
    assert "Rounds: passed 0; failed 1." in report.read_section("a")


def test_run_that_ends_with_an_error_is_not_reported_as_passed() -> None:
    with pytest.raises(TimeoutError), Run("a"):
        raise TimeoutError
    assert "failed**" in report.read_section("a")


def test_write_section_excludes_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other = os.open(tmp_path, os.O_RDONLY)
    monkeypatch.setattr(Path, "write_text", lambda *_, **__: fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB))
    with pytest.raises(BlockingIOError):
        report.write_section("a", "new\n")
    os.close(other)


@pytest.mark.parametrize(
    ("code", "changed", "outcome"),
    [(0, True, "completed"), (0, False, "without effect"), (14, False, "refused"), (14, True, "failed")],
)
def test_outcome_of_command_follows_its_json_result(
    code: int, changed: bool, outcome: str, capsys: pytest.CaptureFixture[str]
) -> None:
    result = Result(as_json=True)
    result.reports_change, result.changed = True, changed
    assert outcome_of(result.finish(code), "a {warning}\n" + capsys.readouterr().out) == outcome


def test_outcome_of_command_without_a_result_is_never_a_refusal() -> None:
    assert [outcome_of(code, "") for code in (-9, None, 1)] == ["killed", "killed", "failed"]
