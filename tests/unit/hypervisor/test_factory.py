"""The selection of a backend."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.hypervisor.base import Backend
from checkpointd.hypervisor.embedded import backend as embedded
from checkpointd.hypervisor.factory import choose_backend
from checkpointd.hypervisor.xen import backend as xen
from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core import versions
from checkpointd.util.errors import HypervisorError

BACKENDS: dict[str, Backend] = {"xen": xen, "embedded": embedded}


@pytest.mark.parametrize(("dom0", "name"), [(True, "xen"), (False, "embedded")])
def test_auto_selects_xen_only_in_dom0(monkeypatch: pytest.MonkeyPatch, dom0: bool, name: str) -> None:
    monkeypatch.setattr(versions, "is_dom0", lambda: dom0)
    assert choose_backend("auto") is BACKENDS[name]
    assert {wanted: choose_backend(wanted) for wanted in BACKENDS} == BACKENDS


def test_only_xen_needs_access_to_privcmd(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(inspection, "PRIVCMD", tmp_path / "privcmd")
    assert list(embedded.check_privilege()) == []
    assert [(each.name, each.exit_code) for each in xen.check_privilege()] == [("privilege", HypervisorError.exit_code)]
    (tmp_path / "privcmd").touch()
    assert [(each.name, each.verdict) for each in xen.check_privilege()] == [("privilege", "ok")]
