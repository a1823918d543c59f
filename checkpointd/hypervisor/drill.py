"""The interface through which a failover drill runs a copy of a replica (docs/design/drill.md).

A backend never reads the replica for a drill. The secondary passes it the pages, so that no commit or failover can wait
for the backend.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay
    from checkpointd.native import Bitmap
    from checkpointd.util.domain_info import DomainInfo


@dataclass(frozen=True, slots=True)
class CopySpec:
    """The description and the disks from which a drill's copy is built. Its pages and CPU state are passed later."""

    info: DomainInfo
    static_records: bytes
    pages: int  # the number of populated pages in the replica when the drill starts
    # The copy's disks; None: the guest has none. Their content is final only from DrillCopy.start() on, so nothing may
    # cache an earlier read. The secondary unblocks the overlay before DrillCopy.close(), and closes it afterwards.
    overlay: DiskOverlay | None
    boots: bool = field(default=False, kw_only=True)  # the guest is mirrored: boot() replaces write() and start()


@dataclass(frozen=True, slots=True)
class EpochState:
    """The number, CPU state, device state and populated pfns of one committed epoch, from which a drill starts."""

    epoch: int
    context: bytes
    devices: bytes
    populated: Bitmap


@dataclass(frozen=True, slots=True)
class ProbeAccess:
    """The network namespace and the environment with which a probe reaches a drill's copy, until the copy is closed."""

    namespace: str = ""  # path of the network namespace to enter, e.g. below /proc; "": the host's
    environment: Mapping[str, str] = field(default_factory=dict)  # variables for the probe


class DrillCopy(Protocol):
    """A copy of a guest that is never promoted. It reaches neither the network nor the volumes, also after this process
    has died. It shares no name, UUID or device with the guest, so a failover may run while it exists.

    One thread calls the methods, in the order of their definitions, and any thread may call interrupt(). Those from
    create() to probe_access() may block, and raise CheckpointdError and OSError. After an error, only close() is
    called.
    """

    def create(self) -> None:
        """Build the drill's isolated copy of the guest, without its pages, and without running it."""
        ...

    def write(self, pfns: Sequence[int], data: bytes) -> None:
        """Populate pages of the copy, and write `data` to them, 4096 bytes each. `pfns`: ascending, at most 512. The
        caller passes every populated page, even if it is all zero. A later call may repeat a page.
        """
        ...

    def start(self, state: EpochState) -> None:
        """Load CPU and device `state` into the drill's copy, free its pages outside `state.populated`, and run it."""
        ...

    def boot(self) -> None:
        """Boot the copy from its disks."""
        ...

    def verify(self, timeout: float) -> str:
        """Wait up to `timeout` seconds for evidence that the guest's own code has resumed or booted, and return it as
        a clause, e.g. "its kernel runs". Raises HypervisorError without such evidence.
        """
        ...

    def probe_access(self, address: str) -> ProbeAccess:
        """Connect the copy to a network that has only the probe. `address`: the probe's own, such as "192.0.2.9/24";
        "": the backend's default. Not called for a drill without a probe.
        """
        ...

    def ended(self) -> str | None:
        """Return why the started copy no longer runs, e.g. "it has crashed"; None: it runs."""
        ...

    def interrupt(self) -> None:
        """Make the call in progress and all later ones fail soon, except close(). Never blocks, also after close()."""
        ...

    def close(self) -> None:
        """Remove all of the copy. Idempotent. Raises CheckpointdError or OSError if something remains."""
        ...


class DrillBackend(Protocol):
    """Creates the isolated copies of replicas for the drills on one host (Hypervisor.drills). Thread-safe."""

    def copy(self, spec: CopySpec) -> DrillCopy:
        """Return a DrillCopy, which allocates nothing until create(). Never blocks. Raises UnsupportedGuestError."""
        ...

    def remove_orphans(self) -> None:
        """Remove the copies that dead secondary processes have left. Logs errors."""
        ...
