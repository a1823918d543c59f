"""Records the two phases of a host's poweroff as marker files.

The poweroff is first *announced*, so that the other hosts can detect that the entire site powers off. Once it has
*begun*, the agent shuts down the guests that have not moved. The markers are in the run directory, so they need no
quorum, and a reboot removes them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from checkpointd.daemon import paths
from checkpointd.daemon.agent_wake import wake_agent

_ANNOUNCED: Final = "poweroff-announced"
_BEGUN: Final = "poweroff"


def announce(run_dir: Path) -> None:
    """Record that this host is going to power off, and wake the agent. Raises StateError and OSError."""
    _mark(run_dir, _ANNOUNCED)


def begin(run_dir: Path) -> None:
    """Record that the poweroff has begun, so that the agent shuts the guests down. Raises StateError and OSError."""
    _mark(run_dir, _BEGUN)


def is_announced(run_dir: Path) -> bool:
    """Return whether this host has announced its poweroff since it booted."""
    return (run_dir / _ANNOUNCED).exists()


def has_begun(run_dir: Path) -> bool:
    """Return whether this host has begun its poweroff since it booted."""
    return (run_dir / _BEGUN).exists()


def _mark(run_dir: Path, name: str) -> None:
    (paths.private(run_dir) / name).touch()
    wake_agent(run_dir)
