"""The tour's completeness, its plan, and its client's oracle. No host is started."""

from __future__ import annotations

import argparse
import ast
import re
import socket
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.cli import main
from tests.support import ROOT
from tests.support.harness.processes import TIMEOUT
from tests.support.lab.paths import LabError
from tests.support.tour import plan, results
from tests.support.tour.client import Client

STEPS = plan.all_steps(cpus=1)
# The commands that no step passes to Host.checkpointd(), with the reason.
WITHOUT_STEP = {
    **dict.fromkeys(("agent", "primary", "secondary"), "its systemd unit runs it"),
    **dict.fromkeys(("disk add", "disk remove", "disk vif"), "Xen's hotplug scripts run it for each domain"),
    "guest": "it manages only embedded guests",
}
# The README's promises in its own words, and their steps.
PROMISES = {
    "After a power failure the guest resumes there": "failover virtio-failover pair-fence-fails",
    "output is buffered until the secondary acknowledges": "pair-standalone",
    "authenticated": "pair-recover",
    "decided by etcd or fencing": "failover pair-failover",
    "apt install": "install",
    "replaces lost standbys": "standby-lost self-healing",
    "failed disks and cables": "failed-volume cables",
    "move guests with their disks": "switchover virtio-switchover drain",
    "tests a failover on an isolated copy": "drill virtio-drill",
    "releases matching output": "colo colo-failover",
    "Prometheus metrics": "monitoring",
    "is throttled": "throttle virtio-throttle",
    "check web --estimate": "estimate virtio-unprotected",
}


def commands(parser: argparse.ArgumentParser, name: str = "") -> Iterator[str]:
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not groups:
        yield name
    for group in groups:
        for word, command in group.choices.items():
            yield from commands(command, f"{name} {word}".strip())


def command_lines() -> Iterator[str]:
    """Yield the argument of each call of Host.checkpointd() that must succeed."""
    for file in (ROOT / "tests/system/tour").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            match node:
                case ast.Call(func=ast.Attribute(attr="checkpointd"), args=[first, *_], keywords=[]):
                    yield re.sub(r"^f?['\"]+", "", ast.unparse(first))


def names(steps: list[plan.Step]) -> str:
    return " ".join(each.name for each in steps)


def test_each_command_has_a_step_or_a_reason() -> None:
    lines = "\n".join(command_lines())
    missing = {each for each in commands(main.build_parser(main.COMMANDS)) if not re.search(rf"(?m)^{each}\b", lines)}
    assert missing == set(WITHOUT_STEP), "Run the command in a step of tests/system/tour, or state the reason."


def test_each_feature_of_the_readme_has_a_step() -> None:
    readme = " ".join((ROOT / "README.md").read_text().split())
    for promise, steps in PROMISES.items():
        assert promise in readme
        plan.select(STEPS, steps.split())


def test_failed_and_missing_results_are_not_shown_as_passed(tmp_path: Path) -> None:
    failed = results.Result(passed=False, commit="1234abcd", package="", seconds=120, notes=[])
    results.store({"install": failed, "deleted-step": failed}, STEPS, file := tmp_path / "results.json")
    assert results.load(file) == {"install": failed}
    _, _, first, second, _, summary = results.step_table(results.load(file), STEPS[:2]).splitlines()
    assert summary == "0 of 2 steps have passed."
    assert first.endswith("| **failed** | 2 | 1234abcd |")
    assert "**not run**" in second
    outcome = "| 2 | 0 passed; `install` has **failed**; `boot` has **not run** | `deploy/lab tour installation.py` |"
    assert outcome in results.group_table(results.load(file), STEPS[:2], cpus=1)


def test_each_file_of_steps_has_a_row_whose_command_selects_its_steps() -> None:
    rows = re.findall(r"(\d+) \| [^|]* \| `deploy/lab tour (.*)` \|", results.group_table({}, STEPS, cpus=1))
    assert [file for _, file in rows] == [f"{name}.py" for name in plan.MODULES]
    assert [len(plan.select(STEPS, [file])) for _, file in rows] == [int(size) for size, _ in rows]
    assert sum(int(size) for size, _ in rows) == len(STEPS)


def test_repeated_step_shows_the_failures_of_the_same_code() -> None:
    passed = results.Result(passed=True, commit="1234abcd", package="", seconds=120, notes=[])
    third = passed.after(passed.after(replace(passed, passed=False)))
    assert "| passed; 2 of 3 runs have passed |" in results.step_table({"install": third}, STEPS[:1])
    assert "; 2 of 4 runs" in results.step_table({"install": replace(passed, passed=False).after(third)}, STEPS[:1])
    assert "`install` has **failed** in 1 of 3 runs" in results.group_table({"install": third}, STEPS[:1], cpus=1)
    assert replace(passed, package="newer").after(third).runs == 1


@pytest.mark.parametrize(
    ("snapshots", "expected"),
    [("", "install boot cluster protect failover"), ("boot", "cluster protect failover"), ("protect", "failover")],
)
def test_step_starts_from_the_nearest_snapshot(snapshots: str, expected: str) -> None:
    assert names(plan.with_prerequisites(plan.select(STEPS, ["failover"]), snapshots.split())) == expected


def test_failed_step_prevents_only_those_that_need_its_snapshot() -> None:
    waiting, snapshots = list(STEPS), set[str]()
    while step := plan.next_step(waiting, [], snapshots):
        waiting.remove(step)
        snapshots |= {step.name} - {"failover", "monitoring"}
    assert names(waiting) == "self-healing replace-host"


def test_step_waits_for_a_snapshot_that_is_being_replaced() -> None:
    protect, failover = plan.select(STEPS, ["protect", "failover"])
    assert plan.next_step([failover], [protect], {"protect"}) is None


def test_unknown_step_is_an_error() -> None:
    with pytest.raises(LabError, match="no step matches 'fial"):
        plan.select(STEPS, ["failover", "fial*"])


def message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack("!I", 4 + len(body)) + body


def row(count: int, last: int) -> bytes:
    return message(b"D", struct.pack("!HIcIc", 2, 1, b"%d" % count, 1, b"%d" % last)) + message(b"Z", b"I")


@pytest.mark.parametrize(
    ("replies", "error"),
    [
        pytest.param(row(4, 4), "5 commits were confirmed", id="last-lost"),
        pytest.param(row(4, 5), "5 commits were confirmed", id="earlier-lost"),
        pytest.param(row(5, 5) + row(6, 6) + row(6, 7), "7 commits were confirmed", id="lost-within-a-connection"),
        pytest.param(row(6, 6) + row(6, 7), "7 commits were confirmed", id="lost-after-it-was-read"),
        pytest.param(row(5, 5) + message(b"E", b"CXX001\0"), "the database has failed", id="corrupt"),
    ],
)
def test_client_reports_a_lost_commit(replies: bytes, error: str) -> None:
    ours, server = socket.socketpair()
    server.sendall(message(b"Z", b"I") + replies)
    with server, Client(lambda: ours, confirmed=5, pause=0) as client, pytest.raises(LabError, match=error):
        client.wait(9, TIMEOUT)
