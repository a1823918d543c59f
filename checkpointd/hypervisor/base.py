"""The Python half of the hypervisor port: what primary and secondary need of a hypervisor, and no more.

An engine uses a Domain and its Guard. A standby uses a Restorer, which reads a Replica. Domain and Restorer come from a
Hypervisor.

The C half is csrc/hypervisor.h: the table of functions that the native pause calls. Nothing in this file is called
during a pause. The adapters are `embedded` and `xen`, beside this file. The port's conformance tests run on both, on
Xen without those that are marked `embedded_only` (tests/system/xen/test_inside.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

# Imported here for the users of the port, who need these classes, too.
from checkpointd.util.domain import DomainInfo as DomainInfo  # noqa: TC001
from checkpointd.util.domain import EndReason as EndReason  # noqa: TC001
from checkpointd.util.domain import HostIdentity as HostIdentity  # noqa: TC001
from checkpointd.util.errors import HypervisorError

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from checkpointd.block.stall import Stall
    from checkpointd.block.tracking.tracker import Tracker
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.native import Bitmap
    from checkpointd.native.write_log import WriteLog
    from checkpointd.net.base import OutputBuffer
    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.messages import End, Invalidate
    from checkpointd.wire.sockets import Endpoint

PAGE_SIZE = 4096  # bytes; the only page size of the stream (libxc stream, domain header)
EXTENT_PAGES = 512  # CK_EXTENT_PAGES in hypervisor.h


@dataclass(frozen=True, slots=True)
class UnsafeOptions:
    """The dangers that the user accepts, each by an option."""

    disk: bool  # --unsafe-disk: writable disks, which are not replicated
    output: bool  # --unsafe-output: networks whose output cannot be held
    untested: bool  # --unsafe-untested-xen: a release of Xen that the adapter was never tested on
    settings: tuple[str, ...] = ()  # a secondary's allow-guest-settings (toolstack/permissions.py)


@dataclass(frozen=True, slots=True)
class PeerEndpoint:
    """What a Guard needs to tell a session's secondary that the engine was lost (docs/wire-protocol.md, 4.8)."""

    session: int
    term: int
    endpoint: Endpoint  # where the secondary listens, and its public key
    keys: KeyPair  # of the primary


@dataclass(frozen=True, slots=True)
class SavedConfig:
    """The description of a guest at the beginning of a saved stream, from which a toolstack builds the domain anew."""

    text: str  # JSON
    max_pages: int | None = None  # so many pages of memory the domain may have at most; None: no limit


class EngineSupervisor(Protocol):
    """Speaks to the secondary in the engine's name once the engine has ended or died. For a Xen guest this is the
    watcher.
    """

    def set_peer(self, contact: PeerEndpoint) -> None:
        """Remember the secondary of the engine's new session. If the engine dies, the guard tells this secondary."""
        ...

    def hand_over(self, word: Invalidate | End) -> None:
        """Take over the engine's last message, which the secondary has not answered. Once the domain is closed, the
        guard repeats the message for a while.
        """
        ...

    def report_failure(self) -> None:
        """Tell the secondary from now on, also after close(), that the engine ends because of an error of its own. If
        the secondary heard nothing, it would fence this host.
        """
        ...


class NullSupervisor:
    """A Guard that does nothing. It is enough where the secondary can ask the guest's host whether an engine is
    attached.
    """

    def set_peer(self, contact: PeerEndpoint) -> None: ...

    def hand_over(self, word: Invalidate | End) -> None: ...

    def report_failure(self) -> None: ...


