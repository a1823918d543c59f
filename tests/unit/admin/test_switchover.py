"""`switchover` on an unfit owner in a cluster needs neither the agent nor etcd."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import daemons, switchover
from checkpointd.daemon import history
from checkpointd.primary.machine import PrimaryState, problems
from checkpointd.util.errors import ProtectionLostError
from checkpointd.util.fitness import Evidence, Fitness
from checkpointd.util.problem import Problem


@pytest.fixture(autouse=True)
def unfit_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its primary has handed over at the second query."""
    fitness = Fitness(state_directory=Evidence.of(Problem("state-directory-full", "It is full.", "Free space.")))
    states = [Mock(state=PrimaryState.PROTECTED), Mock(state=PrimaryState.HANDED_OVER)]
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(), Mock(fitness=fitness, memory_problem=None)))
    monkeypatch.setattr(switchover, "_cluster_of", Mock())
    monkeypatch.setattr(switchover, "Handover", lambda _: Mock(status=Mock(side_effect=states)))
    monkeypatch.delattr(switchover, "ClusterClient")


def test_command_returns_after_the_handover(tmp_path: Path) -> None:
    lines: list[str] = []
    switchover.switchover(tmp_path, tmp_path, "web", None, Mock(line=lines.append), None)
    assert lines == ["web was handed over to its standby.", "Check `checkpointd status` there."]


def test_command_honours_its_timeout(tmp_path: Path) -> None:
    with pytest.raises(ProtectionLostError, match="The switchover of web continues"):
        switchover.switchover(tmp_path, tmp_path, "web", None, Mock(), 0)


@pytest.mark.parametrize("earlier", [1.0, 1e10], ids=["clock was behind", "clock was ahead"])
def test_switchover_of_an_earlier_boot_is_not_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, earlier: float
) -> None:
    event = history.StateChange("primary", "web", "uuid", "", "", "", earlier, code=problems.switched_over(None).code)
    monkeypatch.setattr(history, "read", lambda _: [event])
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(state_dir=tmp_path), Mock(uuid="uuid", memory_problem=None)))
    monkeypatch.setattr(switchover, "has_primary", lambda *_: False)
    with pytest.raises(switchover._PrimaryExitedError):
        switchover._DirectMove(tmp_path, "web", None, Mock()).poll()
