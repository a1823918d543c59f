"""Finds the section of the runbook (docs/reference/runbook.md) that says what to do about a state, an alert or an exit
code.

Each section names in its line "Seen as" what people see: state `holding`; alert `CheckpointdOutputWaits`; exit code 8.
"""

from __future__ import annotations

import re
from pathlib import Path

FILE = Path(__file__).parents[1] / "runbook.md"  # a link in the checkout, and a file once installed
# States in which somebody has to look after a guest. The others are well, or pass by themselves.
NEEDS_ACTION = frozenset({"holding", "unprotected", "engine-lost", "active", "ended", "failed", "failover-interrupted"})


def advice(state: str) -> str:
    """Return what a message about this state ends with: the command that says what to do; "": nobody has to act."""
    return f" (what to do: `checkpointd runbook {state}`)" if state in NEEDS_ACTION else ""


def sections() -> dict[str, str]:
    """Return the sections on what to do, by their titles."""
    chapter = FILE.read_text(encoding="utf-8").partition("\n## What to do\n")[2]
    return {part.partition("\n")[0]: part for part in re.split(r"^### ", chapter, flags=re.MULTILINE)[1:]}


def names(section: str) -> list[str]:
    """List what a section is about, as people may type it: states, alerts, and numbers of exit codes."""
    seen = re.search(r"^Seen as: (.*)$", section, re.MULTILINE)
    return re.findall(r"(?<=state `)[\w -]+|(?<=alert `)\w+|(?<=exit code )\d+", seen[1]) if seen else []
