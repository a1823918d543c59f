"""Starts an embedded guest from its replica. Implements Restorer of hypervisor/base.py."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.ha.failover_log import lost
from checkpointd.hypervisor.base import PAGE_SIZE, NoCompleteCheckpointError
from checkpointd.hypervisor.capacity import available_memory
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.base import DomainInfo, Replica
    from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
    from checkpointd.hypervisor.embedded.incoming import EmbeddedIncoming


class EmbeddedRestorer:
    """Starts one embedded guest from its replica, whose image becomes the guest's memory. The process that will run the
    guest is started beforehand, while epochs still arrive, so that start() is quick.
    """

    def __init__(self, hypervisor: EmbeddedHypervisor, state_dir: Path | None = None) -> None:
        """`state_dir`: see EmbeddedHypervisor.prepare()."""
        self._state_dir = state_dir
        self._hypervisor = hypervisor
        self._incoming: EmbeddedIncoming | None = None

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        """Do nothing, because start() gets the description, too."""

    def prepare(self, info: DomainInfo, replica: Replica) -> None:
        if self._incoming is not None and not self._incoming.waits:
            self.discard()
        if self._incoming is None:
            self._incoming = self._hypervisor.prepare(info, replica.fd, self._state_dir)

    def committed(self, replica: Replica) -> None:
        """Do nothing, because the guest will run on the image itself."""

    def start(self, info: DomainInfo, replica: Replica, *, paused: bool) -> DomainInfo:
        if not replica.is_complete:
            raise StateError("the replica is not one whole epoch: it is not started")
        self.prepare(info, replica)
        assert self._incoming is not None
        try:
            started = self._incoming.start(
                replica.context, replica.devices, bytes(replica.populated), paused=paused, term=info.promoted_term
            )
        except BaseException:
            self.discard()  # the next try begins with a fresh domain
            raise
        self._incoming = None
        return started

    def resume(self, left: FailoverRecord) -> int:
        """Find the guest that an earlier process of the secondary has started, and return its domid. A domain with its
        UUID is certainly that guest, because one that was not started has ended with its creator.
        """
        for info in self._hypervisor.domains():
            if info.uuid == left.uuid:
                return info.domid
        raise NoCompleteCheckpointError(lost(left))

    def status(self) -> None:
        return None

    def check_can_restore(self, info: DomainInfo, in_memory: int) -> Problem | None:
        """Rehearse a start, and check that this host has enough memory left for pages that are all zero in the replica:
        they take memory once the guest writes to them.
        """
        if lack := self._hypervisor.check_can_restore(""):
            return lack
        more, free = info.ram_pages * PAGE_SIZE - in_memory, available_memory()
        if in_memory and more > free:
            return Problem(
                "insufficient-memory",
                f"This host has {free >> 20} MiB of memory left, and the guest may need {more >> 20} MiB "
                "more than its replica occupies.",
                "Free memory on this host.",
            )
        return None

    def unverified(self, info: DomainInfo) -> list[str]:
        return []

    def problem(self) -> None:
        return None

    def discard(self) -> None:
        if self._incoming is not None:
            self._incoming.discard()
            self._incoming = None

    def purge(self, uuid: str) -> None:
        """Undo prepare(). What an earlier process had prepared has ended with that process."""
        self.discard()
