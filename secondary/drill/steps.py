"""The blocking steps of one drill. Each runs on the drill thread, and returns an event for the machine."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from checkpointd.daemon.drill import DrillSettings
from checkpointd.daemon.units import SECOND, format_size
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.hypervisor.drill import CopySpec, DrillBackend, DrillCopy, EpochState, ProbeAccess
from checkpointd.secondary.drill.machine import Confirmed, Copied, Event, Removed, Resumed, abort, failure
from checkpointd.secondary.guest.snapshot import ReplicaSnapshot
from checkpointd.secondary.machine.problems import internal_error
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, UnsupportedGuestError
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)


class DrillSteps:
    """Owns the snapshot, the disk overlay and the copy of one drill."""

    def __init__(
        self, backend: DrillBackend, settings: DrillSettings, verify_volumes: Callable[[], Problem | None]
    ) -> None:
        self.snapshot = ReplicaSnapshot(settings.buffer)
        self.access = ProbeAccess()  # set by resume()
        self.copied_percent = 0
        self._backend, self._settings, self._verify_volumes = backend, settings, verify_volumes
        self._copied = 0  # pages
        self._overlay: DiskOverlay | None = None
        self._copy: DrillCopy | None = None
        self._state: EpochState | None = None  # set by copy(), unless the copy is booted

    # ------------------------------------------------------------ on any thread, without blocking

    def problem(self) -> Problem | None:
        """Return why the drill's snapshot or disk overlay has become unusable, or None. Such a problem is the real
        cause of any later failure of the drill's copy.
        """
        disks, overlay = self.snapshot.disks, self._overlay
        excess = f"more than {format_size(self._settings.buffer)} of its disks. Increase --buffer"
        if disks and disks.error:
            return failure(disks.error)
        if self.snapshot.ended:
            return abort(self.snapshot.ended)
        if disks and disks.overflowed:
            return abort(f"The guest has overwritten {excess}, or use a shorter probe.")
        return abort(f"The copy has overwritten {excess}.") if overlay and overlay.fill >= 1 else None

    def interrupt(self) -> None:
        """Make the current step and all later ones fail soon, except remove()."""
        self.snapshot.end("The drill has ended.")
        if (copy := self._copy) is not None:
            copy.interrupt()

    # ------------------------------------------------------------ on the drill thread

    def attempt(self, step: Callable[[], Event]) -> Event:
        """Run `step`, which is copy(), resume() or confirm(). Return its event, or a Problem if it fails."""
        try:
            event = self.problem() or step()
        except UnsupportedGuestError as error:
            event = Problem("drill-aborted", str(error))
        except Exception as error:  # noqa: BLE001 - a drill must not end the protection of any guest
            event = failure(_described(error))
        return self.problem() or event

    def copy(self) -> Event:
        """Create the drill's copy of the guest, and fill its memory from the replica's snapshot, if that has any."""
        snapshot = self.snapshot
        snapshot.wait_attached()
        self._overlay = DiskOverlay(snapshot.disks, self._settings.buffer) if snapshot.disks else None
        boots = snapshot.disk_epoch is not None
        spec = CopySpec(snapshot.info, snapshot.static_records, snapshot.pages, self._overlay, boots=boots)
        self._copy = self._backend.copy(spec)
        if problem := self.problem():  # interrupt() may have found no copy
            return problem
        self._copy.create()
        failpoints.point("drill.created")
        if snapshot.disk_epoch is not None:
            return Copied(snapshot.disk_epoch)
        self._state = snapshot.copy(self._write)
        failpoints.point("drill.copied")
        return Copied(self._state.epoch)

    def _write(self, pfns: Sequence[int], data: bytes) -> None:
        assert self._copy is not None, "copy() has set it"
        self._copy.write(pfns, data)
        self._copied += len(pfns)
        self.copied_percent = min(100, 100 * self._copied // self.snapshot.pages)
        failpoints.point("drill.pages-written")

    def resume(self) -> Event:
        """Start the drill's copy of the guest, wait for evidence that it runs, and prepare the probe's network."""
        assert self._copy is not None, "copy() has set it"
        if self._state is None:
            self._copy.boot()
        else:
            self._copy.start(self._state)
        failpoints.point("drill.started")
        evidence = self._copy.verify(self._settings.timeout_ns / SECOND)
        if self._settings.probe:
            self.access = self._copy.probe_access(self._settings.probe_source)
        failpoints.point("drill.verified")
        return Resumed(evidence)

    def confirm(self) -> Event:
        """Check the volumes as a failover does, and check that the drill's copy still runs."""
        assert self._copy is not None, "copy() has set it"
        failpoints.point("drill.probed")
        if problem := self._verify_volumes():
            return failure(f"The replica is damaged. {problem}")
        if reason := self._copy.ended():
            return failure(f"The copy has started, but then {reason}")
        return Confirmed()

    def remove(self) -> Removed:
        """Destroy the drill's copy and its disk overlay. Call interrupt() first. May be repeated after an error."""
        try:
            failpoints.point("drill.removing")
            if self._overlay is not None:
                self._overlay.unblock()
            if self._copy is not None:
                self._copy.close()
        except Exception as error:  # noqa: BLE001 - as in attempt()
            return Removed(_described(error))
        finally:
            overlay, self._overlay = self._overlay, None
            if overlay is not None:
                overlay.close()
                overlay.drop()
        return Removed()


def _described(error: Exception) -> str:
    """Return the text of a step's error, and log the traceback of a bug."""
    if isinstance(error, CheckpointdError | OSError):
        return str(error)
    log.error("A step of the drill has failed. %s", internal_error(error), exc_info=error)
    return str(internal_error(error))
