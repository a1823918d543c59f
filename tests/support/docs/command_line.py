"""The complete command line, as input for the reference, the manual pages and shell completion."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator

# Document root's defaults, regardless of the current user.
os.environ |= {"CHECKPOINTD_STATE_DIR": "/var/lib/checkpointd", "CHECKPOINTD_RUN_DIR": "/run/checkpointd"}
os.environ.pop("COLUMNS", None)

from checkpointd.cli import main  # imported late, because it reads the environment


def full_parser() -> argparse.ArgumentParser:
    """Build a parser with every command and all its options. (main() builds only the command that it runs.)"""
    return main.build_parser(main.COMMANDS)


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the commands that a parser chooses from, by name."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return dict(action.choices)
    return {}


def commands(parser: argparse.ArgumentParser, name: str = "") -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield all commands below a parser by their full names, such as `keys trust`."""
    for word, command in subcommands(parser).items():
        full = f"{name} {word}".strip()
        yield full, command
        yield from commands(command, full)


def usage(parser: argparse.ArgumentParser) -> str:
    return parser.format_usage().removeprefix("usage: ").strip()


def arguments_of(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the syntax and the help of each argument of a command, except its subcommands, in the order of --help."""
    formatter = parser._get_formatter()
    for action in (action for group in parser._action_groups for action in group._group_actions):
        if action.help is not argparse.SUPPRESS and not isinstance(action, argparse._SubParsersAction):
            syntax = formatter._format_action_invocation(action)
            if action.option_strings:  # Python before 3.13 repeats the value after each name
                syntax = ", ".join(action.option_strings) + syntax.rpartition(action.option_strings[-1])[2]
            yield syntax, formatter._expand_help(action) if action.help else ""
