"""Answers a secondary that compares this host's volumes with its own before a session (ha/containment.py)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from checkpointd.devices.block.tracking.write_evidence import ContentReport, Extents
from checkpointd.ha import start_gate
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.messages import ContentReply, ContentRequest

if TYPE_CHECKING:
    from checkpointd.devices.block.open_volume import OpenVolume
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.base import Domain

log = logging.getLogger(__name__)


def read_content(
    records: OwnershipStore, domain: Domain, volumes: Mapping[str, OpenVolume], extents: Extents
) -> Mapping[str, ContentReport]:
    """Call start_gate.read_content() for a running guest."""
    names, trackers = [*domain.info.disks], domain.disks.trackers if domain.disks else {}
    sources = {disk: volume.source for disk, volume in volumes.items()}
    eras = {names[number]: tracker.read for number, tracker in trackers.items()}
    return start_gate.read_content(records, domain.info.uuid, sources, eras, extents)


class ContentResponder:
    """Reads one request at a time. The secondary repeats a request until it is answered."""

    def __init__(
        self,
        read: Callable[[Extents], Mapping[str, ContentReport]],
        narrow: Callable[[], None],
        run: Callable[[Callable[[], None]], None],
        send: Callable[[ContentReply], object],
    ) -> None:
        """`run` executes a call on the disk thread, which then calls `read` and `send`. `narrow`: see
        DiskCapture.narrow_change_logs().
        """
        self._read = read
        self._narrow = narrow
        self._run = run
        self._send = send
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
            self._send(ContentReply(content))

        if not self._reading:
            self._reading = True
            self._narrow()
            self._run(reply)
