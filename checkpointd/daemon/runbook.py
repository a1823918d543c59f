"""Finds the runbook section for a state, an alert or an exit code.

The line "Seen as" of each section lists its symptoms: state `failed`; alert `CheckpointdOutputWaits`; exit code 8.
"""

from __future__ import annotations

import re
from pathlib import Path

FILE = Path(__file__).parents[1] / "runbook.md"  # a link in the checkout, and a file once installed
# States that need an operator. The others are healthy or transient.
NEEDS_ACTION = frozenset(
    {"disconnected", "unprotected", "engine-lost", "active", "ended", "failed", "failover-interrupted"}
)


def advice(state: str) -> str:
    """Return the runbook reference to append to a message about this state; empty if no action is needed."""
    return f" See `checkpointd runbook {state}`." if state in NEEDS_ACTION else ""


def sections() -> dict[str, str]:
    """Return the sections of the chapter "What to do", by title."""
    chapter = FILE.read_text(encoding="utf-8").partition("\n## What to do\n")[2]
    return {part.partition("\n")[0]: part for part in re.split(r"^### ", chapter, flags=re.MULTILINE)[1:]}


def names(section: str) -> list[str]:
    """List the states, alerts and exit codes that a section covers."""
    seen = re.search(r"^Seen as: (.*)$", section, re.MULTILINE)
    return re.findall(r"(?<=state `)[\w -]+|(?<=alert `)\w+|(?<=exit code )\d+", seen[1]) if seen else []
