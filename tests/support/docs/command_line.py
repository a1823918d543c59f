"""The whole command line at once, for what is made from it: the reference, manual pages, completions of shells."""

from __future__ import annotations

import argparse
import importlib
import os
from collections.abc import Iterator

# The defaults of the daemons' user, whoever makes the documents.
os.environ |= {"CHECKPOINTD_STATE_DIR": "/var/lib/checkpointd", "CHECKPOINTD_RUN_DIR": "/run/checkpointd"}
os.environ.pop("COLUMNS", None)

from checkpointd.cli import main  # only now: it reads the environment


def whole() -> argparse.ArgumentParser:
    """Make a parser that has each command with all its options. (main() makes only the one that it runs.)"""
    parser = main.build_parser(None)
    for name, command in subcommands(parser).items():
        module = importlib.import_module(f"checkpointd.cli.{name}")
        command.description = module.DESCRIPTION
        module.add_arguments(command)
    return parser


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


def options(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield what a command takes, except other commands: how it is written, and what it is."""
    formatter = parser._get_formatter()
    for action in parser._actions:
        if action.help is not argparse.SUPPRESS and not isinstance(action, argparse._SubParsersAction):
            yield formatter._format_action_invocation(action), formatter._expand_help(action) if action.help else ""
