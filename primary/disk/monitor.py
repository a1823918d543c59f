"""Checks that the paths of a running guest's disks still name the volumes that it writes to."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from checkpointd.primary.machine import problems
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.devices.block.open_volume import OpenVolume

log = logging.getLogger(__name__)


class VolumePathMonitor:
    """Reports a volume that was replaced, renamed or removed. Replication continues: if the volume was deleted, the
    replica is the only copy that outlasts the guest.
    """

    def __init__(
        self, volumes: Mapping[str, OpenVolume], run: Callable[[Callable[[], None]], None], alarm: Callable[[], object]
    ) -> None:
        """Run the first check. `volumes`: by disk. `run` executes the later ones on another thread, because they wait
        for storage. `alarm` is called for each new problem.
        """
        self.problem: Problem | None = None  # the result of the last check; any thread may read it
        self._volumes = volumes
        self._run = run
        self._alarm = alarm
        self._pending = False
        self._check()

    def tick(self) -> None:
        """Start a check, unless one is pending."""
        if not self._pending:
            self._pending = True
            self._run(self._check)

    def _check(self) -> None:
        moved = {disk: str(volume.path) for disk, volume in self._volumes.items() if not volume.is_at_path()}
        problem = problems.volume_path_changed(moved) if moved else None
        if problem and problem != self.problem:
            log.error("%s", problem)
            self._alarm()
        self.problem, self._pending = problem, False
