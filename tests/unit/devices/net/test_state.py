"""The state file with which another process unplugs the output of a dead primary."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.devices.net import state
from checkpointd.devices.net.state import OutputState, PluggedInterface
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify


def sample_state() -> OutputState:
    return OutputState(
        identify(), "8a5e", "wéb", 4, may_unplug=False, links={"vif4.0": PluggedInterface(7, owns_clsact=True)}
    )


def test_state_round_trips(tmp_path: Path) -> None:
    path = state.path_of(tmp_path / "run", 4)
    assert state.load(path) is None
    state.store(path, sample_state())
    assert state.load(path) == sample_state()
    assert path.parent.stat().st_mode & 0o777 == 0o700


def test_store_replaces_previous_state(tmp_path: Path) -> None:
    path = state.path_of(tmp_path, 4)
    state.store(path, sample_state())
    state.store(path, replace(sample_state(), may_unplug=True, links={}))
    assert state.load(path) == replace(sample_state(), may_unplug=True, links={})
    assert [each.name for each in path.parent.iterdir()] == ["4.output"]


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"links": 3}', "\xff"])
def test_corrupt_state_file_raises(tmp_path: Path, text: str) -> None:
    path = state.path_of(tmp_path, 4)
    state.store(path, sample_state())
    path.write_text(text, encoding="latin-1")
    with pytest.raises(HypervisorError, match="Remove the file"):
        state.load(path)


def test_unwritable_state_file_error_names_path(tmp_path: Path) -> None:
    (tmp_path / "xen").write_text("no directory")
    with pytest.raises(HypervisorError, match=r"Cannot write .*4\.output"):
        state.store(state.path_of(tmp_path, 4), sample_state())


def test_read_all_sorts_by_domid(tmp_path: Path) -> None:
    for domid in (11, 4):
        state.store(state.path_of(tmp_path, domid), replace(sample_state(), domid=domid))
    assert [each.domid for each in state.read_all(tmp_path)] == [4, 11]
