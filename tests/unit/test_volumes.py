"""Who may open the volumes of a guest's disks: each case, and two hosts through which a guest wanders.

The model is of two hosts whose state directories are real. It knows what each volume holds, and plays an operator who
does as the messages say. No guest may ever start from half a copy, from an outdated disk, or while it runs elsewhere.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from checkpointd.authority.terms import LATER, Role, StandbyAddress, TermRecord, TermStore

from checkpointd.authority import volumes
from checkpointd.authority.durable import put
from checkpointd.authority.volumes import (
    Claims,
    DiskState,
    Epoch,
    Mark,
    Note,
    Use,
    Volumes,
    journal_of,
    read_mark,
    refusal,
)
from checkpointd.errors import StateError, VolumeError

WEB, SHOP = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11", "7a2d2ce5-6d0c-4c52-9a53-1c1f6f7d0a12"
NOBODY = TermRecord(WEB)
STANDBY = StandbyAddress("beta.lan", 7070, "key")
SEEDS = 50  # courses of events that the model plays


def claims(
    use: Use | None,
    state: DiskState = DiskState.UNKNOWN,
    *,
    protected: TermRecord = NOBODY,
    activated: TermRecord = NOBODY,
    epoch: int = 0,
    started: str = "this-boot",
) -> Claims:
    """`started`: the boot of this host in which the guest was started here last."""
    note = None if use is None else Note(WEB, "web", use, {"xvda": "/dev/vg/web"}, started if use is Use.GUEST else "")
    return Claims(note, state, Epoch(1, epoch), protected, activated, "this-boot")


def protected(boot: str = "this-boot", term: int = 1, role: Role = Role.PRIMARY) -> TermRecord:
    return TermRecord(WEB, term, role, standby=STANDBY, domain=f"{boot} 0 0 4")


def activated(term: int) -> TermRecord:
    return TermRecord(WEB, term, Role.SECONDARY_ACTIVE)


OPEN = {
    "nobody ever had them": claims(None),
    "the guest ran here, unprotected": claims(Use.GUEST),
    "its protection has ended in order": claims(Use.GUEST, protected=protected("before", role=Role.NONE)),
    "it reboots under protection, or while its engine is dead": claims(Use.GUEST, protected=protected()),
    "it ended in order elsewhere, and its disk is here": claims(Use.FREE, DiskState.HANDED_OVER),
    "it was taken over by this host": claims(Use.GUEST, DiskState.HANDED_OVER, activated=activated(2)),
    "this host's secondary died as it was taking it over": claims(
        Use.STANDBY, DiskState.HANDED_OVER, activated=activated(2)
    ),
    "this host lost it once, and has taken it over since": claims(
        Use.GUEST, DiskState.HANDED_OVER, protected=protected("first"), activated=activated(3), started="second"
    ),
}
REFUSED = {
    "a replica": (claims(Use.STANDBY, DiskState.WHOLE, epoch=55), "epoch 55"),
    "a copy under way": (claims(Use.STANDBY, DiskState.COPYING), "not whole"),
    "a copy that is about to begin": (claims(Use.STANDBY), "not whole"),
    "a replica that a `confirm` has handed over, and then failed": (
        claims(Use.STANDBY, DiskState.HANDED_OVER),
        "checkpointd confirm",
    ),
    "this host went down while it protected the guest": (
        claims(Use.GUEST, protected=protected("before"), started="before"),
        "beta.lan may have started it",
    ),
    "the same, and the guest had no such disk then": (claims(None, protected=protected("before")), "may have started"),
    "the same, after this host had once taken the guest over": (
        claims(
            Use.GUEST, DiskState.HANDED_OVER, protected=protected("before", 2), activated=activated(2), started="before"
        ),
        "may have started",
    ),
    "another host has taken it over": (claims(Use.TAKEN, protected=protected()), "newer disk is there"),
}


@pytest.mark.parametrize("case", OPEN)
def test_a_guest_may_have_its_disk_if(case: str) -> None:
    assert refusal(OPEN[case]) == ""


@pytest.mark.parametrize("case", REFUSED)
def test_a_guest_may_not_have_its_disk_if(case: str) -> None:
    found, says = REFUSED[case]
    assert says in refusal(found)


# -------------------------------------------------------------------- notes


@pytest.fixture
def here(tmp_path: Path) -> Volumes:
    for name in ("web", "shop"):
        (tmp_path / name).touch()
    return Volumes(tmp_path)


def test_a_volume_that_another_guest_needs_is_refused_by_whatever_name(here: Volumes, tmp_path: Path) -> None:
    here.stand_by(WEB, "web", {"xvda": str(tmp_path / "web")})
    (tmp_path / "link").symlink_to("web")
    with pytest.raises(VolumeError, match="configuration lacks `uuid`"):
        here.open(SHOP, "shop", "xvda", str(tmp_path / "link"))
    with pytest.raises(VolumeError, match="not whole"):
        here.look(str(tmp_path / "link"))
    here.open(SHOP, "shop", "xvda", str(tmp_path / "shop"))
    with pytest.raises(VolumeError, match="belongs to"):
        here.stand_by(SHOP, "shop", {"xvda": str(tmp_path / "shop"), "xvdb": str(tmp_path / "web")})


def test_a_volume_that_changes_its_guest_is_no_replica_of_the_first_any_more(here: Volumes, tmp_path: Path) -> None:
    paths = {"xvda": str(tmp_path / "web"), "xvdb": str(tmp_path / "data")}
    assert not here.stand_by(WEB, "web", paths)
    assert here.stand_by(WEB, "web", paths), "a second session of the same guest"
    here.pass_to(WEB, Use.FREE)
    assert here.stand_by(WEB, "web", paths), "a guest that was off meanwhile"
    here.pass_to(WEB, Use.FREE)
    here.open(SHOP, "shop", "xvda", paths["xvda"])
    assert {note.uuid: dict(note.volumes) for note in here.notes()} == {
        WEB: {"xvdb": paths["xvdb"]},
        SHOP: {"xvda": paths["xvda"]},
    }
    assert not here.stand_by(WEB, "web", {"xvdb": paths["xvdb"]})


def test_the_disks_of_a_guest_are_noted_one_after_the_other(here: Volumes, tmp_path: Path) -> None:
    here.open(WEB, "web", "xvda", str(tmp_path / "web"))
    here.open(WEB, "web", "xvdb", str(tmp_path / "shop"))
    assert [sorted(note.volumes) for note in here.notes()] == [["xvda", "xvdb"]]


def test_a_note_that_cannot_be_read_opens_nothing(here: Volumes, tmp_path: Path) -> None:
    here.open(WEB, "web", "xvda", str(tmp_path / "web"))
    (tmp_path / "disks" / f"{WEB}.json").write_text("{")
    with pytest.raises(StateError, match="then remove the file"):
        here.open(WEB, "web", "xvda", str(tmp_path / "web"))


# -------------------------------------------------------------------- two hosts


class Host:
    """One host with its state directory, and what its volume holds."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        state_dir.mkdir(parents=True)
        self.volume = state_dir / "volume"
        self.volume.touch()
        self.notes = Volumes(state_dir)
        self.boots = 1
        self.content: int | None = 0  # what was written last; None: half a copy
        self.kept: int | None = None  # what the secondary has written last

    @property
    def boot(self) -> str:
        return f"{self.state_dir.name}-{self.boots}"

    def mark(self, state: DiskState) -> None:
        """Do what DiskStore does."""
        journal = journal_of(self.state_dir, WEB)
        last = read_mark(journal)
        new = Mark((last.number if last else 0) + 1, state, Epoch(1, 1), {"xvda": 1}, "0" * 32)
        put(journal.parent, journal.name, new.render())

    def primary(self, **change: object) -> None:
        self._store("primary/" + WEB, change)

    def secondary(self, **change: object) -> None:
        self._store("secondary", change)

    def _store(self, directory: str, change: dict[str, object]) -> None:
        with closing(TermStore(self.state_dir / "terms" / directory)) as store:
            store.store(replace(store.load(WEB), **change))  # type: ignore[arg-type]

    def has_claim(self) -> bool:
        """Whether the secondary speaks against a start on the other host (CHECKED)."""
        found = self.notes.claims(WEB)
        return found.activated.role is Role.SECONDARY_ACTIVE or (found.note is not None and found.note.use is Use.GUEST)

    def open(self) -> None:
        """Do what the hotplug script does. Raises VolumeError."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(volumes, "machine_boot", lambda: self.boot)
            self.notes.open(WEB, "web", "xvda", str(self.volume))


class TwoHosts:
    """A guest, the two hosts that may run it, and an operator."""

    def __init__(self, directory: Path) -> None:
        self.hosts = [Host(directory / name) for name in ("alpha", "beta")]
        self.failovers = 0
        self.at: int | None = None  # which host runs the guest
        self.term = 1
        self.protected = False
        self.newest = 0  # what the guest has written last, as far as anybody was told
        # The host whose disk the operator leaves alone, because the guest was started on the other one, or is going to
        # be: without protection neither host hears of the other.
        self.left_alone: int | None = None

    def sides(self) -> tuple[Host, Host]:
        """The host that runs the guest, and the other one."""
        assert self.at is not None
        return self.hosts[self.at], self.hosts[1 - self.at]

    def start(self, where: int) -> None:
        """Somebody starts the guest, by hand or as a host boots."""
        if where in (self.at, self.left_alone):
            return
        try:
            self.hosts[where].open()
        except VolumeError:
            return
        assert self.at is None, "it runs on the other host"
        assert self.hosts[where].content == self.newest, "its disk is outdated, or half a copy"
        self.at, self.left_alone = where, 1 - where

    def write(self) -> None:
        here, there = self.sides()
        self.newest += 1
        here.content = self.newest
        if self.protected and there.content is not None:
            there.content = there.kept = self.newest

    def protect(self, whole: bool) -> None:
        """An engine begins, and a first copy, which may take long."""
        here, there = self.sides()
        self.term += 1
        here.primary(term=self.term, role=Role.PRIMARY, standby=STANDBY, domain=f"{here.boot} 0 0 1")
        there.secondary(term=self.term, role=Role.NONE)
        if there.notes.stand_by(WEB, "web", {"xvda": str(there.volume)}):
            assert there.content == there.kept, "a guest has written to it since"
        there.mark(DiskState.COPYING)
        there.content = there.kept = None
        self.protected, self.left_alone = True, None
        if whole:
            there.mark(DiskState.WHOLE)
            there.content = there.kept = self.newest

    def stop_protection(self) -> None:
        """SIGTERM: the replica is retired, and the guest goes on."""
        self.sides()[0].primary(role=Role.NONE)
        self.protected = False

    def power_off(self) -> None:
        """The guest ends in order; protected, its disk is whole on both hosts."""
        here, there = self.sides()
        if self.protected and there.content is not None:
            there.mark(DiskState.HANDED_OVER)
            there.notes.pass_to(WEB, Use.FREE)
        if self.protected:
            here.primary(role=Role.NONE)
        self.at, self.protected = None, False

    def lose_host(self, steps: int) -> None:
        """The guest's host loses power. The standby takes over, and may lose power itself after so many steps."""
        lost, standby = self.sides()
        winner = 1 - (self.at or 0)
        takes_over = self.protected and standby.content is not None
        lost.boots += 1
        self.at, self.protected = None, False
        if not takes_over:
            return
        if steps > 0:
            self.term += 1
            standby.secondary(term=self.term, role=Role.SECONDARY_ACTIVE)
        if steps > 1:
            standby.mark(DiskState.HANDED_OVER)
        if steps > 2:
            standby.notes.pass_to(WEB, Use.GUEST)
        if steps > 3:
            standby.open()
            self.at = winner
            self.failovers += 1
        else:
            standby.boots += 1

    def confirm(self, where: int) -> None:
        """Do what `checkpointd confirm` does, for an operator who knows which disk is the newest."""
        host, other = self.hosts[where], self.hosts[1 - where]
        found = host.notes.claims(WEB)
        if host.content != self.newest or found.note is None or self.left_alone == where:
            return
        if found.note.use is Use.STANDBY:
            host.mark(DiskState.HANDED_OVER)
        elif other.has_claim():
            return
        self.term += LATER
        host.primary(term=self.term, role=Role.NONE)
        host.notes.pass_to(WEB, Use.GUEST)
        self.left_alone = 1 - where


