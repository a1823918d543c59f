"""The random operator and storage operator campaigns (tests/support/chaos/operators).

    deploy/test --campaign tests/campaign/test_operators.py --seeds 1-24 --minutes 5

runs these seeds and replaces their rows in the campaign report.
`-k random` selects the random operator. `-k destroys --seeds 1-2 --at-once 8` selects the storage operator, which runs
each seed as a pair and as a cluster, in both modes.
The timeline and the logs of a failed seed are kept in .state/operators.
"""

from __future__ import annotations

import datetime as dt
import json
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, product
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT, timeouts
from tests.support.chaos.operators.campaign import GUESTS
from tests.support.chaos.operators.forms import all_forms
from tests.support.chaos.operators.machines import unsupported_reason
from tests.support.chaos.operators.operations import HARMLESS, bursts
from tests.support.chaos.operators.storage import CONFIGURATIONS
from tests.support.docs.report import commit, machine, merge_rows, read_section, write_section

SHORT_SEED = 1
SHORT_BURSTS = 4
FAILURES = ROOT / ".state" / "operators"
COLUMNS = (
    "seed",
    "date, commit",
    "minutes",
    "bursts",
    "faults",
    "failovers",
    "hosts fenced",
    "guests with every copy destroyed",
    "replies",
    "violations",
)


def run(directory: Path, seed: int, *arguments: str) -> dict[str, Any]:
    """Run one seed in new namespaces, and return the result."""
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
        kept = FAILURES / f"{result.get('configuration', 'random')}-{seed}"
        shutil.rmtree(kept, ignore_errors=True)
        for logs in where.glob("*/logs"):
            shutil.copytree(logs, kept / logs.parent.name)
        shutil.copy(where / "timeline", kept)
    shutil.rmtree(where)
    return result


def failure(result: dict[str, Any]) -> str:
    return "\n".join([f"seed {result['seed']}:", *result["violations"], "", *result["timeline"]])


@pytest.fixture(autouse=True)
def _require_namespaces() -> None:
    if reason := unsupported_reason():
        pytest.skip(reason)


@pytest.mark.slow
@pytest.mark.expiring(*timeouts.ALL)  # hosts freeze, and links drop packets
def test_short_operator_run_finds_no_violation(tmp_path_factory: pytest.TempPathFactory) -> None:
    result = run(tmp_path_factory.mktemp("o"), SHORT_SEED, "--bursts", str(SHORT_BURSTS), "--minutes", "20")
    assert not result["violations"], failure(result)
    assert result["bursts"] == SHORT_BURSTS
    assert result["replies"]


def seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def row(result: dict[str, Any]) -> tuple[str, str]:
    """Return the seed's row of the report, split into its unique prefix and the rest."""
    totals = (
        round(result["seconds"] / 60, 1),
        result["bursts"],
        sum(result["faults"].values()),
        result["failovers"],
        result["fenced"],
        result["losses"],
        result["replies"],
        len(result["violations"]),
    )
    date = dt.datetime.now(dt.UTC).date()
    return f"| `{result['seed']:03}` |", f" {date}, {commit()} | {' | '.join(map(str, totals))} |"


def text(rows: Iterable[str]) -> str:
    """Return the report: the totals, then the rows."""
    rows = list(rows)
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in rows]
    minutes, played, faults, failovers, fenced, lost, replies, violations = (
        sum(float(line[column]) for line in cells) for column in range(2, 10)
    )
    kinds: Counter[str] = Counter()
    for line in cells:
        for burst in islice(bursts(int(line[0].strip("`")), GUESTS), int(line[3])):
            kinds.update(operation.action for operation in burst if operation.action not in HARMLESS)
    operations = "".join(f"- {kind}: {count}\n" for kind, count in sorted(kinds.items()))
    return (
        f"**{faults:.0f} faults in {minutes / 60:.1f} hours over all seeds, {failovers:.0f} failovers, "
        f"{violations:.0f} violations**; {played:.0f} bursts, {fenced:.0f} hosts fenced by a secondary, "
        f"{replies:.0f} requests answered. {lost:.0f} guests were lost because the operator, directly or through a "
        "fence, had destroyed every complete copy.\n"
        f"Machine: {machine()}.\n\n"
        f"{operations}\n"
        f"| {' | '.join(COLUMNS)} |\n|---|---|{'---:|' * 8}\n" + "\n".join(rows) + "\n"
    )


