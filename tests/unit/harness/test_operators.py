"""The checks of the random operators accept valid histories, and detect each planted violation."""

from __future__ import annotations

import argparse
from collections import defaultdict
from itertools import islice

import pytest

from checkpointd.cli import main
from checkpointd.cli.declaration import Kind
from checkpointd.cli.result import Result
from tests.support.chaos.operators.checks import MIN_FAILBACK_TIME, Copies, History, SplitBrainDetector
from tests.support.chaos.operators.commands import COMMANDS
from tests.support.chaos.operators.forms import READ_ONLY, all_forms, forms_in, forms_of
from tests.support.chaos.operators.ledger import Ledger
from tests.support.chaos.operators.operations import TEMPORARY, WEIGHTS, bursts
from tests.support.rigs.kv_clients import Reply


def reply(request: str, step: int, sent: float, received: float, *, text: str = "", host: str = "a") -> Reply:
    return Reply(request, step, text or f"{request} {step} ok", host, sent, received)


# ------------------------------------------------------------ replies


def history(*replies: Reply) -> list[str]:
    checker = History()
    for one in replies:
        checker.add(one)
    return checker.violations


def test_history_with_losses_and_retries_is_accepted() -> None:
    first = reply("u 1", 5, 0.0, 1.0)
    again = reply("u 1", 5, 0.0, 1.5, host="b")
    # Concurrent requests: the reply that arrives later may have been executed first.
    late, early = reply("v 1", 8, 2.0, 3.0), reply("u 3", 7, 2.0, 3.1)
    assert history(first, again, late, early) == []


@pytest.mark.parametrize(
    ("planted", "found"),
    [
        (reply("v 1", 5, 2.0, 3.0), "one step has answered two requests"),
        (reply("u 1", 9, 0.0, 3.0), "one request has two different replies"),
        (reply("u 1", 5, 0.0, 3.0, text="u 1 5 ok 1 other"), "one request has two different replies"),
        (reply("v 1", 4, 1.1, 3.0), "the guest was rolled back"),
    ],
)
def test_history_with_a_rollback_is_a_violation(planted: Reply, found: str) -> None:
    (violation,) = history(reply("u 1", 5, 0.0, 1.0), planted)
    assert found in violation


def split_brains(*seen: tuple[str, float]) -> list[str]:
    """`seen`: pairs of a host and the time of a probe that it answered immediately."""
    checker = SplitBrainDetector()
    for number, (host, moment) in enumerate(seen):
        checker.add(reply(f"{host} {number}", number, moment, moment + 0.01, host=host))
    return checker.violations


def test_failover_and_failback_is_no_split_brain() -> None:
    there, back = 3.0, 3.2 + MIN_FAILBACK_TIME
    assert split_brains(("a", 0.0), ("a", 0.1), ("b", there), ("b", 3.1), ("a", back)) == []


def test_alternating_replies_are_a_split_brain() -> None:
    (violation,) = split_brains(("a", 0.0), ("b", 0.1), ("a", 0.2))
    assert "split brain" in violation


def test_delayed_reply_is_no_split_brain() -> None:
    checker = SplitBrainDetector()
    checker.add(reply("a 1", 1, 0.0, 0.01))
    checker.add(reply("b 1", 3, 0.3, 0.31, host="b"))
    checker.add(reply("a 2", 2, 0.1, 0.4))  # sent before the other host replied
    assert checker.violations == []


# ------------------------------------------------------------ copies


def copies() -> Copies:
    found = Copies()
    found.protected("a.1:guest-7", "b.1:secondary-8")
    return found


def test_copies_after_primary_loss_keep_the_replica() -> None:
    found = copies()
    found.killed_with("a.1", "power cut")
    assert found.left == ["b.1:secondary-8"]


def test_copies_after_loss_of_both_are_empty() -> None:
    found = copies()
    found.killed_with("a.1", "power cut")
    found.killed("b.1:secondary-8", "killed")
    assert found.left == []


def test_copies_promoted_replica_dies_with_its_guest() -> None:
    found = copies()
    found.killed("a.1:guest-7", "killed")
    found.runs("b.1:guest-9", "b.1:secondary-8")
    found.killed("b.1:guest-9", "killed")
    assert found.left == []


def test_copies_killed_guest_seen_again_stays_dead() -> None:
    found = copies()
    found.killed_with("b.1", "power cut")
    found.killed("a.1:guest-7", "killed")
    found.runs("a.1:guest-7")
    assert found.left == []


