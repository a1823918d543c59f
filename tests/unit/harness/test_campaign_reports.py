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
    text = "<!-- index: begin -->\n<!-- index: end -->\n## An A\n<!-- a: begin -->\nold\n<!-- a: end -->\n"
    (tmp_path / "campaigns.md").write_text(text)
    (tmp_path / "runs.json").write_text("{}")
    monkeypatch.setattr(report, "DIRECTORY", tmp_path)
    monkeypatch.setenv(OPTIONS_VARIABLE, '{"minutes": 0}')


def section(name: str) -> str:
    return report.read_section(report.CAMPAIGNS, name)


def test_run_whose_only_round_raises_fails_and_reports_that() -> None:
    def campaign() -> None:
        with Run("a") as run:
            for number in run.rounds(range(5)):
                with run.round(number):
                    raise ValueError("planted")

    with pytest.raises(pytest.fail.Exception, match="planted"):
        campaign()
    assert "| [a](#an-a) | **failed** in 1 | 1 |" in section(report.INDEX)


def test_run_that_ends_with_an_error_is_not_reported_as_passed() -> None:
    with pytest.raises(TimeoutError), Run("a"):
        raise TimeoutError
    assert "| [a](#an-a) | **failed** |" in section(report.INDEX)
    assert section("a") == "The run ended before it had counted anything.\n"


def test_run_that_omits_rounds_reports_how_many_it_has_reached() -> None:
    with Run("a") as run:
        run.record(1, [])
        run.counts["Rounds"]["not run"] = 1999
        run.counts["Faults"].update({f"f{count}": count for count in range(30)})
    assert "| passed | 1 of 2,000 |" in section(report.INDEX)
    assert section("a").startswith("- Faults: f29 29; ")
    assert section("a").endswith("; f20 20; and 20 rarer kinds.\n")


def test_write_section_excludes_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other = os.open(tmp_path, os.O_RDONLY)
    monkeypatch.setattr(Path, "write_text", lambda *_, **__: fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB))
    with pytest.raises(BlockingIOError):
        report.write_section(report.CAMPAIGNS, "a", "new\n")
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
