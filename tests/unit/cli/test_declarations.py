"""Every command has a JSON result, a history record if it changes something, and a route to the right host."""

from __future__ import annotations

import argparse
import ast
import json
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import command_record, forwarded, main, tables
from checkpointd.cli.declaration import Declaration, Kind
from checkpointd.cli.history import of_guest
from checkpointd.daemon import history, options
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.history import Command, StateChange
from checkpointd.daemon.units import parse_duration
from checkpointd.util.errors import ClusterError, WrongHostError
from tests.support import ROOT


def leaves(parser: argparse.ArgumentParser, name: str = "") -> Iterator[tuple[str, Declaration]]:
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not groups:
        yield name, parser.get_default("declaration")
    for group in groups:
        for word, command in group.choices.items():
            yield from leaves(command, f"{name} {word}".strip())


DECLARED = dict(leaves(main.build_parser(main.COMMANDS)))
SERVICES = {"primary", "secondary", "agent", "disk add", "disk remove", "disk vif"}
QUERIES = {
    *("status", "check", "history", "runbook", "diagnose", "guest"),
    *("disk list", "keys show", "keys list", "stream show", "stream verify", "stream copy"),
}
# The commands with a guest that are not routed.
THROUGH_ETCD = {"status", "history", "protect", "unprotect", "start", "stop", "configure", "switchover"}
FOR_THIS_HOST = {"failover", "standalone", "discard", "recover", "disk assign", "disk unassign", "guest", "primary"}
REQUIRED = {"drain": "alpha", "recover": "web", "save": "web"}  # of mutually exclusive groups


