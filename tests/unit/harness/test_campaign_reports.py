"""A campaign reports what it has reached."""

from __future__ import annotations

import fcntl
import os
import re
import shlex
from pathlib import Path

import pytest

from checkpointd.cli.result import Result
from tests.campaign.runs import OPTIONS_VARIABLE, Run
from tests.support import ROOT
from tests.support.chaos.cluster import outcome_of
from tests.support.docs import evidence, report


@pytest.fixture(autouse=True)
def _document(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "".join(
        f"<!-- {name}: begin -->\n<!-- {name}: end -->\n" for name in (evidence.CAMPAIGNS, evidence.XEN_TESTS)
    )
    (tmp_path / "evidence.md").write_text(text)
    (tmp_path / "runs.json").write_text("{}")
    monkeypatch.setattr(report, "DIRECTORY", tmp_path)
    monkeypatch.setenv(OPTIONS_VARIABLE, '{"minutes": 0}')


def size_and_result(name: str) -> list[str]:
    """Return those cells of a campaign's row in the report."""
    page = (report.DIRECTORY / "evidence.md").read_text()
    (row,) = re.findall(rf"^\| \[?{name}[] ].*", page, re.MULTILINE)
    return str(row).split(" | ")[2:4]


def test_run_whose_only_round_raises_fails_and_reports_that() -> None:
    def campaign() -> None:
        with Run("kills") as run:
            for number in run.rounds(range(5)):
                with run.round(number):
                    raise ValueError("planted")

    with pytest.raises(pytest.fail.Exception, match="planted"):
        campaign()
    assert size_and_result("kills") == ["1 rounds", "**failed** in 1"]


def test_run_that_ends_with_an_error_is_not_reported_as_passed() -> None:
    with pytest.raises(TimeoutError), Run("storage"):
        raise TimeoutError
    assert size_and_result("storage") == ["0 operations", "**failed**"]
    assert size_and_result("kills") == ["", "**not run**"]


def test_run_that_omits_rounds_reports_how_many_it_has_reached() -> None:
    with Run("kills") as run:
        run.record(1, [])
        run.counts["Rounds"]["not run"] = 1999
        run.counts["Faults"]["cut link"] = 3
    assert size_and_result("kills") == ["1 of 2,000 rounds", "passed"]
    assert report.runs(evidence.CAMPAIGNS)["kills"]["counts"] == {"Faults": {"cut link": 3}}


def test_command_of_each_campaign_names_its_file_and_a_test_in_it() -> None:
    for name, campaign in evidence.CATALOGUE.items():
        file, *selection = shlex.split(campaign.tests)
        word = selection[1].split()[0] if selection else ""
        assert re.search(rf"^def test_\w*{word}", (ROOT / "tests/campaign" / file).read_text(), re.MULTILINE), name


def test_each_file_of_campaigns_is_in_the_catalogue() -> None:
    files = {campaign.tests.split()[0] for campaign in evidence.CATALOGUE.values()}
    assert files == {file.name for file in (ROOT / "tests/campaign").glob("test_*.py")}


def test_write_sections_excludes_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other = os.open(tmp_path, os.O_RDONLY)
    monkeypatch.setattr(Path, "write_text", lambda *_, **__: fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB))
    with pytest.raises(BlockingIOError):
        report.write_sections(report.EVIDENCE, {evidence.CAMPAIGNS: "new\n"})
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
