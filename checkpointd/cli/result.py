"""The result of a command: text on standard output, or with --json one object (docs/guide/scripting.md)."""

from __future__ import annotations

import json
import shutil
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, TextIO

from checkpointd.cli.stdio import print_error, printable
from checkpointd.cli.tables import fitted
from checkpointd.util.later_effects import later_effects
from checkpointd.util.problem import Problem

SCHEMA: Final = 1  # of a command without its own; increases when a field is removed or changes its meaning
LOG_PROGRESS_EVERY: Final = 5.0  # s between two lines of progress if standard error is no terminal


class DryRunComplete(BaseException):
    """Ends a command with --dry-run before its first change. Like SystemExit, it is not an error."""


class Result:
    """Collects and prints a command's output: lines of text, warnings, progress, and the fields for --json (`data`). It
    is available as `args.result`, and implements waiting.Output.
    """

    def __init__(self, *, as_json: bool = False) -> None:
        self.as_json = as_json
        self.dry_run = False
        self.reports_change = False  # the command is a Kind.CHANGE
        self.changed = False
        self.data: dict[str, Any] = {}  # further fields of the JSON object
        self.lines: list[str] = []
        self.warnings: list[str] = []
        self.error: Problem | None = None
        self.forwarded_to: str | None = None  # the name of the host that has run the command
        self._shown = ""
        self._logged_at = time.monotonic()

    def line(self, text: str) -> None:
        self.lines += text.split("\n")
        if not self.as_json:
            self._print(text, sys.stdout)

    def warn(self, text: str) -> None:
        """Print a message on standard error, even with --json, and add it to `warnings`."""
        self.warnings.append(text)
        with suppress(OSError):
            self._print(text, sys.stderr)

    def fail(self, error: Problem, cause: BaseException | None = None) -> None:
        """Record and print why the command has failed. If the exception `cause` has notes on what continues after the
        failure (util/later_effects.py), they are appended to the message.
        """
        if effects := later_effects(cause):
            error = replace(error, message=" ".join([error.message, *dict.fromkeys(effects)]))
            self.data["continues"] = True
        self.error = error
        self.erase()
        print_error(fitted(f"checkpointd: {error}", sys.stderr).removeprefix("checkpointd: "))

    def plan(self, change: str | None) -> None:
        if self.dry_run:
            self.changed = change is not None
            self.line(f"Would {change}. Nothing was changed." if change else "Nothing would change.")
            raise DryRunComplete

    def progress(self, text: str) -> None:
        """Show progress on standard error. On a terminal, one line is overwritten. Otherwise a line is printed at most
        every LOG_PROGRESS_EVERY seconds.
        """
        if text == self._shown:
            return
        if sys.stderr.isatty():
            _write_progress(f"\r{printable(text)[: shutil.get_terminal_size().columns - 1]}\x1b[K")
            self._shown = text
        elif time.monotonic() - self._logged_at >= LOG_PROGRESS_EVERY:
            _write_progress(f"{printable(text)}\n")
            self._shown, self._logged_at = text, time.monotonic()

    def erase(self) -> None:
        """Remove the line of progress from the terminal."""
        if self._shown and sys.stderr.isatty():
            _write_progress("\r\x1b[K")
        self._shown = ""

    def finish(self, exit_code: int) -> int:
        """Print the JSON object if it was requested, and return `exit_code`. Raises OSError."""
        self.erase()
        fields = {"schema": SCHEMA, **self.data}
        if self.reports_change or self.error:
            error = self.error and {"code": self.error.code, "message": str(self.error)}
            fields |= {"changed": self.changed, "exit_code": exit_code, "error": error}
        if self.reports_change:
            fields |= {"messages": [*self.lines, *self.warnings]}
        if self.forwarded_to:
            fields |= {"forwarded_to": self.forwarded_to}
        if self.as_json:
            print(json.dumps(fields))
        return exit_code

    def _print(self, text: str, file: TextIO) -> None:
        self.erase()
        print(fitted("\n".join(map(printable, text.split("\n"))), file), file=file, flush=True)


def _write_progress(text: str) -> None:
    with suppress(OSError):  # a closed terminal must not end the command
        print(text, end="", file=sys.stderr, flush=True)
