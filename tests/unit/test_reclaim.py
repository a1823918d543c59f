"""`checkpointd confirm` for a guest that runs nowhere: from which disks it may start, and who has to agree."""

from __future__ import annotations

import socket
from contextlib import closing, contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
from checkpointd.authority.terms import LATER, Role, StandbyAddress, TermRecord, TermStore, read_record
from power_cuts import MemoryLog

from checkpointd import reclaim
from checkpointd.authority import volumes as notes
from checkpointd.authority.processes import machine_boot
from checkpointd.authority.volumes import Epoch, Use, Volumes, journal_of
from checkpointd.errors import FenceError, StateError, VolumeError, WireError
from checkpointd.secondary.disks import DirectFile, DiskStore, Write, make_journal

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SIZE = 1 << 20  # bytes


class Here:
    """A host whose volume is a file."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.image = state_dir / "web.img"
        self.image.write_bytes(bytes(SIZE))
        self.volumes = Volumes(state_dir)

    def start(self) -> None:
        """The guest is started here."""
        self.volumes.open(WEB, "web", "xvda", str(self.image))

    def protect(self, port: int) -> None:
        with closing(TermStore(self.state_dir / "terms/primary" / WEB)) as terms:
            standby = StandbyAddress("127.0.0.1", port, 40 * "k")
            domain = f"{machine_boot()} 0 0 4"
            terms.store(TermRecord(WEB, 3, Role.PRIMARY, standby=standby, domain=domain))

    def stand_by(self) -> None:
        """The volume is for a replica of the guest's disk, of which nothing has come yet."""
        self.volumes.stand_by(WEB, "web", {"xvda": str(self.image)})
        make_journal(journal_of(self.state_dir, WEB), SIZE)

    @contextmanager
    def replica(self, *writes: Write) -> Iterator[DiskStore]:
        """The store of a replica that was copied with these writes, and is whole at epoch 1."""
        journal = journal_of(self.state_dir, WEB)
        with closing(DirectFile(journal)) as log, closing(DirectFile(self.image)) as volume:
            store = DiskStore(log, {"xvda": volume}, MemoryLog(), untouched=False)
            store.copy()
            store.lay(writes)
            store.finish(Epoch(1, 1))
            yield store

    def record(self) -> TermRecord:
        return read_record(self.state_dir / "terms/primary" / WEB, WEB)


@pytest.fixture
def here(tmp_path: Path) -> Here:
    return Here(tmp_path)


@pytest.fixture
def standby() -> Iterator[int]:
    """The port of a standby that can be reached."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def confirm(here: Here, guest: str = "web") -> str:
    note = reclaim.find(here.state_dir, guest)
    assert note is not None
    return reclaim.start_from_disks(here.state_dir, note)


def went_down(here: Here, monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    here.start()
    here.protect(port)
    monkeypatch.setattr(notes, "machine_boot", lambda: "the next boot")
    with pytest.raises(VolumeError, match="checkpointd confirm web"):
        here.start()


def answers(monkeypatch: pytest.MonkeyPatch, claim: str | None) -> None:
    """`claim`: what the standby says; None: it does not answer."""

    def ask(*_: object, **__: object) -> SimpleNamespace:
        if claim is None:
            raise WireError("it is stuck")
        return SimpleNamespace(checked=SimpleNamespace(claim=claim))

    monkeypatch.setattr(reclaim, "ask", ask)


def test_a_host_that_comes_back_starts_its_guest_once_the_standby_agrees(
    here: Here, monkeypatch: pytest.MonkeyPatch, standby: int
) -> None:
    went_down(here, monkeypatch, standby)
    for claim, says in (("this side took the guest over", "took the guest over"), (None, "does not say")):
        answers(monkeypatch, claim)
        with pytest.raises(FenceError, match=says):
            confirm(here)
        assert here.record().role is Role.PRIMARY
    answers(monkeypatch, "")
    assert "when this host went down" in confirm(here)
    assert (here.record().role, here.record().term) == (Role.NONE, 3 + LATER)
    here.start()


def test_an_operators_word_counts_if_the_standby_cannot_be_reached(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    went_down(here, monkeypatch, port)
    confirm(here, WEB)
    here.start()


def test_a_replica_whose_guest_is_lost_is_one_whole_epoch_before_it_is_started(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.stand_by()
    with pytest.raises(FenceError, match="no whole copy"):
        confirm(here)
    with here.replica() as store:
        store.admit([Write("xvda", 4096, 4096, b"x" * 4096)])
        store.commit(Epoch(1, 2))
        store.sync()
    # A power cut: the volume has lost what the journal has.
    with here.image.open("r+b") as file:
        file.seek(4096)
        file.write(bytes(2048))
    with pytest.raises(VolumeError, match="replica of web"):
        here.start()
    with monkeypatch.context() as full:
        full.setattr(TermStore, "store", Mock(side_effect=StateError("no space is left")))
        with pytest.raises(StateError):
            confirm(here)
    assert "at epoch 2, written by" in confirm(here), "it may be all there is of the guest"
    note = here.volumes.note(WEB)
    assert note is not None
    assert note.use is Use.GUEST, "its old host asks, and must not start it, too"
    assert here.image.read_bytes()[4096:8192] == b"x" * 4096
    here.start()


def test_no_guest_starts_from_a_volume_that_took_the_place_of_its_replica(here: Here) -> None:
    here.stand_by()
    with here.replica(Write("xvda", 4096, 4096, b"x" * 4096)):
        pass
    right = here.image.rename(here.state_dir / "right.img")
    here.image.write_bytes(bytes(SIZE))
    with pytest.raises(StateError, match=r"web\.img does not contain .* Bring the right volume back"):
        confirm(here)
    right.rename(here.image)
    assert "at epoch 1" in confirm(here)


def test_nobody_else_gets_a_replica_until_it_is_noted_as_the_guests(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.stand_by()
    with here.replica():
        pass
    pass_to = Volumes.pass_to

    def noted(volumes: Volumes, uuid: str, use: Use) -> None:
        with pytest.raises(OSError, match="busy"):  # the old host may speak again, and its secondary want them back
            DirectFile(here.image)
        pass_to(volumes, uuid, use)

    monkeypatch.setattr(Volumes, "pass_to", noted)
    confirm(here)
    here.start()


def test_who_waits_for_nothing_is_not_found(here: Here) -> None:
    assert reclaim.find(here.state_dir, "web") is None
    here.start()
    assert reclaim.find(here.state_dir, "web") is None
