"""A demo that is broken off ends at once, and leaves nothing behind."""

from __future__ import annotations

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

LIMIT = 60.0  # s; the clients' patience with a guest that is gone would take half an hour


@pytest.fixture
def short() -> Iterator[Path]:
    """A directory below which the names of sockets have room."""
    with tempfile.TemporaryDirectory(prefix="d", dir="/tmp") as name:
        yield Path(name)


def users_of(directory: Path) -> list[str]:
    """Command lines of processes that name it, or live in it."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            lines = (process / "cmdline").read_bytes(), (process / "environ").read_bytes()
        except OSError:
            continue  # it has ended, or is none of ours
        if any(os.fsencode(directory) in line for line in lines):
            found.append(lines[0].replace(b"\0", b" ").decode(errors="replace"))
    return found


@pytest.mark.parametrize(
    ("number", "to_all", "code"),
    [
        pytest.param(signal.SIGINT, True, 130, id="by Ctrl-C, which the guest gets, too"),
        pytest.param(signal.SIGTERM, False, 143, id="by who started it"),
    ],
)
def test_a_demo_broken_off(short: Path, number: signal.Signals, to_all: bool, code: int) -> None:
    command = [sys.executable, "-m", "checkpointd.cli.main", "demo", "--work-dir", str(short)]
    # A shell's background jobs ignore it, and so would all that this one starts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as demo:
        try:
            assert demo.stdout is not None
            while "protected " not in (line := demo.stdout.readline()):  # a row of figures: the clients are at it
                assert line, "it ended"
            (os.killpg if to_all else os.kill)(demo.pid, number)
            assert demo.wait(LIMIT) == code
        finally:
            demo.kill()
    assert list(short.iterdir()) == []
    until(lambda: not users_of(short), "the end of all that it started")  # a waiting guest ends without being told to


def test_a_ctrl_c_that_reaches_the_demo_last_is_told_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Ctrl-C has ended the demo's guest already."""
    guest = Mock(spec=Daemon)
    guest.wait.return_value = 0
    monkeypatch.setattr("time.sleep", Mock(side_effect=KeyboardInterrupt))  # as the signal does there
    with pytest.raises(KeyboardInterrupt):
        scenario._check_killed(guest)
