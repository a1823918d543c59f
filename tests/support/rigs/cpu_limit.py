"""A limit on the CPU time of processes, through the CPU controller of cgroup v1 or v2."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from checkpointd.util.closing import Closing

V1, V2 = Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup")
PERIOD_US = 100_000  # the kernel's default; the processes stop for the rest of a period once they have used their share
THREADS = 8  # the group competes with other work like this many threads; as one, it might not get its share


def _root() -> Path | None:
    controllers = V2 / "cgroup.subtree_control"
    if controllers.exists() and "cpu" in controllers.read_text().split():
        return V2
    return V1 if (V1 / "cpu.cfs_quota_us").exists() else None


def no_cpu_controller() -> str:
    """Return why this machine cannot limit CPU time, or "" if it can."""
    return "" if (root := _root()) and os.access(root, os.W_OK) else "needs a writable CPU controller of cgroups"


class CpuLimit(Closing):
    """A new cgroup. The children of its processes belong to it too."""

    def __init__(self) -> None:
        root = _root()
        assert root, no_cpu_controller()
        self._path = Path(tempfile.mkdtemp(prefix="checkpointd-test-", dir=root))
        name, of_thread = ("cpu.weight", 100) if root == V2 else ("cpu.shares", 1024)
        (self._path / name).write_text(str(THREADS * of_thread))

    def add(self, pids: Iterable[int]) -> None:
        _move(pids, self._path)

    def set(self, share: float | None) -> None:
        """Limit all processes together to this share of one core. None: no limit."""
        quota = share and round(share * PERIOD_US)
        if self._path.parent == V2:
            (self._path / "cpu.max").write_text(f"{quota or 'max'} {PERIOD_US}")
        else:
            (self._path / "cpu.cfs_quota_us").write_text(str(quota or -1))

    def close(self) -> None:
        _move(map(int, (self._path / "cgroup.procs").read_text().split()), self._path.parent)
        self._path.rmdir()


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))
