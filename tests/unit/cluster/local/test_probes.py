"""Queries that may hang."""

from __future__ import annotations

import threading

from checkpointd.cluster.local.probes import Probes
from tests.support.harness.processes import TIMEOUT


def test_late_query_is_neither_repeated_nor_awaited_and_its_result_is_used_once() -> None:
    release, arrived = threading.Event(), threading.Event()
    calls: list[None] = []

    def slow() -> int:
        calls.append(None)
        release.wait(TIMEOUT)
        return len(calls)

    probes: Probes[str, int] = Probes(0, arrived.set)
    assert probes.run({"slow": slow}) == {"slow": None}
    assert probes.run({}) == {}
    probes._timeout = 10 * TIMEOUT  # waiting for `slow` again would return its result
    assert probes.run({"slow": slow, "fast": lambda: 7, "failing": lambda: None}) == {
        "slow": None,
        "fast": 7,
        "failing": None,
    }
    release.set()
    assert arrived.wait(TIMEOUT)
    assert probes.run({"slow": slow}) == {"slow": 1}
    assert probes.run({"slow": slow}) == {"slow": 2}


def test_result_from_before_an_action_is_discarded() -> None:
    release, arrived = threading.Event(), threading.Event()
    probes: Probes[str, str] = Probes(0, arrived.set)
    probes.run({"daemon": lambda: "old" if release.wait(TIMEOUT) else None})
    probes.invalidate()
    release.set()
    assert arrived.wait(TIMEOUT)
    probes._timeout = TIMEOUT
    assert probes.run({"daemon": lambda: "new"}) == {"daemon": "new"}
