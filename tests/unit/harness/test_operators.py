"""The campaign of random operators judges rightly: each fault that it looks for is found once it is planted."""

from __future__ import annotations

from itertools import islice

import pytest

from tests.support.chaos.operators.checks import QUICKEST_RETURN, Answer, Copies, History, Whereabouts
from tests.support.chaos.operators.ledger import Ledger
from tests.support.chaos.operators.operations import LASTING, WEIGHTS, bursts


def answer(request: str, step: int, sent: float, heard: float, *, text: str = "", host: str = "a") -> Answer:
    return Answer(request, step, text or f"{request} {step} ok", host, sent, heard)


# ------------------------------------------------------------ answers


def history(*answers: Answer) -> list[str]:
    judge = History()
    for one in answers:
        judge.hear(one)
    return judge.violations


def test_a_history_with_losses_and_retries_is_well() -> None:
    first = answer("u 1", 5, 0.0, 1.0)
    again = answer("u 1", 5, 0.0, 1.5, host="b")
    # Two users ask at once: the one whose answer comes later may have been served first.
    late, early = answer("v 1", 8, 2.0, 3.0), answer("u 3", 7, 2.0, 3.1)
    assert history(first, again, late, early) == []


@pytest.mark.parametrize(
    ("planted", "found"),
    [
        (answer("v 1", 5, 2.0, 3.0), "one step has answered two requests"),
        (answer("u 1", 9, 0.0, 3.0), "one request has two answers"),
        (answer("u 1", 5, 0.0, 3.0, text="u 1 5 ok 1 other"), "one request has two answers"),
        (answer("v 1", 4, 1.1, 3.0), "the guest went back"),
    ],
)
def test_a_history_that_was_taken_back_is_found(planted: Answer, found: str) -> None:
    (violation,) = history(answer("u 1", 5, 0.0, 1.0), planted)
    assert found in violation


def whereabouts(*seen: tuple[str, float]) -> list[str]:
    """`seen`: host, and when it answered, at once."""
    judge = Whereabouts()
    for number, (host, moment) in enumerate(seen):
        judge.hear(answer(f"{host} {number}", number, moment, moment + 0.01, host=host))
    return judge.violations


def test_a_guest_may_go_there_and_back() -> None:
    there, back = 3.0, 3.2 + QUICKEST_RETURN
    assert whereabouts(("a", 0.0), ("a", 0.1), ("b", there), ("b", 3.1), ("a", back)) == []


def test_two_guests_that_answer_are_found() -> None:
    (violation,) = whereabouts(("a", 0.0), ("b", 0.1), ("a", 0.2))
    assert "two guests answer" in violation


def test_an_answer_that_was_long_on_its_way_is_no_second_guest() -> None:
    judge = Whereabouts()
    judge.hear(answer("a 1", 1, 0.0, 0.01))
    judge.hear(answer("b 1", 3, 0.3, 0.31, host="b"))
    judge.hear(answer("a 2", 2, 0.1, 0.4))  # asked before the other host answered
    assert judge.violations == []


# ------------------------------------------------------------ copies


def copies() -> Copies:
    found = Copies()
    found.protected("a.1:guest-7", "b.1:secondary-8")
    return found


def test_a_guest_whose_standby_lives_has_to_come_back() -> None:
    found = copies()
    found.killed_with("a.1", "power cut")
    assert found.left == ["b.1:secondary-8"]


def test_one_whose_copies_were_both_ended_need_not() -> None:
    found = copies()
    found.killed_with("a.1", "power cut")
    found.killed("b.1:secondary-8", "killed")
    assert found.left == []


def test_a_replica_that_has_become_the_guest_dies_with_it() -> None:
    found = copies()
    found.killed("a.1:guest-7", "killed")
    found.runs("b.1:guest-9", "b.1:secondary-8")
    found.killed("b.1:guest-9", "killed")
    assert found.left == []


def test_a_killed_guest_that_is_seen_once_more_is_dead_all_the_same() -> None:
    found = copies()
    found.killed_with("b.1", "power cut")
    found.killed("a.1:guest-7", "killed")
    found.runs("a.1:guest-7")
    assert found.left == []


def test_an_order_to_end_drops_the_replica_of_a_living_guest_only() -> None:
    found = copies()
    found.told_to_end("in order")
    assert found.left == ["a.1:guest-7"]
    found = copies()
    found.killed("a.1:guest-7", "killed")
    found.told_to_end("in order")
    assert found.left == ["b.1:secondary-8"], "what nobody may throw away"


# ------------------------------------------------------------ the ledger


def ledger() -> Ledger:
    """Key 1 is on both volumes, key 2 only on a's, key 3 only on b's."""
    found = Ledger()
    found.acknowledge({1, 2, 3})
    assert not found.audit({"a": {1, 2}, "b": {1, 3}})
    return found


def test_ledger_overwritten_only_copy_is_lost() -> None:
    assert ledger().audit({"a": {1, 2}, "b": {1, 2}}) == {3}


def test_ledger_acknowledged_key_on_no_volume_is_lost() -> None:
    found = ledger()
    found.acknowledge({4})
    assert found.audit({"a": {1, 2, 5}, "b": {1, 3}}) == {4}


def test_ledger_discard_covers_only_that_host() -> None:
    found = ledger()
    found.discarded("b", {1, 3})
    assert found.missing({"a": {1, 2}, "b": {1, 2}}) == set()
    assert found.missing({"a": {1, 3}, "b": {1, 3}}) == {2}
    assert found.missing({"a": {2}, "b": {2}}) == {1}, "a's copy of it was not discarded"


def test_ledger_discard_covers_nothing_after_reinstatement() -> None:
    found = ledger()
    found.discarded("b", {1, 3})
    found.reinstated("b")
    assert found.audit({"a": {1, 2}, "b": {1, 2}}) == {3}


def test_ledger_destroyed_volume_does_not_cover_the_other_copy() -> None:
    found = ledger()
    found.destroyed({1, 2})
    assert found.audit({"a": set(), "b": {1, 3}}) == set()
    assert found.audit({"a": set(), "b": set()}) == {1, 3}


def test_ledger_key_that_reappears_is_guarded_again() -> None:
    found = ledger()
    found.destroyed({1, 2})
    assert found.audit({"a": set(), "b": {1, 3}}) == set()
    assert found.audit({"a": set(), "b": {1, 2, 3}}) == set(), "the journal was replayed"
    assert found.audit({"a": set(), "b": {1, 3}}) == {2}


# ------------------------------------------------------------ orders


def test_a_seed_gives_the_same_orders_each_time() -> None:
    assert list(islice(bursts(7, 3), 50)) == list(islice(bursts(7, 3), 50))
    assert list(islice(bursts(7, 3), 5)) != list(islice(bursts(8, 3), 5))


def test_everything_is_done_sooner_or_later() -> None:
    orders = [order for burst in islice(bursts(1, 3), 400) for order in burst]
    assert {order.do for order in orders} == set(WEIGHTS)
    assert {order.guest for order in orders} == {0, 1, 2}
    assert all(bool(order.lasts) == (order.do in LASTING) for order in orders)
