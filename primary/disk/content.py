"""Answers a secondary that compares this host's volumes with its own before a session (ha/containment.py)."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from checkpointd.devices.block.tracking.write_evidence import ContentReport, Extents
from checkpointd.ha import start_gate
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.checksums import LocalChecksums
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.jobs import JobQueue
from checkpointd.wire.control_client import ControlLink
from checkpointd.wire.messages import ContentReply, ContentRequest

if TYPE_CHECKING:
    from checkpointd.devices.block.open_volume import OpenVolume
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import Domain

log = logging.getLogger(__name__)


class ContentResponder:
    """Answers each ContentRequest of the secondary with checksums of this host's volumes, one at a time.

    A request that arrives during a read is dropped. The secondary repeats it until it is answered.
    """

    def __init__(
        self,
        records: OwnershipStore,
        domain: Domain,
        volumes: Mapping[str, OpenVolume],
        capture: DiskCapture,
        jobs: JobQueue[LocalChecksums],
        control: ControlLink,
    ) -> None:
        """Prepare to answer requests for checksums of `volumes` (by disk). The thread of `jobs` reads and replies."""
        self._records = records
        self._domain = domain
        self._volumes = volumes
        self._capture = capture
        self._jobs = jobs
        self._control = control
        self._reading = False  # set by the epoch loop, cleared by the disk thread

    def respond(self, request: ContentRequest) -> None:
        def reply() -> None:
            try:
                content = self._read(request.extents)
            except CheckpointdError as error:
                log.warning("Cannot read the guest's change logs, so protection cannot start. Retrying. %s", error)
                return
            finally:
                self._reading = False
            self._control.send(ContentReply(content))

        if not self._reading:
            self._reading = True
            self._capture.narrow_change_logs()
            self._jobs.submit(reply)

    def _read(self, extents: Extents) -> Mapping[str, ContentReport]:
        info, disks = self._domain.info, self._domain.disks
        names, trackers = [*info.disks], disks.trackers if disks else {}
        sources = {disk: volume.source for disk, volume in self._volumes.items()}
        eras = {names[number]: tracker.read for number, tracker in trackers.items()}
        return start_gate.read_content(self._records, info.uuid, sources, eras, extents)
