"""Finds the runbook section for a state, a problem code, an alert or an exit code.

A section lists these in its first paragraph, which has no other text in backticks:
Symptoms: state `peer-lost`, `failed`; code `fence-failed`; alert `CheckpointdHostDown`; exit code 9, 14.
`deploy/docs` writes the problem codes there, from util/problem_codes.py.
"""

from __future__ import annotations

import re
from pathlib import Path

FILE = Path(__file__).parents[1] / "runbook.md"  # a link in the checkout, and a file once installed
# States that need an operator. The others are healthy or transient.
NEEDS_ACTION = frozenset(
    {"disconnected", "unprotected", "engine-lost", "active", "ended", "failed", "failover-interrupted", "quarantined"}
)


def advice(state: str) -> str:
    """Return the runbook reference to append to a message about this state; empty if no action is needed."""
    return f" See `checkpointd runbook {state}`." if state in NEEDS_ACTION else ""


def sections() -> dict[str, str]:
    """Return the text of each section in the runbook's chapter "Procedures", by the section's title."""
    chapter = FILE.read_text(encoding="utf-8").partition("\n## Procedures\n")[2]
    return {part.partition("\n")[0]: part for part in re.split(r"^### ", chapter, flags=re.MULTILINE)[1:]}


def names(section: str) -> list[str]:
    """List the states, problem codes, alerts and exit codes that the text of a runbook `section` covers."""
    symptoms = " ".join(section.partition("\nSymptoms: ")[2].partition("\n\n")[0].split())
    exit_codes = re.findall(r"\d+", symptoms.partition("exit code ")[2])
    return list(dict.fromkeys([*re.findall(r"`(.*?)`", symptoms), *exit_codes]))