def play(directory: Path, seed: int) -> int:
    """Let 40 things happen by chance, and return how often a guest was taken over."""
    dice = random.Random(seed)
    world = TwoHosts(directory / str(seed))
    for _ in range(40):
        where = dice.randrange(2)
        events: list[Callable[[], None]] = [partial(world.start, where)]
        if world.at is None:
            events.append(partial(world.confirm, where))
        elif world.protected:
            loss = partial(world.lose_host, dice.choice((0, 1, 2, 3, 4, 4, 4)))
            events += [world.write, world.stop_protection, world.power_off, loss, loss, loss]
        else:
            unprotected_loss = partial(world.lose_host, 0)
            events += [
                world.write,
                world.power_off,
                unprotected_loss,
                *[partial(world.protect, dice.random() < 0.7)] * 5,
            ]
        dice.choice(events)()
    return world.failovers


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is put on stable storage, because power is cut in the model alone."""
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.mark.usefixtures("quick")
def test_no_guest_starts_twice_or_from_an_outdated_disk(tmp_path: Path) -> None:
    assert sum(play(tmp_path, seed) for seed in range(SEEDS)) > SEEDS // 2


def opens_while_copying(claims: Claims) -> str:
    return "" if claims.state is DiskState.COPYING else refusal(claims)


def opens_a_replica(claims: Claims) -> str:
    return "" if claims.state is DiskState.WHOLE else refusal(claims)


def forgets_that_the_host_went_down(claims: Claims) -> str:
    return refusal(replace(claims, protected=NOBODY))


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("mistake", [opens_while_copying, opens_a_replica, forgets_that_the_host_went_down])
def test_the_model_finds_a_gate_that(
    mistake: Callable[[Claims], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "refusal", mistake)
    with pytest.raises(AssertionError, match=r"it runs on the other host|its disk is outdated"):
        any(play(tmp_path, seed) < 0 for seed in range(SEEDS))
