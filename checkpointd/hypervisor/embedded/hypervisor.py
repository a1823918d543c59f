"""Finds, attaches to, ends and starts embedded guests. Implements Hypervisor of hypervisor/base.py."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING

from checkpointd.daemon import paths
from checkpointd.ha.failover_log import lost
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, NoCompleteCheckpointError
from checkpointd.hypervisor.capacity import available_memory
from checkpointd.hypervisor.embedded import incoming, toolstack, volume
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory, read_all, read_domains
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.incoming import EmbeddedIncoming
from checkpointd.util.errors import NoSuchDomainError, StateError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.base import DomainInfo, EndReason, Replica


# -------------------------------------------------------------------- restorer
# Starts an embedded guest from its replica. Implements Restorer of hypervisor/base.py.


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


class EmbeddedHypervisor:
    """Finds, attaches to, ends and starts the embedded guests of one namespace. A primary and a secondary on one
    machine have a namespace each, so that both may have a guest with domid 4.
    """

    process_fence = EmbeddedFence
    creates_volumes = True

    def __init__(self, namespace: str, run_dir: Path | None = None) -> None:
        self.namespace = namespace_directory(namespace, run_dir)
        self._rehearsing = threading.Lock()  # guards the next two
        self._rehearsed = 0.0  # when the last rehearsal began; monotonic, s
        self._lacks = ""  # why that rehearsal failed; "": it did not
        self._run_dir = run_dir

    @property
    def name(self) -> str:
        return "embedded"

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir, self.namespace.name)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        return {name: volume.path_of(self.namespace, info.uuid) for name in info.disks}

    def domains(self) -> list[DomainInfo]:
        return read_domains(self.namespace)

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        domains = self.domains()
        for info in domains:
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                return info
        for namespace, info in read_all(self._run_dir):  # it may live in another namespace
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                if namespace == self.namespace.name:  # it has appeared since the first look
                    return info
                raise NoSuchDomainError(
                    f"domain {info.domid} ({info.name}) lives in the namespace {namespace}, not in "
                    f"{self.namespace.name}: add --namespace {namespace}"
                )
        wanted = " ".join(
            text for text in (f"domid {domid}" if domid is not None else "", f"UUID {uuid}" if uuid else "") if text
        )
        there = ", ".join(f"{info.domid} ({info.name}, {info.uuid})" for info in domains) or "none"
        raise NoSuchDomainError(
            f"no embedded guest with {wanted} in {self.namespace} (guests there: {there}): start one with "
            "`checkpointd guest`"
        )

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Return True: domains() lists only guests that have been started, and never a copy."""
        return True

    def attach(self, domid: int, *, output_limit: int | None = None) -> EmbeddedDomain:
        """Attach an engine. `output_limit` has no effect, because the guest's host holds the output (port.py)."""
        return EmbeddedDomain(self.find(domid=domid))

    def unblock_output(self, info: DomainInfo) -> None:
        with closing(self.attach(info.domid)) as domain:
            domain.output.unplug()

    def ended(self, uuid: str) -> None:
        """Return None always, because nothing is left of an embedded guest that has ended."""

    def handle_shutdown(self, info: DomainInfo, reason: EndReason | None) -> None:
        """Do nothing: the guest's host has cleaned up, and has run the guest anew if that rebooted."""

    def destroy(self, info: DomainInfo) -> None:
        toolstack.destroy(info)

    def require_secondary_host(self) -> None:
        """Do nothing: no setting keeps a host from being a standby of embedded guests."""

    def check_can_restore(self, config: str) -> Problem | None:
        """Rehearse the start of a guest. Callers that come while a rehearsal
        runs share the next one, so that a secondary with many guests need not rehearse for each.
        """
        asked = time.monotonic()
        with self._rehearsing:
            if self._rehearsed < asked:
                self._rehearsed = time.monotonic()
                self._lacks = incoming.rehearse(self.namespace)
            return Problem("guest-host-failed", self._lacks) if self._lacks else None

    def unverified(self, config: str) -> list[str]:
        return []

    def require_allowed(self, info: DomainInfo) -> None:
        """Do nothing: an embedded guest names no programs and no paths."""

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        """Return the file of the guest's disk. The file and its directory are created if they are missing."""
        paths.private(self.namespace)
        return {name: volume.make(self.namespace, info.uuid, size) for name, size in info.disks.items()}

    def check_can_announce(self, config: str) -> None:
        """Return None: an embedded guest has the addresses of its machine."""

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        """Return False: no host starts an embedded guest when it boots."""
        return False

    def restorer(self, failover_log: FailoverLog) -> EmbeddedRestorer:
        return EmbeddedRestorer(self, failover_log.records.state_dir)

    def prepare(self, info: DomainInfo, memory_fd: int, state_dir: Path | None = None) -> EmbeddedIncoming:
        """Start the process that is to run the guest `info` later, with the image `memory_fd` as its memory (pfn p at
        byte p * PAGE_SIZE, the file at least nr_pfns pages long). The image may change until the guest is started.
        `state_dir`: for the start gate when the guest reboots; None: the default one.
        """
        return EmbeddedIncoming(info, memory_fd, self.namespace, state_dir)
