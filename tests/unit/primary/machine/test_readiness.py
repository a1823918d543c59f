"""Why a guest is not protected, or not answering, as its users and its operator have to know it."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine.problems import OUTPUT_BLOCKED_NS, trouble

SECOND = 10**9


def told(state: PrimaryState, reason: str = "", **more: Any) -> str:
    facts = {"waiting_ns": 0, "interval_ns": SECOND // 10, "limited": True, "heard": True, "fences": False, **more}
    facts.setdefault("since", 0.0)
    return trouble(state, reason, secondary="standby.lan", guest="shop", now=1_700_000_000.0, **facts)


def test_a_protected_guest_whose_users_are_answered_has_none() -> None:
    assert told(PrimaryState.PROTECTED, waiting_ns=SECOND // 5) == ""
    assert told(PrimaryState.PROTECTED, waiting_ns=OUTPUT_BLOCKED_NS, interval_ns=2 * SECOND) == "", (
        "that is what was asked for"
    )


def test_one_that_is_not_protected_says_why() -> None:
    assert told(PrimaryState.SYNCING, "copying all memory") == "syncing: copying all memory"
    assert told(PrimaryState.CONNECTING) == "connecting"


@pytest.mark.parametrize("state", [PrimaryState.HOLDING, PrimaryState.CONNECTING])
def test_users_without_answers_come_first_and_what_to_do(state: PrimaryState) -> None:
    text = told(state, "the secondary is silent", waiting_ns=20 * SECOND, heard=False)
    assert text.startswith("its users get no answers since 2023-11-14 22:13:00Z; ")
    assert "Start the secondary at standby.lan" in text
    assert "checkpointd standalone shop --force" in text


@pytest.mark.parametrize("state", [PrimaryState.PROTECTED, PrimaryState.SYNCING])
def test_nobody_is_told_to_confirm_that_a_standby_is_off_which_is_heard(state: PrimaryState) -> None:
    text = told(state, waiting_ns=20 * SECOND)
    assert "no answers since" in text
    assert "standalone" not in text


def test_a_copy_to_a_secondary_that_is_silent_does_not_look_as_if_it_went_on() -> None:
    assert told(PrimaryState.SYNCING, "copying all memory", heard=False).endswith("; but the secondary is silent")


def test_an_operator_learns_what_to_do_before_users_ask() -> None:
    assert "checkpointd standalone shop --force" in told(PrimaryState.HOLDING, "the secondary is silent", heard=False)
    assert "standalone" not in told(PrimaryState.CONNECTING, "waiting for the secondary", heard=False)


def test_an_operator_learns_that_nobody_need_act_where_a_command_does() -> None:
    text = told(PrimaryState.HOLDING, "the secondary is silent", heard=False, fences=True)
    assert "--peer-fence-command has switched its host off" in text
    assert text.endswith("checkpointd standalone shop --force")


def test_trouble_just_protected_ignores_the_delay_of_the_previous_state() -> None:
    assert told(PrimaryState.PROTECTED, waiting_ns=20 * SECOND, since=1_699_999_999.0) == ""
    assert "no answers" in told(PrimaryState.PROTECTED, waiting_ns=20 * SECOND, since=1_699_999_990.0)
    assert "no answers" in told(PrimaryState.HOLDING, waiting_ns=20 * SECOND, since=1_699_999_999.0)
