"""`checkpointd failover`, `standalone`, `discard` and `switchover`, beside a fake daemon that records its commands."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from checkpointd.admin import ownership_overrides, switchover
from checkpointd.admin.cluster import hosts
from checkpointd.cli import arguments, cluster, main
from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.machine.problems import ETCD_UNRESPONSIVE
from checkpointd.daemon import registry
from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.dispatch import Handlers, decode_reply
from checkpointd.daemon.registry import Registration
from checkpointd.ha import requests
from checkpointd.ha.ownership import Copy, Ownership, VolumeContent
from checkpointd.util.errors import (
    ClusterError,
    DaemonError,
    OwnershipError,
    ProtectionLostError,
    UnsupportedGuestError,
    UsageError,
    WrongHostError,
)
from tests.support.rigs.owned_host import WEB, OwnedHost

WAITS = {
    "uuid": WEB,
    "domain": "web",
    "state": "failed",
    "since": 0,
    "can_force": True,
    "peer": "192.0.2.1",
    "committed_epoch": 7,
    "epoch_age_ns": 9_000_000_000,
    "last_heartbeat_age_ns": 8_000_000_000,
}
SERVED = WAITS | {"can_force": False, "state": "standby"}


class Shell(OwnedHost):
    def __init__(self, directory: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str]) -> None:
        super().__init__(directory)
        self._stack, self._capsys = stack, capsys
        self.commands: list[tuple[str, bool | None, Copy | None]] = []  # command, `replica`, and the owner at that time
        self.refuses = False
        self.output = ""

    def daemon(self, role: str, *domains: dict[str, Any]) -> None:
        def handle(command: str, guest: str, reason: str = "", replica: bool | None = None) -> int | None:
            assert guest == WEB
            if self.refuses:
                raise OwnershipError("it is in use")
            self.commands.append((command, replica, self.record.copy))
            return 8_000_000_000 if command == "standalone" else None

        listed = [domain | {"host_dir": str(self.state_dir)} for domain in domains]
        handlers: Handlers = {
            requests.Status: lambda: (
                {"domains": listed, "unsafe": []} if role == "secondary" else listed[0] | {"state": "disconnected"}
            ),
            requests.Failover: partial(handle, "failover"),
            requests.Evict: partial(handle, "evict"),
            requests.Standalone: partial(handle, "standalone"),
            requests.Switchover: lambda urgent: handle("switchover", WEB),
        }
        server = self._stack.enter_context(ControlServer(self.state_dir, f"{role}-1", handlers))
        self.register(role, str(server.path))

    def register(self, role: str, socket: str) -> None:
        self._stack.enter_context(Registration(self.state_dir, role, "1", domid=None, http=None, control_socket=socket))

    def run(self, *argv: str) -> int:
        code = main.main([*argv, "--run-dir", str(self.state_dir), "--state-dir", str(self.state_dir)])
        self.output = " ".join("".join(self._capsys.readouterr()).split())
        return code


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Shell]:
    monkeypatch.setattr(registry, "elsewhere", list)
    monkeypatch.setattr(ownership_overrides, "choose_hypervisor", lambda *_: Mock(domains=list))
    with ExitStack() as stack:
        yield Shell(tmp_path, stack, capsys)


@pytest.mark.parametrize(("command", "role"), [("failover", "secondary"), ("standalone", "primary")])
@pytest.mark.parametrize("guest", [WEB, "web"])
def test_override_waiting_daemon_gets_the_command_only_with_force(
    shell: Shell, command: str, role: str, guest: str
) -> None:
    shell.daemon(role, WAITS)
    assert (shell.run(command, guest), shell.commands) == (UsageError.exit_code, [])
    assert shell.run(command, guest, "--force") == 0
    assert [sent[0] for sent in shell.commands] == [command]
    assert re.search(r"Verified: .* for 8 s\. NOT verified: that 192.0.2.1 is off.* Data: ", shell.output)


@pytest.mark.parametrize("fault", [TimeoutError, KeyboardInterrupt, None])
@pytest.mark.parametrize(
    ("line", "role"),
    [("failover web --force", "secondary"), ("standalone web --force", "primary"), ("switchover web", "primary")],
)
def test_request_is_reported_to_continue_unless_its_refusal_has_arrived(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, line: str, role: str, fault: type[BaseException] | None
) -> None:
    def receive(request: Any, message: bytes) -> Any:
        if fault and shell.commands:
            raise fault
        return decode_reply(request, message)

    monkeypatch.setattr("checkpointd.daemon.control.decode_reply", receive)
    shell.daemon(role, WAITS)
    shell.refuses = fault is None
    assert shell.run(*line.split()) != 0
    assert ("continues" in shell.output) == bool(fault)


def test_failover_of_a_mirrored_guest_names_the_reboot(shell: Shell) -> None:
    shell.daemon("secondary", WAITS | {"copy_to_promote": "disks"})
    assert shell.run("failover", "web", "--force") == 0
    assert re.search(r"Data: the disks of epoch 7, .* so it REBOOTS", shell.output)


@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
def test_switchover_that_cannot_be_live_names_the_reboot_in_advance(shell: Shell, flags: tuple[str, ...]) -> None:
    shell.daemon("primary", WAITS | {"mode": "disks", "memory_problem": {"code": "pv-guest", "message": "It is PV."}})
    assert (shell.run("switchover", "web", *flags), shell.commands) == (UnsupportedGuestError.exit_code, [])
    assert "its move costs a reboot. It is PV. Nothing was changed." in shell.output


def test_failover_suspect_replica_is_reported_with_its_epoch(shell: Shell) -> None:
    shell.daemon("secondary", WAITS | {"suspect": {"code": "invariant", "message": "an invariant has failed"}})
    assert shell.run("failover", "web", "--force") == 0
    assert "NOT verified: that the replica is correct: an invariant has failed" in shell.output
    assert "epoch 7" in shell.output


@pytest.mark.parametrize("argv", [("failover", "--force"), ("standalone", "--force"), ("discard",)])
def test_override_unresponsive_secondary_changes_nothing(shell: Shell, argv: tuple[str, ...]) -> None:
    shell.stand_by()
    before = shell.record
    shell.register("secondary", "/no/socket")
    assert (shell.run(*argv, "web"), shell.record) == (DaemonError.exit_code, before)
    assert re.search("is unreachable.*Retry", shell.output)


@pytest.mark.parametrize(("domains", "why"), [([], "no ownership record"), ([WAITS, WAITS], "2 guests")])
def test_failover_unknown_or_ambiguous_guest_is_refused(shell: Shell, domains: list[dict[str, Any]], why: str) -> None:
    shell.daemon("secondary", *domains)
    assert (shell.run("failover", "web", "--force"), shell.commands) == (UsageError.exit_code, [])
    assert why in shell.output


@pytest.mark.parametrize("state", ["syncing", "failover-interrupted", "failed"])
def test_failover_from_disks_promotes_only_after_the_secondary_has_released_them(shell: Shell, state: str) -> None:
    shell.stand_by()
    with shell.replica():
        shell.daemon("secondary", SERVED | {"state": state, "committed_epoch": None})
    shell.refuses = True
    assert shell.run("failover", "web", "--force") != 0
    shell.refuses = False
    assert shell.run("failover", "web", "--force") == 0
    assert (shell.commands, shell.record.copy) == ([("evict", False, Copy.STALE)], Copy.CURRENT)


def test_override_on_the_wrong_host_names_the_right_command(shell: Shell) -> None:
    shell.boot()
    assert shell.run("failover", "web", "--force") == OwnershipError.exit_code
    assert "checkpointd standalone web --force" in shell.output
    shell.stand_by()
    shell.daemon("secondary", SERVED)
    assert shell.run("standalone", "web", "--force") == OwnershipError.exit_code
    assert "checkpointd failover web --force" in shell.output


def test_standalone_primary_with_a_live_secondary_is_refused(shell: Shell) -> None:
    shell.daemon("primary", SERVED | {"state": "protected"})
    assert (shell.run("standalone", "web", "--force"), shell.commands) == (OwnershipError.exit_code, [])


@pytest.mark.parametrize(("typed", "code"), [("web\n", 0), ("yes\n", UsageError.exit_code), ("", UsageError.exit_code)])
def test_discard_on_a_terminal_needs_the_name(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, typed: str, code: int
) -> None:
    terminal = io.StringIO(typed)
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    shell.boot()
    assert shell.run("discard", "web") == code
    assert str(shell.image) in shell.output
    assert "ONLY CURRENT COPY" in shell.output
    assert shell.record.volumes[0].content is (VolumeContent.GUEST if code else VolumeContent.DISCARDED)


def test_discard_running_guest_is_refused(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ownership_overrides, "choose_hypervisor", lambda *_: Mock(domains=lambda: [Mock(uuid=WEB, domid=4)])
    )
    shell.boot()
    assert shell.run("discard", "web", "--yes") == OwnershipError.exit_code
    assert shell.record.volumes[0].content is VolumeContent.GUEST


def test_discard_on_a_secondary_drops_the_replica_of_memory(shell: Shell) -> None:
    shell.stand_by()
    shell.daemon("secondary", WAITS)
    assert shell.run("discard", "web", "--yes") == 0
    assert "the replica of its memory, epoch 7" in shell.output
    assert shell.commands == [("evict", True, Copy.STALE)]


def test_switchover_in_pair_stops_waiting_at_the_timeout(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(switchover, "has_primary", lambda *_: True)
    shell.daemon("primary", SERVED | {"state": "handed-over", "switching": True})
    assert shell.run("switchover", "web", "--timeout", "1ms") == ProtectionLostError.exit_code
    assert [sent[0] for sent in shell.commands] == ["switchover"]
    assert "The switchover of web continues" in shell.output
    monkeypatch.setattr(switchover, "PAIR_TIMEOUT", 1_000_000)
    assert shell.run("switchover", "web") == ProtectionLostError.exit_code


@pytest.mark.parametrize(
    "line", ["standalone web --force", "failover web --force", "discard web", "disk accept web", "disk unassign web {}"]
)
def test_repeated_override_changes_nothing(shell: Shell, line: str) -> None:
    if line.startswith("failover"):
        shell.stand_by()
        with shell.replica():
            pass
    else:
        shell.boot()
    for changes in (True, False):
        before = shell.record
        assert shell.run(*line.format(shell.image).split(), "--json") == 0, shell.output
        assert json.loads(shell.output)["changed"] == (shell.record != before) == changes


@pytest.mark.parametrize("line", ["check web", "reload web --mode colo", "disk resize web", "switchover web"])
def test_standby_of_a_pair_names_the_owner_and_the_command(shell: Shell, line: str) -> None:
    shell.daemon("secondary", SERVED | {"peer_connected": True})
    assert shell.run(*line.split()) == WrongHostError.exit_code
    assert f"Run on 192.0.2.1: `checkpointd {line}`" in shell.output


def test_switchover_in_pair_to_the_owner_changes_nothing(shell: Shell) -> None:
    shell.daemon("secondary", SERVED | {"peer_connected": True})
    assert (shell.run("switchover", "web", "--to", "192.0.2.1"), shell.commands) == (0, [])


@pytest.mark.parametrize("etcd_returns", [True, False])
def test_forced_leave_is_checked_again_after_the_prompt(monkeypatch: pytest.MonkeyPatch, *, etcd_returns: bool) -> None:
    withdraw, records = Mock(side_effect=EtcdError(ETCD_UNRESPONSIVE)), Mock(return_value=[])

    def confirm(*_: object) -> None:
        if etcd_returns:
            withdraw.side_effect = ClusterError("alpha owns web.")
        else:
            records.return_value = [(None, Ownership(WEB))]

    monkeypatch.setattr(cluster, "ClusterClient", MagicMock())
    monkeypatch.setattr(hosts, "withdraw", withdraw)
    monkeypatch.setattr(hosts, "managed_records", records)
    monkeypatch.setattr(arguments, "confirm", confirm)
    with pytest.raises(ClusterError, match="owns web" if etcd_returns else "just changed"):
        cluster._withdraw(Mock(force=True), Mock())


def test_data_is_not_reported_as_current_if_the_clock_is_behind() -> None:
    assert "of unknown age" in ownership_overrides.age(1e10)
