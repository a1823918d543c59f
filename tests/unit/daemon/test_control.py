"""Orders to a daemon: who may give them, what comes back, and that nobody holds up the next for long."""

from __future__ import annotations

import json
import os
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.daemon import control
from checkpointd.daemon.control import ControlServer, send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.util.errors import CheckpointdError, DaemonError, FenceError, UsageError
from checkpointd.util.fs import short_socket_path


def refuse() -> None:
    raise FenceError("its host is heard")


def greet(name: str, *, loud: bool = False) -> dict[str, Any]:
    return {"hello": name.upper() if loud else name}


HANDLERS: dict[str, Callable[..., Any]] = {
    "greet": greet,
    "refuse": refuse,
    "break": lambda: 1 // 0,
    "large": lambda: "x" * 1_000_000,
}


def entry(server: ControlServer) -> DaemonEntry:
    return DaemonEntry("primary", "4", os.getpid(), 1, 4, None, str(server.path))


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ControlServer]:
    with ControlServer(tmp_path / ("long" * 40), "primary-4", HANDLERS) as server:
        yield server


def raw(server: ControlServer, request: bytes) -> dict[str, Any]:
    with socket.socket(socket.AF_UNIX) as connection, short_socket_path(server.path) as short:
        connection.connect(short)
        connection.sendall(request)
        connection.shutdown(socket.SHUT_WR)
        answer: dict[str, Any] = json.loads(b"".join(iter(lambda: connection.recv(65536), b"")))
    return answer


def test_an_order_is_answered_and_the_next_one_too(server: ControlServer) -> None:
    assert send_command(entry(server), "greet", name="you") == {"hello": "you"}
    assert send_command(entry(server), "greet", name="you", loud=True) == {"hello": "YOU"}
    assert len(send_command(entry(server), "large")) == 1_000_000


def test_a_refusal_comes_back_as_what_it_was(server: ControlServer) -> None:
    with pytest.raises(FenceError, match=r"^its host is heard$"):
        send_command(entry(server), "refuse")


@pytest.mark.parametrize(
    ("order", "arguments", "kind", "why"),
    [
        ("dance", {}, UsageError, "no order 'dance'; it has: break, greet"),
        ("greet", {}, UsageError, "missing a required argument: 'name'"),
        ("greet", {"name": "a", "age": 3}, UsageError, "unexpected keyword argument 'age'"),
        ("break", {}, DaemonError, "its log says how"),
    ],
)
def test_a_wrong_order_is_explained(
    server: ControlServer, order: str, arguments: dict[str, Any], kind: type[CheckpointdError], why: str
) -> None:
    with pytest.raises(kind, match=why):
        send_command(entry(server), order, **arguments)
    assert send_command(entry(server), "greet", name="you")


@pytest.mark.parametrize(
    "request_", [b"", b"{", b"[]", b"3", b'{"order": ["greet"]}', b'{"order": "greet", "arguments": 3}', b"[" * 50_000]
)
def test_nonsense_is_answered(server: ControlServer, request_: bytes) -> None:
    assert raw(server, request_)["exit_code"] == UsageError.exit_code


def test_too_long_a_request_is_cut_off(server: ControlServer) -> None:
    with pytest.raises((OSError, ValueError)):
        raw(server, b" " * (control.LARGEST_REQUEST + 1))
    assert send_command(entry(server), "greet", name="you")


def test_a_client_that_says_nothing_holds_up_the_next_for_a_bounded_time(
    server: ControlServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "REQUEST_TIME", 0.05)
    with socket.socket(socket.AF_UNIX) as idle, short_socket_path(server.path) as short:
        idle.connect(short)
        assert send_command(entry(server), "greet", name="you")


def test_only_the_owner_may_use_it(server: ControlServer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert stat.S_IMODE(server.path.stat().st_mode) == 0o600
    assert stat.S_IMODE(server.path.parent.stat().st_mode) == 0o700
    if os.geteuid():
        pytest.skip("root alone can be somebody else")
    monkeypatch.setattr(os, "geteuid", lambda: 4242)  # the daemon's user, who is not this one
    server.path.parent.chmod(0o711)
    server.path.chmod(0o666)
    stranger = f"""
import os, socket
s = socket.socket(socket.AF_UNIX)
os.chdir({str(server.path.parent)!r})
os.setuid(1234)
s.connect({server.path.name!r})
print(s.recv(100))  # nothing, before it has said anything
"""
    said = subprocess.run([sys.executable, "-c", stranger], capture_output=True, text=True, check=False)
    assert said.stdout == "b''\n", said.stderr
    assert send_command(entry(server), "greet", name="you"), "root may"


def test_a_successor_takes_the_socket_and_keeps_it(tmp_path: Path) -> None:
    first = ControlServer(tmp_path, "primary-4", {"who": lambda: "first"})
    second = ControlServer(tmp_path, "primary-4", {"who": lambda: "second"})
    first.close()
    first.close()
    assert send_command(entry(second), "who") == "second"
    second.close()
    assert list((tmp_path / "daemons").iterdir()) == []


def test_a_daemon_that_cannot_be_asked_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ControlServer(tmp_path, "primary-4", {}) as server:
        here = entry(server)
    with pytest.raises(DaemonError, match=r"primary \(pid \d+\) does not answer at .*No such file"):
        send_command(here, "status")
    monkeypatch.setattr(control, "ANSWER_TIME", 0.05)
    ended = threading.Event()
    with ControlServer(tmp_path, "primary-4", {"wait": ended.wait}) as server:
        with pytest.raises(DaemonError, match="stopped"):
            send_command(entry(server), "wait")
        ended.set()
