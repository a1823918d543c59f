"""The control socket: access control, replies, and bounds on slow clients."""

from __future__ import annotations

import json
import os
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest

from checkpointd.daemon import control
from checkpointd.daemon.control import ControlServer, send_command
from checkpointd.daemon.dispatch import Handlers, Request
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.ha import requests
from checkpointd.util.errors import CheckpointdError, DaemonError, UsageError, VolumeError
from checkpointd.util.fs import short_socket_path
from tests.support.harness.processes import TIMEOUT
from tests.support.harness.timeouts import expiring


@dataclass(frozen=True)
class Greet(Request[dict[str, str]]):
    name: str
    loud: bool = False


@dataclass(frozen=True)
class Wait(Request[bool]):
    timeout = 0.05


def refuse() -> None:
    raise VolumeError("the host is reachable")


def greet(name: str, *, loud: bool = False) -> dict[str, Any]:
    return {"hello": name.upper() if loud else name}


HANDLERS: Handlers = {
    Greet: greet,
    requests.Switchover: lambda urgent: refuse(),
    requests.Resize: lambda: 1 // 0,
    requests.Metrics: lambda: "x" * 1_000_000,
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
        reply: dict[str, Any] = json.loads(b"".join(iter(lambda: connection.recv(65536), b"")))
    return reply


def test_consecutive_commands_return_their_results(server: ControlServer) -> None:
    assert send_command(entry(server), Greet(name="you")) == {"hello": "you"}
    assert send_command(entry(server), Greet(name="you", loud=True)) == {"hello": "YOU"}
    assert len(send_command(entry(server), requests.Metrics())) == 1_000_000


def test_unknown_argument_is_ignored_and_missing_one_takes_its_default(server: ControlServer) -> None:
    assert raw(server, b'{"request": "Greet", "arguments": {"name": "a", "age": 3}}') == {"result": {"hello": "a"}}


def test_handler_error_keeps_its_class_and_message(server: ControlServer) -> None:
    with pytest.raises(VolumeError, match=r"^the host is reachable$"):
        send_command(entry(server), requests.Switchover())


@pytest.mark.parametrize(
    ("command", "kind", "why"),
    [
        (requests.Detach(), UsageError, "Unknown request 'Detach'.* supports: Greet, Metrics"),
        (Greet(cast("str", 3)), UsageError, "name is not a string"),
        (requests.Resize(), DaemonError, "See the daemon's log"),
    ],
)
def test_invalid_command_is_explained(
    server: ControlServer, command: Request[Any], kind: type[CheckpointdError], why: str
) -> None:
    with pytest.raises(kind, match=why):
        send_command(entry(server), command)
    assert send_command(entry(server), Greet(name="you"))


@pytest.mark.parametrize(
    "request_",
    [
        b"",
        b"{",
        b"[]",
        b"3",
        b'{"request": ["Greet"]}',
        b'{"request": "Greet"}',
        b'{"request": "Greet", "arguments": 3}',
        b"[" * 50_000,
    ],
)
def test_malformed_request_gets_a_usage_error(server: ControlServer, request_: bytes) -> None:
    assert raw(server, request_)["code"] == "usage-error"


def test_oversized_request_is_disconnected(server: ControlServer) -> None:
    with pytest.raises((OSError, ValueError)):
        raw(server, b" " * (control.MAX_REQUEST + 1))
    assert send_command(entry(server), Greet(name="you"))


def test_idle_client_delays_the_next_only_until_the_timeout(server: ControlServer) -> None:
    with socket.socket(socket.AF_UNIX) as idle, short_socket_path(server.path) as short:
        with expiring(
            "daemon.control.REQUEST_TIMEOUT", after=0.05
        ):  # the next client could miss so short a timeout too
            idle.settimeout(TIMEOUT)
            idle.connect(short)
            assert idle.recv(1) == b""
        assert send_command(entry(server), Greet(name="you"))


def test_other_user_is_rejected(server: ControlServer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert stat.S_IMODE(server.path.stat().st_mode) == 0o600
    assert stat.S_IMODE(server.path.parent.stat().st_mode) == 0o700
    if os.geteuid():
        pytest.skip("only root can switch users")
    monkeypatch.setattr(os, "geteuid", lambda: 4242)  # the daemon's user differs from the client's
    server.path.parent.chmod(0o711)
    server.path.chmod(0o666)
    other_user = f"""
import os, socket
s = socket.socket(socket.AF_UNIX)
os.chdir({str(server.path.parent)!r})
os.setuid(1234)
s.connect({server.path.name!r})
print(s.recv(100))  # end of file, before any request was sent
"""
    output = subprocess.run([sys.executable, "-c", other_user], capture_output=True, text=True, check=False)
    assert output.stdout == "b''\n", output.stderr
    assert send_command(entry(server), Greet(name="you")), "root may"


def test_close_keeps_the_socket_of_a_successor(tmp_path: Path) -> None:
    first = ControlServer(tmp_path, "primary-4", {requests.Status: lambda: "first"})
    second = ControlServer(tmp_path, "primary-4", {requests.Status: lambda: "second"})
    first.close()
    first.close()
    assert send_command(entry(second), requests.Status()) == "second"
    second.close()
    assert list((tmp_path / "daemons").iterdir()) == []


def test_unreachable_daemon_error_names_the_daemon(tmp_path: Path) -> None:
    with ControlServer(tmp_path, "primary-4", {}) as server:
        here = entry(server)
    with pytest.raises(DaemonError, match=r"primary \(pid \d+\) is unreachable at .*No such file"):
        send_command(here, requests.Status())
    ended = threading.Event()
    with ControlServer(tmp_path, "primary-4", {Wait: ended.wait}) as server:
        with pytest.raises(DaemonError, match="stopped"):
            send_command(entry(server), Wait())
        ended.set()


def test_request_of_a_client_that_has_timed_out_is_not_executed(tmp_path: Path) -> None:
    executed = threading.Event()
    with ControlServer(tmp_path, "primary-4", {Greet: greet, Wait: executed.set}) as server:
        with socket.socket(socket.AF_UNIX) as earlier, short_socket_path(server.path) as short:
            earlier.connect(short)  # the server waits for its request
            with pytest.raises(DaemonError, match="did not respond"):
                send_command(entry(server), Wait())
        send_command(entry(server), Greet("web"))
    assert not executed.is_set()
