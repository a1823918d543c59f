"""Which installed file may run as a drill's probe, and how a probe and a drill end."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from checkpointd.admin.drill import drill, installed_probe
from checkpointd.daemon.drill import DrillPhase, DrillProgress
from checkpointd.daemon.paths import CONFIG_VARIABLE
from checkpointd.util.errors import DaemonError, DrillAbortedError, UsageError
from checkpointd.util.shell_probe import Probe
from tests.support.harness.processes import wait_stopped


@pytest.fixture
def probe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(CONFIG_VARIABLE, str(tmp_path / "checkpointd.toml"))
    probe = tmp_path / "checkpointd" / "probes" / "a;b"
    probe.parent.mkdir(0o755, parents=True)
    probe.touch(0o755)
    return probe


def test_name_of_a_guest_selects_no_other_program(probe: Path) -> None:
    assert installed_probe("a;b") == f"'{probe}'"
    assert not any(map(installed_probe, ("web", "/bin/sh", "../probes/a;b", "..", "")))


@pytest.mark.parametrize(("directory", "file"), [(0o755, 0o644), (0o755, 0o775), (0o757, 0o755)])
def test_unusable_probe_is_refused_and_not_skipped(probe: Path, directory: int, file: int) -> None:
    probe.parent.chmod(directory)
    probe.chmod(file)
    with pytest.raises(UsageError, match="chmod 755"):
        installed_probe(probe.name)


def test_probe_whose_process_group_is_stopped_is_killed() -> None:
    with Probe("echo Password:; kill -STOP 0", {}) as running:
        assert wait_stopped(running._process.pid)
        assert running.output() == ["Password:"]
    assert running.status == 137


@pytest.mark.parametrize("replies", range(3))
def test_secondary_that_exits_during_any_request_aborts_the_drill(replies: int) -> None:
    results = [*[None, DrillProgress(phase=DrillPhase.COPYING)][:replies], DaemonError("It has exited.")]
    with patch("checkpointd.admin.drill.send_command", side_effect=results), pytest.raises(DrillAbortedError):
        drill(Mock(), Mock(), Mock(), "", Mock())
