"""Both hosts of a writing guest lose power, and return without a command (tests/support/chaos/site_failures.py).

The log of the rounds and the hosts' logs are kept in /tmp after a violation.
"""

from __future__ import annotations

import itertools
import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.site_failures import MANY_REGIONS, MODES, SITES
from tests.support.harness.prerequisites import missing, skip_if
from tests.support.rigs.machines import unsupported_reason

# Each of these must have occurred after DUE_AFTER rounds: by line of the report.
DUE = (
    ("Before the failure", "a secondary VM ran"),
    ("Before the failure", f"more than {MANY_REGIONS} regions were written"),
    ("After the failure", "the volumes differed"),
)
DUE_AFTER = 40


@pytest.mark.campaign
def test_site_failures_need_no_command_and_lose_no_confirmed_write() -> None:
    skip_if(unsupported_reason() or missing("etcd", "etcdctl"))
    with Run("site-failures") as run:
        sites = list(itertools.product(SITES, MODES, run.seeds()))
        rounds = math.ceil(run.options.count / len(sites)) or math.inf

        def run_site(arbiter: str, mode: str, seed: int) -> dict[str, dict[str, dict[str, int]]]:
            return run.module(
                "tests.support.chaos.site_failures", arbiter, mode, f"--seed={seed}", f"--rounds={rounds}"
            )

        with ThreadPoolExecutor(len(sites)) as pool:
            for result in pool.map(lambda site: run_site(*site), sites):
                for line, counts in result.get("counts", {}).items():
                    run.counts[line].update(counts)
        run.require_count(total := run.counts["Rounds"].total())
        absent = (key for key in DUE if total >= DUE_AFTER and not run.counts[key[0]][key[1]])
        run.violations += (f"none in {total} rounds: {line}: {name}" for line, name in absent)
