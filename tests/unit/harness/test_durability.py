"""The oracle of the cluster campaign detects each kind of violation."""

from __future__ import annotations

from tests.support.oracles.durability import DurabilityChecker, Reply


def checker_after_writes() -> DurabilityChecker:
    """Version 1 is on disk, and versions 2 and 3 are only in memory. The last request was sent at time 4."""
    checker = DurabilityChecker()
    for time, (verb, version) in enumerate((("set", 1), ("save", 1), ("set", 2), ("set", 3)), 1):
        checker.check(verb, "k", Reply(time, version, f"v{version}"), time, time + 0.1)
    assert (checker.violations, checker.rollbacks, checker.saved) == ([], [], 1)
    return checker


def test_different_replies_to_one_request_are_two_copies() -> None:
    checker = DurabilityChecker()
    assert checker.is_first(1, "a", Reply(5, 1, "1@a"))
    assert not checker.is_first(1, "b", Reply(5, 1, "1@a"))  # repeated from the replica's memory
    assert checker.violations == []
    assert not checker.is_first(1, "b", Reply(5, 1, "1@b"))
    assert "two copies" in checker.violations[0]


def test_version_below_the_saved_one_is_a_lost_disk_write() -> None:
    checker = checker_after_writes()
    checker.check("set", "k", Reply(9, 1, "new"), 9, 10)
    assert "disk write was lost" in checker.violations[0]


def test_skipped_version_is_a_duplicate_write() -> None:
    checker = checker_after_writes()
    checker.check("set", "k", Reply(9, 5, "new"), 9, 10)
    assert "executed twice" in checker.violations[0]


def test_saved_value_of_another_copy_is_a_violation() -> None:
    checker = checker_after_writes()
    checker.check("save", "k", Reply(9, 3, "other"), 9, 10)
    assert "not 'v3'" in checker.violations[0]


def test_lost_memory_needs_a_boot_at_that_time() -> None:
    checker = checker_after_writes()
    checker.check("save", "k", Reply(1, 1, "v1"), 9, 10)
    assert checker.violations == []
    assert checker.unexplained([8.0]) == []
    assert len(checker.unexplained([3.0, 12.0])) == 1