@pytest.mark.campaign
def test_random_operators_find_no_violation(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    base = tmp_path_factory.mktemp("o")
    chosen = seeds(pytestconfig.getoption("--seeds", "1-24"))
    minutes = str(pytestconfig.getoption("--minutes", 5.0))
    wrong = []
    with ThreadPoolExecutor(pytestconfig.getoption("--at-once", 1)) as pool, capsys.disabled():
        for result in pool.map(lambda seed: run(base, seed, "--minutes", minutes), chosen):
            beginning, rest = row(result)
            write_section("operators", text(merge_rows(read_section("operators"), {beginning: rest})))
            sys.stdout.write(f"{beginning}{rest}\n")
            sys.stdout.flush()
            if result["violations"]:
                wrong.append(failure(result))
    assert not wrong, "\n\n".join(wrong)


# -------------------------------------------------------------------- the storage operator


def storage_text(results: list[dict[str, Any]], seconds: float) -> str:
    """Return the report of one run: operations and outcomes by kind, with a column for each configuration."""

    def table(title: str, field: str) -> str:
        kinds = sorted({kind for result in results for kind in result[field]}, key=lambda kind: kind.strip("`"))
        lines = [[title, *CONFIGURATIONS, "all"], ["---", *["---:"] * columns]]
        for kind in kinds:
            counts = [
                sum(result[field].get(kind, 0) for result in results if result["configuration"] == name)
                for name in CONFIGURATIONS
            ]
            lines.append([kind, *map(str, (*counts, sum(counts)))])
        return "".join(f"| {' | '.join(line)} |\n" for line in lines)

    def total(field: str, form: str) -> int:
        return sum(result[field].get(form, 0) for result in results)

    forms = "".join(
        f"| `{form}` | {total('started', form)} | {total('succeeded', form)} |\n" for form in sorted(all_forms())
    )
    columns = len(CONFIGURATIONS) + 1
    numbers = ", ".join(map(str, sorted({result["seed"] for result in results})))
    operations = sum(sum(result["operations"].values()) for result in results)
    violations = [
        f"- {result['configuration']}, seed {result['seed']}: {text}\n"
        for result in results
        for text in result["violations"]
    ]
    return (
        f"Commit {commit()}, {dt.datetime.now(dt.UTC).date()}, seeds {numbers}: **{operations} operations, "
        f"{len(violations)} violations**, in {seconds / 60:.0f} min.\nMachine: {machine()}.\n"
        f"{''.join(violations)}\n{table('operation', 'operations')}\n{table('outcome', 'outcomes')}\n"
        f"| command or override, also in repairs | started | succeeded |\n| --- | ---: | ---: |\n{forms}"
    )


@pytest.mark.campaign
def test_storage_operator_destroys_no_acknowledged_write(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> None:
    chosen = seeds(pytestconfig.getoption("--seeds", "1-2"))
    arguments = ("--storage", str(pytestconfig.getoption("--operations", 125)), "--configuration")
    began = time.monotonic()
    with ThreadPoolExecutor(pytestconfig.getoption("--at-once", 1)) as pool:
        runs = [
            pool.submit(run, tmp_path_factory.mktemp("o"), seed, *arguments, name)
            for seed, name in product(chosen, CONFIGURATIONS)
        ]
    results = [each.result() for each in runs]
    write_section("storage", storage_text(results, time.monotonic() - began))
    assert [(each["configuration"], each["seed"], text) for each in results for text in each["violations"]] == []
    assert [name for each in results for name in each["not drawn"]] == []
    assert {form for each in results for form in each["started"]} == all_forms()


@pytest.mark.campaign
@pytest.mark.parametrize("configuration", CONFIGURATIONS)
def test_storage_operator_with_every_overwrite_permitted_finds_a_lost_write(
    tmp_path_factory: pytest.TempPathFactory, configuration: str
) -> None:
    arguments = ("--storage", "1000", "--configuration", configuration, "--plant")
    result = run(tmp_path_factory.mktemp("o"), SHORT_SEED, *arguments)
    assert any(text.startswith("lost write") for text in result["violations"]), result
