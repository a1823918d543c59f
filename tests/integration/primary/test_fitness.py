"""Fitness travels from the probes of each daemon to the machine and the status of the other."""

from __future__ import annotations

import errno
from unittest.mock import Mock, patch

import pytest

from checkpointd.ha import state_probe
from tests.support.harness.processes import until
from tests.support.rigs.pair import Pair


def test_full_state_directory_is_reported_by_both_roles(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_probe, "INTERVAL", 0.05)
    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary)
    engine.wait("protected")

    def shows(*expected: str) -> bool:
        machine, status, (replica,) = engine.machine, engine.service.status(), secondary.service.status().domains
        views = [(each.fitness, each.peer_fitness) for each in (machine, status)]
        views.append((replica.peer_fitness, replica.fitness))
        return all(tuple(host.state_directory.condition for host in view) == expected for view in views)

    until(lambda: engine.machine.fitness.ok and shows("ok", "ok"), "the first results")
    with patch("checkpointd.util.reserve.refill", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))):
        until(lambda: shows("unknown", "failed"), "the fault")
        # The disk can become full between the tests of two directories.
        until(lambda: "no free space" in str(engine.machine.peer_fitness.failure), "the state directory's fault")
    until(lambda: shows("ok", "ok"), "the recovery")
