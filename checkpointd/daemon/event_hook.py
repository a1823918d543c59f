"""Passes each event of this host's history to the operator's program, in order (docs/guide/scripting.md).

The daemons only append to the history's files, and the agent follows those in a dedicated thread. So no daemon waits
for the program, the events of all daemons have one order, and those that occur while the agent is down are passed
later. Events are passed again only if the agent has ended before it could store its position.
"""

from __future__ import annotations

import heapq
import logging
import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.daemon import history
from checkpointd.daemon.history import StateChange
from checkpointd.util import codec, state_file
from checkpointd.util.closing import Closing
from checkpointd.util.errors import StateError
from checkpointd.util.program import run_program
from checkpointd.util.threads import Poller

log = logging.getLogger(__name__)

POLL_INTERVAL: Final = 1.0  # s between two checks of the files; no person reacts faster
RUN_TIMEOUT: Final = 60.0  # s for one event; later ones wait meanwhile
CLOSE_TIMEOUT: Final = 2.0  # s; how long a blocked disk may delay the agent's exit
NICE: Final = 10  # of the program, which would otherwise inherit the priority of a failover
TEXT_LIMIT: Final = 2000  # characters of a variable, and of the program's output in the log
POSITIONS: Final = "event-hook.json"  # in the state directory
# Runs "$@" as the OOM killer's first choice, instead of its last like the agent.
_EXPENDABLE: Final = ("/bin/sh", "-c", 'echo 1000 >/proc/self/oom_score_adj; exec "$@"', "event-hook")


class EventHook(Closing):
    """Runs the operator's `command` for each history event, from start() until close(). If `command` is None, nothing
    is run. `failed` is called for each event for which the program has failed.
    """

    def __init__(self, command: Sequence[str] | None, state_dir: Path, failed: Callable[[], None]) -> None:
        self._command, self._state_dir, self._failed = command, state_dir, failed
        # The last line that was passed, by file name. Unlike an offset, it stays valid when the file is rotated. It is
        # empty if the file had no line. The dictionary is empty until the first poll.
        self._positions: dict[str, bytes] = {}
        self._sizes: object = None  # of the files, when they were last read
        self._closing = self._is_unreadable = False
        self._poller = Poller("event-hook", self.poll)

    def start(self) -> None:
        if self._command:
            self._poller.start()
        else:  # so that a hook that is configured later does not receive the events of the time without one
            with suppress(OSError):
                (self._state_dir / POSITIONS).unlink()

    def close(self) -> None:
        """Stop running the operator's hook for new history events. A running hook is killed, and its event is passed to
        the hook again when the agent next starts.
        """
        self._closing = True
        self._poller.stop(CLOSE_TIMEOUT)

    def poll(self) -> float:
        """Run the operator's hook for each new history event, and return the seconds until the next poll. May block."""
        try:
            self._pass_new_events()
            self._is_unreadable = False
        except OSError as error:
            if not self._is_unreadable:
                log.warning(
                    "Cannot follow the history: %s. The event hook may receive events late or twice. Check %s.",
                    error,
                    self._state_dir,
                )
            self._is_unreadable = True
        return POLL_INTERVAL

    def _pass_new_events(self) -> None:
        files = history.files(self._state_dir)
        if (sizes := [history.sizes(file) for file in files]) == self._sizes:
            return
        if is_first := not self._positions:
            self._positions = self._load()
        new = [self._new_events(file) for file in files]
        if is_first:  # so that a crash during the first events does not lose them
            with suppress(OSError):
                self._store()
        for name, line, event in heapq.merge(*new, key=lambda each: each[2].time):
            if not self._run(event):
                break
            self._positions[name] = line
        self._sizes = sizes
        self._store()

    def _new_events(self, file: Path) -> Iterator[tuple[str, bytes, StateChange]]:
        """Return the events of a history file that the program has not received yet, as (file name, line, event)."""
        lines = list(dict.fromkeys(history.lines(file)))  # a rotation during the read repeats lines
        last = self._positions.setdefault(file.name, lines[-1] if lines else b"")  # a new hook gets no past events
        start = lines.index(last) + 1 if last in lines else 0
        if last and not start:
            self._positions[file.name] = b""
            log.warning(
                "The event hook may have missed events, because %s was rotated or replaced. See `checkpointd "
                "history`, and check whether the hook is slow.",
                file,
            )
        return ((file.name, line, event) for line in lines[start:] if (event := history.parse(line)))

    def _run(self, event: StateChange) -> bool:
        """Run the operator's hook for one event, and log a failure. Return False only if close() kills the hook."""
        assert self._command, "the thread runs only with a command"
        fields = {"ROLE": event.role, "STATE": event.state, "CODE": event.code or "", "GUEST": event.guest}
        fields["TEXT"] = history.describe(event)
        variables = {f"CHECKPOINTD_EVENT_{name}": codec.one_line(text, TEXT_LIMIT) for name, text in fields.items()}
        nice = "nice", "-n", str(max(0, NICE - os.getpriority(os.PRIO_PROCESS, 0)))
        try:
            outcome = run_program(
                (*nice, *_EXPENDABLE, *self._command),
                RUN_TIMEOUT,
                lambda: self._closing,
                environment=variables,
                stdin=codec.dumps(history.encode(event)) + b"\n",
                throttled=True,
            )
            if outcome.code is None and self._closing:
                return False
            if outcome.code == 0:
                return True
            failure = f"{outcome.failure(RUN_TIMEOUT)}: {codec.one_line(outcome.output[-TEXT_LIMIT:], TEXT_LIMIT)}"
        except OSError as error:
            failure = f"cannot be run: {error.strerror}"
        self._failed()
        log.warning(
            'The event hook %s %s. The event "%s" is not passed again. No guest is affected. Correct the program.',
            shlex.quote(self._command[0]),
            failure.rstrip(": ."),
            variables["CHECKPOINTD_EVENT_TEXT"],
        )
        return True

    def _load(self) -> dict[str, bytes]:
        path = self._state_dir / POSITIONS
        try:
            return state_file.loads(dict[str, bytes], path.read_bytes(), path)
        except FileNotFoundError:
            return {}
        except (codec.CodecError, StateError) as error:
            log.warning("%s is unusable, so the event hook receives only new events. %s", path, error)
            return {}

    def _store(self) -> None:
        """Store durably how far the operator's hook has got in each history file, so that the next agent resumes there.
        This avoids util/atomic.py, which would take the disk space that is reserved for ownership records.
        """
        new = self._state_dir / f"{POSITIONS}.new"
        with new.open("wb") as file:
            file.write(state_file.dumps(self._positions))
            file.flush()
            os.fdatasync(file)
        new.rename(self._state_dir / POSITIONS)
