from __future__ import annotations

import errno
import importlib
import os
import re
import subprocess
import sys
from collections.abc import Callable
from unittest.mock import Mock

import pytest

import checkpointd
from checkpointd.cli import main as cli
from checkpointd.cli import status
from checkpointd.cli.parser import Parser
from checkpointd.cli.progress import Progress
from checkpointd.util.errors import OwnershipError, UsageError


def run(*argv: str) -> int:
    """Return the exit code of main(), even if argparse raises SystemExit."""
    try:
        return cli.main(argv)
    except SystemExit as ending:
        return int(ending.code or 0)


def python(code: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], input=stdin, capture_output=True, text=True, timeout=60)


def test_help_lists_each_command_once_in_its_group(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--help") == 0
    text = capsys.readouterr().out
    assert re.findall(r"^(\w+):$", text, re.MULTILINE)[1:] == ["guests", "hosts", "recovery", "daemons", "tools"]
    assert re.findall(r"^  ([a-z]+) ", text, re.MULTILINE) == list(cli.COMMANDS)
    assert text.index("recovery:") < text.index("  failover ") < text.index("daemons:")
    assert cli.exit_codes()[OwnershipError.exit_code] not in text


@pytest.mark.parametrize(
    ("command", "everyday", "rare"),
    [
        ("protect", "--interval", "--state-dir"),
        ("primary", "--secondary", "--unsafe-disk"),
        ("check", "--json", "--run-dir"),
        ("disk quiesce", "--timeout", "--state-dir"),
    ],
)
def test_help_shows_everyday_options_first(
    command: str, everyday: str, rare: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*command.split(), "--help") == 0
    text = capsys.readouterr().out
    assert text.index(f"\n  {everyday}") < text.index("\nother options:") < text.index(f"\n  {rare}")


def test_description_is_wrapped_with_its_examples_and_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "32")
    text = (
        "One\nparagraph that names --run-dir.\n\n  run a\n  run b\n  row  a text that is longer than\n       one line"
    )
    assert Parser(prog="x", description=text, add_help=False).format_help().splitlines()[2:] == [
        "One paragraph that names",
        "--run-dir.",
        "",
        "  run a",
        "  run b",
        "  row  a text that is longer",
        "       than one line",
    ]


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--version") == 0
    assert capsys.readouterr().out == f"checkpointd {checkpointd.__version__}\n"


@pytest.mark.parametrize("command", cli.COMMANDS)
def test_every_command_has_run_and_help_within_80_columns(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    module = importlib.import_module(f"checkpointd.cli.{command}")
    assert callable(module.run)
    assert run(command, "--help") == 0
    text = capsys.readouterr().out
    assert text.startswith(f"usage: checkpointd {command}")
    assert len(text.splitlines()) > 5
    assert [line for line in text.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ([], "required: COMMAND"),
        (["stauts"], "invalid choice: 'stauts'; did you mean status?"),
        (["xyzzy"], "invalid choice: 'xyzzy' (choose from "),
        (["cluster", "jion"], "invalid choice: 'jion'; did you mean join?"),
        (["guest", "lsit"], "did you mean list?"),
        (["status", "--jso"], "unknown arguments: --jso; did you mean --json?"),
        (["status", "--all"], "unknown arguments: --all\n"),
        (["keys", "show", "--statedir=/x"], "did you mean --state-dir?"),
        (["check", "web", "--heartbeat=1s"], "--heartbeat=1s: no such option\n"),
        (["--jso", "status"], "unknown arguments: --jso"),
        (["primary", "--domid"], "argument --domid: expected one argument"),
        (["primary", "--frob", "4"], "--frob: no such option"),
        (["secondary", "--peer-timeout", "1"], "--peer-timeout: '1' is not a duration"),
        (["guest", "--namespace", "a/b"], "--namespace: 'a/b' is not a name"),  # a primary could not select it
        (["save", "--domid", "4", "--namespace", "", "x"], "--namespace: '' is not a name"),
    ],
)
def test_invalid_usage_exits_with_code_2(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*argv) == 2
    assert expected in capsys.readouterr().err


