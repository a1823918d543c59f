"""Rounds of partial failures with fixed seeds. tests/campaign/test_models.py runs many more."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from tests.support.simulation import bugs
from tests.support.simulation.event_loop import ViolationError
from tests.support.simulation.promise import DISKS_EVERY, check_round, play_round
from tests.support.simulation.schedules import MODES


def run_rounds(mode: str, count: int) -> Counter[str]:
    return sum((check_round(mode, seed) for seed in range(count)), Counter[str]())


@pytest.mark.representative
@pytest.mark.parametrize("mode", MODES)
def test_partial_failures_keep_the_promise(mode: str) -> None:
    """Further seeds run while an outcome is missing."""
    missing = {"protected", "not protected", "yields"}
    for seed in range(100):
        if seed < 15 or missing:
            missing -= check_round(mode, seed).keys()
    assert not missing


@pytest.mark.parametrize("victim", ["owner", "standby"])
@pytest.mark.parametrize("mode", MODES)
def test_mirrored_guest_survives_the_loss_of_either_host(mode: str, victim: str) -> None:
    assert play_round(mode, DISKS_EVERY - 1, victim, "wait 1")[1] == {"mirrored": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "plant", "violation"),
    [
        ("pair", bugs.report_an_unfit_owner_as_protected, "promise"),
        ("pair", bugs.report_an_unfit_standby_as_protected, "promise"),
        ("pair", bugs.yield_for_missing_evidence, "needless move"),
        ("pair", bugs.yield_to_an_unfit_standby, "futile move"),
        ("cluster", bugs.take_the_present_quorum_for_a_spare_one, "promise"),
    ],
)
def test_planted_bug_is_found_by_partial_failures(
    monkeypatch: pytest.MonkeyPatch, mode: str, plant: Callable[[pytest.MonkeyPatch], None], violation: str
) -> None:
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=f"^{violation}:"):
        run_rounds(mode, 300)


@pytest.mark.parametrize(
    ("fault", "repair"), [("storage {} hangs", "storage {} works"), ("state-dir {} dead", "state-dir {} works")]
)
def test_planted_bug_of_the_hold_down_is_found_with_a_fault_of_each_host(
    monkeypatch: pytest.MonkeyPatch, fault: str, repair: str
) -> None:
    """Few random rounds have a second yield within the hold-down."""
    episode = f"{fault}; wait 5; {repair}"
    faults = f"{episode.format('a', 'a')}; until b: protected by a; {episode.format('b', 'b')}"
    assert play_round("pair", 0, "owner", faults)[1]["yields"] == 1
    bugs.forget_the_last_yield(monkeypatch)
    with pytest.raises(ViolationError, match=r"^hold-down:"):
        play_round("pair", 0, "owner", faults)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "fault", "victim"),
    [
        (bugs.take_a_read_for_a_write, "etcd-alarm raised", "owner"),
        (bugs.take_own_quorum_for_that_of_all_hosts, "cut a - all etcd", "standby"),
        (bugs.take_the_present_quorum_for_a_spare_one, "etcd-cut b w peer", "owner"),
        (bugs.take_the_present_quorum_for_a_spare_one, "etcd-stop w", "standby"),
    ],
)
def test_planted_bug_of_the_cluster_is_found_with_its_fault(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None], fault: str, victim: str
) -> None:
    assert play_round("cluster", 0, victim, fault)[1] == {"not protected": 1}
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=f"^promise: the guest does not survive the loss of its {victim}"):
        play_round("cluster", 0, victim, fault)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("first", ["fails", "hangs"])
@pytest.mark.parametrize("seconds", [5, 20])
def test_standby_whose_faulty_storage_then_hangs_gets_no_guest(mode: str, first: str, seconds: int) -> None:
    no_spare = "uplink c down; " if mode == "cluster" else ""
    idle = "client idle; wait 1"  # otherwise an ack waits for the journal, and the secondary ends the session
    faults = f"{no_spare}{idle}; storage b {first}; wait 3; uplink a down; wait {seconds}; storage b hangs"
    assert play_round(mode, 0, "owner", faults)[1] == {"not protected": 1}
