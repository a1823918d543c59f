"""The primary and secondary hosts lose contact. One fences the other with fence_ipmilan, and serves the guest."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.partition import PartitionedPair
from tests.support.harness.clock import IN_REAL_TIME
from tests.support.harness.prerequisites import skip_if
from tests.support.rigs.bmc import missing_program
from tests.support.rigs.namespace_cluster import in_box

SCENARIOS = {
    "plug": "The secondary host loses power",
    "freeze": "All processes of the secondary host are frozen",
    "link": "The replication link is cut",
    "switch": "The same, and both BMCs fail until after the delay",
}
DELAY = 10  # s; the default of --fence-delay
FENCE_TIME = 5.0  # s for the peer timeout, the fence and the guest's next reply


@pytest.fixture(autouse=True)
def _require_bmc() -> None:
    skip_if(missing_program())


def check(scenario: str, result: dict[str, Any]) -> None:
    if scenario in ("plug", "freeze"):
        assert result["left"] == [result["home"]], result
        assert result["same_engine"], "the primary was restarted"
    elif scenario == "link":
        assert len(result["left"]) == 1, result
        assert result["left"] != [result["home"]], "the primary did not wait"
    else:  # both hosts retry, so both may be powered off
        assert len(result["left"]) <= 1, result


# The delay is long where the secondary must win, even on a busy machine, and short where the test waits for it.
@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "delay"), [("freeze", 0.1), ("link", 600)])
@in_box(TEST_TIMEOUTS="product")  # hosts freeze, and links drop packets
def test_partition_leaves_one_host_that_serves_the_guest(
    tmp_path_factory: pytest.TempPathFactory, scenario: str, delay: float
) -> None:
    with PartitionedPair(tmp_path_factory.mktemp("s"), 1, delay, IN_REAL_TIME) as hosts:
        result = hosts.run(scenario)
    check(scenario, result)
    assert (result["home"], hosts.violations) == ("a", [])


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_repeated_partitions_never_leave_two_copies(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Run("partition") as run, PartitionedPair(tmp_path_factory.mktemp("s"), run.options.seed, DELAY, "") as hosts:
        hosts.violations = run.violations
        for _ in run.rounds(itertools.count()):
            for scenario, text in SCENARIOS.items():
                result, counts = hosts.run(scenario), run.counts[text]
                with run.round(scenario):
                    check(scenario, result)
                    assert scenario not in ("plug", "freeze") or result["outage_s"] < DELAY + FENCE_TIME, result
                if not result["left"]:
                    counts["both off"] += 1
                    continue
                counts["primary left" if result["left"] == [result["home"]] else "secondary left"] += 1
                counts["longest outage in s"] = max(counts["longest outage in s"], result["outage_s"])
