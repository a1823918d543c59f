"""`checkpointd disk quiesce` and `resize`, and growing an embedded guest's disk, with real daemon processes."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.daemons import guests_of, query_all
from checkpointd.cli.main import main
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.devices.block.capture import resize
from checkpointd.ha import requests
from checkpointd.util import codec
from deploy.demos.rig import Rig
from tests.support.harness.processes import until
from tests.support.rigs.daemon_clocks import ClockedRig

pytestmark = pytest.mark.slow

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
MIB = 1 << 20


class Site:
    """A protected guest named web that keeps writing to its disk."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.secondary = rig.secondary()
        self.boot(2 * MIB)

    def boot(self, size: int) -> None:
        options = ("--name", "web", "--uuid", UUID, "--disk", f"{size >> 10}KiB", "--program", "disk:50@2")
        self.guest = self.rig.guest_is_up(self.rig.guest(4, *options))
        self.primary = self.rig.primary(4)
        until(lambda: self.status().get("state") == "protected" and self.status()["secondary_volumes"], "protection")

    def status(self) -> dict[str, Any]:
        found = (codec.encode(guest) for guest in guests_of(query_all(self.rig.run_dir)))
        return next((guest for guest in found if guest.get("role") == "primary"), {})

    def volume(self, side: str) -> Path:
        return self.rig.run_dir / "embedded" / side / f"{UUID}.disk"

    def disk(self, action: str, *words: str) -> int:
        return main(["disk", action, "web", "--run-dir", str(self.rig.run_dir), *words])


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(ClockedRig(tmp_path)) as rig:
        yield Site(rig)


def test_quiesce_exit_code_reports_whether_the_snapshot_is_valid(
    site: Site, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    volume, snapshot = site.volume("secondary"), tmp_path / "snapshot"
    assert (
        site.disk(
            "quiesce",
            "--timeout",
            "300s",
            "--",
            "sh",
            "-c",
            f"cp {volume} {snapshot}; sleep 0.5; cmp {volume} {snapshot}",
        )
        == 0
    )
    assert site.disk("quiesce", "--timeout", "300s", "--", "sh", "-c", "kill -KILL $$") == 128 + signal.SIGKILL
    outlasts = f"cp {volume} {snapshot}; while cmp -s {volume} {snapshot}; do sleep 0.05; done"
    assert site.disk("quiesce", "--timeout", "100ms", "--json", "--", "sh", "-c", outlasts) == 1
    assert '"code": "state-error"' in capfd.readouterr().out


@pytest.mark.expiring("cli.disk_online.CAPACITY_TIMEOUT", after=0)
def test_resize_secondary_too_small_changes_nothing_otherwise_restarts_the_session(
    site: Site, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The kernel's part is in tests/system/uml/inside/test_storage.py."""
    monkeypatch.setattr(resize, "sizes", lambda _: {"disk": resize.DiskSize(2 * MIB, 4 * MIB)})
    since = site.status()["since"]
    assert site.disk("resize") == 1
    assert "volume is too small" in capfd.readouterr().err
    assert site.status()["since"] == since
    (primary,) = (entry for entry in registry.running(site.rig.run_dir) if entry.role == "primary")
    send_command(primary, requests.Resize())
    until(lambda: (now := site.status()).get("state") == "protected" and now["since"] > since, "a new session")


def test_embedded_guest_booted_with_larger_disk_grows_both_files(site: Site) -> None:
    site.guest.process.terminate()
    site.guest.process.wait()
    site.primary.process.wait()
    site.boot(4 * MIB)
    assert [site.volume(side).stat().st_size for side in ("primary", "secondary")] == [4 * MIB] * 2
