"""A volume is identified by the open file in both roles. tests/system/uml/inside/test_storage.py has Xen's devices."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import open_volume
from checkpointd.devices.block.volume import identity
from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.embedded import volume
from checkpointd.primary.disk.monitor import VolumePathMonitor
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import ArbiterKind, DiskLineage, DomainInfo, HostIdentity
from checkpointd.util.errors import VolumeError
from tests.support.chaos.volume_changes import CHANGES, linked_to_copy, replaced
from tests.support.rigs.owned_host import SIZE, WEB


@pytest.mark.parametrize("change", CHANGES)
def test_monitor_path_changed_raises_one_alarm_until_the_original_is_back(
    tmp_path: Path, change: Callable[[Path], None]
) -> None:
    path, link, alarm = volume.make(tmp_path, WEB, SIZE), tmp_path / "link", Mock()
    link.hardlink_to(path)
    with open_volume.at_path(path) as opened:
        monitor = VolumePathMonitor({"xvda": opened}, lambda check: check(), alarm)
        codes = []
        for step in (lambda _: None, change, lambda _: None, link.replace):
            step(path)
            monitor.tick()
            codes.append(monitor.problem and monitor.problem.code)
            assert identity(opened.source) == opened.identity
    assert (codes, alarm.call_count) == ([None, "volume-path-changed", "volume-path-changed", None], 1)


@pytest.mark.parametrize("during", [True, False], ids=["during the gate", "after the gate"])
@pytest.mark.parametrize("change", [replaced, linked_to_copy])
def test_boot_volume_replaced_after_the_probe_is_refused(
    tmp_path: Path, change: Callable[[Path], None], *, during: bool
) -> None:
    path, records = volume.make(tmp_path, WEB, SIZE), OwnershipStore(tmp_path, tmp_path.name)
    start_gate.admit(
        records, WEB, "web", "domain", {volume.NAME: path}, prepare=lambda: change(path) if during else None
    )
    if not during:
        change(path)
    with pytest.raises(VolumeError, match="was replaced while web was starting"):
        volume.EmbeddedVolume(tmp_path, WEB, SIZE, tmp_path).close()


@pytest.mark.parametrize("existed", [True, False])
def test_session_volume_replaced_after_the_check_is_refused(tmp_path: Path, *, existed: bool) -> None:
    path, other, records = tmp_path / "volume", tmp_path / "other", OwnershipStore(tmp_path)
    other.write_bytes(b"n" * SIZE)
    if existed:
        path.write_bytes(bytes(SIZE))
    info = DomainInfo(WEB, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})
    hello = Mock(
        info=info,
        generations=("first",),
        disks=DiskLineage(),
        term=1,
        first_epoch=1,
        arbiter=ArbiterKind.PAIR,
        colo=False,
    )
    check = OverwriteCheck(records, Mock(creates_volumes=True, volume_paths=lambda _: {"xvda": path}), WEB)
    disks = GuestDisks(WEB, tmp_path, SIZE, Budget(SIZE), lambda _: {"xvda": other.replace(path)}, undo_limit=0)
    with closing(disks), pytest.raises(VolumeError, match="is not the volume that was checked"):
        check.begin(hello, "192.0.2.1", disks, {})
    assert not records.load(WEB).replicas
