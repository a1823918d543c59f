"""The argument parser of all commands: help that fits the terminal, and a suggestion after a typing error."""

from __future__ import annotations

import argparse
import re
import textwrap
from typing import Any, NoReturn

from checkpointd.util.spelling import suggestion

_ITEM_INDENT = 2  # columns before an example, or a row of a table
_MIN_TEXT = 20  # columns that remain for a row's text on a narrow terminal


class HelpFormatter(argparse.HelpFormatter):
    """Wraps a description to the terminal, and keeps its paragraphs, examples and tables.

    A line that is indented by two spaces starts an example or a row. Columns are separated by at least two spaces. Any
    other line continues the previous one if it is aligned with that line's last column.
    """

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        lines: list[str] = []
        for line in text.splitlines():
            start = len(line) - len(line.lstrip())
            if line and lines and lines[-1] and start != _ITEM_INDENT and start == _last_column(lines[-1]):
                lines[-1] += " " + line.lstrip()
            else:
                lines.append(line)
        return "\n".join(_wrapped(indent + line, width) for line in lines)

    def _split_lines(self, text: str, width: int) -> list[str]:
        return _wrapped(text, width).splitlines()


def _last_column(line: str) -> int:
    return max((gap.end() for gap in re.finditer(r"  +", line)), default=0)


def _wrapped(line: str, width: int) -> str:
    """Wrap a line's last column. Options and paths stay whole, so that they can be copied."""
    indent = " " * min(_last_column(line), width - _MIN_TEXT)
    return textwrap.fill(line, width, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


class InvalidArguments(SystemExit):
    """The SystemExit that the parser raises for an invalid command line. `message` is the error that it has printed."""

    def __init__(self, code: str | int | None, message: str) -> None:
        super().__init__(code)
        self.message = message


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that suggests the nearest valid word after a typing error. It rejects abbreviated options,
    which a new option could make ambiguous.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options, formatter_class=HelpFormatter, allow_abbrev=False)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse the arguments, and exit with code 2 and a suggestion if one is unknown. A command that uses
        options.load() gets the unknown arguments instead, and reports them with its other errors.

        argparse calls this for the innermost subcommand first, so the suggestion is one of that subcommand's options.
        """
        parsed, unknown = super().parse_known_args(args, namespace)
        if unknown and not hasattr(parsed, "reports_unknown"):
            self.error(f"unknown arguments: {' '.join(unknown)}{suggestion(unknown[0], self._option_string_actions)}")
        return parsed, unknown

    def error(self, message: str) -> NoReturn:
        try:
            super().error(message)
        except SystemExit as error:
            raise InvalidArguments(error.code, message) from None

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        # argparse has suggest_on_error only from Python 3.14.
        if (
            action.choices
            and value not in action.choices
            and (hint := suggestion(str(value), map(str, action.choices)))
        ):
            raise argparse.ArgumentError(action, f"invalid choice: {value!r}{hint}")
        super()._check_value(action, value)
