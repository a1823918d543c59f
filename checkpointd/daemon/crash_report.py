"""Writes a report when a daemon ends by an error in checkpointd: the traceback, its status, and the events before."""

from __future__ import annotations

import faulthandler
import json
import logging
import time
import traceback
from collections import deque
from typing import TYPE_CHECKING, Any, Self

from checkpointd import __version__
from checkpointd.daemon.history import utc
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

log = logging.getLogger(__name__)

EVENTS_KEPT = 200
EVENT_LIMIT = 400  # characters of an event or an instruction in the report


class EventTrace:
    """Keeps the last events of a state machine, each with the instructions that followed. Events that change nothing
    are left out.
    """

    def __init__(self) -> None:
        self._kept: deque[tuple[float, object, tuple[object, ...], str]] = deque(maxlen=EVENTS_KEPT)
        self._state = ""

    def record(self, event: object, instructions: Sequence[object], state: str) -> None:
        if instructions or state != self._state:
            self._kept.append((time.time(), event, tuple(instructions), state))
            self._state = state

    def lines(self) -> list[str]:
        """Return the events as text, the oldest first. Any thread may call this."""
        return [
            f"{utc(at)[:-1]}.{int(at % 1 * 1000):03d}Z {state}: {repr(event)[:EVENT_LIMIT]}"
            + "".join(f"\n    {repr(step)[:EVENT_LIMIT]}" for step in instructions)
            for at, event, instructions, state in self._kept.copy()
        ]


class CrashReport:
    """A context manager that writes a failure report if its block ends by an unexpected error. A CheckpointdError is
    expected: its message says enough.

    The new report replaces that of an earlier failure.
    """

    def __init__(
        self, path: Path, status: Callable[[], Mapping[str, Any]], trails: Callable[[], Mapping[str, EventTrace]]
    ) -> None:
        self._path, self._status, self._trails = path, status, trails

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception) and not isinstance(error, CheckpointdError):
            self.write("".join(traceback.format_exception(error)))

    def write(self, why: str) -> None:
        """Write the report. This never fails, because the error itself matters more. Any thread may call it."""
        try:
            lines = [f"checkpointd {__version__}, {utc(time.time())}", why]
            lines.append(f"status: {json.dumps(self._status(), default=str, indent=1)}")
            for name, trail in self._trails().items():
                lines += [f"\nlast events of {name}:", *trail.lines()]
            with self._path.open("w", encoding="utf-8") as file:
                self._path.chmod(0o600)
                file.write("\n".join(lines) + "\n\n")
                file.flush()
                faulthandler.dump_traceback(file)  # where every thread is
        except Exception:
            log.exception("no failure report could be written to %s", self._path)
        else:
            log.critical("ending by an error of checkpointd's own: please send its developers %s", self._path)