@pytest.mark.parametrize(
    ("failure", "code", "expected"),
    [
        (UsageError("no\n  and no"), 2, "checkpointd: no\n  and no\n"),
        (OwnershipError("not fenced: ask the operator"), 19, "checkpointd: not fenced: ask the oper"),
        (KeyboardInterrupt(), 130, ""),
        (
            PermissionError(errno.EACCES, "Permission denied", "/run/checkpointd/daemons"),
            1,
            "checkpointd: Cannot access /run/checkpointd/daemons: Permission denied. Run this command as its owner",
        ),
        (
            OSError(errno.ENOSPC, "No space left on device"),
            1,
            "checkpointd: Cannot access a file in the state directory, in the run directory, or on the command line",
        ),
    ],
)
def test_exception_maps_to_exit_code_and_message(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    failure: BaseException,
    code: int,
    expected: str,
) -> None:
    monkeypatch.setattr(status, "run", Mock(side_effect=failure))
    assert run("status") == code
    assert capsys.readouterr().err.startswith(expected)


@pytest.mark.parametrize("bug", [ZeroDivisionError(), OSError(errno.EBADF, "Bad file descriptor")])
def test_unexpected_exception_propagates(monkeypatch: pytest.MonkeyPatch, bug: Exception) -> None:
    monkeypatch.setattr(status, "run", Mock(side_effect=bug))
    with pytest.raises(type(bug)):
        run("status")


def test_closed_pipe_exits_quietly() -> None:
    ended = python(
        "import os, sys\n"
        "from checkpointd.cli import main, status\n"
        "status.run = lambda args: print('x' * 100_000) or 0\n"
        "read, write = os.pipe(); os.close(read); os.dup2(write, 1)\n"
        "sys.exit(main.main(['status']))\n"
    )
    assert (ended.returncode, ended.stderr) == (141, "")


@pytest.mark.representative
@pytest.mark.parametrize(
    ("argv", "loaded"),
    [
        (["--help"], ()),
        (["status", "--help"], ("checkpointd.cli.status",)),
        (["primary", "--help"], ("checkpointd.cli.primary",)),
    ],
)
def test_help_imports_only_its_command(argv: list[str], loaded: tuple[str, ...]) -> None:
    """Help must be fast, and must work without the native modules or dependencies."""
    ended = python(
        "import sys\n"
        "from checkpointd.cli import main\n"
        "try:\n"
        f"    main.main({argv})\n"
        "except SystemExit:\n"
        "    print('LOADED', *sorted(sys.modules))\n"
    )
    modules = ended.stdout.splitlines()[-1].split()
    assert modules[0] == "LOADED", ended.stderr
    assert not {"zmq", "prometheus_client", "checkpointd.native"}.intersection(modules)
    commands = {f"checkpointd.cli.{name}" for name in cli.COMMANDS}
    assert commands.intersection(modules) == set(loaded)


def drawn(act: Callable[[Progress], None]) -> str:
    read, write = os.pipe()
    with Progress("first copy", write) as progress:
        act(progress)
    os.close(write)
    with open(read, encoding="ascii", newline="") as file:
        return file.read()


def test_progress_complete_draws_a_full_bar() -> None:
    def act(progress: Progress) -> None:
        progress.update(1, 4)
        progress.update(4, 4)

    assert drawn(act).endswith("\rfirst copy [" + "#" * 30 + "] 100%\n")


def test_progress_interrupted_keeps_its_percentage() -> None:
    text = drawn(lambda progress: progress.update(1, 4))
    assert text.endswith("]  25%\n")
    assert "first copy [#######   " in text


def test_progress_without_update_draws_nothing() -> None:
    assert drawn(lambda progress: None) == ""
