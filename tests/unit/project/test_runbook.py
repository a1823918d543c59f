"""The runbook has a section for every state, alert, exit code and problem code."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache

import pytest

from checkpointd.cli import main
from checkpointd.daemon import runbook
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.states import GuestState, PrimaryState, SecondaryState
from checkpointd.util.problem_codes import CODES_BY_SECTION
from deploy.runbook_html import anchor, page
from tests.support import ROOT
from tests.support.docs import generate
from tests.support.rigs.prometheus import DEPLOY

SECTIONS = runbook.sections()
RULES = (DEPLOY / "prometheus/alerts.yml").read_text()
ALERTS = dict(re.findall(r"- alert: (\w+)\n((?: {8}.*\n)+)", RULES))  # the text of each rule
STATES = [*map(str, [*PrimaryState, *SecondaryState, *GuestState])]
CODES: set[str] = {code for codes in CODES_BY_SECTION.values() for code in codes}


def covered() -> set[str]:
    return {name for text in SECTIONS.values() for name in runbook.names(text)}


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield the string constants, except those that are compared or looked up, and the members of enums."""
    match node:
        case ast.Constant(value=str(value)):
            yield value
        case ast.Compare() | ast.MatchValue() | ast.Subscript() | ast.ClassDef(bases=[ast.Name(id="StrEnum")]):
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings_in(child)


@cache
def product_strings() -> set[str]:
    paths = [path for package in ("checkpointd", "primary", "secondary") for path in (ROOT / package).rglob("*.py")]
    modules = (ast.parse(path.read_bytes()) for path in paths if path.name != "problem_codes.py")
    return {string for module in modules for string in strings_in(module)}


def test_every_state_alert_and_exit_code_has_section() -> None:
    assert {*STATES, *ALERTS, *(str(code) for code in main.exit_codes() if code)} - covered() == set()


def test_every_code_in_catalogue_is_used() -> None:
    """mypy checks the reverse, except for the codes that unsafe_settings() derives from the options."""
    options = [*PrimaryOptions.__dataclass_fields__, *SecondaryOptions.__dataclass_fields__]
    unsafe = {name.replace("_", "-") for name in options if name.startswith("unsafe_")}
    assert unsafe <= CODES
    assert CODES - unsafe - product_strings() == set()


def test_every_code_in_catalogue_is_a_symptom_of_its_section() -> None:
    for title, codes in CODES_BY_SECTION.items():
        assert set(codes) <= set(runbook.names(SECTIONS[title])), "run deploy/docs"


def test_every_stable_code_exists() -> None:
    section = (ROOT / "docs/reference/compatibility.md").read_text().split("## Problem codes")[1].split("\n## ")[0]
    assert {"split-brain"} <= set(re.findall(r"^\| `(.*?)`", section, re.MULTILINE)) <= CODES


def test_every_symptom_exists() -> None:
    assert covered() - {*STATES, *ALERTS, *CODES, *map(str, main.exit_codes())} == set()


def test_every_runbook_reference_in_messages_finds_section() -> None:
    text = "\n".join(product_strings()) + RULES
    names = set(re.findall(r"`checkpointd runbook ([a-z][a-z -]*)`", text))
    assert names
    assert names <= covered() | {title.lower() for title in SECTIONS}


def test_alert_runbook_url_points_to_its_section() -> None:
    assert len(ALERTS) > 10
    anchors = set(re.findall(r'<h\d id="(.*?)"', page()))
    for alert, rule in ALERTS.items():
        if "#{{ $labels.code }}" in rule:
            continue  # test_dashboard.py checks the anchors of the codes
        if "#{{ $labels.cause }}" in rule:
            recorded = re.findall(r"expr: (checkpointd:\w+)\n", rule)
            rule += "".join(RULES.partition(f"record: {name}\n")[2].partition("\n\n")[0] for name in recorded)
        targets = {*re.findall(r'html#([\w-]+)"', rule), *re.findall(r'"cause", "([\w-]+)"', rule)}
        assert targets == {anchor(title) for title, text in SECTIONS.items() if alert in runbook.names(text)}
        assert targets <= anchors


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
