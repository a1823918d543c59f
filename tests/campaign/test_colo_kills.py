"""Kills in COLO mode, at failpoints and at random times. A full run writes the "colo-kills" section of the report.

CHECKPOINTD_CAMPAIGN_SEED     random seed (default 2013)
CHECKPOINTD_CAMPAIGN_COUNT    number of runs, each with one kill of a set of processes (default 1000)
CHECKPOINTD_CAMPAIGN_WORKERS  plans to run in parallel (default: two per processor, because a run mostly waits)
"""

from __future__ import annotations

import datetime as dt
import multiprocessing
import os
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.support.chaos.colo_kills import ROLES, ColoReport, plans, run_numbered
from tests.support.chaos.kill_plans import Phase
from tests.support.docs.report import commit, machine, write_section

pytestmark = pytest.mark.campaign

FULL = 1000  # runs; a shorter campaign does not replace the report


def _option(name: str, default: int) -> int:
    return int(os.environ.get(f"CHECKPOINTD_CAMPAIGN_{name}", default))


def _moment(report: ColoReport) -> str:
    plan = report.plan
    if plan.phase is Phase.FAILOVER:
        return "a failpoint of the promotion"
    return f"a failpoint of the {ROLES[plan.point].replace('-vm', ' VM')}" if plan.point else "a random time"


def _table(heading: str, rows: list[tuple[str, ColoReport]]) -> str:
    counts: dict[str, Counter[str]] = {}
    for row, report in rows:
        counts.setdefault(row, Counter()).update(
            runs=1,
            copy=int(report.vm_was_copy),
            vm=int(report.vm_promoted),
            checkpoint=int(report.failed_over and not report.vm_promoted),
            failed=int(bool(report.violations)),
        )
    lines = [
        f"| {heading} | runs | VM was the copy to promote | VM promoted | checkpoint promoted | failures |",
        f"|---|{'---:|' * 5}",
        *(f"| {row} | {' | '.join(map(str, counts[row].values()))} |" for row in sorted(counts)),
    ]
    return "\n".join(lines) + "\n"


def _text(reports: list[ColoReport], seed: int, took: float) -> str:
    failed = sum(bool(report.violations) for report in reports)
    return (
        f"Commit {commit()}, {dt.datetime.now(dt.UTC).date()}, seed {seed}: **{len(reports)} kills, {failed} failed**, "
        f"in {took / 60:.0f} min.\n"
        f"The secondary VM was the copy to promote in {sum(report.vm_was_copy for report in reports)}. The runs used "
        f"{len({report.plan.point for report in reports} - {''})} failpoints.\n"
        f"Clients received {sum(report.replies for report in reports)} replies, and sent "
        f"{sum(report.divergences for report in reports)} requests that diverge.\n"
        f"Machine: {machine()}.\n\n"
        f"{_table('killed', [(report.plan.victims_label, report) for report in reports])}\n"
        f"{_table('killed at', [(_moment(report), report) for report in reports])}"
    )


def _progress(report: ColoReport) -> ColoReport:
    sys.stdout.write(f"{'FAILED' if report.violations else 'ok'}: {report.plan}\n")
    sys.stdout.writelines(f"    {violation[:300]}\n" for violation in report.violations[:1])
    sys.stdout.flush()
    return report


def test_kills_in_colo_mode_violate_no_guarantee(
    tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str]
) -> None:
    seed, count = _option("SEED", 2013), _option("COUNT", FULL)
    run = partial(run_numbered, tmp_path_factory.mktemp("k"))
    began = time.monotonic()
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(_option("WORKERS", 2 * (os.cpu_count() or 1)), spawn) as pool, capsys.disabled():
        reports = [_progress(report) for report in pool.map(run, enumerate(plans(seed, count)))]
        text = _text(reports, seed, time.monotonic() - began)
        sys.stdout.write(text)
    if count >= FULL:
        write_section("colo-kills", text)
    assert [(str(report.plan), report.violations) for report in reports if report.violations] == []
    assert count < FULL or 2 * sum(report.vm_was_copy for report in reports) >= count
