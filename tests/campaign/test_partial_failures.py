"""`protected` is true under partial failures (tests/support/chaos/partial_failures.py).

It uses the real clock, and needs an idle machine.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.campaign.runs import CLEAN_ENVIRONMENT, Run
from tests.support.chaos.partial_failures import DIRECTED, FAULTS, OWNER, STANDBY, Part
from tests.support.docs.tables import quantity, table
from tests.support.harness.prerequisites import skip_if
from tests.support.rigs.machines import WITH_PARENT, unsupported_reason

pytestmark = pytest.mark.campaign

ROUNDS = 200
POWER_CUTS = "Power cuts after `protected`"


def run_rounds(run: Run, rounds: Sequence[str]) -> list[dict[str, Any]]:
    """Run rounds on several clusters at once. Count their results, and return them."""
    skip_if(unsupported_reason())
    directory = tempfile.mkdtemp(prefix="rounds", dir="/tmp")  # it must outlast deploy/test
    options = f"--seed={run.options.seed}", f"--minutes={run.options.minutes}", directory, *run.shuffled(rounds)
    command = [*WITH_PARENT, sys.executable, "-m", "tests.support.chaos.partial_failures", *options]
    with ThreadPoolExecutor(run.options.at_once) as pool:
        outputs = pool.map(
            lambda _: subprocess.check_output(command, env=CLEAN_ENVIRONMENT), range(run.options.at_once)
        )
        results = [json.loads(line) for output in outputs for line in output.splitlines()]
    for each in results:
        run.record(f"{directory}/{each['name']}", each["violations"])
        run.counts["Faults"].update(name for name, _ in each["plan"]["faults"])
        victim = "of the owner" if each["plan"]["victim"] == "host" else "of the standby"
        run.counts[POWER_CUTS].update([victim] * each["promised"])
        run.counts["Moves"].update({"in all": each["moves"], "without a cause": each["moves_without_cause"]})
        run.counts["Advice followed"].update(f"`{code}`" for code in each["blocked"])
    run.counts["Rounds"]["not run"] = len(rounds) - len(results)
    return results


def stall_table(results: Sequence[dict[str, Any]]) -> str:
    stalls: dict[str, dict[str, list[float]]] = defaultdict(lambda: {OWNER: [], STANDBY: []})
    for result in results:
        (name, host), *further = result["plan"]["faults"]
        if not further and result["stall"] is not None:
            has_second = FAULTS[name].part is Part.LINK and result["plan"]["links"] > 1
            stalls[name + has_second * ", with a second link"][host].append(result["stall"])

    rows = [
        [name, *(quantity(max(row[host]), "s") if row[host] else "" for host in (OWNER, STANDBY))]
        for name, row in sorted(stalls.items())
    ]
    return table(["the client's longest wait after a single fault", "on the owner", "on the standby"], rows)


def test_directed_rounds_have_no_violation() -> None:
    with Run("directed-partial-failures") as run:
        run.details = stall_table(run_rounds(run, list(DIRECTED)))


def test_random_rounds_have_no_violation() -> None:
    with Run("partial-failures") as run:
        results = run_rounds(run, [str(number) for number in range(ROUNDS)])
        run.details = stall_table(results)
        assert len(run.counts[POWER_CUTS]) == 2 or len(results) < ROUNDS
