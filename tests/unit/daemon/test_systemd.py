from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.daemon import systemd
from tests.support.harness.processes import TIMEOUT


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    name = str(tmp_path / "n") if request.param == "path" else f"@checkpointd-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ours:
        ours.bind(name.replace("@", "\0"))
        ours.settimeout(TIMEOUT)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        yield ours


def test_notify_sends_messages_in_one_datagram(manager: socket.socket) -> None:
    assert systemd.notify(systemd.READY, systemd.status("epoch 7,\nall well"))
    assert manager.recv(1000) == b"READY=1\nSTATUS=epoch 7, all well"


def test_notify_with_full_socket_does_not_block(manager: socket.socket) -> None:
    sent = 0
    while systemd.notify(systemd.STOPPING):
        sent += 1
    assert sent > 0
    assert manager.recv(100) == b"STOPPING=1"


@pytest.mark.parametrize("name", ["", "relative", "/nonexistent/socket", "@invalid\0", "@" + "x" * 200])
def test_notify_without_manager_returns_false(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(os, "environ", {"NOTIFY_SOCKET": name})
    assert not systemd.notify(systemd.READY)
