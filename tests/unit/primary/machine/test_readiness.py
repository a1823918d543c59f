"""The readiness problem: why a guest is not protected, or why its output is blocked."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine.problems import (
    FULL_SYNC,
    OUTPUT_BLOCKED_NS,
    PEER_UNREACHABLE,
    WAITING_FOR_PEER,
    readiness,
)
from checkpointd.util.problem import Problem

SECOND = 10**9
DEFAULTS = {"since": 0.0, "waiting_ns": 0, "interval_ns": SECOND // 10, "delay_limited": True, "fences": False}


def check(state: PrimaryState, reason: Problem | None = None, **changes: Any) -> Problem | None:
    facts = {**DEFAULTS, "reachable": True, **changes}
    return readiness(state, reason, secondary="standby.lan", guest="shop", now=1_700_000_000.0, **facts)


def problem(state: PrimaryState, reason: Problem | None = None, **changes: Any) -> Problem:
    found = check(state, reason, **changes)
    assert found is not None
    return found


def test_readiness_protected_with_normal_delay_has_no_problem() -> None:
    assert check(PrimaryState.PROTECTED, waiting_ns=SECOND // 5) is None
    assert check(PrimaryState.PROTECTED, waiting_ns=OUTPUT_BLOCKED_NS, interval_ns=2 * SECOND) is None


def test_readiness_unprotected_reports_state_and_reason() -> None:
    syncing = Problem("full-sync", "Not protected (syncing). A full sync is in progress.")
    assert check(PrimaryState.SYNCING, FULL_SYNC) == syncing
    assert check(PrimaryState.CONNECTING) == Problem("not-protected", "Not protected (connecting).")


@pytest.mark.parametrize("state", [PrimaryState.DISCONNECTED, PrimaryState.CONNECTING])
def test_readiness_blocked_output_comes_first_with_commands(state: PrimaryState) -> None:
    found = problem(state, PEER_UNREACHABLE, waiting_ns=20 * SECOND, reachable=False)
    assert found.code == "output-blocked"
    assert found.message.startswith("Network output has been blocked since 2023-11-14 22:13:00Z. ")
    assert "Start the secondary at standby.lan" in found.hint
    assert "checkpointd standalone shop --force" in found.hint


@pytest.mark.parametrize("state", [PrimaryState.PROTECTED, PrimaryState.SYNCING])
def test_readiness_reachable_peer_suggests_no_override(state: PrimaryState) -> None:
    found = problem(state, waiting_ns=20 * SECOND)
    assert found.code == "output-blocked"
    assert "standalone" not in str(found)


def test_readiness_syncing_reports_unreachable_peer() -> None:
    assert str(problem(PrimaryState.SYNCING, FULL_SYNC, reachable=False)).endswith(
        "The secondary is unreachable. Check the secondary's host and the replication link; the primary reconnects "
        "automatically."
    )


def test_readiness_disconnected_suggests_override_before_output_blocks() -> None:
    disconnected = problem(PrimaryState.DISCONNECTED, PEER_UNREACHABLE, reachable=False)
    assert "checkpointd standalone shop --force" in disconnected.hint
    assert "standalone" not in str(problem(PrimaryState.CONNECTING, WAITING_FOR_PEER, reachable=False))


def test_readiness_with_fence_command_mentions_fencing() -> None:
    hint = problem(PrimaryState.DISCONNECTED, PEER_UNREACHABLE, reachable=False, fences=True).hint
    assert "wait until its host is fenced" in hint
    assert hint.endswith("`checkpointd standalone shop --force`.")


def test_readiness_just_protected_ignores_delay_of_previous_state() -> None:
    assert check(PrimaryState.PROTECTED, waiting_ns=20 * SECOND, since=1_699_999_999.0) is None
    assert problem(PrimaryState.PROTECTED, waiting_ns=20 * SECOND, since=1_699_999_990.0).code == "output-blocked"
    assert problem(PrimaryState.DISCONNECTED, waiting_ns=20 * SECOND, since=1_699_999_999.0).code == "output-blocked"
