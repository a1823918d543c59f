"""Records that a guest's protection was ended on purpose, so that monitoring does not report the guest as missing.

The primary has exited by then, so it leaves an empty file in the run directory, which the agent exports as a metric.
Errors are ignored: a marker that is lost only causes an alert.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

VALID_FOR: Final = 3600  # s; outlasts a restart of Prometheus, and expires because another host may protect the guest
_SUFFIX: Final = ".stopped"


def create(run_dir: Path, uuid: str) -> None:
    with suppress(OSError):
        (run_dir / f"{uuid}{_SUFFIX}").touch(0o600)


def remove(run_dir: Path, uuid: str) -> None:
    with suppress(OSError):
        (run_dir / f"{uuid}{_SUFFIX}").unlink()


def recent(run_dir: Path, now: float) -> list[str]:
    """Return the UUIDs of guests whose protection was ended on purpose within VALID_FOR s of the Unix time `now`."""
    uuids = []
    for path in run_dir.glob(f"*{_SUFFIX}"):
        with suppress(OSError):  # a primary has just removed it
            if abs(now - path.stat().st_mtime) < VALID_FOR:  # a clock that is set back must not suppress the alert
                uuids.append(path.stem)
    return uuids
