"""Kills at every failpoint and at random times, in Remus and in COLO mode (tests/support/chaos/kills.py)."""

from __future__ import annotations

import multiprocessing
import shutil
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from contextlib import ExitStack
from multiprocessing.util import Finalize
from pathlib import Path
from typing import TypeVar

import pytest

from tests.campaign.runs import Run
from tests.support.chaos import colo_kills, kills
from tests.support.chaos.kill_plans import Plan, matrix, random_kills
from tests.support.rigs.fork_server import forking

pytestmark = pytest.mark.campaign

PER_FAILPOINT, AT_RANDOM, IN_COLO_MODE = 10, 200, 1000  # kills
LARGE_SAMPLE = 100  # rounds, from which on the share of a kind of round is checked
_Report = TypeVar("_Report", bound=kills.Report)


def start_fork_server() -> None:
    stack = ExitStack()
    stack.enter_context(forking())
    Finalize(None, stack.close, exitpriority=0)  # a worker runs no atexit handlers


def run_in(directory: Path, run_plan: Callable[[Plan, Path], _Report], plan: Plan) -> _Report:
    directory.mkdir()
    report = run_plan(plan, directory)
    shutil.rmtree(directory)  # a violation includes the logs
    return report


def run_plans(run: Run, base: Path, run_plan: Callable[[Plan, Path], _Report], plans: list[Plan]) -> list[_Report]:
    """Run plans in separate processes, each of which has the clients and oracles of one installation."""
    futures = []
    with ProcessPoolExecutor(run.options.at_once, multiprocessing.get_context("spawn"), start_fork_server) as pool:
        for number, plan in enumerate(run.rounds(run.shuffled(plans))):
            futures.append(pool.submit(run_in, base / str(number), run_plan, plan))
            if len(running := [each for each in futures if not each.done()]) == run.options.at_once:
                wait(running, return_when=FIRST_COMPLETED)
    reports = [each.result() for each in futures]
    for report in reports:
        run.record(report.plan, report.violations)
        run.counts["By phase"][report.plan.phase] += 1
        run.counts["By killed processes"][report.plan.victims_label] += 1
        run.counts["Checked"].update(failovers=int(report.failed_over), replies=report.replies)
    run.counts["Rounds"]["not run"] = len(plans) - len(reports)
    used = {report.plan.point for report in reports} - {""}
    run.counts["Failpoints"].update(used=len(used), unused=len({plan.point for plan in plans} - used - {""}))
    return reports


def test_kills_in_remus_mode_violate_no_guarantee(short_tmp_path: Path) -> None:
    with Run("kills") as run:
        plans = [*matrix(run.options.seed, PER_FAILPOINT), *random_kills(run.options.seed, AT_RANDOM)]
        run_plans(run, short_tmp_path, kills.run_plan, plans)


def test_kills_in_colo_mode_violate_no_guarantee(short_tmp_path: Path) -> None:
    with Run("colo-kills") as run:
        reports = run_plans(run, short_tmp_path, colo_kills.run_plan, colo_kills.plans(run.options.seed, IN_COLO_MODE))
        run.counts["Checked"]["requests that diverge"] = sum(each.divergences for each in reports)
        vm = run.counts["The secondary VM"]
        vm["was the copy to promote"] = was_copy = sum(each.vm_was_copy for each in reports)
        vm["was promoted"] = sum(each.vm_promoted for each in reports)
        assert len(reports) < LARGE_SAMPLE or 2 * was_copy >= len(reports)
