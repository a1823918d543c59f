"""The note by which others open what a dead engine has left held."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.net import state
from checkpointd.net.state import OutputState, PluggedInterface
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import identify


def a_note() -> OutputState:
    return OutputState(
        identify(), "8a5e", "wéb", 4, may_unplug=False, links={"vif4.0": PluggedInterface(7, owns_clsact=True)}
    )


def test_a_note_is_read_as_it_was_written(tmp_path: Path) -> None:
    path = state.path_of(tmp_path / "run", 4)
    assert state.load(path) is None
    state.store(path, a_note())
    assert state.load(path) == a_note()
    assert path.parent.stat().st_mode & 0o777 == 0o700


def test_a_later_note_replaces_an_earlier_one_whole(tmp_path: Path) -> None:
    path = state.path_of(tmp_path, 4)
    state.store(path, a_note())
    state.store(path, replace(a_note(), may_unplug=True, links={}))
    assert state.load(path) == replace(a_note(), may_unplug=True, links={})
    assert [each.name for each in path.parent.iterdir()] == ["4.output"]


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"links": 3}', "\xff"])
def test_a_damaged_note_is_no_word_that_output_may_open(tmp_path: Path, text: str) -> None:
    path = state.path_of(tmp_path, 4)
    state.store(path, a_note())
    path.write_text(text, encoding="latin-1")
    with pytest.raises(HypervisorError, match="Remove the file"):
        state.load(path)


def test_a_note_that_cannot_be_written_says_where(tmp_path: Path) -> None:
    (tmp_path / "xen").write_text("no directory")
    with pytest.raises(HypervisorError, match=r"Cannot write .*4\.output"):
        state.store(state.path_of(tmp_path, 4), a_note())


def test_the_notes_of_all_domains_are_listed_in_order(tmp_path: Path) -> None:
    for domid in (11, 4):
        state.store(state.path_of(tmp_path, domid), replace(a_note(), domid=domid))
    assert [each.domid for each in state.read_all(tmp_path)] == [4, 11]
