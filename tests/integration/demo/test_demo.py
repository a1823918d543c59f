"""An interrupted demo exits promptly, and leaves no file or process behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.daemon import control, registry
from checkpointd.ha import requests
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.spawn import module_command
from deploy.demos import scenario
from deploy.demos.rig import Daemon
from tests.support.harness import timeouts
from tests.support.harness.clock import DIRECTORY_VARIABLE, SkippingClock
from tests.support.harness.prerequisites import missing, skip_if
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import use_skipping_clocks

LIMIT = 60.0  # s; clients would retry for half an hour if they were not stopped


@pytest.fixture(autouse=True)
def skipping_clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)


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
    command = [sys.executable, "-m", "deploy.demos", "--work-dir", str(short)]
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


def daemons(directory: Path, role: str) -> list[registry.DaemonEntry]:
    """Return the daemons of all hosts of the demo in `directory`."""
    run_dirs = [*directory.glob("*/run"), *directory.glob("*/*/run")]
    return [entry for run_dir in run_dirs for entry in registry.running(run_dir) if entry.role == role]


def time_out(secondary: registry.DaemonEntry) -> None:
    def has_no_standby() -> bool:
        return all(each["state"] != "standby" for each in control.send_command(secondary, requests.Status())["domains"])

    clock = SkippingClock.of_process(Path(os.environ[DIRECTORY_VARIABLE]), secondary.pid)
    clock.expire(has_no_standby, "the heartbeat timeout")


def run_demo(directory: Path, failure: str, *options: str) -> Any:
    """Run a demo, and expire the heartbeat timeout after it has printed `failure`. Check and return its result."""
    command = module_command("deploy.demos.__main__", "--json", "--memory=8MiB", f"--work-dir={directory}")
    lines = []
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as demo:
        try:
            for line in demo.stdout or ():
                lines.append(line)
                if failure in line:
                    until(lambda: not daemons(directory, "primary"), "the failure")
                    for secondary in daemons(directory, "secondary"):
                        with suppress(CheckpointdError):  # it is on the failed host
                            time_out(secondary)
            assert demo.wait(LIMIT) == 0, "".join(lines)
        finally:
            demo.terminate()
    result = json.loads(lines[-1])
    assert (result["ok"], result["violations"]) == (True, [])
    assert "--mode=disks" in options or result["memory_difference"] == ""
    assert list(directory.iterdir()) == []
    return result


@pytest.mark.slow
def test_demo_fails_over_and_loses_nothing(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CHECKPOINTD_FENCE_COMMAND", "false")  # the demo must not use this host's settings
    assert run_demo(short, "Killed the guest's host", "--interval=20ms")["answered"] > 0
    until(lambda: not users_of(short), "the end of all that it started")


@pytest.mark.slow
def test_disks_demo_boots_the_guest_with_each_confirmed_write(short: Path) -> None:
    assert run_demo(short, "Killed the guest's host", "--mode=disks")["confirmed"] > 0
    until(lambda: not users_of(short), "the end of all that it started")


@pytest.mark.slow
def test_cluster_demo_moves_the_guest_twice_and_loses_nothing(short: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_if(missing("etcd", "etcdctl"))
    # Requests to the failed host and to its etcd member must time out.
    monkeypatch.setenv(timeouts.VARIABLE, timeouts.PRODUCT)
    monkeypatch.setenv("CHECKPOINTD_TIMEOUT_FACTOR", "4")
    result = run_demo(short, "alpha loses power", "--cluster")
    assert result["hosts"] in (["alpha", "beta", "alpha"], ["alpha", "gamma", "alpha"])
    assert users_of(short) == []


def test_demo_ctrl_c_that_reaches_the_guest_first_is_reported_as_an_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Ctrl-C has ended the demo's guest already."""
    guest = Mock(spec=Daemon)
    guest.wait.return_value = 0
    monkeypatch.setattr("time.sleep", Mock(side_effect=KeyboardInterrupt))  # as the signal does there
    with pytest.raises(KeyboardInterrupt):
        scenario.check_killed(guest)


@pytest.mark.slow
def test_colo_demo_promotes_the_secondary_vm_and_loses_nothing(short: Path) -> None:
    result = run_demo(short, "Killed the guest's host", "--colo", "--interval=250ms")
    assert result["divergences"]["payload"] > 0
    assert result["promoted_copy"] == "secondary-vm" or result["checkpoint_in_transit"]
    until(lambda: not users_of(short), "the end of all that it started")
