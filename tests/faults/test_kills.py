"""A sample of the kill matrix that covers each phase of an epoch and each victim set. The campaign runs all of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.chaos.kill_plans import (
    BOTH_COPIES,
    DAEMONS,
    DISK_COPY,
    ENGINE,
    GUEST,
    MACHINE,
    NEW_HOST,
    POWER,
    SECONDARY_ONLY,
    STALL,
    Phase,
    Plan,
    during_failover,
    mirrored,
    steady,
)
from tests.support.chaos.kills import run_plan
from tests.support.oracles.kv_history import surviving_history, unexplained_replies
from tests.support.rigs.kv_clients import Reply

SEED = 41


PLANS = [
    steady("secondary.mid-commit", MACHINE, SEED),
    steady("hv.output_close", ENGINE, SEED),
    Plan(SEED, Phase.STEADY, POWER, "disk.mid-apply", 5),  # only epochs with a saved value hit it
    during_failover("secondary.after-term", MACHINE, SECONDARY_ONLY, SEED),
    # the pause. Until the first frame is sent, the secondary sees the same after any loss of the whole machine
    steady("hv.suspend", MACHINE, SEED),
    steady("hv.harvest", ENGINE, SEED, returns=False),
    steady("hv.context", GUEST, SEED),
    # transmission and output release
    steady("send.frame", MACHINE, SEED),
    steady("primary.before-release", DAEMONS, SEED),
    # on the secondary
    steady("secondary.before-ack", GUEST, SEED),
    steady("secondary.after-commit", SECONDARY_ONLY, SEED),
    steady("disk.journalled", SECONDARY_ONLY, SEED),
    # both hosts lose power, and only the disks survive
    steady("disk.admitted", POWER, SEED),
    # in the guest's host
    steady("host.input-logged", MACHINE, SEED),
    steady("disk.recorded", MACHINE, SEED),
    steady("disk.done", GUEST, SEED),
    steady("host.suspended", BOTH_COPIES, SEED),
    # no kill: one process stalls beyond all timeouts
    steady("hv.resume", STALL, SEED),
    steady("secondary.before-commit", STALL, SEED),
    # initial sync and resync
    Plan(SEED, Phase.INITIAL_SYNC, MACHINE, "send.end"),
    Plan(SEED, Phase.INITIAL_SYNC, SECONDARY_ONLY, DISK_COPY, 20),
    Plan(SEED, Phase.RESYNC, MACHINE, "send.frame"),
    Plan(SEED, Phase.INITIAL_SYNC, MACHINE, "primary.before-precopy"),
    # --mode disks
    mirrored("primary.after-release", MACHINE, SEED),
    mirrored("disk.done", GUEST, SEED),
    # during the failover
    during_failover("secondary.before-fence", ENGINE, SECONDARY_ONLY, SEED),
    during_failover("secondary.before-fence", ENGINE, STALL, SEED, returns=True),
    during_failover("disk.after-open", MACHINE, SECONDARY_ONLY, SEED),
    during_failover("secondary.before-start", MACHINE, frozenset({NEW_HOST}), SEED),
    during_failover("host.before-bind", GUEST, SECONDARY_ONLY, SEED),
]


@pytest.mark.representative
@pytest.mark.parametrize("plan", PLANS, ids=str)
def test_kill_at_failpoint_violates_no_guarantee(plan: Plan, short_tmp_path: Path) -> None:
    report = run_plan(plan, short_tmp_path)
    assert not report.violations, "\n".join(report.violations)
    assert report.replies > 0


def test_history_oracle_detects_unexplained_replies() -> None:
    """One reply is from an epoch that was lost with its host, and one is from a step that never ran."""
    first = (0, {1: b"a 1 set k v", 2: b"b 1 set k w", 3: b"a 2 get k"})
    second = (2, {3: b"b 2 get k"})
    history = surviving_history([first, second])
    assert unexplained_replies([Reply("a 1", 1), Reply("b 1", 2), Reply("b 2", 3)], history) == []
    assert len(unexplained_replies([Reply("a 2", 3)], history)) == 1
    assert len(unexplained_replies([Reply("b 2", 4)], history)) == 1
    assert unexplained_replies([Reply("a 2", 3)], surviving_history([first])) == []


@pytest.mark.slow
def test_steady_plan_whose_failpoint_is_hit_in_the_full_sync_uses_a_later_hit(short_tmp_path: Path) -> None:
    report = run_plan(Plan(1, Phase.STEADY, STALL, "hv.p2m_changes", 1), short_tmp_path)
    assert report.violations == []
    assert report.plan.hit > 1
    assert report.failed_over
