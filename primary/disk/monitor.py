"""Monitors the volumes of a running guest: that they work, and that their paths still name them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.fitness_monitor import Probe
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.tracking.storage_probe import StorageProbe
from checkpointd.primary.machine import problems
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.devices.block.open_volume import OpenVolume
    from checkpointd.hypervisor.base import Disks

log = logging.getLogger(__name__)

PROBE_INTERVAL: Final = 1.0  # s; each probe reads one block of each volume
OBSERVE_INTERVAL_NS: Final = 250_000_000  # between two readings of the guest's own I/O
# How long an error that the guest has received counts as evidence. It stays recorded if the storage works again.
ERROR_EVIDENCE_NS: Final = 15_000_000_000


class StorageMonitor:
    """Determines whether the guest's volumes work, from the guest's own I/O, and from a probe in case it is idle."""

    def __init__(self, disks: Disks, volumes: Mapping[str, OpenVolume], clock: Callable[[], int]) -> None:
        self._disks = disks
        self._clock = clock
        self._volumes = [StorageProbe(str(volume.path), volume.source) for volume in volumes.values()]
        self._calls = io_stall.PendingCalls()
        hung = io_stall.hung("the guest's volumes")
        self._probe = Probe("storage", self._test, clock, interval=PROBE_INTERVAL, hung=hung)
        self._due_ns = 0
        self._guest_stall: io_stall.Stall | None = None
        self._guest_error: Problem | None = None
        self._error_ends_ns = 0

    def start(self) -> None:
        self._probe.start()

    def close(self) -> None:
        self._probe.close()

    def observe(self) -> None:
        """Update whether the guest's disk I/O has stalled or failed, at most once per OBSERVE_INTERVAL_NS.

        Epoch loop thread only. Raises HypervisorError.
        """
        if (now_ns := self._clock()) >= self._due_ns:
            self._due_ns = now_ns + OBSERVE_INTERVAL_NS
            if self._guest_error is None or self._disks.retries_errors:
                self._error_ends_ns = now_ns + ERROR_EVIDENCE_NS
            self._guest_stall, self._guest_error = self._disks.stall(), self._disks.io_error()

    @property
    def is_waiting(self) -> bool:
        """Whether the guest's requests to a volume make no progress. A Xen guest cannot suspend meanwhile."""
        return io_stall.is_waiting(self._guest_stall)

    def responds(self) -> bool:
        """Return whether the guest's volumes work now: they have passed their last probe, report no I/O error, and have
        no request that has been stalled for io_stall.WAITING seconds. Thread-safe.
        """
        return self._guest_error is None and self._probe.evidence().ok and not io_stall.is_waiting(self._longest)

    @property
    def has_error(self) -> bool:
        """Whether a volume of the guest had an I/O error, as of the last observe()."""
        return self._guest_error is not None

    @property
    def stall(self) -> io_stall.Stall | None:
        """The longest stall of I/O to a volume if it has lasted for io_stall.LIMIT s, else None. Thread-safe."""
        stall = self._longest
        return stall if stall and stall.hung else None

    def evidence(self) -> Evidence:
        """Return the storage's fitness: the worst of a recent I/O error, a stalled request, and the last probe."""
        error = self._guest_error if self._clock() < self._error_ends_ns else None
        return Evidence.worst([Evidence.of(error), io_stall.evidence(self._longest), self._probe.evidence()])

    @property
    def _longest(self) -> io_stall.Stall | None:
        return io_stall.longest([self._guest_stall, self._calls.oldest()])

    def _test(self) -> Evidence:
        for volume in self._volumes:
            with self._calls.timing(volume.name):
                if problem := volume.test():
                    return Evidence.of(problem)
        return OK


class VolumePathMonitor:
    """Reports a volume that was replaced, renamed or removed. Replication continues: if the volume was deleted, the
    replica is the only copy that outlasts the guest.
    """

    def __init__(
        self, volumes: Mapping[str, OpenVolume], run: Callable[[Callable[[], None]], None], alarm: Callable[[], object]
    ) -> None:
        """Check at once that the path of each of `volumes` (by disk) still names it. `run` executes the later checks on
        another thread, because they wait for storage. `alarm` is called for each new problem.
        """
        self.problem: Problem | None = None  # the result of the last check; any thread may read it
        self._volumes = volumes
        self._run = run
        self._alarm = alarm
        self._pending = False
        self._check()

    def tick(self) -> None:
        """Start a check that each path still names the guest's volume, unless one is pending."""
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
