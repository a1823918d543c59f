"""The output and the timeout of a command that waits for the daemons."""

from __future__ import annotations

import time
from typing import Any, Protocol

from checkpointd.daemon.units import SECOND, format_duration
from checkpointd.util.errors import ProtectionLostError


class Output(Protocol):
    """The interface through which a command reports its plan, progress, results and warnings to the operator."""

    data: dict[str, Any]  # further fields for --json
    dry_run: bool  # whether plan() ends the command
    changed: bool  # the command sets this as soon as it has changed something

    def plan(self, change: str | None) -> None:
        """Announce the command's first change before it is made, such as "drain alpha"; None: nothing needs to change.
        With --dry-run, this call ends the command.
        """

    def line(self, text: str) -> None:
        """Report a result."""

    def warn(self, text: str) -> None:
        """Report something that needs attention, although the command succeeds."""

    def progress(self, text: str) -> None:
        """Report what the command is waiting for. Called at every poll."""


class Deadline:
    """The time at which a command's --timeout expires. `timeout` is in ns from now; None: no limit."""

    def __init__(self, timeout: int | None) -> None:
        self._timeout, self._started = timeout, time.monotonic()

    @property
    def has_expired(self) -> bool:
        return self._timeout is not None and time.monotonic() - self._started >= self._timeout / SECOND

    def sleep(self, seconds: float, consequence: str) -> None:
        """Sleep for `seconds` between two polls. If the command's --timeout has expired, raise ProtectionLostError
        instead, with the sentence `consequence` in its message.
        """
        if self._timeout is not None and self.has_expired:
            raise ProtectionLostError(f"Timed out after {format_duration(self._timeout)}. {consequence}")
        time.sleep(seconds)
