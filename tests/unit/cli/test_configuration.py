"""Every command reads /etc/checkpointd.toml by default."""

from __future__ import annotations

import argparse
import importlib
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main
from checkpointd.daemon import options, paths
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
    monkeypatch.setattr(paths, "CONFIG_FILE", tmp_path / "checkpointd.toml")
    return paths.CONFIG_FILE


def options_of(line: str) -> Any:
    """Return the options that a command line runs with, or its exit code if the command does not run."""
    command, seen = line.split(maxsplit=1)[0], []

    def run(args: argparse.Namespace) -> int:
        seen.append(options.load(DAEMON_OPTIONS[command], args) if command in DAEMON_OPTIONS else args)
        return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(importlib.import_module(f"checkpointd.cli.{command}"), "run", run)
        return main.main(line.split()) or seen[0]


@pytest.mark.parametrize("table", ["primary", "secondary"])
@pytest.mark.parametrize("line", LINES)
def test_directories_in_any_table_apply_to_every_command(file: Path, line: str, table: str) -> None:
    file.write_text(f'[{table}]\nstate-dir = "/srv/state_dir"\nrun-dir = "/srv/run_dir"\n')
    parsed = options_of(line)
    found = {name: str(getattr(parsed, name)) for name in ("state_dir", "run_dir") if hasattr(parsed, name)}
    assert found
    assert found == {name: f"/srv/{name}" for name in found}


def test_default_file_gives_role_options_unless_another_is_named(file: Path) -> None:
    assert options_of("check --domid 4").secondary.host == "127.0.0.1"
    file.write_text('[primary]\nsecondary = "192.0.2.2"\nstate-dir = "/srv/state"\nunsafe-untested-xen = true\n')
    assert options_of("check --domid 4").secondary.host == "192.0.2.2"
    assert options_of("save --domid 4 image").unsafe_untested_xen
    other = options_of("check --domid 4 --config /dev/null")
    assert (other.secondary.host, other.state_dir) == ("127.0.0.1", paths.default_state_dir())


@pytest.mark.parametrize("line", ["status", "secondary"])
def test_flag_and_environment_override_the_file(file: Path, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    file.write_text('[primary]\nstate-dir = "/file"\n')
    monkeypatch.setenv(paths.STATE_VARIABLE, "/environment")
    assert str(options_of(line).state_dir) == "/environment"
    assert str(options_of(f"{line} --state-dir /flag").state_dir) == "/flag"


@pytest.mark.parametrize(
    "text", ["[primary", "[primary]\nstate-dir = 1", '[primary]\nstate-dir = "/a"\n[secondary]\nstate-dir = "/b"']
)
def test_invalid_file_stops_decisions_but_not_reports(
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
