from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from checkpointd.daemon import registry
from checkpointd.daemon.registry import Registration
from checkpointd.util.proc import start_time
from tests.support.harness.processes import command_line, until


def test_daemon_is_listed_until_closed(tmp_path: Path) -> None:
    assert registry.running(tmp_path) == []
    with Registration(
        tmp_path, "primary", "4", domid=4, http="http://127.0.0.1:11004", control_socket="/no/socket"
    ) as mine:
        assert registry.running(tmp_path) == [mine.entry]
        with Registration(tmp_path, "secondary", "10946", domid=None, http=None, control_socket="/no/socket") as other:
            assert registry.running(tmp_path) == [mine.entry, other.entry]
    assert registry.running(tmp_path) == []
    assert list((tmp_path / "daemons").iterdir()) == []
    assert mine.entry.pid == os.getpid()


def test_running_skips_killed_daemon_and_reused_pid(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        started = start_time(process.pid)
        with Registration(tmp_path, "primary", "4", domid=4, http=None, control_socket="/no/socket") as mine:
            entry = json.loads(mine.path.read_text())
            for name, time in {"alive": started, "reused": 1}.items():
                other = {**entry, "id": name, "pid": process.pid, "start_time": time}
                (tmp_path / "daemons" / f"{name}.json").write_text(json.dumps(other))
            assert [found.id for found in registry.running(tmp_path)] == ["alive", "4"]
            process.kill()
            process.wait()
            assert [found.id for found in registry.running(tmp_path)] == ["4"]


def test_running_skips_invalid_files(tmp_path: Path) -> None:
    with Registration(tmp_path, "primary", "4", domid=4, http=None, control_socket="/no/socket") as mine:
        whole = mine.path.read_text()
        for number, text in enumerate(
            ["", "{", "[]", "3", whole[:-9], '{"schema": 1}', "[" * 5000, whole.replace(":1,", ":2,", 1)]
        ):
            (tmp_path / "daemons" / f"x{number}.json").write_text(text)
        (tmp_path / "daemons" / "directory.json").mkdir()
        assert registry.running(tmp_path) == [mine.entry]


def test_close_keeps_the_entry_of_a_successor(tmp_path: Path) -> None:
    first = Registration(tmp_path, "primary", "4", domid=4, http=None, control_socket="/no/socket")
    second = Registration(tmp_path, "primary", "4", domid=4, http="http://127.0.0.1:1", control_socket="/no/socket")
    first.close()
    assert registry.running(tmp_path) == [second.entry]
    second.close()
    second.close()
    assert registry.running(tmp_path) == []


def test_elsewhere_finds_daemons_by_command_line(tmp_path: Path) -> None:
    """Neither a shell that starts a daemon nor another command counts."""
    script = tmp_path / "checkpointd"
    script.write_text("input()")
    commands = {
        (sys.executable, "-P", str(script), "secondary", "--listen", "x"): "secondary",
        (sys.executable, str(script), "primary"): "primary",
        (sys.executable, str(script), "status"): None,
        ("sh", "-c", "read x; true", "checkpointd", "primary"): None,
    }
    processes = [subprocess.Popen(words, stdin=subprocess.PIPE) for words in commands]
    try:
        # Popen returns before the kernel has set up the arguments.
        until(lambda: all(command_line(process.pid) for process in processes), "the command lines")
        found = {process.pid: process.role for process in registry.elsewhere()}
        assert [found.get(process.pid) for process in processes] == list(commands.values())
    finally:
        for process in processes:
            process.kill()
            process.communicate()
