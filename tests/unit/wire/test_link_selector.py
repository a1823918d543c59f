"""When a link has failed, and when traffic returns to it."""

from __future__ import annotations

from checkpointd.wire.link_selector import GAP_WINDOW, GAPS_LOSSY, MISSES_MAX, STABLE_ROUNDS, LinkSelector


def run(selector: LinkSelector, rounds: int, *replying: int) -> list[int]:
    """Return the failures of these rounds."""
    failures = []
    for _ in range(rounds):
        for link in replying:
            selector.received(link)
        failures += selector.end_round()
    return failures


def test_stalled_peer_and_late_replies_fail_no_link() -> None:
    selector = LinkSelector(2)
    for _ in range(3):
        assert run(selector, 1000) + run(selector, MISSES_MAX - 1, 1) + run(selector, 1, 0, 1) == []
        assert selector.active == 0


def test_failed_idle_link_is_reported_once_and_skipped() -> None:
    selector = LinkSelector(3)
    assert (run(selector, 100, 0, 2), selector.active, selector.has_failed(1)) == ([1], 0, True)
    assert (run(selector, MISSES_MAX, 2), selector.active) == ([0], 2)


def test_flapping_link_is_used_again_only_once_stable() -> None:
    selector = LinkSelector(2)
    for _ in range(3):
        run(selector, MISSES_MAX, 1)
        run(selector, STABLE_ROUNDS - 1, 0, 1)
        assert (selector.active, selector.has_failed(0)) == (1, False)
    run(selector, 1, 0, 1)
    assert selector.active == 0


def test_unstable_link_is_the_last_resort() -> None:
    selector = LinkSelector(3)
    run(selector, STABLE_ROUNDS, 1, 2)
    run(selector, MISSES_MAX, 0, 2)
    assert selector.active == 2
    run(selector, MISSES_MAX, 0)
    assert selector.active == 0


def lose_packets(selector: LinkSelector, link: int, count: int) -> None:
    for _ in range(count):
        run(selector, 1, 1 - link)
        run(selector, 4, 0, 1)


def test_lossy_link_is_replaced_until_it_has_recovered() -> None:
    selector = LinkSelector(2)
    lose_packets(selector, 0, GAPS_LOSSY - 1)
    assert selector.active == 0
    for _ in range(20):  # at a rate that would not have failed it
        lose_packets(selector, 0, 1)
        run(selector, 15, 0, 1)
        assert (selector.active, selector.has_failed(0), selector.is_stable(0)) == (1, True, False)
    run(selector, GAP_WINDOW + STABLE_ROUNDS, 0, 1)
    assert (selector.active, selector.has_failed(0)) == (0, False)


def test_lossy_link_is_the_last_resort() -> None:
    selector = LinkSelector(2)
    lose_packets(selector, 0, GAPS_LOSSY)
    run(selector, MISSES_MAX, 0)
    assert (selector.active, selector.has_failed(0)) == (0, False)


def test_equal_loss_on_all_links_fails_none() -> None:
    selector = LinkSelector(2)
    for link in (0, 1) * 100:
        lose_packets(selector, link, 1)
        assert not selector.has_failed(link)
