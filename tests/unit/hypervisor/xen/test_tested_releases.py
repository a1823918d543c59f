"""When the self-test runs, and how its result is stored. The self-test itself runs in the lab."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.xen import hypervisor, self_test, tested_releases
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.versions import XenVersion
from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.util.errors import HypervisorError

LATER = XenVersion(4, 99)


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[XenVersion]:
    """The runs of a self-test that passes."""
    made: list[XenVersion] = []
    monkeypatch.setattr(self_test, "run", lambda _, version: made.append(version))
    monkeypatch.setattr(tested_releases, "identity", str)
    return made


def test_require_lab_release_runs_no_self_test(runs: list[XenVersion], tmp_path: Path) -> None:
    tested_releases.require(None, XenVersion(4, 20), tmp_path)
    assert not runs


def test_require_other_release_runs_the_self_test_once_per_identity(runs: list[XenVersion], tmp_path: Path) -> None:
    for version in (LATER, LATER, XenVersion(5, 0)):
        tested_releases.require(None, version, tmp_path)
    assert runs == [LATER, XenVersion(5, 0)]


@pytest.mark.usefixtures("runs")
def test_require_failed_self_test_raises_and_is_not_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise HypervisorError("The dirty log misses a write.")

    monkeypatch.setattr(self_test, "run", fail)
    for _ in range(2):
        with pytest.raises(HypervisorError, match=r"4\.99 is untested.*misses a write\. No guest.*`checkpointd check "):
            tested_releases.require(None, LATER, tmp_path)


@pytest.mark.parametrize("changed", ["properties/buildid", "version/extra", "map_files/7f03-7f04"])
def test_identity_changes_with_xen_and_its_libraries(tmp_path: Path, changed: str) -> None:
    (tmp_path / "maps").write_text("7f03-7f04 r-xp 00001000 fe:01 12 /usr/lib/libxenctrl.so.4.99.0\n")
    for name in ("properties/buildid", "version/extra", "map_files/7f03-7f04"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text("old")
    before = tested_releases.identity(LATER, tmp_path, tmp_path)
    assert tested_releases.identity(LATER, tmp_path, tmp_path) == before
    (tmp_path / changed).write_text("new")
    assert tested_releases.identity(LATER, tmp_path, tmp_path) != before


@pytest.mark.parametrize("allowed", [False, True])
def test_secondary_runs_the_self_test_unless_untested_is_allowed(
    runs: list[XenVersion], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, allowed: bool
) -> None:
    monkeypatch.setattr(versions, "running", lambda: LATER)
    monkeypatch.setattr(hypervisor, "open_libs", lambda: None)
    monkeypatch.setattr(requirements, "require_fixed_dom0", lambda: None)
    xen = hypervisor.XenHypervisor(tmp_path, UnsafeOptions(disk=False, output=False, untested=allowed))
    assert not runs  # queries and `recover` must work on any release
    xen.require_secondary_host()
    assert runs == ([] if allowed else [LATER])
