"""Writes a crash report when a daemon fails with an internal error: traceback, status and recent events."""

from __future__ import annotations

import faulthandler
import json
import logging
import re
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

from checkpointd import __version__
from checkpointd.daemon.history import utc
from checkpointd.util import codec
from checkpointd.util.errors import BUG_HINT, CheckpointdError

log = logging.getLogger(__name__)

EVENTS_KEPT = 200
ROUTINE_EVENTS_KEPT = 10  # of each type; half a second of ticks
EVENT_LIMIT = 400  # characters of an event or an instruction in the report


def _redacted(value: object) -> str:
    """Return the start of repr(value) without its byte strings, which may be guests' data or keys."""
    return re.sub(r"""(?<=[ =(\[{])b(['"])(\\.|.)*?(\1|$)""", "<bytes>", repr(value)[:EVENT_LIMIT])


_Entry = tuple[int, float, object, tuple[object, ...], str]  # sequence number, time, event, instructions, new state


class EventTrace:
    """Records a state machine's recent events and the resulting instructions, for crash reports. Routine events, such
    as ticks, are kept in a separate bounded queue for each type, so that they displace no others.
    """

    def __init__(self) -> None:
        self._kept: deque[_Entry] = deque(maxlen=EVENTS_KEPT)
        self._routine: dict[type, deque[_Entry]] = defaultdict(lambda: deque(maxlen=ROUTINE_EVENTS_KEPT))
        self._count = 0
        self._state = ""

    def record(self, event: object, instructions: Sequence[object], state: str, *, routine: bool = False) -> None:
        """Record an event with its instructions, and the state after it. An event that leaves the state unchanged, and
        has no instructions or `routine` set, goes to a separate queue, so that it displaces no important event.
        """
        entries = self._routine[type(event)] if state == self._state and (routine or not instructions) else self._kept
        entries.append((self._count, time.time(), event, tuple(instructions), state))
        self._count, self._state = self._count + 1, state

    def lines(self, *, routine: bool = True) -> list[str]:
        """Return the events as text, oldest first. `routine`: include the routine ones. Thread-safe."""
        queues = [self._kept, *self._routine.copy().values()] if routine else [self._kept]
        entries = sorted(entry for each in queues for entry in each.copy())
        return [
            f"{utc(at)[:-1]}.{int(at % 1 * 1000):03d}Z {state}: {_redacted(event)}"
            + "".join(f"\n    {_redacted(step)}" for step in instructions)
            for _, at, event, instructions, state in entries
        ]


class CrashReport:
    """A context manager that writes a crash report, replacing any earlier one, if its block raises an unexpected
    exception. A CheckpointdError is expected.
    """

    def __init__(
        self, path: Path, status: Callable[[], object], traces: Callable[[], Mapping[str, EventTrace]]
    ) -> None:
        self._path, self._status, self._traces = path, status, traces

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception) and not isinstance(error, CheckpointdError):
            self.write("".join(traceback.format_exception(error)))

    def write(self, cause: str) -> None:
        """Write the crash report to its file. Thread-safe, and never raises, so it cannot mask the original error."""
        try:
            lines = [f"checkpointd {__version__}, {utc(time.time())}", cause]
            lines.append(f"status: {json.dumps(codec.encode(self._status()), indent=1)}")
            for name, trace in self._traces().items():
                lines += [f"\nlast events of {name}:", *trace.lines()]
            with self._path.open("w", encoding="utf-8") as file:
                self._path.chmod(0o600)
                file.write("\n".join(lines) + "\n\n")
                file.flush()
                faulthandler.dump_traceback(file)  # the stacks of all threads
        except Exception:
            log.exception("Cannot write the crash report %s. %s", self._path, BUG_HINT)
        else:
            log.critical(
                "Exiting after an internal error. Please attach %s to a bug report. Run `checkpointd status` on both "
                "hosts, and restart this daemon unless systemd has done so.",
                self._path,
            )
