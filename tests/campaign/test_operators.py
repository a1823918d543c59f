"""The random operator and storage operator campaigns (tests/support/chaos/operators).

The timeline and the logs of a failed seed are kept in .state/operators.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.campaign.runs import CLEAN_ENVIRONMENT, Run
from tests.support import ROOT
from tests.support.chaos.operators.forms import all_forms
from tests.support.chaos.operators.storage import CONFIGURATIONS
from tests.support.harness import timeouts
from tests.support.harness.prerequisites import skip_if
from tests.support.rigs.machines import unsupported_reason

SHORT_SEED = 1
SHORT_BURSTS = 4
FAILURES = ROOT / ".state" / "operators"
ALL_DRAWN_AFTER = 275  # operations of a configuration, within which it must have drawn each of its commands
PLANT_LIMIT = "30"  # minutes within which the planted bug must be found


def run_seed(directory: Path, seed: int, *arguments: str) -> dict[str, Any]:
    """Run one seed in new namespaces, and return the result."""
    where = directory / str(seed)
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.chaos.operators", str(where), "--seed", str(seed), *arguments],
        env=CLEAN_ENVIRONMENT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    result: dict[str, Any] = json.loads(done.stdout)
    if result["violations"]:
        kept = FAILURES / f"{result.get('configuration', 'random')}-{seed}{'-planted' * ('--plant' in arguments)}"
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
    skip_if(unsupported_reason())


@pytest.mark.slow
@pytest.mark.expiring(*timeouts.ALL)  # hosts freeze, and links drop packets
def test_short_operator_run_finds_no_violation(tmp_path_factory: pytest.TempPathFactory) -> None:
    result = run_seed(tmp_path_factory.mktemp("o"), SHORT_SEED, "--bursts", str(SHORT_BURSTS), "--minutes", "20")
    assert not result["violations"], failure(result)
    assert result["bursts"] == SHORT_BURSTS
    assert result["replies"]


@pytest.mark.campaign
def test_random_operators_find_no_violation(tmp_path_factory: pytest.TempPathFactory) -> None:
    base = tmp_path_factory.mktemp("o")
    with Run("operators") as run, ThreadPoolExecutor(run.options.at_once) as pool:
        seeds = range(run.options.seed, run.options.seed + run.options.at_once)
        for result in pool.map(lambda seed: run_seed(base, seed, f"--minutes={run.options.minutes}"), seeds):
            run.record(result["seed"], [failure(result)] if result["violations"] else [])
            totals = run.counts["Totals"]
            totals.update({key: result[key] for key in ("bursts", "failovers", "replies")})
            totals.update({"faults": sum(result["faults"].values()), "hosts fenced": result["fenced"]})
            totals["guests of which the operator destroyed every copy"] += result["losses"]
            run.counts["Faults"] += Counter(result["faults"])
            assert result["bursts"], "--minutes has ended before the first burst"


@pytest.mark.campaign
def test_storage_operator_destroys_no_acknowledged_write(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Run("storage") as run, ThreadPoolExecutor(len(CONFIGURATIONS) * run.options.seeds) as pool:
        tally = tmp_path_factory.mktemp("o") / "tally"
        options = f"--minutes={run.options.minutes}", f"--count={run.options.count}", f"--tally={tally}", "--storage"
        futures = [
            pool.submit(run_seed, tmp_path_factory.mktemp("o"), seed, *options, name)
            for seed, name in product(run.seeds(), CONFIGURATIONS)
        ]
        results = [each.result() for each in futures]
        for each in results:
            run.record(f"{each['configuration']}-{each['seed']}", each["violations"])
            run.counts["Operations"][each["configuration"]] += sum(each["operations"].values())
            run.counts["Outcomes"] += Counter(each["outcomes"])
        started, succeeded = ({form for each in results for form in each[key]} for key in ("started", "succeeded"))
        run.counts["Distinct commands and overrides"].update(
            {"started": len(started), "succeeded": len(succeeded), "not started": len(all_forms() - started)}
        )
        run.counts["Operations"]["in all"] = run.counts["Operations"].total()
        run.require_count(run.counts["Operations"]["in all"])
        fewest = min(sum(each["operations"].values()) for each in results)
        assert fewest, "--minutes has ended before the first operation"
        if fewest >= ALL_DRAWN_AFTER:
            assert ([name for each in results for name in each["not drawn"]], started) == ([], set(all_forms()))


@pytest.mark.campaign
def test_storage_operator_with_a_planted_bug_finds_a_lost_write(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Run("storage-planted") as run:
        for name in run.rounds(CONFIGURATIONS):
            options = "--storage", name, "--minutes", PLANT_LIMIT, "--plant"
            result = run_seed(tmp_path_factory.mktemp("o"), run.options.seed, *options)
            assert any(text.startswith("lost write") for text in result["violations"]), result
            run.counts["Operations until the lost write"][name] = sum(result["operations"].values())
