"""The runbook has a section for every state, alert and exit code, and for every problem code that needs an operator."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from checkpointd.cli import main
from checkpointd.daemon import runbook
from checkpointd.daemon.states import GuestState, PrimaryState, SecondaryState
from checkpointd.ha.start_rules import RefusalCode
from deploy.runbook_html import anchor, page
from tests.support import ROOT
from tests.support.docs import generate
from tests.support.rigs.prometheus import DEPLOY

SECTIONS = runbook.sections()
ALERTS = dict(re.findall(r"- alert: (\w+)\n.*?#([\w-]+)\"", (DEPLOY / "prometheus/alerts.yml").read_text(), re.DOTALL))
STATES = [*map(str, [*PrimaryState, *SecondaryState, *GuestState])]
# Reasons for routine or transient states, and alarms about faults that the daemons recover from.
NO_ACTION = {
    *("guest-restarted", "evicted", "unknown-session", "fenced-after-end", "stop-requested", "later-term"),
    *("peer-restarted", "peer-reconnected", "peer-timeout-raised"),
    *("no-replica", "replica-invalidated"),
    *("claim-won", "detached", "promotion-cancelled", "term-ended"),
}


def covered() -> set[str]:
    return {name for text in SECTIONS.values() for name in runbook.names(text)}


def product_source() -> str:
    paths = [path for package in ("checkpointd", "primary", "secondary") for path in (ROOT / package).rglob("*.py")]
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def test_every_state_alert_and_exit_code_has_section() -> None:
    assert {*STATES, *ALERTS, *(str(code) for code in main.exit_codes() if code)} - covered() == set()


def test_every_code_of_state_machines_and_start_gate_has_section() -> None:
    text = "".join((ROOT / role / "machine/problems.py").read_text() for role in ("primary", "secondary"))
    codes = {*re.findall(r'(?:Problem\(|_caused\(|code=)\s*"([\w-]+)"', text), *map(str, RefusalCode)}
    assert codes - covered() == NO_ACTION


def test_every_code_of_cluster_summary_and_reconciler_has_section() -> None:
    text = "".join((ROOT / "checkpointd/cluster" / name).read_text() for name in ("summary.py", "machine/problems.py"))
    assert set(re.findall(r'(?:Problem|_pending)\(\s*"([\w-]+)"', text)) <= covered()


def test_every_code_in_runbook_exists() -> None:
    literals = set(re.findall(r'"([a-z][a-z -]*)"', product_source()))
    literals |= {f"volume-{how}" for how in literals}  # built from a verb in secondary/disk/replica.py
    assert {name for name in covered() if not name.isdigit()} - {*STATES, *ALERTS} - literals == set()


def test_every_runbook_reference_in_messages_finds_section() -> None:
    text = product_source() + (DEPLOY / "prometheus/alerts.yml").read_text()
    names = set(re.findall(r"`checkpointd runbook ([a-z][a-z -]*)`", text))
    assert names
    assert names <= covered()


def test_alert_runbook_url_points_to_its_section() -> None:
    assert len(ALERTS) > 10
    assert set(ALERTS.values()) <= set(re.findall(r'<h\d id="(.*?)"', page()))
    for alert, target in ALERTS.items():
        assert target in [anchor(title) for title, text in SECTIONS.items() if alert in runbook.names(text)]


def test_advice_for_state_needing_action_prints_its_section(capsys: pytest.CaptureFixture[str]) -> None:
    for state in runbook.NEEDS_ACTION:
        command = re.search(r"`checkpointd (.*)`", runbook.advice(state))
        assert command
        assert main.main(command[1].split()) == 0
        assert f"`{state}`" in capsys.readouterr().out
    assert runbook.advice("protected") == ""


def test_command_with_free_text_prints_matching_sections(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["runbook", "output", "is", "blocked,", "because"]) == 0
    assert "SECONDARY IS UNREACHABLE" in capsys.readouterr().out
    assert main.main(["runbook", "xyzzy"]) == 2


def test_command_with_problem_code_prints_only_its_section(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["runbook", "failover-epoch-lost"]) == 0
    assert re.findall(r"^[A-Z ]+$", capsys.readouterr().out, re.MULTILINE) == ["FAILOVER LOST THE EPOCH"]


def test_generated_documents_are_up_to_date() -> None:
    result = subprocess.run([sys.executable, generate.__file__, "--check"], capture_output=True, text=True, cwd=ROOT)
    assert (result.stdout, result.returncode) == ("", 0), result.stderr
