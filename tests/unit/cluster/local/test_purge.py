"""`unprotect --purge` removes only a replica that the owner's copy contains, or that is discarded."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cluster.local import purge
from checkpointd.devices.block import open_volume
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.ha.ownership import Copy, Ownership, VolumeContent
from checkpointd.secondary.disk import Write
from checkpointd.util.errors import OwnershipError, VolumeError
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

DATA = b"confirmed write!" * 32


class Hosts:
    """An owner with a stopped guest, and a former standby with its replica."""

    def __init__(self, directory: Path) -> None:
        for name in ("owner", "standby"):
            (directory / name).mkdir()
        self.owner, self.standby = OwnedHost(directory / "owner"), OwnedHost(directory / "standby")
        self.hypervisor = Mock(domains=list)
        self.owner.image.write_bytes(DATA.ljust(SIZE, b"\0"))
        self.owner.boot()
        self.standby.stand_by()
        source = self.owner.record
        (old,), (own,) = self.standby.record.volumes, source.volumes
        replica = replace(own, path=old.path, identity=old.identity, content=VolumeContent.REPLICA)
        self.standby.change(lambda record: replace(record, generations=source.generations, volumes=(replica,)))
        with self.standby.replica(Write("xvda", 0, len(DATA), DATA)):
            pass
        self.journal = journal_of(self.standby.state_dir, WEB)

    def purge(self) -> list[str]:
        extents = purge.extents(self.hypervisor, self.standby.records, WEB)
        source = purge.read_copy(self.hypervisor, self.owner.records, WEB, extents)
        self.result = purge.purge(self.hypervisor, self.standby.records, WEB, source)
        return self.result.removed

    def require_kept(self) -> None:
        before = self.standby.record
        with pytest.raises(OwnershipError, match=r"only copy .* `checkpointd discard web`"):
            self.purge()
        assert (self.standby.image.exists(), self.journal.exists(), self.standby.record) == (True, True, before)


@pytest.fixture
def hosts(tmp_path: Path) -> Hosts:
    return Hosts(tmp_path)


def accept_and_boot(hosts: Hosts) -> None:
    hosts.owner.accept()
    hosts.owner.boot()


def write_after_discard(hosts: Hosts) -> None:
    ownership_overrides.discard(hosts.standby.guest)
    hosts.standby.image.write_bytes(b"n" * SIZE)


FAULTS: dict[str, Callable[[Hosts], object]] = {
    "owner's volume restored": lambda it: it.owner.image.write_bytes(b"o" * SIZE),
    "owner's volume missing": lambda it: it.owner.image.unlink(),
    "owner's volume accepted": accept_and_boot,
    "owner's copy discarded": lambda it: ownership_overrides.discard(it.owner.guest),
    "owner's record lost": lambda it: it.owner.records.path(WEB).unlink(),
    "owner's change log lost": lambda it: ChangeLog(it.owner.state_dir, WEB, "xvda").remove(),
    "owner's disk removed": lambda it: it.owner.change(lambda old: replace(old, volumes=())),
    "guest has left the owner": lambda it: it.owner.change(Ownership.outdated),
    "replica is newer": lambda it: it.standby.change(lambda old: replace(old, generations=(*old.generations, "n"))),
    "replica is current": lambda it: it.standby.change(lambda old: replace(old, copy=Copy.CURRENT)),
    "replica modified": lambda it: it.standby.image.write_bytes(b"n" * SIZE),
    "replica modified after discard": write_after_discard,
    "journal damaged": lambda it: os.truncate(it.journal, 0),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_purge_without_containment_keeps_replica_until_discard(hosts: Hosts, fault: str) -> None:
    FAULTS[fault](hosts)
    hosts.require_kept()
    ownership_overrides.discard(hosts.standby.guest)
    assert hosts.purge() == [str(hosts.standby.image)]


def test_purge_removes_contained_replica_and_journal_once_unused(hosts: Hosts) -> None:
    with hosts.standby.image.open("ab"), pytest.raises(VolumeError, match="is in use"):
        hosts.purge()
    assert [hosts.purge(), hosts.purge()] == [[str(hosts.standby.image)], []]
    assert (hosts.standby.image.exists(), hosts.journal.exists()) == (False, False)


def test_purge_with_running_guest_needs_its_volume_and_the_samples(hosts: Hosts) -> None:
    image, info = hosts.owner.image, Mock(uuid=WEB, disks={})
    with open_volume.at_path(image) as opened:
        hosts.hypervisor = Mock(
            domains=lambda: [info], find=lambda uuid: info, open_volumes=lambda _: nullcontext({"xvda": opened})
        )
        aside = image.rename(image.with_suffix(".aside"))
        image.write_bytes(DATA)
        hosts.require_kept()
        aside.rename(image)
        ChangeLog(hosts.owner.state_dir, WEB, "xvda").remove()  # no region counts as written
        image.write_bytes(bytes(SIZE))
        hosts.require_kept()
        image.write_bytes(DATA)
        assert hosts.purge()


def test_purge_keeps_replacement_and_journal_of_absent_volume(hosts: Hosts) -> None:
    hosts.standby.image.rename(hosts.standby.state_dir / "aside")
    assert hosts.purge() == []
    hosts.standby.image.write_bytes(DATA)
    assert (hosts.purge(), hosts.journal.exists()) == ([], True)


def test_purge_keeps_volume_that_the_guest_has_written(hosts: Hosts) -> None:
    hosts.standby = hosts.owner
    assert (hosts.purge(), hosts.result.kept) == ([], [str(hosts.owner.image)])


def test_forced_start_after_purge_boots_no_blank_volume(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_overrides.StoredGuest, "running", lambda *_: None)
    hosts.purge()
    ownership_overrides.standalone(hosts.standby.guest, hosts.standby.state_dir / "run")
    hosts.standby.image.write_bytes(bytes(SIZE))
    with pytest.raises(OwnershipError, match="disk accept web --disk xvda"):
        hosts.standby.boot()


def test_purge_keeps_blank_replica_and_its_journal_without_containment(hosts: Hosts) -> None:
    hosts.standby.image.write_bytes(bytes(SIZE))
    hosts.owner.image.unlink()
    hosts.require_kept()
