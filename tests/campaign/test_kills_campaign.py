"""The full kill matrix, plus kills at random times. Writes the "kills" section of the campaign report.

CHECKPOINTD_CAMPAIGN_SEED     random seed (default 2014)
CHECKPOINTD_CAMPAIGN_EACH     minimum number of kills per failpoint (default 10)
CHECKPOINTD_CAMPAIGN_COUNT    number of kills at random times (default 200)
CHECKPOINTD_CAMPAIGN_WORKERS  plans to run in parallel (default: one per processor)
"""

from __future__ import annotations

import datetime as dt
import multiprocessing
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.support.chaos.kill_plans import Phase, matrix, random_kills
from tests.support.chaos.kills import Report, run_numbered
from tests.support.docs.report import commit, machine, write_section

pytestmark = pytest.mark.campaign


def _option(name: str, default: int) -> int:
    return int(os.environ.get(f"CHECKPOINTD_CAMPAIGN_{name}", default))


def _table(reports: Iterable[Report]) -> str:
    """Return a table of failpoints by victims. Each cell is runs/failovers/failures."""
    cells: dict[tuple[str, str], Counter[str]] = {}
    for report in reports:
        plan = report.plan
        cell = cells.setdefault((plan.point or "(random)", plan.victims_label), Counter())
        cell.update(runs=1, failed_over=int(report.failed_over), failed=int(bool(report.violations)))
    rows = list(dict.fromkeys(row for row, _ in cells))
    columns = sorted({column for _, column in cells}, key=lambda text: (text.count("+"), text))
    lines = [f"| failpoint | {' | '.join(columns)} | all |", f"|---|{'---:|' * (len(columns) + 1)}"]
    for row in rows:
        counts = [cells.get((row, column), Counter()) for column in columns]
        counts.append(sum(counts, Counter()))
        texts = [f"{c['runs']}/{c['failed_over']}/{c['failed']}" if c else "" for c in counts]
        lines.append(f"| {row} | {' | '.join(texts)} |")
    return "\n".join(lines) + "\n"


def _text(reports: list[Report], seed: int, took: float) -> str:
    failed = sum(bool(report.violations) for report in reports)
    date = dt.datetime.now(dt.UTC).date()
    text = (
        f"Commit {commit()}, {date}, seed {seed}: **{len(reports)} runs, {failed} failed**, in {took / 60:.0f} min; "
        f"{sum(bool(report.plan.victims) for report in reports)} with a kill, "
        f"{sum(report.failed_over for report in reports)} failovers, "
        f"{sum(report.replies for report in reports)} replies received by clients.\n"
        f"Machine: {machine()}.\n\nEach cell: runs/failovers/failures.\n"
    )
    for phase in Phase:
        of_phase = [report for report in reports if report.plan.phase is phase]
        text += f"\n### Phase: {phase}\n{_table(of_phase)}" if of_phase else ""
    return text


def _progress(report: Report) -> Report:
    sys.stdout.write(f"{'FAILED' if report.violations else 'ok'}: {report.plan}\n")
    sys.stdout.flush()
    return report


def test_kills_at_all_failpoints_violate_no_guarantee(
    tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str], pytestconfig: pytest.Config
) -> None:
    seed = _option("SEED", 2014)
    plans = [*matrix(seed, _option("EACH", 10)), *random_kills(seed, _option("COUNT", 200))]
    # Adjacent plans share a failpoint, so this sample is spread over the failpoints.
    one_in, choose = pytestconfig.getoption("--one-in", 1), random.Random(seed).choice
    plans = [choose(plans[first : first + one_in]) for first in range(0, len(plans), one_in)]
    base = tmp_path_factory.mktemp("k")
    began = time.monotonic()
    # Processes, not threads: each has the clients and oracles of one installation.
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(_option("WORKERS", os.cpu_count() or 1), spawn) as pool, capsys.disabled():
        reports = [_progress(report) for report in pool.map(partial(run_numbered, base), enumerate(plans))]
        text = _text(reports, seed, time.monotonic() - began)
        sys.stdout.write(text)
    if one_in == 1:
        write_section("kills", text)
    assert [(str(report.plan), report.violations) for report in reports if report.violations] == []