@pytest.fixture(autouse=True)
def directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CHECKPOINTD_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("CHECKPOINTD_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("SUDO_USER", "alice")


def minimal_line(name: str) -> list[str]:
    required = (each for each in DECLARED[name].actions if each.required)
    words = (word for each in required for word in (*each.option_strings[:1], "web"))
    return [*name.split(), *REQUIRED.get(name, "").split(), *words]


def commands_in(state_dir: Path) -> list[Command]:
    return [event.command for event in history.read_with_commands(state_dir) if event.command]


@pytest.mark.parametrize("name", DECLARED)
def test_command_declares_its_kind_and_its_host(name: str) -> None:
    declared = DECLARED[name]
    assert declared is not None, "call declaration.declare()"
    assert declared.kind is (Kind.SERVICE if name in SERVICES else Kind.QUERY if name in QUERIES else Kind.CHANGE)
    actions = {action.dest: action for action in declared.actions}
    assert {*(declared.forward or ()), *declared.secret} <= set(actions)
    if "guest" in actions:
        assert (declared.on is None) == (name in THROUGH_ETCD | FOR_THIS_HOST)
    programs = {dest for dest, action in actions.items() if action.metavar == "COMMAND"}
    programs |= {dest for dest, row in options.rows(PrimaryOptions).items() if row.kind.is_secret and dest in actions}
    assert declared.kind is not Kind.CHANGE or programs <= set(declared.secret)
    paths = {dest for dest, each in actions.items() if each.type is Path or each.metavar in ("FILE", "DIR", "PATH")}
    unsafe = {dest for dest in actions if dest.startswith(("unsafe_", "force"))}
    assert not set(declared.forward or ()) & (programs | paths | unsafe)


def test_every_duration_option_takes_a_unit() -> None:
    is_duration = re.compile(r"(timeout|interval|delay|seconds|time)$").search
    settings = {**options.rows(PrimaryOptions), **options.rows(SecondaryOptions)}
    assert all("TIME" in row.kind.metavar for dest, row in settings.items() if is_duration(dest))
    for name, declared in DECLARED.items():
        for action in (each for each in declared.actions if each.dest not in settings):
            if is_duration(action.dest) or action.metavar == "TIME" or action.type is float:
                assert (action.type, action.metavar) == (parse_duration, "TIME"), f"{name} {action.dest}"


@pytest.mark.parametrize("name", [name for name in DECLARED if name not in SERVICES])
def test_failure_after_a_change_is_one_json_object_and_is_recorded(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    changes = name not in QUERIES

    def run(args: argparse.Namespace) -> int:
        assert [each.exit_code for each in commands_in(tmp_path)] == [None] * changes
        args.result.progress("Waiting.")
        args.result.line("Step 1.")
        args.result.changed = changes
        raise ClusterError("No quorum.")

    monkeypatch.setattr("checkpointd.cli.result.LOG_PROGRESS_EVERY", 0)
    monkeypatch.setattr(main, "execute", run)
    assert main.main([*minimal_line(name), "--json"]) == 22
    out, err = capsys.readouterr()
    error = {"code": "cluster-error", "message": "No quorum."}
    expected: dict[str, Any] = {"schema": 1, "changed": changes, "exit_code": 22, "error": error}
    assert json.loads(out) == expected | ({"messages": ["Step 1."]} if changes else {})
    assert err == "Waiting.\ncheckpointd: No quorum.\n"
    assert [(each.user, each.exit_code, each.changed) for each in commands_in(tmp_path)] == [
        ("alice", 22, True)
    ] * changes


# The switches and the commands that override no check. Every other one needs a row in the table of overrides.
ORDINARY_SWITCHES = {
    *("--help", "--json", "--dry-run", "--watch", "--all", "--quiet", "--smallest", "--no-metrics"),
    *("--wait", "--no-wait", "--no-start", "--shutdown", "--return-guests", "--pause", "--estimate", "--etcd-only"),
}
ORDINARY_COMMANDS = {
    "start",
    "switchover",
    "drain",
    "protect",
    "undrain",
    "reload",
    "drill",
    "disk resize",
    "disk quiesce",
    "cluster start",
    "keys remove",
}


def test_table_of_overrides_matches_the_parser() -> None:
    rows = re.findall(
        r"^\| (`.*?) \|(?:[^|\n]{3,}\|){3}$", (ROOT / "docs/reference/overrides.md").read_text(), re.MULTILINE
    )
    overrides, valid = set(), set()
    for name, declared in DECLARED.items():
        flags = {each.option_strings[-1]: each for each in declared.actions if each.option_strings}
        switches = {
            flag for flag, each in flags.items() if each.nargs == 0 or re.search("force|unsafe|overwrite", flag)
        }
        common = {flag for flag in switches if flag == "--yes" or flag.startswith("--unsafe-")}
        own = {f"{name} {flag}" for flag in switches - common - ORDINARY_SWITCHES}
        overrides |= common | (own or ({name} - ORDINARY_COMMANDS - QUERIES - SERVICES))
        valid |= {name, *common, *(f"{name} {flag}" for flag in flags)}
    listed = set(re.findall(r"`(.*?)`", " ".join(rows)))
    assert (overrides - listed, listed - valid) == (set(), set())


def test_commands_print_only_through_their_result() -> None:
    printing = {
        (path.stem, function.name)
        for path in Path(main.__file__).parent.glob("*.py")
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "print"
        if all(keyword.arg != "file" for keyword in call.keywords)
    }
    assert printing == {("result", "finish"), ("status", "_watch"), ("stream", "run_show")}


@pytest.mark.parametrize("line", ["stauts --json", "start --json", "start web --json --nonsense"])
def test_syntax_error_is_json(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main.main(line.split())
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "usage-error"


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("reload web --fence-command 'ipmi -P hunter2'", "reload web --fence-command ***"),
        ("reload web --fence-check=hunter2 --fence-check=other", "reload web --fence-check=*** --fence-check=***"),
        ("disk quiesce web -- backup web -phunter2", "disk quiesce web -- *** *** ***"),
        ("cluster join --etcd ftp://me:a@hunter2@alpha", "cluster join --etcd ftp://***@alpha"),
    ],
)
def test_history_omits_secrets(line: str, shown: str, tmp_path: Path) -> None:
    assert main.main(shlex.split(line)) != 0
    assert [" ".join(each.arguments) for each in commands_in(tmp_path)] == [shown]
    assert "hunter2" not in (tmp_path / "commands.jsonl").read_text()


@pytest.mark.parametrize("probe", ["mysql -phunter2 -e 'select 1'", "curl -H X:hunter2 http://me@web", "a\n  hunter2"])
def test_history_omits_a_secret_that_a_referral_quotes(
    probe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.cli.forwarding._peers", lambda *_: {"owner": "beta"})
    for option in (["--probe", probe], [f"--probe={probe}"]):
        assert main.main(["drill", "web", *option]) == WrongHostError.exit_code
    assert "hunter2" not in (tmp_path / "commands.jsonl").read_text()


def test_user_after_su_is_the_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SUDO_USER")
    monkeypatch.setattr(command_record, "_LOGIN_UID", tmp_path / "loginuid")
    (tmp_path / "loginuid").write_text("65534")
    main.main(["keys", "remove", "beta"])
    assert [each.user for each in commands_in(tmp_path)] == ["nobody"]


def test_stop_hook_without_effect_is_not_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SERVICE_RESULT", "success")
    assert main.main(["drain", "--shutdown"]) == 0
    assert commands_in(tmp_path) == []


@pytest.mark.expiring("daemon.history.CLOSE_TIMEOUT", after=0)
def test_command_completes_while_the_history_hangs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    os.mkfifo(tmp_path / "commands.jsonl")
    assert main.main(["recover", "web"]) == 0
    assert b"recover" in (tmp_path / "commands.jsonl").read_bytes()
    assert capsys.readouterr().err.count("The history may omit this command") == 1


def test_history_of_a_guest_has_the_commands_that_may_concern_it() -> None:
    def ran(time: int, guest: str, uuid: str, changed: bool) -> StateChange:
        command = Command(user="alice", host="alpha", arguments=(), exit_code=0, changed=changed)
        return StateChange("command", guest, uuid, "", "exited", "", time, command=command)

    events = [ran(0, "", "", True), ran(1, "web", "", True), StateChange("agent", "web", "u1", "", "", "", 2)]
    events += [ran(3, "", "u1", False), ran(4, "db", "", True), ran(5, "", "", True), ran(6, "", "", False)]
    for guest in ("web", "u1"):
        assert [each.time for _, each in of_guest(guest, [("alpha", each) for each in events])] == [1, 2, 3, 5]


@pytest.mark.parametrize(
    "words",
    [
        *(minimal_line(name) for name, declared in DECLARED.items() if declared and declared.forward is None),
        *(["check", "web", each] for each in ("--fence-check=id", "--config=/x", "--secondary=x", "--nonsense")),
        ["disk", "resize", "web", "--run-dir=/x"],
        ["reload", "web", "--on-peer-loss=fence"],
    ],
    ids=" ".join,
)
def test_receiving_host_refuses_what_is_not_declared(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarded, "execute", lambda args: 0)
    assert forwarded.run(words).exit_code == WrongHostError.exit_code


@pytest.mark.parametrize("name", [name for name, each in DECLARED.items() if each and each.forward is not None])
def test_receiving_host_runs_what_is_declared(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarded, "execute", lambda args: 0)
    assert forwarded.run([*name.split(), "web", "--json"]).exit_code == 0


def test_long_row_is_wrapped_only_on_a_terminal(tmp_path: Path) -> None:
    row = "ok  disks  " + "word " * 14 + "last"
    master, slave = os.openpty()
    with open(master), open(slave) as terminal, (tmp_path / "log").open("w") as file:
        assert tables.fitted(row, file) == row
        assert tables.fitted(row, terminal).split("\n") == [row[:80], " " * 11 + "last"]
