"""An interrupted demo exits promptly, and leaves no file or process behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.demo import scenario
from checkpointd.demo.rig import Daemon
from tests.support.processes import until

LIMIT = 60.0  # s; clients would retry for half an hour if they were not stopped


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """An overloaded machine must not look like a lost host."""
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", "4s")
    monkeypatch.setenv("CHECKPOINTD_TIMEOUT_FACTOR", "4")


@pytest.fixture
def short() -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="d", dir="/tmp") as name:
        yield Path(name)


def users_of(directory: Path) -> list[str]:
    """Return the command lines of processes whose arguments or environment name the directory."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            lines = (process / "cmdline").read_bytes(), (process / "environ").read_bytes()
        except OSError:
            continue  # it has ended, or is none of ours
        if any(os.fsencode(directory) in line for line in lines):
            found.append(lines[0].replace(b"\0", b" ").decode(errors="replace"))
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "to_all", "code"),
    [
        pytest.param(signal.SIGINT, True, 130, id="Ctrl-C to the process group"),
        pytest.param(signal.SIGTERM, False, 143, id="SIGTERM to the demo"),
    ],
)
def test_demo_interrupted_exits_and_cleans_up(short: Path, number: signal.Signals, to_all: bool, code: int) -> None:
    command = [sys.executable, "-m", "checkpointd.cli.main", "demo", "--work-dir", str(short)]
    # A shell's background jobs ignore it, and so would all that this one starts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as demo:
        try:
            assert demo.stdout is not None
            while "protected " not in (line := demo.stdout.readline()):  # a row of statistics: the clients are running
                assert line, "it ended"
            (os.killpg if to_all else os.kill)(demo.pid, number)
            assert demo.wait(LIMIT) == code
        finally:
            demo.kill()
    assert list(short.iterdir()) == []
    until(
        lambda: not users_of(short), "the end of all that it started"
    )  # a prepared guest process exits without a signal


@pytest.mark.slow
def test_cluster_demo_moves_the_guest_twice_and_loses_nothing(short: Path) -> None:
    command = [sys.executable, "-m", "checkpointd.cli.main", "demo", "--cluster", "--json", "--work-dir", str(short)]
    done = subprocess.run([*command, "--memory", "8MiB"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    assert (result["ok"], result["violations"], result["memory_difference"]) == (True, [], "")
    assert result["hosts"] in (["alpha", "beta", "alpha"], ["alpha", "gamma", "alpha"])
    assert list(short.iterdir()) == []
    assert users_of(short) == []


def test_demo_ctrl_c_that_reaches_the_guest_first_is_reported_as_an_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Ctrl-C has ended the demo's guest already."""
    guest = Mock(spec=Daemon)
    guest.wait.return_value = 0
    monkeypatch.setattr("time.sleep", Mock(side_effect=KeyboardInterrupt))  # as the signal does there
    with pytest.raises(KeyboardInterrupt):
        scenario._check_killed(guest)


@pytest.mark.slow
def test_colo_demo_promotes_the_secondary_vm_and_loses_nothing(short: Path) -> None:
    command = [sys.executable, "-m", "checkpointd.cli.main", "demo", "--colo", "--json", "--work-dir", str(short)]
    options = ("--memory", "8MiB", "--interval", "250ms")  # on a busy machine, COLO would fall back at 100 ms
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    assert (result["ok"], result["violations"], result["memory_difference"]) == (True, [], "")
    assert result["divergences"]["payload"] > 0
    assert result["promoted_copy"] == "secondary-vm" or result["checkpoint_in_transit"]
    assert list(short.iterdir()) == []
    until(lambda: not users_of(short), "the end of all that it started")