class Disks(Protocol):
    """A guest's disks, whose writes are recorded for the engine (csrc/write_log.h).

    What the guest writes goes to its disks as always, and never waits for the standby. The recorder is shared with
    whoever serves the disks, and outlives the engine.
    """

    @property
    def recorder(self) -> WriteLog: ...

    @property
    def trackers(self) -> Mapping[int, Tracker]:
        """The persistent change tracking of each disk that has any, by its place in DomainInfo.disks."""
        ...

    def watch(self) -> None:
        """Have each write recorded from now on. Call Recorder.set_guest() first. Writes that were not recorded have
        ended once this returns, so read() shows them; and `recorder` knows to which regions they went. A copy that is
        under way goes on. Raises HypervisorError.
        """
        ...

    def copy(self, disk: int, regions: Sequence[int]) -> None:
        """Have some regions of a disk recorded, too. `disk`: its place in DomainInfo.disks. Returns at once;
        `recorder.copy_left` says how much is left. The guest may write meanwhile. Raises HypervisorError.
        """
        ...

    def read(self, disk: int, region: int) -> bytes:
        """Return what a region of a disk is now. Any thread may call this. It takes as long as the disk does. Raises
        OSError.
        """
        ...

    def stall(self) -> Stall | None:
        """Return the volume whose I/O hangs, if any. Never blocks. Call it at least once a second."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable once the recorder is half full, so that an epoch has to end soon.
        Read 8 bytes to make it unreadable again. The domain owns the descriptor.
        """
        ...


class Domain(Protocol):
    """One guest with the engine that is attached to it. close() detaches the engine, and so does the death of its
    process. The guest's host then drops all mappings, ends the dirty log and resumes the guest if it was suspended. The
    guest's output stays held or open, as it was.
    """

    @property
    def info(self) -> DomainInfo: ...

    @property
    def table(self) -> int:
        """Address of the domain's `struct ck_hypervisor` (csrc/hypervisor.h), valid until close()."""
        ...

    @property
    def output(self) -> OutputBuffer: ...

    @property
    def disks(self) -> Disks | None:
        """The disks that are part of the guest's epochs, as `info.disks` lists them. None: there are none."""
        ...

    @property
    def unsafe(self) -> list[str]:
        """Parts of the guest that the user has allowed to go unprotected, such as its disks. `status` shows them."""
        ...

    @property
    def unlogged(self) -> frozenset[int]:
        """Pfns of pages that programs of the host write to as well. The dirty log does not show their writes."""
        ...

    @property
    def supervisor(self) -> EngineSupervisor: ...

    def configuration(self) -> SavedConfig:
        """Describe the guest for the beginning of a saved stream, so that a toolstack can build the domain anew."""
        ...

    def static_records(self) -> bytes:
        """Return how the guest's stream begins: image header, domain header, static records and STATIC_DATA_END."""
        ...

    def enable_dirty_log(self) -> None:
        """Begin the dirty log, with no page dirty. The caller then has to send every page, because no earlier log is
        trusted.
        """
        ...

    def ended(self) -> EndReason | None:
        """Return why the guest has ended. None: it has not, be it running, suspended or paused."""
        ...

    def is_alive(self) -> bool:
        """Ask the guest's host whether the guest still runs or can run on. Call this right before telling the secondary
        something that cannot be taken back. ended() is not enough then: it learns that the host was killed only once
        the kernel has unmapped the guest, and never learns that the host was stopped.
        """
        ...

    @property
    def problem(self) -> str | None:
        """Why the guest, which lives, cannot be protected any longer, in one sentence. None: it can."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the guest may have ended. Call ended() then to learn whether
        it has.
        """
        ...

    def pause(self) -> None:
        """Pause the guest as an operator would. It stays paused until unpause(), even if this process dies."""
        ...

    def unpause(self) -> None: ...

    def close(self) -> None: ...


