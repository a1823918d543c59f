"""checkpointd runbook: print the runbook section for a state, a problem code, an alert or an exit code."""

from __future__ import annotations

import argparse
import re
import textwrap

from checkpointd.cli.declaration import Kind, declare
from checkpointd.cli.tables import WIDTH
from checkpointd.daemon import runbook
from checkpointd.util.errors import UsageError

DESCRIPTION = """\
Print the runbook section for a problem: whether the guest is running, what happened, what to do, and what to avoid.

  checkpointd runbook disconnected                a state from `checkpointd status`
  checkpointd runbook fence-failed                a problem code from `checkpointd status --json`
  checkpointd runbook CheckpointdGuestBlocked     an alert
  checkpointd runbook 14                          the exit code of a primary or secondary
  checkpointd runbook "split brain"               any text: prints each section that contains it"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", nargs="*", help="a state, problem code, alert or exit code, or any text (default: list the sections)"
    )
    declare(parser, Kind.QUERY)


def run(args: argparse.Namespace) -> int:
    wanted = " ".join(args.name)
    sections = runbook.sections()
    if not wanted:
        args.result.data["sections"] = {title: list(runbook.names(text)) for title, text in sections.items()}
        for title, text in sections.items():
            line = f"{title}: {', '.join(runbook.names(text)) or '-'}"
            args.result.line(textwrap.fill(line, WIDTH, subsequent_indent="    ", break_on_hyphens=False))
        return 0
    found = [text for text in sections.values() if wanted.lower() in map(str.lower, runbook.names(text))]
    found = found or [text for text in sections.values() if wanted.lower() in _unwrapped(text).lower()]
    if not found:
        raise UsageError(f"The runbook has no section about {wanted!r}. `checkpointd runbook` lists the sections.")
    args.result.data["markdown"] = found
    args.result.line("\n\n".join(map(plain, found)))
    return 0


def plain(section: str) -> str:
    """Format a section for a terminal: wrapped, without links or emphasis."""
    title, _, text = section.partition("\n")
    text = re.sub(r"\[([^]]*)\]\(#[^)]*\)", r'"\1"', _unwrapped(text))  # another section
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", text).replace("**", "")
    lines = [title.upper()]
    for line in text.strip().splitlines():
        indent = len(line) - len(line.lstrip(" -0123456789."))
        lines += textwrap.wrap(line, WIDTH, subsequent_indent=" " * indent, break_on_hyphens=False) or [""]
    return "\n".join(lines)


def _unwrapped(markdown: str) -> str:
    """Put each paragraph and list item on one line."""
    return re.sub(r"(?<=\S)\n *(?!- |\d+\. )(?=\S)", " ", markdown)
