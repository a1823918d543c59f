"""Marks the two phases of a host's poweroff. Its announcement lets the other hosts detect that the entire site powers
off. Once it has begun, the agent shuts down the guests that have not moved.

The markers are in the run directory, so they need no quorum, and end with the host's boot.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from checkpointd.daemon import paths
from checkpointd.daemon.agent_wake import wake_agent

_ANNOUNCED: Final = "poweroff-announced"
_BEGUN: Final = "poweroff"


def announce(run_dir: Path) -> None:
    """Create the first marker, and wake the agent. Raises StateError and OSError."""
    _mark(run_dir, _ANNOUNCED)


def begin(run_dir: Path) -> None:
    """Create the second marker, and wake the agent. Raises StateError and OSError."""
    _mark(run_dir, _BEGUN)


def is_announced(run_dir: Path) -> bool:
    """Return whether announce() was called since the host booted."""
    return (run_dir / _ANNOUNCED).exists()


def has_begun(run_dir: Path) -> bool:
    """Return whether begin() was called since the host booted."""
    return (run_dir / _BEGUN).exists()


def _mark(run_dir: Path, name: str) -> None:
    (paths.private(run_dir) / name).touch()
    wake_agent(run_dir)
