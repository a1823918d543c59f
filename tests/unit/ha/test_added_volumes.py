"""A second disk is removed, accepted, replaced or given to another guest, with real files and change logs."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cli import main
from checkpointd.cluster.local.reconfiguration import check_added_disks
from checkpointd.cluster.local.volumes import require_data
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.volume import identity
from checkpointd.ha import consent, start_gate
from checkpointd.ha.containment import Reason, compare
from checkpointd.ha.ownership import Lineage, Ownership, PeerAddress, VolumeContent
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.errors import OwnershipError, VolumeError
from tests.support.harness import advice
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

OTHER = WEB[:-2] + "22"


class Host(OwnedHost):
    """The owner of a guest that was protected, and has had `data` as xvdb."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__(state_dir)
        self.data, self.new = state_dir / "data.img", state_dir / "new.img"
        for time, path in enumerate((self.data, self.new)):
            path.write_bytes(path.name.encode().ljust(SIZE))
            os.utime(path, (0, time))  # so that a write within one tick of the kernel's clock is later
        self.boot()
        self.attach(self.data)
        self.remove_disk()

    def attach(self, path: Path, disk: str = "xvdb") -> None:
        """Admit a further disk of the last domain, as Xen's hotplug script does, and detach it."""
        start_gate.admit(self.records, WEB, "web", self.record.domain, {disk: path})
        log = ChangeLog(self.state_dir, WEB, disk)
        log.stop(log.start(path, SIZE, EraMapFormat.FLAT), path)

    def remove_disk(self) -> None:
        self.change(lambda old: old.protected_by(PeerAddress("192.0.2.2"), ["xvda"]))

    def boot_other_guest(self) -> None:
        start_gate.admit(self.records, OTHER, "other", "other domain", {"xvda": self.data})

    def refusals(self, added: dict[str, Path]) -> list[str]:
        """Return what `configure` prints for these added disks."""
        hypervisor = Mock(volume_paths=lambda _: added)
        return check_added_disks(hypervisor, self.records, Mock(uuid=WEB, disks={}), Mock(), "alpha").refusals

    def run_remedies(self, added: dict[str, Path]) -> None:
        remedies = advice.advised(" ".join(self.refusals(added)))
        assert [host for host, _ in remedies] == ["alpha"] * len(added)
        for _, line in remedies:
            advice.execute(line, self._run)

    def _run(self, *words: str) -> None:
        assert main.main([*words, "--state-dir", str(self.state_dir), "--run-dir", str(self.state_dir)]) == 0


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def modify(host: Host) -> dict[str, Path]:
    host.data.write_bytes(b"b" * SIZE)
    return {"xvdb": host.data}


def exchange(host: Host) -> dict[str, Path]:
    host.attach(host.new, "xvdc")
    host.remove_disk()
    return {"xvdb": host.new, "xvdc": host.data}


ADDED: dict[str, Callable[[Host], dict[str, Path]]] = {
    "modified": modify,
    "other volume": lambda host: {"xvdb": host.new},
    "other name": lambda host: {"xvdc": host.data},
    "names exchanged": exchange,
}


@pytest.mark.parametrize("case", ADDED)
@pytest.mark.parametrize("has_session", [False, True], ids=["at once", "after a session"])
def test_refused_volume_boots_as_a_new_disk_after_the_printed_commands(
    host: Host, case: str, *, has_session: bool
) -> None:
    added = ADDED[case](host)
    old_ids = {each.disk_id for each in host.record.volumes}
    host.run_remedies(added)
    if has_session:
        host.remove_disk()
    assert not host.refusals(added)
    for disk, path in added.items():
        host.attach(path, disk)
        assert host.record.lineage.disks.attached[disk] not in old_ids


def test_acceptance_covers_no_later_content(host: Host) -> None:
    host.run_remedies({"xvdb": host.new})
    host.new.write_bytes(b"n" * SIZE)
    with pytest.raises(OwnershipError, match="--disk xvdb"):
        host.attach(host.new)


def test_acceptance_ends_when_the_host_becomes_the_standby(host: Host) -> None:
    host.run_remedies({"xvdb": host.new})
    stand_by(host)
    assert host.refusals({"xvdb": host.new})


def test_volume_that_was_created_for_a_failed_change_is_a_new_disk(host: Host) -> None:
    host.change(lambda old: old.with_volumes([consent.to_destroy(host.new, identity(host.new), "xvdc")]))
    host.remove_disk()
    host.attach(host.new, "xvdc")


def test_removed_disk_moves_to_another_guest_and_the_other_disks_keep_their_lineage(host: Host) -> None:
    before = host.record.lineage
    host.boot_other_guest()
    host.attach(host.image, "xvda")
    assert host.record.lineage == before


@pytest.mark.parametrize("name", ["data.img", "new.img"])
def test_disk_whose_volume_another_guest_has_used_is_not_a_new_disk(host: Host, name: str) -> None:
    host.attach(host.data)
    host.boot_other_guest()
    host.boot()
    with pytest.raises(OwnershipError, match="--disk xvdb"):
        host.attach(host.state_dir / name)


