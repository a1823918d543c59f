"""Whatever people may see has a section in the runbook, which says what to do and what never to do."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from checkpointd.cli import main
from checkpointd.daemon import runbook
from checkpointd.primary.machine import PrimaryState
from checkpointd.secondary.machine import SecondaryState
from tests.support import ROOT
from tests.support.docs import generate
from tests.support.docs.generate import anchor
from tests.support.rigs.prometheus import DEPLOY

SECTIONS = runbook.sections()
ALERTS = dict(re.findall(r"- alert: (\w+)\n.*?#([\w-]+)\"", (DEPLOY / "prometheus/alerts.yml").read_text(), re.DOTALL))
FOUR = ["Is the guest running?", "What happened", "Do this", "Never do this"]


@pytest.mark.parametrize(
    "seen", [*map(str, [*PrimaryState, *SecondaryState]), *ALERTS, *(str(code) for code in main.exit_codes() if code)]
)
def test_whatever_is_seen_has_a_section(seen: str) -> None:
    assert [title for title, text in SECTIONS.items() if seen in runbook.names(text)]


def test_each_section_answers_the_same_four_questions() -> None:
    for text in SECTIONS.values():
        assert re.findall(r"^- \*\*(.*?):?\*\*", text, re.MULTILINE) == FOUR


def test_an_alert_leads_to_the_section_that_names_it() -> None:
    assert len(ALERTS) > 10
    for alert, place in ALERTS.items():
        assert place in [anchor(title) for title, text in SECTIONS.items() if alert in runbook.names(text)]


def test_a_state_that_wants_a_person_names_the_command_that_helps(capsys: pytest.CaptureFixture[str]) -> None:
    for state in runbook.NEEDS_ACTION:
        command = re.search(r"`checkpointd (.*)`", runbook.advice(state))
        assert command
        assert main.main(command[1].split()) == 0
        assert f"`{state}`" in capsys.readouterr().out
    assert runbook.advice("protected") == ""


def test_words_find_each_section_that_has_them(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["runbook", "no", "answers"]) == 0
    assert "THE STANDBY IS SILENT" in capsys.readouterr().out
    assert main.main(["runbook", "xyzzy"]) == 2


def test_documents_that_are_made_are_of_today() -> None:
    made = subprocess.run([sys.executable, generate.__file__, "--check"], capture_output=True, text=True, cwd=ROOT)
    assert (made.stdout, made.returncode) == ("", 0), made.stderr
