"""Every command reads /etc/checkpointd.toml by default, or its last valid copy."""

from __future__ import annotations

import argparse
import importlib
import os
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.status import LocalFacts, status_of
from checkpointd.cli import arguments, main
from checkpointd.daemon import host_config, options, paths
from checkpointd.daemon.config import AgentOptions, PrimaryOptions, SecondaryOptions
from checkpointd.util.errors import UsageError

DAEMON_OPTIONS: dict[str, Any] = {
    "primary": PrimaryOptions,
    "check": PrimaryOptions,
    "secondary": SecondaryOptions,
    "agent": AgentOptions,
}
LINES = ["primary --domid 4", "check --domid 4", "secondary", "agent", "status", "history", "diagnose"]
LINES += ["disk list", "disk add backend/vbd/4/51712", "keys show", "recover --domid 4"]


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The default configuration file, not yet written, in an environment that overrides nothing."""
    for variable in (paths.CONFIG_VARIABLE, paths.STATE_VARIABLE, paths.RUN_VARIABLE):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)  # root's default directories cannot be moved
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(os, "isatty", lambda _: False)
    monkeypatch.setattr(paths, "CONFIG_FILE", tmp_path / "checkpointd.toml")
    return paths.CONFIG_FILE


def options_of(line: str) -> Any:
    """Return the options that a command line runs with, or its exit code if the command does not run."""
    command, seen = line.split(maxsplit=1)[0], []

    def run(args: argparse.Namespace) -> int:
        load = options.load if command == "check" else arguments.initial_options
        seen.append(load(DAEMON_OPTIONS[command], args) if command in DAEMON_OPTIONS else args)
        return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(importlib.import_module(f"checkpointd.cli.{command}"), "run", run)
        return main.main(line.split()) or seen[0]


@pytest.mark.parametrize("table", ["primary", "secondary"])
@pytest.mark.parametrize("line", LINES)
def test_directories_in_any_table_apply_to_every_command(file: Path, line: str, table: str) -> None:
    set_directories(file, table)
    check_directories(file, line)


def set_directories(file: Path, table: str = "primary") -> None:
    file.write_text(f'[{table}]\nstate-dir = "{file.parent}/state_dir"\nrun-dir = "{file.parent}/run_dir"\n')


def check_directories(file: Path, line: str) -> None:
    parsed = options_of(line)
    found = {name: str(getattr(parsed, name)) for name in ("state_dir", "run_dir") if hasattr(parsed, name)}
    assert found
    assert found == {name: f"{file.parent}/{name}" for name in found}


def test_default_file_gives_role_options_unless_another_is_named(file: Path) -> None:
    assert options_of("check --domid 4").secondary.host == "127.0.0.1"
    file.write_text('[primary]\nsecondary = "192.0.2.2"\nstate-dir = "/srv/state"\nunsafe-untested-xen = true\n')
    assert options_of("check --domid 4").secondary.host == "192.0.2.2"
    assert options_of("save --domid 4 image").unsafe_untested_xen
    other = options_of("check --domid 4 --config /dev/null")
    assert (other.secondary.host, other.state_dir) == ("127.0.0.1", paths.default_state_dir())


@pytest.mark.parametrize("line", ["status", "secondary"])
def test_flag_and_environment_override_the_file(file: Path, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    monkeypatch.setattr(host_config, "store", lambda *_: None)
    file.write_text('[primary]\nstate-dir = "/file"\n')
    monkeypatch.setenv(paths.STATE_VARIABLE, "/environment")
    assert str(options_of(line).state_dir) == "/environment"
    assert str(options_of(f"{line} --state-dir /flag").state_dir) == "/flag"


@pytest.mark.parametrize(
    "text",
    [
        '[primary\nstate-dir = "/a"',
        "[primary]\nstate-dir = 1",
        '[primary]\nstate-dir = "/a"\n[secondary]\nstate-dir = "/b"',
    ],
)
def test_unknown_directories_stop_decisions_but_not_reports(
    file: Path, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file.write_text(text)
    assert options_of("disk add backend/vbd/4/51712") == UsageError.exit_code
    assert options_of("secondary") == UsageError.exit_code
    assert options_of("status").state_dir == paths.default_state_dir()
    assert "Continuing with the defaults" in capsys.readouterr().err


def test_default_file_dangling_link_is_an_error(file: Path) -> None:
    file.symlink_to("missing")
    assert options_of("secondary") == UsageError.exit_code


# -------------------------------------------------------------------- the last valid copy

SECRET = "hunter2"
# The content of an invalid file, by a part of the message. None: it is unreadable.
FAULTS = {
    "cannot be read": None,
    "not valid UTF-8": b"\xff",
    "Unterminated string": b'[primary]\nstate-dir = "/sr',
    "'primry' is not one of the tables": b"[primry]",
    "no such option: stat-dir": b'[agent]\nstat-dir = "/srv"',
    "'50MB/s'": b'[primary]\nsync-rate = "50MB/s"',
    "the two ports must differ": b"[secondary]\ncontrol-port = 10947",
    "requires a [[fence]] table": b'[primary]\non-peer-loss = "fence"',
    "[[fence]] number 1": b"[[fence]]",
    "state-dir differs": b'[primary]\nstate-dir = "/a"\n[agent]\nstate-dir = "/b"',
    "not an IP address": b'[secondary]\nlisten = "beta"',
    "is not a command line": f'[secondary]\nfence-command = "off \'{SECRET}"'.encode(),
    "fence-command must be a string": f'[primary]\nfence-command = ["{SECRET}"]'.encode(),
}


def break_file(file: Path, fault: str) -> None:
    file.unlink(missing_ok=True)
    if (content := FAULTS[fault]) is None:
        file.mkdir()
    else:
        file.write_bytes(content)


@pytest.mark.parametrize("fault", FAULTS)
def test_invalid_file_is_reported_and_stops_no_recovery(
    file: Path, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_directories(file)
    options_of("agent")
    break_file(file, fault)
    for line in sorted({*LINES, "standalone web", "failover web", "switchover web"} - {"check --domid 4"}):
        check_directories(file, line)
    assert host_config.timeout_factor() == 1
    (warning,) = status_of(LocalFacts.read("alpha", file.parent, file.parent), None).warnings
    assert all(each in str(warning) for each in (str(file), fault, "last valid version", "checkpointd reload"))
    assert SECRET not in str(warning)
    assert main.main(["reload"]) == UsageError.exit_code
    monkeypatch.setenv(paths.STATE_VARIABLE, str(file.parent / "state_dir"))  # as the agent does for its daemons
    check_directories(file, "secondary")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("on_terminal", [False, True])
def test_daemon_refuses_an_invalid_file_at_its_first_start_or_on_a_terminal(
    file: Path, fault: str, on_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if on_terminal:
        options_of("secondary")
        monkeypatch.setattr(os, "isatty", lambda _: True)
    break_file(file, fault)
    assert (options_of("secondary"), fault in capsys.readouterr().err) == (UsageError.exit_code, True)


def test_first_file_of_a_host_is_replaced_by_the_defaults(file: Path) -> None:
    before = options_of("agent")
    file.write_text("[agent")
    assert options_of("agent") == before


def test_file_without_a_copy_or_directories_prevents_no_boot(file: Path) -> None:
    file.write_text("[primary")
    assert options_of("disk add backend/vbd/4/51712").state_dir == paths.default_state_dir()


def test_reload_refuses_an_invalid_file_and_keeps_a_valid_one(file: Path) -> None:
    file.write_text('[secondary]\nsync-rate = "5MiB"')
    arguments.current_options(SecondaryOptions, argparse.Namespace())
    file.write_text("[agent]\ntimeout-factor = 0")
    with pytest.raises(UsageError, match="timeout-factor"):
        arguments.current_options(SecondaryOptions, argparse.Namespace())
    assert options_of("secondary").sync_rate == 5 << 20
