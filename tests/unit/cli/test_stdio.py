"""A command that cannot write its output reports an error. No file gets the descriptor of a closed stream."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from checkpointd.cli.main import COMMANDS
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.util.errors import StateError
from checkpointd.util.spawn import module_command
from checkpointd.wire.keys import KeyStore
from deploy.demos.ports import free_port

PRINTING = [["--help"], ["--version"], ["keys", "show"], *([command, "--help"] for command in COMMANDS)]


def started(directory: Path, streams: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run the command in a shell, with the redirections `streams`."""
    environment = {
        **os.environ,
        "CHECKPOINTD_STATE_DIR": str(directory / "state"),
        "CHECKPOINTD_RUN_DIR": str(directory / "run"),
    }
    return subprocess.run(
        ["sh", "-c", f'exec "$@" {streams}', "sh", *command],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.slow
@pytest.mark.parametrize("argv", PRINTING, ids=" ".join)
def test_full_standard_output_is_reported(tmp_path: Path, argv: list[str]) -> None:
    done = started(tmp_path, ">/dev/full", *module_command("checkpointd.cli.main", *argv))
    assert done.stderr == "checkpointd: Cannot access standard output: No space left on device.\n"
    assert done.returncode == StateError.exit_code


def test_closed_standard_output_is_reported(tmp_path: Path) -> None:
    done = started(tmp_path, ">&-", *module_command("checkpointd.cli.main", "keys", "show"))
    assert done.stderr == "checkpointd: Cannot access standard output: Bad file descriptor.\n"
    assert done.returncode == StateError.exit_code


def test_unencodable_character_is_escaped(tmp_path: Path) -> None:
    with HistoryWriter(tmp_path / "state") as history:
        history.add(StateChange("primary", "münchen", "uuid", "connecting", "syncing", ""))
    command = ("env", "PYTHONIOENCODING=ascii", *module_command("checkpointd.cli.main", "history"))
    assert "m\\xfcnchen, primary" in started(tmp_path, "", *command).stdout


def test_unusable_standard_error_keeps_the_exit_code(tmp_path: Path) -> None:
    for streams in ("2>&-", "2>/dev/full"):
        done = started(tmp_path, streams, *module_command("checkpointd.cli.main", "runbook", "xyzzy"))
        assert (done.stdout, done.stderr, done.returncode) == ("", "", 2)


@pytest.mark.parametrize("streams", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_stream_descriptor_is_not_reused(tmp_path: Path, streams: str) -> None:
    """Otherwise a log on descriptor 2 would be written into that file."""
    code = (
        "import os, sys; from checkpointd.cli import stdio; stdio.prepare(); "
        f"sys.exit(os.open({str(tmp_path / 'record')!r}, os.O_CREAT))"
    )
    assert started(tmp_path, streams, sys.executable, "-c", code).returncode > 2


FULL = "import os, resource as r, sys; r.setrlimit(r.RLIMIT_FSIZE, (0, 0)); os.execv(sys.argv[1], sys.argv[1:])"


@pytest.mark.slow
@pytest.mark.parametrize("used", [False, True], ids=["new", "used before"])
@pytest.mark.parametrize("command", ["keys", "secondary", "guest"])
def test_full_state_or_run_directory_is_reported(tmp_path: Path, command: str, used: bool) -> None:
    """RLIMIT_FSIZE simulates the full disk."""
    if used:
        KeyStore(tmp_path / "state" / "keys").own()
    more = {
        "keys": ["trust", "B", "x" * 40],
        "secondary": ["--no-metrics", f"--control-port={free_port()}", f"--bulk-port={free_port()}"],
        "guest": ["--listen", "127.0.0.1:0"],
    }
    ours = module_command("checkpointd.cli.main", command, *more[command])
    done = started(tmp_path, "", sys.executable, "-c", FULL, *ours)
    assert done.returncode == 1
    assert done.stderr.startswith("checkpointd: ")
    assert ": File too large" in done.stderr.splitlines()[-1]
