"""Unusual cases of `protect --restart`. tests/integration/hypervisor/xen/test_first_guest.py has the rest."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from checkpointd.cluster.local import admission
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.requests import PlanConversion
from checkpointd.hypervisor.base import AllowLists, DomainInfo, HostIdentity
from checkpointd.hypervisor.xen import restart
from checkpointd.hypervisor.xen.toolstack import config_file, lifecycle
from checkpointd.util.check_result import refused
from checkpointd.util.definition import Conversion
from checkpointd.util.errors import UsageError
from tests.support.fakes.xl_configs import virtio_config, xl_config

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


def guest(config: str, *disks: str) -> DomainInfo:
    return DomainInfo(UUID, 4, "web", 1, 1, "xen", HostIdentity("", 0, 0), {"xl": config}, dict.fromkeys(disks, 4096))


PVH = guest(xl_config("pvh"))


def test_guest_whose_shutdown_outlasts_the_limit_for_its_boot_is_booted(monkeypatch: pytest.MonkeyPatch) -> None:
    hypervisor = MagicMock()
    hypervisor.ended.return_value = None
    hypervisor.guests.side_effect = [*[{UUID: SimpleNamespace(info=PVH)}] * 10, {}]
    monkeypatch.setattr(restart, "time", SimpleNamespace(monotonic=itertools.count(step=60).__next__, sleep=float))
    monkeypatch.setattr(lifecycle, "create", create := Mock(return_value=5))
    restart.Restart(hypervisor, PVH, 180, lambda _: ()).run(PVH, "web.cfg")
    create.assert_called_once()


@pytest.mark.parametrize("link", ["auto", "web.cfg"])
def test_only_file_is_not_removed_as_an_autostart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, link: str) -> None:
    monkeypatch.setattr(config_file, "DIRECTORY", tmp_path)
    (tmp_path / link).symlink_to({"auto": ".", "web.cfg": "auto/web.cfg"}[link])
    (tmp_path / "auto").mkdir(exist_ok=True)
    (tmp_path / "auto/web.cfg").write_text("name = 'web'\n")
    with pytest.raises(UsageError, match="separate directory"):
        restart.plan(Mock(), PVH, [], AllowLists(), restart=False, virtio=False)


@pytest.mark.parametrize(
    ("new", "remains"),
    [(PVH, True), (guest(xl_config("pvh"), "xvda"), False), (guest(virtio_config()), False)],
    ids=["only-read-only-disks", "replicated-disk", "virtio"],
)
def test_persistent_grants_that_a_restart_would_keep_are_refused_before_it(
    monkeypatch: pytest.MonkeyPatch, new: DomainInfo, *, remains: bool
) -> None:
    grants = refused("disk", "persistent-grants", "Disk xvdb uses persistent grants.", "Disable them.")
    monkeypatch.setattr(admission, "gather_local", lambda _: (SimpleNamespace(domain=None), None))
    monkeypatch.setattr(admission, "run_checks", lambda _: [grants])
    hypervisor = Mock(plan_conversion=Mock(return_value=Conversion(new, restarts=True)), volume_paths=lambda _: {})
    planned = admission.plan(hypervisor, PVH, Ownership(UUID), PlanConversion(UUID, (), virtio=False), {}, {})
    assert planned.refusals == (grants,) * remains
