"""The life cycle of a drill's copy, with the fake xl. tests/system/xen/inside/test_drill_copy.py has real guests."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from checkpointd.hypervisor.base import AllowLists
from checkpointd.hypervisor.drill import CopySpec, EpochState
from checkpointd.hypervisor.xen.core import temporary
from checkpointd.hypervisor.xen.drill import copy as module
from checkpointd.hypervisor.xen.drill import removal
from checkpointd.hypervisor.xen.drill.copy import XenCopy, XenDrills
from checkpointd.hypervisor.xen.drill.evidence import Sample
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.xl import PAGE, FakeDomains
from tests.support.fakes.xl_configs import xl_config
from tests.support.fakes.xl_guest import INFO, NR_PFNS, PATIENT, STATIC, devices, tail
from tests.support.harness.timeouts import LONG

SPEC = CopySpec(replace(INFO, config={"xl": xl_config("hvm")}, disks={"hda": 1 << 20}), STATIC, 3, None)
A, B, ZERO = b"a" * PAGE, b"b" * PAGE, bytes(PAGE)


@pytest.fixture
def dom0(monkeypatch: pytest.MonkeyPatch) -> Iterator[MagicMock]:
    """Stands in for the isolated network and for the state of a running copy."""
    fake = MagicMock()
    fake.__enter__.return_value, fake.ended.return_value = fake, None
    fake.sample.side_effect = (
        Sample(time, outside_kernel=True, has_drivers=True, connected={}) for time in itertools.count(1)
    )
    monkeypatch.setattr(module, "IsolatedNetwork", lambda: fake)
    monkeypatch.setattr(module, "SAMPLE_INTERVAL", 0)
    with Path(os.devnull).open("rb") as namespace:
        fake.fd = namespace.fileno()
        yield fake


@pytest.fixture
def drills(xen: FakeDomains, dom0: MagicMock) -> XenDrills:
    return XenDrills(
        xen,
        xen.folder / "drills",
        AllowLists(),
        lambda _, path: XlReceiver(xen, path.name, limits=PATIENT),
        lambda _: dom0,
    )


@pytest.fixture
def copy(xen: FakeDomains, drills: XenDrills) -> Iterator[XenCopy]:
    """Checks afterwards that close() leaves nothing."""
    made = drills.copy(SPEC)
    yield made
    made.close()
    made.close()
    assert xen.get(made.uuid) is None
    assert not [*drills.directory.glob("*")]


def start(copy: XenCopy) -> None:
    populated = Bitmap(NR_PFNS)
    populated.add(511, 3)
    copy.create()
    copy.write([7, 511, 512, 513], A + A + B + A)
    copy.write([513, 1100], ZERO + B)
    copy.start(EpochState(4, tail(4), devices(4), populated))


def test_copy_runs_the_epoch_under_its_own_name_and_uuid(xen: FakeDomains, copy: XenCopy) -> None:
    start(copy)
    assert copy.verify(LONG) == "its kernel runs"
    assert xen.pages(copy.uuid) == {511: A, 512: B, 513: ZERO}
    assert xen.devices(copy.uuid) == devices(4)
    assert (xen.the(copy.uuid)["name"], xen.the(copy.uuid)["pauses"]) == ("guest--drill", 0)
    assert temporary.is_drill_copy(copy.uuid)


def test_verify_fails_without_evidence(copy: XenCopy, dom0: MagicMock) -> None:
    start(copy)
    with pytest.raises(HypervisorError, match="not resumed within 0 s"):
        copy.verify(0)
    copy.interrupt()
    with pytest.raises(HypervisorError, match="interrupted"):
        copy.verify(LONG)
    dom0.ended.side_effect = HypervisorError("no hypercalls")
    with pytest.raises(HypervisorError, match="not resumed: its state is unknown"):
        copy.verify(LONG)


@pytest.mark.parametrize("fault", ["fail", "bad-policy", "no-map", "bad-device", "network", "interrupt"])
def test_copy_does_not_run_after_a_failed_step(xen: FakeDomains, copy: XenCopy, dom0: MagicMock, fault: str) -> None:
    xen.inject(fault)
    dom0.take.side_effect = {"network": HypervisorError(), "interrupt": lambda _: copy.interrupt()}.get(fault)
    with pytest.raises(HypervisorError):
        start(copy)
    assert not xen.ran


def test_copy_that_cannot_be_destroyed_stays_isolated(xen: FakeDomains, copy: XenCopy, dom0: MagicMock) -> None:
    start(copy)
    xen.inject("no-destroy")
    with pytest.raises(HypervisorError, match="xl destroy"):
        copy.close()
    dom0.__exit__.assert_not_called()
    xen.repair("no-destroy")


def test_removal_outlasts_a_slow_hotplug_script(
    xen: FakeDomains, copy: XenCopy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """libxl allows 50 s for the disks, and again for the vifs."""
    start(copy)
    destroy = MagicMock(wraps=xen.destroy)
    monkeypatch.setattr(xen, "destroy", destroy)
    removal.remove(xen, xen.folder / "drills" / copy.uuid)
    assert destroy.call_args.args[1] > 100


def test_only_the_copy_of_a_dead_process_is_an_orphan(
    xen: FakeDomains, drills: XenDrills, copy: XenCopy, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(copy)
    drills.remove_orphans()
    assert xen.get(copy.uuid)
    monkeypatch.setattr(temporary, "start_time", lambda _: None)
    drills.remove_orphans()
    assert xen.get(copy.uuid) is None


@pytest.mark.parametrize("owner_dies", [False, True])
def test_watchdog_acts_only_if_its_owner_dies(
    tmp_path: Path, dom0: MagicMock, monkeypatch: pytest.MonkeyPatch, *, owner_dies: bool
) -> None:
    monkeypatch.setattr(removal, "module_command", lambda _, directory: ("touch", f"{directory}/removed"))
    watchdog = removal.Watchdog(tmp_path, dom0.fd)
    if owner_dies:
        watchdog._shell.communicate()  # closes the pipe
    watchdog.close()
    assert (tmp_path / "removed").exists() == owner_dies