def test_copies_clean_stop_drops_the_replica_only_of_a_running_guest() -> None:
    found = copies()
    found.stopped_cleanly("clean stop")
    assert found.left == ["a.1:guest-7"]
    found = copies()
    found.killed("a.1:guest-7", "killed")
    found.stopped_cleanly("clean stop")
    assert found.left == ["b.1:secondary-8"], "the only copy must be kept"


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


def test_ledger_consent_does_not_cover_later_writes_to_that_copy() -> None:
    found = ledger()
    found.discarded("b", {1, 3})
    found.acknowledge({4})
    assert found.audit({"a": {1, 2}, "b": {1, 3, 4}}) == set()
    assert found.audit({"a": {1, 2}, "b": {1, 2}}) == {4}


def test_ledger_volume_moved_aside_does_not_cover_the_other_copy() -> None:
    found = ledger()
    found.moved_aside({1, 2})
    assert found.audit({"a": set(), "b": {1, 3}}) == set()
    assert found.audit({"a": set(), "b": set()}) == {1, 3}


def test_ledger_restore_does_not_cover_the_overwrite_of_the_other_copy() -> None:
    found = ledger()
    found.moved_aside({1, 2})
    assert found.audit({"a": {2}, "b": {1, 3}}) == set()
    assert found.audit({"a": {2}, "b": {2, 3}}) == {1}


def test_ledger_key_that_reappears_is_guarded_again() -> None:
    found = ledger()
    found.moved_aside({1, 2})
    assert found.audit({"a": set(), "b": {1, 3}}) == set()
    assert found.audit({"a": set(), "b": {1, 2, 3}}) == set(), "the journal was replayed"
    assert found.audit({"a": set(), "b": {1, 3}}) == {2}


# ------------------------------------------------------------ the storage operator's commands


def test_storage_operator_draws_every_command_and_override_that_changes_something() -> None:
    drawn = {form for commands in COMMANDS.values() for command in commands for form in command.forms}
    assert all_forms() - drawn == set(), "add these to tests/support/chaos/operators/commands.py"


def test_storage_operator_uses_only_options_that_exist() -> None:
    parser = main.build_parser(main.COMMANDS)
    for command in {*COMMANDS["pair"], *COMMANDS["cluster"]}:
        words = command.line.format_map(defaultdict(lambda: "a", size="4MiB", time="1s")).split()
        assert parser.parse_known_args(words)[1] == [], command.line


@pytest.mark.parametrize("command", READ_ONLY)
def test_command_that_the_storage_operator_omits_is_declared_as_a_query(command: str) -> None:
    required = {"stream show": "a", "stream verify": "a", "stream copy": "a b"}.get(command, "")
    assert main.parse([*command.split(), *required.split()], Result()).declaration.kind is Kind.QUERY


def test_forms_include_a_new_subcommand_action_switch_and_override() -> None:
    parser = argparse.ArgumentParser()
    wipe = parser.add_subparsers().add_parser("disk").add_subparsers().add_parser("wipe")
    wipe.add_argument("action", choices=["all"])
    wipe.add_argument("--now", action="store_true")
    wipe.add_argument("--overwrite", metavar="HOST")
    wipe.add_argument("--timeout")
    assert set(forms_of(parser)) == {"disk wipe", "disk wipe all", "disk wipe --now", "disk wipe --overwrite"}


@pytest.mark.parametrize(
    ("line", "forms"),
    [
        ("cluster leave --force --json", {"cluster leave", "cluster leave --force"}),
        ("drain --shutdown --timeout 1s", {"drain", "drain --shutdown"}),
        ("guest destroy web", {"guest destroy"}),
        ("guest list", set()),
    ],
)
def test_forms_in_a_line_are_its_command_and_overrides(line: str, forms: set[str]) -> None:
    assert forms_in(line.split()) == forms


# ------------------------------------------------------------ operations


def test_bursts_are_determined_by_the_seed() -> None:
    assert list(islice(bursts(7, 3), 50)) == list(islice(bursts(7, 3), 50))
    assert list(islice(bursts(7, 3), 5)) != list(islice(bursts(8, 3), 5))


def test_bursts_cover_all_actions_and_guests() -> None:
    operations = [operation for burst in islice(bursts(1, 3), 400) for operation in burst]
    assert {operation.action for operation in operations} == set(WEIGHTS)
    assert {operation.guest for operation in operations} == {0, 1, 2}
    assert all(bool(operation.duration) == (operation.action in TEMPORARY) for operation in operations)
