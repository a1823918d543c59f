"""A failed attempt to protect a guest, and the file in which a primary that exits leaves one for its agent.

The agent cannot take that from the process, because systemd may have restarted it between two polls.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from checkpointd.util import codec
from checkpointd.util.problem import Problem


@codec.serializable
@dataclass(frozen=True, slots=True)
class Failure:
    """A failed attempt to protect a guest."""

    at_ns: int  # by the owner's monotonic clock; it distinguishes repetitions of one problem
    problem: Problem  # the refusal or the error

    @property
    def note(self) -> str:
        return f"Last failure: {self.problem.message}"


def store_exit(run_dir: Path, uuid: str, problem: Problem) -> None:
    """Record why a guest's primary exits. Does nothing on a host without an agent, or if the write fails."""
    with suppress(OSError):
        _file(run_dir, uuid).write_bytes(codec.dumps(Failure(time.monotonic_ns(), problem)))


def last_exit(run_dir: Path, uuid: str) -> Failure | None:
    """Return what store_exit() has last recorded. None: nothing, or it is being written."""
    return codec.load_if_valid(Failure, _file(run_dir, uuid))


def _file(run_dir: Path, uuid: str) -> Path:
    return run_dir / "services" / f"primary-{uuid}.exit"
