"""Random operators: two hosts that stand by for each other's guests, and somebody who does anything to them.

    deploy/test --campaign tests/campaign/test_operators.py --seeds 1-24 --minutes 5

plays these seeds and puts them into docs/reports/campaigns.md, in place of what stands there of the same seeds.
`-k storage --operations 500` selects the storage operator, and `-k random` the other one.
What went wrong is in .state/operators: the story of a seed, and every log.
"""

from __future__ import annotations

import datetime as dt
import json
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.chaos.operators.campaign import GUESTS
from tests.support.chaos.operators.machines import impossible
from tests.support.chaos.operators.operations import HARMLESS, bursts
from tests.support.docs.report import commit, machine, merge_rows, read_section, write_section

SHORT_SEED = 1
SHORT_BURSTS = 4
FAILURES = ROOT / ".state" / "operators"
COLUMNS = (
    "seed",
    "date, commit",
    "minutes",
    "bursts",
    "troubles",
    "failovers",
    "hosts fenced",
    "guests lost by right",
    "answers",
    "violations",
)


def play(directory: Path, seed: int, *arguments: str) -> dict[str, Any]:
    """Play one seed in namespaces of its own, and return the result."""
    where = directory / str(seed)
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.chaos.operators", str(where), "--seed", str(seed), *arguments],
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    result: dict[str, Any] = json.loads(done.stdout)
    if result["violations"]:
        kept = FAILURES / str(seed)
        shutil.rmtree(kept, ignore_errors=True)
        for logs in where.glob("*/logs"):
            shutil.copytree(logs, kept / logs.parent.name)
        shutil.copy(where / "story", kept)
    shutil.rmtree(where)
    return result


def failure(result: dict[str, Any]) -> str:
    return "\n".join([f"seed {result['seed']}:", *result["violations"], "", *result["story"]])


@pytest.fixture(autouse=True)
def _possible() -> None:
    if reason := impossible():
        pytest.skip(reason)


@pytest.mark.slow
def test_a_few_troubles(tmp_path_factory: pytest.TempPathFactory) -> None:
    result = play(tmp_path_factory.mktemp("o"), SHORT_SEED, "--bursts", str(SHORT_BURSTS), "--minutes", "20")
    assert not result["violations"], failure(result)
    assert result["bursts"] == SHORT_BURSTS
    assert result["answers"]


def seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def row(result: dict[str, Any]) -> tuple[str, str]:
    """The beginning of its line in the report, which is its alone, and the rest."""
    figures = (
        round(result["seconds"] / 60, 1),
        result["bursts"],
        sum(result["troubles"].values()),
        result["failovers"],
        result["fenced"],
        result["losses"],
        result["answers"],
        len(result["violations"]),
    )
    date = dt.datetime.now(dt.UTC).date()
    return f"| `{result['seed']:03}` |", f" {date}, {commit()} | {' | '.join(map(str, figures))} |"


def text(rows: Iterable[str]) -> str:
    """The report: sums of all rows, then the rows themselves."""
    rows = list(rows)
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in rows]
    minutes, played, troubles, failovers, fenced, lost, answers, violations = (
        sum(float(line[column]) for line in cells) for column in range(2, 10)
    )
    kinds: Counter[str] = Counter()
    for line in cells:
        for burst in islice(bursts(int(line[0].strip("`")), GUESTS), int(line[3])):
            kinds.update(order.do for order in burst if order.do not in HARMLESS)
    orders = "".join(f"- {kind}: {count}\n" for kind, count in sorted(kinds.items()))
    return (
        f"**{troubles:.0f} troubles in {minutes / 60:.1f} hours of all seeds, {failovers:.0f} failovers of a guest, "
        f"{violations:.0f} violations**; {played:.0f} bursts, {fenced:.0f} hosts switched off by a standby, "
        f"{answers:.0f} requests answered. {lost:.0f} guests were lost by right: the operator, or a fence that he "
        "brought about, had ended every whole copy.\n"
        f"Machine: {machine()}.\n\n"
        f"{orders}\n"
        f"| {' | '.join(COLUMNS)} |\n|---|---|{'---:|' * 8}\n" + "\n".join(rows) + "\n"
    )


@pytest.mark.campaign
def test_random_operators(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    base = tmp_path_factory.mktemp("o")
    chosen = seeds(pytestconfig.getoption("--seeds", "1-24"))
    minutes = str(pytestconfig.getoption("--minutes", 5.0))
    wrong = []
    with ThreadPoolExecutor(pytestconfig.getoption("--at-once", 1)) as pool, capsys.disabled():
        for result in pool.map(lambda seed: play(base, seed, "--minutes", minutes), chosen):
            beginning, rest = row(result)
            write_section("operators", text(merge_rows(read_section("operators"), {beginning: rest})))
            sys.stdout.write(f"{beginning}{rest}\n")
            sys.stdout.flush()
            if result["violations"]:
                wrong.append(failure(result))
    assert not wrong, "\n\n".join(wrong)


# -------------------------------------------------------------------- the storage operator


def storage_text(results: list[dict[str, Any]]) -> str:
    """Return the report of one run: operations and outcomes by kind, with a column for each seed."""

    def table(title: str, field: str) -> str:
        kinds = sorted({kind for result in results for kind in result[field]}, key=lambda kind: kind.strip("`"))
        lines = [[title, *(f"seed {result['seed']}" for result in results), "all"], ["---", *["---:"] * columns]]
        for kind in kinds:
            counts = [result[field].get(kind, 0) for result in results]
            lines.append([kind, *map(str, (*counts, sum(counts)))])
        return "".join(f"| {' | '.join(line)} |\n" for line in lines)

    columns = len(results) + 1
    operations = sum(sum(result["operations"].values()) for result in results)
    violations = [f"- seed {result['seed']}: {text}\n" for result in results for text in result["violations"]]
    return (
        f"Commit {commit()}, {dt.datetime.now(dt.UTC).date()}: **{operations} operations, {len(violations)} "
        f"violations**, in {sum(result['seconds'] for result in results) / 60:.0f} min.\nMachine: {machine()}.\n"
        f"{''.join(violations)}\n{table('operation', 'operations')}\n{table('outcome', 'outcomes')}"
    )


@pytest.mark.campaign
def test_storage_operator_destroys_no_acknowledged_write(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> None:
    base = tmp_path_factory.mktemp("o")
    chosen = seeds(pytestconfig.getoption("--seeds", "1-2"))
    operations = str(pytestconfig.getoption("--operations", 500))
    with ThreadPoolExecutor(pytestconfig.getoption("--at-once", 1)) as pool:
        results = list(pool.map(lambda seed: play(base, seed, "--storage", operations), chosen))
    write_section("storage", storage_text(results))
    assert {result["seed"]: result["violations"] for result in results if result["violations"]} == {}


@pytest.mark.campaign
def test_storage_operator_with_ancestry_ignored_finds_a_lost_write(tmp_path_factory: pytest.TempPathFactory) -> None:
    result = play(tmp_path_factory.mktemp("o"), SHORT_SEED, "--storage", "1000", "--plant")
    assert any(text.startswith("lost write") for text in result["violations"]), result
