"""The forms of checkpointd's command line that can change something, derived from its parser.

A form is a command, such as `cluster leave`, or a command with one switch or override, such as `cluster leave --force`.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Sequence
from functools import cache

from checkpointd.cli import main

# These change no guest, host or cluster.
READ_ONLY = (
    *("status", "check", "history", "runbook", "diagnose", "guest list", "disk list"),
    *("keys show", "keys list", "stream show", "stream verify", "stream copy"),
)
# These select the output, a directory or a part of the command, and permit nothing.
NEUTRAL = ("--help", "--json", "--no-metrics", "--dry-run", "--state-dir", "--run-dir", "--namespace", "--etcd-only")
# An option with a value is a setting, unless it or its command has such a name.
OVERRIDE = re.compile("force|overwrite|purge|discard|destroy|delete|replace|accept|unsafe")


def forms_of(parser: argparse.ArgumentParser, command: str = "") -> Iterator[str]:
    """Yield the forms of a command and of its subcommands, except the read-only ones."""
    if command in READ_ONLY:
        return
    if not any(isinstance(action, argparse._SubParsersAction) for action in parser._actions):
        yield command
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, subparser in action.choices.items():
                yield from forms_of(subparser, f"{command} {word}".strip())
        elif not action.option_strings:  # such as the actions of `guest`
            yield from (form for word in action.choices or () if (form := f"{command} {word}") not in READ_ONLY)
        else:
            flag = action.option_strings[-1]
            if command and flag not in NEUTRAL and (action.nargs in (0, "?") or OVERRIDE.search(command + flag)):
                yield f"{command} {flag}"


@cache
def all_forms() -> frozenset[str]:
    return frozenset(forms_of(main.build_parser(main.COMMANDS)))


def forms_in(words: Sequence[str]) -> frozenset[str]:
    """Return the forms that `checkpointd WORDS` uses."""
    first_two = " ".join(words[:2])
    command = first_two if first_two in (*all_forms(), *READ_ONLY) and " -" not in first_two else words[0]
    return all_forms() & {command, *(f"{command} {word}" for word in words if word.startswith("--"))}
