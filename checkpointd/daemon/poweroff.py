"""Marks the last phase of a host's poweroff, in which the agent shuts down the guests that have not moved.

The marker is in the run directory, so it needs no quorum, and ends with the host's boot.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from checkpointd.daemon import paths
from checkpointd.daemon.agent_wake import wake_agent

_MARKER: Final = "poweroff"


def begin(run_dir: Path) -> None:
    """Create the marker, and wake the agent. Raises StateError and OSError."""
    (paths.private(run_dir) / _MARKER).touch()
    wake_agent(run_dir)


def has_begun(run_dir: Path) -> bool:
    """Return whether begin() was called since the host booted."""
    return (run_dir / _MARKER).exists()
