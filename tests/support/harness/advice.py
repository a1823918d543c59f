"""Finds the commands that a refusal prints as "run `COMMAND && COMMAND` on HOST.", and executes them."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable
from itertools import groupby


def advised(text: str) -> list[tuple[str, str]]:
    """Return the host and the shell command line of each remedy in `text`."""
    return [(host, line) for line, host in re.findall(r"run `([^`]+)` on ([\w-]+)\.", text)]


def commands_of(line: str) -> list[list[str]]:
    """Return the words of each command in a line."""
    return [list(words) for is_and, words in groupby(shlex.split(line), "&&".__eq__) if not is_and]


def execute(line: str, checkpointd: Callable[..., object]) -> None:
    """Run a line. `checkpointd` gets the arguments of that program, and raises if it fails. Any other program raises
    CalledProcessError.
    """
    for program, *arguments in commands_of(line):
        if program == "checkpointd":
            checkpointd(*arguments)
        else:
            subprocess.run([program, *arguments], check=True)
