"""A failed attempt to protect a guest, and the files in which a primary leaves one for its agent or supervisor.

The agent and the supervisor cannot query the process instead: systemd may have restarted it between two polls.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.util import codec
from checkpointd.util.atomic import put_volatile
from checkpointd.util.problem import Problem

# ns for which a state error is recent. That is longer than systemd needs for the next attempt, and shorter than the
# default --engine-restart-timeout, so only repeated errors cause a failover.
STATE_ERROR_NS: Final = 5_000_000_000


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
    """Return why the guest's primary has last exited, as store_exit() has recorded it; None without a valid record."""
    return codec.load_if_valid(Failure, _file(run_dir, uuid))


def store_state_error(run_dir: Path, uuid: str, problem: Problem) -> None:
    """Record that a guest's primary exits because of its state directory. Does nothing if the write fails."""
    with suppress(OSError):
        put_volatile(_state_error_file(run_dir, uuid), codec.dumps(Failure(time.monotonic_ns(), problem)))


def has_recent_state_error(run_dir: Path, uuid: str) -> bool:
    """Return whether the guest's primary has exited because of its state directory within the last STATE_ERROR_NS."""
    last = codec.load_if_valid(Failure, _state_error_file(run_dir, uuid))
    return last is not None and 0 <= time.monotonic_ns() - last.at_ns < STATE_ERROR_NS


def _state_error_file(run_dir: Path, uuid: str) -> Path:
    return run_dir / "state-errors" / uuid


def _file(run_dir: Path, uuid: str) -> Path:
    return run_dir / "services" / f"primary-{uuid}.exit"
