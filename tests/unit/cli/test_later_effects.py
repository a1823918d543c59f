"""A command that fails reports what continues, and nothing that does not."""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import daemons, reload, switchover
from checkpointd.cli import disk_online, forwarding, main
from checkpointd.cli.result import Result
from checkpointd.daemon import registry
from checkpointd.daemon.signals import handled
from checkpointd.devices.block.capture import resize
from checkpointd.util.errors import ClusterError, DaemonError, NoSuchDomainError
from checkpointd.util.later_effects import continuing, later_effects


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_terminated_command_reports_what_continues(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, number: signal.Signals
) -> None:
    def execute(args: argparse.Namespace) -> int:
        with continuing("The stop continues."):
            signal.raise_signal(number)
        return 0

    monkeypatch.setattr(main, "execute", execute)
    monkeypatch.setattr(signal, "getsignal", Mock())  # the tests may run under nohup
    with handled(number, by=Mock()):
        assert main.main(["stop", "web", "--json", "--state-dir", str(tmp_path)]) == 128 + number
    out, err = capsys.readouterr()
    assert (json.loads(out)["continues"], "The stop continues." in err) == (True, True)


@pytest.mark.parametrize("runs", [True, False])
def test_reload_continues_only_while_its_primary_runs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, runs: bool
) -> None:
    monkeypatch.setattr(reload, "time", Mock(monotonic=Mock(side_effect=[0, 0, 1e9])))
    monkeypatch.setattr(reload, "_status", lambda _: Mock(options=Mock(reloads=0)))
    monkeypatch.setattr(reload, "send_command", lambda *_: Mock(reloads=1))
    monkeypatch.setattr(reload, "has_primary", lambda *_: runs)
    monkeypatch.setattr(registry, "running", lambda _: [])
    with pytest.raises(DaemonError) as raised:
        reload.reload(tmp_path, Mock(state_dir=tmp_path), {})
    assert bool(later_effects(raised.value)) == runs


def test_switchover_does_not_continue_without_its_primary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(state_dir=tmp_path), Mock(memory_problem=None)))
    monkeypatch.setattr(switchover, "Handover", Mock())
    monkeypatch.setattr(switchover, "has_primary", lambda *_: False)
    with pytest.raises(DaemonError, match="has exited") as raised:
        switchover.switchover(tmp_path, tmp_path, "web", None, Mock(), None)
    assert not later_effects(raised.value)


def test_resize_continues_after_its_timeout(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(), Mock()))
    monkeypatch.setattr(resize, "sizes", lambda _: {"xvda": Mock(disk=1, volume=2)})
    monkeypatch.setattr(disk_online, "send_command", Mock())
    monkeypatch.setattr(disk_online, "_require_capacity", Mock())
    monkeypatch.setattr(disk_online, "RESIZE_TIMEOUT", 0)
    with pytest.raises(DaemonError) as raised:
        disk_online.resize(tmp_path, "web", Result())
    assert "continues" in later_effects(raised.value)[0]


def test_resize_ends_with_its_guest(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(), Mock()))
    monkeypatch.setattr(resize, "sizes", Mock(side_effect=[{"xvda": Mock(disk=1, volume=2)}, {}]))
    monkeypatch.setattr(disk_online, "send_command", Mock())
    monkeypatch.setattr(disk_online, "_require_capacity", Mock())
    with pytest.raises(NoSuchDomainError) as raised:
        disk_online.resize(tmp_path, "web", Result())
    assert not later_effects(raised.value)


def test_interrupted_quiesce_reports_its_program(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(daemons, "find", lambda *_: (Mock(), Mock()))
    monkeypatch.setattr(disk_online, "send_command", lambda *_: {"token": 1, "epoch": 1, "time": 1})
    monkeypatch.setattr(subprocess, "Popen", Mock(return_value=Mock(wait=Mock(side_effect=KeyboardInterrupt))))
    with pytest.raises(KeyboardInterrupt) as raised:
        disk_online.quiesce(tmp_path, "web", ["lvcreate"], 1, Result())
    assert "inconsistent" in "".join(later_effects(raised.value))


def test_forwarded_command_continues_without_a_reply() -> None:
    client = Mock(rpc=Mock(call=Mock(side_effect=ClusterError("No reply."))))
    with pytest.raises(ClusterError) as raised:
        forwarding._run_on(client, Mock(), ("reload", "web"), Result())
    assert "continues there" in later_effects(raised.value)[0]