def test_stale_volume_of_a_removed_disk_is_refused_under_another_uuid(host: Host) -> None:
    host.change(lambda old: replace(old, removed_disks={"xvdb": "newer"}))
    with pytest.raises(VolumeError, match="disk unassign"):
        host.boot_other_guest()
    ownership_overrides.unassign(host.guest, host.data)
    host.boot_other_guest()


def stand_by(host: Host) -> None:
    replicas = [replace(each, content=VolumeContent.REPLICA) for each in host.record.volumes]
    host.change(lambda old: old.standing_by("192.0.2.2", old.lineage, replicas).without_replica())


COPIES: dict[str, Callable[[Host], object]] = {
    "current": lambda _: None,
    "stale": lambda host: host.change(Ownership.superseded),
    "replica": stand_by,
    "discarded": lambda host: ownership_overrides.discard(host.guest),
    "restored": lambda host: host.change(Ownership.restored),
}


def force(host: Host) -> None:
    with patch.object(ownership_overrides.StoredGuest, "running", return_value=None):
        ownership_overrides.standalone(host.guest, host.state_dir / "run")


@pytest.mark.parametrize("copy", COPIES)
@pytest.mark.parametrize("volumes", [["data.img"], ["data.img", "web.img"], ["web.img", "data.img"]], ids="+".join)
@pytest.mark.parametrize("successor", ["same volume", "same volume, assigned again", "other volume"])
def test_unassigned_disk_boots_only_after_its_acceptance(
    host: Host, copy: str, volumes: list[str], successor: str
) -> None:
    host.attach(host.data)
    COPIES[copy](host)
    for name in volumes:
        assert ownership_overrides.unassign(host.guest, host.state_dir / name)
    path = host.new if successor == "other volume" else host.data
    if successor.endswith("assigned again"):
        ownership_overrides.assign(host.records, WEB, path)
    force(host)
    with pytest.raises(OwnershipError, match="--disk xvdb"):
        host.attach(path)
    ownership_overrides.accept_disk(
        host.guest, ownership_overrides.volumes_to_accept(host.guest, {"xvdb": path}, "xvdb")
    )
    host.attach(path)


@pytest.mark.parametrize("copy", ["current", "stale", "replica"])
def test_unassign_and_forced_start_boot_no_backup_of_another_disk(host: Host, copy: str) -> None:
    host.attach(host.data)
    COPIES[copy](host)
    ownership_overrides.unassign(host.guest, host.data)
    host.new.rename(host.image)
    force(host)
    with pytest.raises(OwnershipError, match="disk accept"):
        host.boot()


def test_unassign_on_the_owner_keeps_the_lineage_of_the_other_disks(host: Host) -> None:
    before = host.record.lineage
    host.attach(host.data)
    ownership_overrides.unassign(host.guest, host.data)
    host.attach(host.image, "xvda")
    assert (host.record.generations, host.record.lineage.disks.attached) == (before.generations, before.disks.attached)


@pytest.mark.parametrize("volumes", [["data.img"], ["data.img", "web.img"]], ids="+".join)
def test_unassign_on_the_owner_lets_no_older_copy_boot(host: Host, volumes: list[str]) -> None:
    older = host.record.lineage
    host.boot()
    host.attach(host.data)
    for name in volumes:
        ownership_overrides.unassign(host.guest, host.state_dir / name)
    host.image.write_bytes(b"w" * SIZE)  # no data of a blank volume is missing from the older copy
    found = OverwriteCheck(host.records, Mock(creates_volumes=False), WEB).probe_for_boot(None)
    assert compare(host.record, found, older, {}).reason in (Reason.NEWER, Reason.NO_RECORD)


@pytest.mark.parametrize("assigned", [False, True])
def test_forced_failover_before_the_first_sync_of_a_disk_boots_no_foreign_volume(host: Host, assigned: bool) -> None:
    def boot() -> None:
        require_data(host.records, info, "xvdc", host.new)
        host.attach(host.new, "xvdc")

    info = Mock(uuid=WEB)
    info.name = "web"
    if assigned:
        ownership_overrides.assign(host.records, WEB, host.new)
    with pytest.raises(VolumeError, match="disk accept web --volume xvdc="):
        boot()
    ownership_overrides.accept(host.guest, ownership_overrides.volumes_to_accept(host.guest, {"xvdc": host.new}))
    boot()


def test_forced_failover_before_the_sync_of_the_first_disk_boots_no_foreign_volume(tmp_path: Path) -> None:
    host, info = OwnedHost(tmp_path), Mock(uuid=WEB)
    info.name = "web"
    host.change(lambda old: old.in_term(1).standing_by("192.0.2.1", Lineage(("diskless",)), []))
    ownership_overrides.promote_disks(host.guest, tmp_path / "run")
    with pytest.raises(VolumeError, match="disk accept web --volume xvda="):
        require_data(host.records, info, "xvda", host.image)
    ownership_overrides.accept(host.guest, ownership_overrides.volumes_to_accept(host.guest, {"xvda": host.image}))
    require_data(host.records, info, "xvda", host.image)
