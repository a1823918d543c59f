"""Random schedules and scenarios find bugs that are planted in the product. Only a check of the simulation counts, and
no assertion of a state machine. test_cluster.py has directed schedules for the cluster's bugs.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from tests.support.simulation import bugs
from tests.support.simulation.event_loop import ViolationError
from tests.support.simulation.scenarios import SCENARIOS, play
from tests.support.simulation.schedules import explore

SCHEDULES = 1000  # at most; the rarest bug shows in about one of 200
STALE = "two copies|lost write|output commit"
# Seeds that have shown the rarer bugs. They only save time: if one no longer does, the search continues.
FIRST_SEEDS: dict[object, int] = {
    bugs.release_output_when_the_secondary_times_out: 79,
    bugs.take_the_guest_back_without_a_reply: 149,
    bugs.forget_claim_at_restart: 115,
    bugs.claim_without_standby_and_term: 103,
    bugs.take_back_after_a_timeout: 14,
    bugs.take_a_disk_epoch_for_a_checkpoint: 185,
    bugs.throttle_without_a_timeout: 60,
    bugs.resume_a_throttled_guest_after_its_last_epoch: 20,
}


def search(mode: str, check: str, first_seed: int = 0) -> None:
    """Raise the first violation of this check, a regular expression. A bug may also violate others."""
    for seed in range(first_seed, first_seed + SCHEDULES):
        try:
            explore(mode, seed)
        except ViolationError as violation:
            if re.match(f"({check}):", str(violation)):
                raise


@pytest.mark.representative
@pytest.mark.parametrize(
    ("mode", "plant", "check"),
    [
        ("pair", bugs.promote_before_the_fence_is_confirmed, "two copies"),
        ("pair", bugs.release_output_when_the_secondary_times_out, "output commit"),
        ("pair", bugs.release_output_before_the_ack, "output commit"),
        ("pair", bugs.omit_the_term_of_a_failover, "term"),
        ("pair", bugs.omit_the_term_of_a_session, "term"),
        ("pair", bugs.take_the_guest_back_without_a_reply, "two copies|lost write"),
        ("pair", bugs.boot_without_querying_the_peer, STALE),
        ("cluster", bugs.release_output_before_the_ack, "output commit"),
        ("cluster", bugs.boot_without_querying_the_peer, STALE),
        ("cluster", bugs.forget_claim_at_restart, STALE),
        ("cluster", bugs.boot_after_a_read, STALE),
        ("cluster", bugs.claim_without_standby_and_term, STALE),
        ("pair", bugs.ack_before_the_journal_is_synced, "durability"),
        ("cluster", bugs.ack_before_the_journal_is_synced, "durability"),
        ("cluster", bugs.reply_before_the_up_to_date_flag_is_cleared, STALE),
        ("cluster", bugs.take_back_after_a_timeout, STALE),
        ("pair", bugs.release_output_when_a_disk_epoch_is_staged, "output commit"),
        ("cluster", bugs.release_output_when_a_disk_epoch_is_staged, "output commit"),
        ("pair", bugs.close_the_write_log_before_the_output_buffer, "output commit"),
        ("pair", bugs.take_a_trial_epoch_for_a_replica, "output commit"),
        ("pair", bugs.boot_despite_a_checkpoint, "needless boot"),
        ("pair", bugs.take_a_disk_epoch_for_a_checkpoint, "level"),
        ("pair", bugs.never_retry_the_memory, "liveness"),
        ("pair", bugs.throttle_without_a_timeout, "left suspended"),
        ("cluster", bugs.exit_without_ending_the_throttle, "left suspended"),
        ("pair", bugs.resume_a_throttled_guest_after_its_last_epoch, "suspension"),
        ("cluster", bugs.take_two_checkpoints_in_one_suspension, "suspension"),
    ],
)
def test_planted_bug_is_found_by_random_schedules(
    monkeypatch: pytest.MonkeyPatch, mode: str, plant: Callable[[pytest.MonkeyPatch], None], check: str
) -> None:
    plant(monkeypatch)
    with pytest.raises(ViolationError):
        search(mode, check, FIRST_SEEDS.get(plant, 0))


@pytest.mark.parametrize(
    ("scenario", "plant", "check"),
    [
        ("claim-refusal-lost", bugs.ack_heartbeats_after_a_claim, "survival"),
        ("stop-as-guest-crashes", bugs.invalidate_for_a_dead_guest, "survival"),
        ("stop-as-guest-crashes", bugs.pass_a_withheld_invalidate_to_the_supervisor, "survival"),
        ("audit-fails", bugs.resume_from_a_checkpoint_after_a_failed_audit, "corrupt memory"),
        ("switchover-colo", bugs.request_a_switchover_during_colo, "outage"),
        ("switchover-colo", bugs.accept_a_switchover_without_a_domain, "outage"),
        ("switchover-guest-migrated", bugs.unpause_a_guest_that_has_ended, "two copies"),
    ],
)
def test_removed_guard_is_found_by_its_scenario(
    monkeypatch: pytest.MonkeyPatch, scenario: str, plant: Callable[[pytest.MonkeyPatch], None], check: str
) -> None:
    """test_scenarios.py plays each of them with the guard."""
    (path,) = (each for each in SCENARIOS if each.stem == scenario)
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=f"^{check}:"):
        play(path)


def test_violation_has_its_trace_and_the_seed_that_repeats_it(monkeypatch: pytest.MonkeyPatch) -> None:
    bugs.omit_the_term_of_a_failover(monkeypatch)
    with pytest.raises(ViolationError) as found:
        search("pair", "term")
    *trace, command = found.value.__notes__[0].splitlines()
    assert any(line.endswith("a: protected by b") for line in trace)
    mode, seed = command.partition("python -m tests.support.simulation replay ")[2].split()
    with pytest.raises(ViolationError) as repeated:
        explore(mode, int(seed))
    assert repeated.value.__notes__ == found.value.__notes__
