"""Enters the README's demo and the tutorial's shortest form as printed, and follows the advice of the errors there."""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.rigs.terminal import Terminal

pytestmark = pytest.mark.slow

ACTIVATE = ". .venv/bin/activate"
GUEST = "checkpointd guest --domid 4"
PRIMARY = "checkpointd primary --domid 4 --interval 100ms"
ADVICE = r".*?`(checkpointd [^`]+)`"


@pytest.fixture
def terminal(short_tmp_path: Path) -> Iterator[Terminal]:
    """A shell in a checkout. Because pytest installs nothing, its deploy/setup only links to this installation."""
    shutil.copytree(ROOT / "deploy", short_tmp_path / "deploy")
    (short_tmp_path / "deploy/setup").write_text(f"""#!/bin/sh -e
        mkdir -p .state .venv/bin
        echo 'PATH="{sysconfig.get_path("scripts")}:$PATH"' >.venv/bin/activate
        printf '#!/bin/sh\\nexec "{sys.executable}" "$@"' >.venv/bin/python
        chmod +x .venv/bin/python""")
    with Terminal(short_tmp_path) as made:
        yield made


def transcript_in(page: str, heading: str) -> str:
    section = (ROOT / page).read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return "".join(re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL))


def test_try_it_prints_documented_output_up_to_a_failover(terminal: Terminal) -> None:
    transcript = transcript_in("README.md", "Try it") + transcript_in("docs/guide/tutorial.md", "The shortest form")
    assert transcript.startswith("$ deploy/demo\n")
    assert re.search(rf"\$ checkpointd secondary &.*\$ {PRIMARY} &.*Failed over", transcript, re.DOTALL)
    for line in transcript.splitlines():
        if line.startswith("$ "):
            terminal.enter(line.removeprefix("$ "))
        else:
            terminal.expect(".*?".join(re.escape(part.strip()) for part in line.split("[...]") if part))
    terminal.expect_success()
    terminal.enter("wait; ! checkpointd guest list | grep guest-4")  # nothing is left running
    terminal.expect_success()
    terminal.enter("! checkpointd status 2>&1 | grep guest-4")
    terminal.expect_success()


def test_advice_of_each_error_leads_from_the_primary_alone_to_protection(terminal: Terminal) -> None:
    terminal.enter(f"deploy/setup; {ACTIVATE}; {PRIMARY}")
    terminal.enter(terminal.expect(f"no simulated guest{ADVICE}")[1] + " &")
    terminal.expect("guest-4 runs")

    terminal.enter(GUEST)
    terminal.enter(terminal.expect(f"already running{ADVICE}")[1])
    terminal.enter(f"wait; {GUEST} & host=$!")
    terminal.expect("guest-4 runs")

    terminal.enter(f"{PRIMARY} & primary=$!")
    terminal.enter(terminal.expect(f"No connection{ADVICE}")[1] + " &")
    terminal.expect("syncing -> protected")

    terminal.enter("kill -KILL $host $primary")
    terminal.expect("Failed over")
    terminal.enter(PRIMARY)
    terminal.enter(f"{PRIMARY} {terminal.expect('Add (--.*)[.]')[1]} &")
    terminal.expect("syncing -> protected")


@pytest.mark.parametrize(
    "selection", ["7", "--uuid 11111111-1111-4111-8111-111111111111", "4 --namespace other --run-dir 'a b'"]
)
def test_advice_for_a_missing_guest_starts_that_guest(terminal: Terminal, selection: str) -> None:
    terminal.enter(f"deploy/setup; {ACTIVATE}; checkpointd primary {selection}")
    terminal.enter(terminal.expect(f"checkpointd: {ADVICE}")[1] + " &")
    terminal.expect(" runs: ")
    terminal.enter(f"checkpointd primary {selection} &")
    terminal.expect("No connection")
