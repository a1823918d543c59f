"""checkpointd runbook: say what to do about a state, an alert or an exit code."""

from __future__ import annotations

import re
import textwrap
from typing import TYPE_CHECKING

from checkpointd.daemon import runbook
from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    import argparse

WIDTH = 100  # columns

DESCRIPTION = """\
Say what to do about something that is wrong: is the guest running, what has happened, what to do, what never to do.

  checkpointd runbook holding                   a state that `checkpointd status` shows
  checkpointd runbook CheckpointdOutputWaits    an alert
  checkpointd runbook 14                        the exit code of a primary or secondary
  checkpointd runbook "no answers"              any words: each section that has them"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", nargs="*", help="a state, an alert, the number of an exit code, or any words; none: list the sections"
    )


def run(args: argparse.Namespace) -> int:
    wanted = " ".join(args.name)
    sections = runbook.sections()
    if not wanted:
        for title, text in sections.items():
            print(f"{title}: {', '.join(runbook.names(text)) or '-'}")
        return 0
    found = [text for text in sections.values() if wanted.lower() in map(str.lower, runbook.names(text))]
    found = found or [text for text in sections.values() if wanted.lower() in text.lower()]
    if not found:
        raise UsageError(f"the runbook has nothing about {wanted!r}: `checkpointd runbook` lists what it has")
    print("\n\n".join(map(plain, found)))
    return 0


def plain(section: str) -> str:
    """Format a section for a terminal: without links and bold letters, and wrapped."""
    title, _, text = section.partition("\n")
    text = re.sub(r"\[([^]]*)\]\(([^)]*)\)", r"\1", text).replace("**", "")
    lines = [title.upper()]
    for line in text.strip().splitlines():
        indent = len(line) - len(line.lstrip(" -0123456789."))
        lines += textwrap.wrap(line, WIDTH, subsequent_indent=" " * indent, break_on_hyphens=False) or [""]
    return "\n".join(lines)