class Hypervisor(Protocol):
    """The hypervisor of one host, with its toolstack: finds, attaches to, ends and starts guests."""

    @property
    def name(self) -> str: ...

    @property
    def process_fence(self) -> Callable[[HostIdentity], Fence] | None:
        """The function that makes the fence of a guest, where the guest's host is a process on this machine (embedded).
        None: the guest's host is a whole machine (Xen), which only a command of the operator's can fence.
        """
        ...

    @property
    def creates_volumes(self) -> bool:
        """Whether volumes() creates a missing volume. Otherwise the administrator creates and assigns each one."""
        ...

    def records(self, state_dir: Path) -> OwnershipStore:
        """Return the ownership records of this host."""
        ...

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        """Return the path that each of `info.disks` has on this host, whether or not a volume exists there."""
        ...

    # ------------------------------------------------------------ guests that run here

    def domains(self) -> list[DomainInfo]:
        """Describe every domain that has not ended. Raises HypervisorError."""
        ...

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        """Find a domain by domid, UUID or both. Raises NoSuchDomainError, whose message lists the domains here."""
        ...

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Return whether this domain is a guest that may run. False: it is a copy that the toolstack is still
        receiving, or what is left of a guest that the toolstack has sent to another host.

        `promoted`: this host has started the guest of that UUID from a replica. Raises HypervisorError while the
        toolstack is creating or destroying the domain: ask again later.
        """
        ...

    def attach(self, domid: int, *, output_limit: int | None = None) -> Domain:
        """Attach this process to a guest as its engine. Raises NoSuchDomainError, DomainBusyError (another engine is
        attached), HypervisorError.

        `output_limit`: how many bytes of the guest's output the engine can hold. None: this engine holds none, and
        leaves the output as it is, open or shut. The host of an embedded guest holds the output itself, and ignores the
        limit.
        """
        ...

    def unblock_output(self, info: DomainInfo) -> None:
        """Let out all output of the guest that a dead engine has left held, and hold nothing from now on. Call this
        only once no standby can have a replica of the guest. Raises DomainBusyError while an engine is attached, and
        HypervisorError.
        """
        ...

    def ended(self, uuid: str) -> tuple[DomainInfo, EndReason] | None:
        """Find a domain of this guest that has ended, and that the toolstack has still not destroyed. None: there is
        none.
        """
        ...

    def handle_shutdown(self, info: DomainInfo, reason: EndReason | None) -> None:
        """Clean up after a domain that has ended: destroy it, and create it anew if its configuration says so. Does so
        only if the toolstack itself does not. Call this once no engine is attached. `reason`: why the domain has ended;
        None: it lives on. Raises HypervisorError. May take minutes.
        """
        ...

    def destroy(self, info: DomainInfo) -> None:
        """End the domain at once, as a power cut would. Raises HypervisorError."""
        ...

    # ------------------------------------------------------------ guests that are to run here

    def require_secondary_host(self) -> None:
        """Raise UsageError if a setting of this host keeps it from being a standby."""
        ...

    def check_can_restore(self, config: str) -> str:
        """Say why this host could not start a guest from a replica; "": it could, as far as can be tried without a
        replica. `config`: the configuration of a Xen guest, as xl has it. Takes a second, or longer if the host's file
        systems hang.
        """
        ...

    def unverified(self, config: str) -> list[str]:
        """Name what a start of the guest needs and check_can_restore() cannot test. Performs no I/O."""
        ...

    def require_allowed(self, info: DomainInfo) -> None:
        """Raise HypervisorError if starting this guest would make this host execute or write something that its
        administrator has not allowed. Performs no I/O.
        """
        ...

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        """Return where this host has the guest's disks, by the names in `info.disks`: block devices or raw files. While
        this host stands by for the guest, nobody else may write to them. Raises HypervisorError, which says what to do,
        if there is none for a disk.
        """
        ...

    def check_can_announce(self, config: str) -> str:
        """Say why this host could not tell its network where the guest is once it runs here; "": it could, or the guest
        has no network. `config`: see check_can_restore().
        """
        ...

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        """Return whether this host starts the guest whenever the host boots. After a failover the guest would then run
        twice.
        """
        ...

    def restorer(self, activations: FailoverLog) -> Restorer:
        """Make the Restorer of one guest. It notes in `activations` how far the start of the guest has come. Raises
        HypervisorError.
        """
        ...


# -------------------------------------------------------------------- the receiving half


class Replica(Protocol):
    """A guest's memory and registers as of the last committed epoch, kept by a standby and read by a Restorer.

    Read the attributes under `lock`, or while no epoch can be committed. Pages may be read at any time, but a page that
    is read during a commit may be half old and half new.
    """

    nr_pfns: int
    epoch: int | None  # number of the last committed epoch; None: the image holds no whole epoch
    context: bytes  # the tail records of that epoch
    devices: bytes  # the state of the guest's device model in that epoch, an EMULATOR_CONTEXT record; b"": it has none
    populated: Bitmap  # pfns with memory behind them
    lock: threading.Lock  # held by each commit
    # Pages that commits have changed, for a restorer that follows the epochs. The restorer sets an empty bitmap, to
    # which each commit adds its pages, and sets None when it stops to follow.
    changed: Bitmap | None

    @property
    def fd(self) -> int:
        """Descriptor of the file with the guest's memory: pfn p at byte p * PAGE_SIZE, nr_pfns pages long."""
        ...

    @property
    def is_complete(self) -> bool:
        """Whether the image is exactly one committed epoch: no commit is under way, and none was cut short."""
        ...

    def page_data(self, pfns: Sequence[int]) -> bytes:
        """Make a PAGE_DATA record of these pages, with their present content."""
        ...


