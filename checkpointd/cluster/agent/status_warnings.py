"""Collects the warnings of `checkpointd status` for the metrics, so that each raises an alert without its own rule.

The command queries etcd, every agent and the state directory, any of which can hang. So it runs as a separate process,
and a scrape never waits for it. Without scrapes, it never runs.
"""

from __future__ import annotations

import json
import logging
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from checkpointd.util.problem import ProblemCode
from checkpointd.util.spawn import module_command
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

PERIOD: Final = 120.0  # s between two runs; each takes about a second of CPU time, and no warning is urgent
TIMEOUT: Final = 60.0  # s; longer than all timeouts of the command together
FAILED: Final[ProblemCode] = "command-failed"  # reported if the warnings are unknown
_NICE: Final = ("nice", "-n", "20")  # it would otherwise inherit the priority of the checkpoints


def read_warnings(run_dir: Path, state_dir: Path) -> Sequence[str]:
    """Run `checkpointd status` for up to TIMEOUT seconds, and return its distinct warning codes, or FAILED."""
    command = module_command(
        "checkpointd.cli.main", "status", "--json", f"--run-dir={run_dir}", f"--state-dir={state_dir}"
    )
    try:
        done = subprocess.run([*_NICE, *command], stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT)
        return sorted({warning["code"] for warning in json.loads(done.stdout)["warnings"]})
    except (OSError, ValueError, KeyError, subprocess.TimeoutExpired) as error:
        log.warning("The metrics omit the warnings of `checkpointd status` (%r). Run it to find the cause.", error)
        return [FAILED]


class StatusWarnings:
    """Caches the warning codes from `read`, and refreshes them in the background. Thread-safe. `clock` returns s."""

    def __init__(self, read: Callable[[], Sequence[str]], clock: Callable[[], float] = time.monotonic) -> None:
        self._read, self._clock = read, clock
        self.job = JobThread("status-warnings")
        self._codes: Sequence[str] = ()
        self._due = clock()

    def codes(self) -> Sequence[str]:
        """Return the cached warning codes of `checkpointd status`, and start a background refresh if one is due."""
        if (now := self._clock()) >= self._due:
            self._due = now + PERIOD
            self.job.start(self._refresh)
        return self._codes

    def _refresh(self) -> None:
        self._codes = self._read()
