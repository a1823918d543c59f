"""The numbers, tables and origins of the reports."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.docs import report
from tests.support.docs.tables import named, quantity, span, table
from tests.support.harness.prerequisites import skip_if
from tests.support.measurement import host_info


@pytest.mark.parametrize(
    ("value", "unit", "spread", "text"),
    [
        (1430, "ms", (1430, 1430), "1.4 s"),
        (2680, "ms", (2660, 2680), "2.7 s"),
        (999.7, "ms", (900, 1200), "1 s (0.9 to 1.2)"),
        (228.4, "ms", (212, 271), "228 ms (212 to 271)"),
        (1.2e7, "/s", (), "12,000,000/s"),
        (0.0334, "ms", (), "0.033 ms"),
        (4.59e-6, "%", (), "under 0.001 %"),
        (-1.25e-7, "ms", (), "under 0.001 ms"),
    ],
)
def test_quantity_has_no_exponent_and_only_a_spread_that_differs(
    value: float, unit: str, spread: tuple[float, ...], text: str
) -> None:
    assert quantity(value, unit, spread) == text


def test_span_of_equal_values_is_one_number() -> None:
    assert [span(values, "s") for values in ([16.2, 9, 11], [3, 3], [])] == ["9 to 16 s", "3 s", ""]


def test_named_property_gets_the_unit_at_the_end_of_its_name() -> None:
    assert [named("sync_256_mib_ms", 1520.0), named("log_kept", "1 of 2")] == [
        "sync 256 MiB: 1.5 s",
        "log kept: 1 of 2",
    ]


def test_table_omits_empty_columns_and_is_empty_without_rows() -> None:
    assert table("abc", [["x", "", 1], ["y", "", ""]]) == "| a | c |\n| --- | ---: |\n| x | 1 |\n| y |  |\n"
    assert table("abc", []) == ""


def test_recorded_benchmark_replaces_its_table_and_names_its_command_and_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "## An A\n<!-- a: begin -->\n{}<!-- a: end -->\n## Index\n<!-- index: begin -->\n"
    (tmp_path / "performance.md").write_text(text.format("old\n") + "<!-- index: end -->\n")
    (tmp_path / "runs.json").write_text("{}")
    monkeypatch.setattr(report, "DIRECTORY", tmp_path)
    report.record_benchmark("a", "new\n", "deploy/bench a", "1234abcd")
    page, run = (tmp_path / "performance.md").read_text(), report.runs(report.PERFORMANCE)["a"]
    assert page.startswith(text.format("new\n"))
    assert f"| [An A](#an-a) | `deploy/bench a` | {run['machine']} |" in page
    assert run["commit"] == "1234abcd"


def test_sources_at_a_commit_change_only_with_the_product(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_if("" if shutil.which("git") else "needs git")
    monkeypatch.setattr(host_info, "_ROOT", tmp_path)
    for name in [name for name in os.environ if name.startswith("GIT_")]:  # a hook's would select its repository
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    git, digests = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@example.org"], []
    for number, name in enumerate(["primary/a.py", "docs/a.md", "primary/a.py"]):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(str(number))
        for words in (["init"], ["add", "."], ["commit", "-m", name]):
            subprocess.run([*git, *words], check=True, capture_output=True)
        digests.append(host_info.sources_at(host_info.commit()))
    (tmp_path / "primary/a.py").write_text("changed")
    assert digests[0] == digests[1] != digests[2] != host_info.sources_at(host_info.commit())