class NoCompleteCheckpointError(HypervisorError):
    """An earlier process of the secondary has left no domain that certainly has the whole last acked epoch."""


class Restorer(Protocol):
    """Starts one guest from its replica, and prepares the start while epochs still arrive.

    One thread at a time calls the methods, except status(), check_can_restore() and problem(), which any thread may
    call.
    """

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        """Take the guest's description and the records that begin its stream. Both hold for all epochs until the next
        call.
        """
        ...

    def prepare(self, info: DomainInfo, replica: Replica) -> None:
        """Do beforehand what makes start() quicker, such as building a domain. Called after a commit. Idempotent.
        Raises HypervisorError.
        """
        ...

    def committed(self, replica: Replica) -> None:
        """Let the prepared domain follow the replica, which has a new epoch. Returns at once and never fails, because
        the next commit waits for this.
        """
        ...

    def start(self, info: DomainInfo, replica: Replica, *, paused: bool) -> DomainInfo:
        """Start the guest from the replica, in the term that `info` bears, and return the description of its new
        domain. Raises HypervisorError, and StateError if the replica is not whole.
        """
        ...

    def resume(self, left: FailoverRecord) -> int:
        """Finish an activation that an earlier process of this secondary began, and return the guest's domid. This side
        must have stored the activation's term before. Raises NoCompleteCheckpointError unless a domain is here that
        certainly has the whole last acked epoch, and HypervisorError, which says what to do, if no replica could help
        either. May be called again.
        """
        ...

    def status(self) -> dict[str, object]:
        """Say how far the prepared domain has come, for `checkpointd status`."""
        ...

    def check_can_restore(self, info: DomainInfo, in_memory: int) -> str:
        """Try whether this host could run the guest, and say why not; "": it could. `in_memory`: bytes of this host's
        memory that the replica takes; 0: none, or not known. Hangs as long as the host's file systems hang.
        """
        ...

    def unverified(self, info: DomainInfo) -> list[str]:
        """Name what start() needs and cannot be tested in advance. Performs no I/O; any thread may call this."""
        ...

    def problem(self) -> str:
        """Say why start() is likely to fail although the replica is whole; "": no lasting reason is known."""
        ...

    def discard(self) -> None:
        """Undo prepare(), because the guest will not be started from this replica, or the replica will change in
        another way than by commits.
        """
        ...

    def purge(self, uuid: str) -> None:
        """Undo prepare(), and destroy what earlier processes of this secondary had prepared for this guest. None of it
        will be started.
        """
        ...
