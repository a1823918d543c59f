"""Eight guests with default options have a standby with a slow link, CPU or disk (tests/support/chaos/slow_standby.py).

The log of the rounds and the hosts' logs are kept in /tmp after a violation.
"""

from __future__ import annotations

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.slow_standby import HEADS
from tests.support.docs.tables import table
from tests.support.harness.prerequisites import failure_of, missing, skip_if
from tests.support.rigs.cpu_limit import no_cpu_controller
from tests.support.rigs.machines import unsupported_reason


@pytest.mark.campaign
def test_slow_standby_delays_no_client_beyond_the_limit_and_protects_every_guest_that_fits() -> None:
    skip_if(unsupported_reason() or missing("etcd", "etcdctl") or failure_of("head", "-c0", "/dev/fuse"))
    skip_if(no_cpu_controller())
    with Run("slow-standby") as run:
        options = run.options
        result = run.module("tests.support.chaos.slow_standby", f"--seed={options.seed}", f"--rounds={options.count}")
        for line, counts in result.get("counts", {}).items():
            run.counts[line].update(counts)
        run.details = table(HEADS, rows) if (rows := result.get("rows")) else ""
        run.require_count(run.counts["Rounds"].total())
