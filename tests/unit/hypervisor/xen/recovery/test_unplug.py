"""Who may open what a dead engine has left held, by its note, on a domain made of files (file_domain.py)."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery import unplug
from checkpointd.net import state as notes
from checkpointd.net import tc
from checkpointd.net.state import OutputState, PluggedInterface
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.proc import HostIdentity, identify, machine_boot
from tests.support.fakes.file_domain import DOMID, UUID, FileDomain

OTHER = "22345678-1234-4234-8234-123456789abc"
DEAD = HostIdentity(machine_boot(), 2**22 + 1, 1)  # no pid is as high
NOTE = OutputState(DEAD, UUID, "shop", DOMID, may_unplug=False, links={"lo": PluggedInterface(1, owns_clsact=True)})


@pytest.fixture
def domain(tmp_path: Path) -> FileDomain:
    ops = FileDomain(tmp_path / "domain")
    ops.place.mkdir()
    return ops


@pytest.fixture(autouse=True)
def held(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The indices of the interfaces that have a filter of ours."""
    found = {1}
    monkeypatch.setattr(tc, "is_redirected", found.__contains__)
    return found


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The indices of the interfaces that were opened. The note permits that first, in case the process dies."""
    found: list[int] = []

    def clear(index: int, *, clsact: bool) -> None:
        assert clsact
        assert any(note.may_unplug for note in notes.read_all(tmp_path))
        found.append(index)

    monkeypatch.setattr(tc, "clear", clear)
    return found


def leave(run_dir: Path, note: OutputState = NOTE) -> Path:
    """Leave a note as an engine does."""
    path = notes.path_of(run_dir, note.domid)
    notes.store(path, note)
    return path


def test_output_opens_if_no_standby_had_a_replica(tmp_path: Path, domain: FileDomain, opened: list[int]) -> None:
    path = leave(tmp_path, replace(NOTE, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) == unplug.OPENED
    assert opened == [1]
    assert not path.exists()
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) == "", "nothing is left to open"


def test_output_stays_shut_while_a_standby_may_have_a_replica(
    tmp_path: Path, domain: FileDomain, opened: list[int]
) -> None:
    path = leave(tmp_path)
    assert "`checkpointd standalone GUEST --force`" in unplug.unplug_if_allowed(tmp_path, DOMID, domain)
    assert opened == []
    assert path.exists()


def test_output_that_an_operator_has_opened_by_hand_is_not_said_to_be_shut(
    tmp_path: Path, domain: FileDomain, opened: list[int], held: set[int]
) -> None:
    """The operator has removed our filter. What else the engine has left is removed now."""
    path = leave(tmp_path)
    held.clear()
    assert unplug.blocked_outputs(tmp_path) == []
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) == unplug.OPENED
    assert opened == [1]
    assert not path.exists()


def test_nothing_is_said_of_a_guest_without_a_network(tmp_path: Path, domain: FileDomain) -> None:
    for may_unplug in (False, True):
        leave(tmp_path, replace(NOTE, may_unplug=may_unplug, links={}))
        assert unplug.blocked_outputs(tmp_path) == []
        assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) == ""


def test_a_replica_that_was_retired_for_one_engine_opens_nothing_of_the_next(
    tmp_path: Path, domain: FileDomain, opened: list[int]
) -> None:
    """The answer to the first engine's INVALIDATE comes late. Meanwhile another engine had a replica made, and died."""
    leave(tmp_path)
    first = replace(DEAD, start_time=2)
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, retired=first) == unplug.LEFT_SHUT
    assert opened == []
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, retired=DEAD) == unplug.OPENED
    assert opened == [1]


@pytest.mark.parametrize(
    "note",
    [replace(NOTE, uuid=OTHER), replace(NOTE, engine=HostIdentity("an earlier boot", 4711, 1))],
    ids=["another guest", "another boot"],
)
def test_a_note_about_an_earlier_domain_with_this_number_opens_nothing(
    tmp_path: Path, domain: FileDomain, opened: list[int], note: OutputState
) -> None:
    path = leave(tmp_path, replace(note, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain, retired=note.engine) == ""
    assert opened == []
    assert not path.exists()


@pytest.mark.parametrize("end", ["gone", "ended"])
def test_the_note_of_a_guest_that_has_ended_goes(
    tmp_path: Path, domain: FileDomain, opened: list[int], end: str
) -> None:
    domain.set(end, "poweroff")
    path = leave(tmp_path, replace(NOTE, may_unplug=True))
    assert unplug.unplug_if_allowed(tmp_path, DOMID, domain) == ""
    assert opened == []
    assert not path.exists()


def test_an_opening_that_fails_can_be_tried_again(
    tmp_path: Path, domain: FileDomain, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = leave(tmp_path)
    monkeypatch.setattr(tc, "clear", Mock(side_effect=OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))))
    with pytest.raises(HypervisorError, match="Cannot allocate memory"):
        unplug.unplug_if_allowed(tmp_path, DOMID, domain, retired=DEAD)
    note = notes.load(path)
    assert note is not None
    assert note.may_unplug, "whoever comes next opens it"


def test_an_operator_opens_it_unless_an_engine_lives(tmp_path: Path, opened: list[int]) -> None:
    leave(tmp_path)
    with states.DomainLock(tmp_path, DOMID), pytest.raises(DomainBusyError):
        unplug.force_unplug(tmp_path, DOMID, UUID)
    unplug.force_unplug(tmp_path, DOMID, UUID)
    assert opened == [1]
    unplug.force_unplug(tmp_path, DOMID, UUID)
    assert len(opened) == 1, "nothing is held any more"


def test_a_guest_is_left_shut_while_it_is_held_and_has_no_engine(tmp_path: Path) -> None:
    assert unplug.blocked_outputs(tmp_path) == []
    leave(tmp_path)
    leave(tmp_path, replace(NOTE, domid=5, may_unplug=True))
    leave(tmp_path, replace(NOTE, domid=6, engine=identify()))
    leave(tmp_path, replace(NOTE, domid=7, links={"vif7.0": PluggedInterface(2**31 - 1, owns_clsact=True)}))
    assert unplug.blocked_outputs(tmp_path) == [NOTE]
    assert unplug.find(tmp_path, uuid=UUID) == [4, 5, 6, 7]
    assert unplug.find(tmp_path, domid=5) == [5]
    assert unplug.find(tmp_path, domid=8) == unplug.find(tmp_path, uuid=OTHER) == []
