"""The interface that the primary and the secondary use to access a hypervisor.

The primary uses a Domain and its EngineSupervisor. The secondary uses a Restorer, which supplies the memory of a
replica. A Hypervisor creates both, and a Backend creates the Hypervisor.

Nothing in this file is called during a checkpoint: the native code calls the function table in csrc/hypervisor.h
instead. Between checkpoints the engine may keep the guest suspended, to throttle it. Every method then works as usual,
and the guest counts as running. The conformance tests (tests/integration/hypervisor) run on both backends, except those
marked `embedded_only`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, TypeAlias

from checkpointd.daemon.paths import STORAGE_PATHS
from checkpointd.daemon.waiting import Output
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.net.uplink import Attachment
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion, Definition, Edit
from checkpointd.util.domain_info import ArbiterKind

# Re-exported for the users of this interface.
from checkpointd.util.domain_info import DomainInfo as DomainInfo
from checkpointd.util.domain_info import DomainState as DomainState
from checkpointd.util.domain_info import EndReason as EndReason
from checkpointd.util.domain_info import HostIdentity as HostIdentity
from checkpointd.util.errors import HypervisorError, StateError
from checkpointd.util.fitness import Evidence
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.daemon.status import LightEpochStatus
    from checkpointd.devices.block.io_stall import Stall
    from checkpointd.devices.block.open_volume import OpenVolume
    from checkpointd.devices.block.overlay import DiskOverlay
    from checkpointd.devices.block.tracking.tracker import Tracker
    from checkpointd.devices.net.base import OutputBuffer
    from checkpointd.devices.net.packets import Packet
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.ha.store import OwnershipStore
    from checkpointd.hypervisor.domain_facts import DomainFacts
    from checkpointd.hypervisor.drill import DrillBackend
    from checkpointd.native import Bitmap
    from checkpointd.native.write_log import WriteLog
    from checkpointd.util.check_result import CheckResult
    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.messages import End, Invalidate
    from checkpointd.wire.sockets import Endpoint

PAGE_SIZE = 4096  # bytes; the only page size of the stream (libxc stream, domain header)
EXTENT_PAGES = 512  # CK_EXTENT_PAGES in hypervisor.h
PAGE_TABLE_ENTRY = 8  # bytes


@dataclass(slots=True, eq=False)
class AllowLists:
    """The settings and storage paths that a guest's description may use on this host, if it comes from etcd or from
    another host. All parts of a daemon share one instance, so an update() applies to every later check.
    """

    settings: tuple[str, ...] = ()  # allow-guest-settings
    storage: tuple[str, ...] = STORAGE_PATHS  # storage-paths

    def update(self, options: SecondaryOptions) -> bool:
        """Replace the allowed settings and storage paths with those in `options`, and return whether they differ."""
        old = self.settings, self.storage
        self.settings, self.storage = options.allow_guest_settings or (), options.storage_paths
        return old != (self.settings, self.storage)


DEFAULT_LISTS = AllowLists()


@dataclass(frozen=True, slots=True, kw_only=True)
class UnsafeOptions:
    """The risks that the operator has accepted with the --unsafe-* options, and this host's allow lists."""

    disk: bool  # --unsafe-disk: writable disks, which are not replicated
    output: bool  # --unsafe-output: vifs whose output cannot be buffered
    untested: bool  # --unsafe-untested-xen: a Xen release that is neither tested in the lab nor self-tested
    lists: AllowLists = DEFAULT_LISTS
    grants: bool = False  # persistent grants; only `check --estimate` accepts them, so there is no option

    @classmethod
    def of_host(cls, options: SecondaryOptions) -> UnsafeOptions:
        """Return the UnsafeOptions for a process that handles other hosts' guests, such as the agent. The allow lists
        and --unsafe-untested-xen come from `options`. Unsafe disks and unsafe output are never accepted.
        """
        lists = AllowLists(options.allow_guest_settings or (), options.storage_paths)
        return cls(disk=False, output=False, untested=options.unsafe_untested_xen, lists=lists)


@dataclass(frozen=True, slots=True)
class PeerEndpoint:
    """What a supervisor needs to report a lost engine to the secondary (docs/reference/wire-protocol.md, 4.8)."""

    session: int
    term: int
    arbiter: ArbiterKind
    endpoint: Endpoint  # where the secondary listens, and its public key
    keys: KeyPair  # of the primary


@dataclass(frozen=True, slots=True)
class SavedConfig:
    """The guest configuration at the start of a saved stream, from which a toolstack recreates the domain."""

    text: str  # JSON
    max_pages: int | None = None  # memory limit of the recreated domain; None: no limit


@dataclass(frozen=True, slots=True)
class LocalGuest:
    """The state of one guest on this host."""

    state: DomainState = DomainState.ABSENT
    info: DomainInfo | None = None  # of its domain, possibly without the toolstack's configuration; None: there is none
    end: EndReason | None = None  # with ENDED and ABSENT: why its last domain has ended, if that is known
    _: KW_ONLY
    output_blocked: bool = False  # the domain's output may be buffered
    abandoned: bool = False  # it is PAUSED because a dead engine has left it suspended
    device_model_lost: bool = False  # it is RUNNING, and its device model has exited


class EngineSupervisor(Protocol):
    """Contacts the secondary on the engine's behalf after the engine has exited or crashed."""

    def set_peer(self, contact: PeerEndpoint) -> None:
        """Register the secondary of a new session. The supervisor notifies it if the engine dies."""
        ...

    def hand_over(self, message: Invalidate | End) -> None:
        """Pass the engine's unacknowledged final message to the supervisor, which retransmits it to the secondary for a
        while after Domain.close().
        """
        ...

    def report_failure(self) -> None:
        """Report to the secondary that the engine is exiting on an internal error, so that the secondary does not fence
        this host. May also be called after Domain.close().
        """
        ...


class NullSupervisor:
    """An EngineSupervisor that does nothing. It suffices for embedded guests, whose secondary queries the guest's host
    process to detect a dead engine.
    """

    def set_peer(self, contact: PeerEndpoint) -> None: ...

    def hand_over(self, message: Invalidate | End) -> None: ...

    def report_failure(self) -> None: ...


class Disks(Protocol):
    """A guest's replicated disks, whose writes are logged for the engine (csrc/write_log.h).

    Guest writes go to the local disks as usual and never wait for the secondary. The write log is shared with the
    process that serves the disks, and outlives the engine.
    """

    @property
    def write_log(self) -> WriteLog: ...

    @property
    def stable_writes(self) -> bool:
        """Whether the volume and the write log get identical data even if the guest modifies it during the write."""
        ...

    @property
    def retries_errors(self) -> bool:
        """Whether a request that fails is retried until it succeeds, so that the guest never receives an error."""
        ...

    @property
    def trackers(self) -> Mapping[int, Tracker]:
        """The change log and era map (Tracker) of each disk that has them, by index in DomainInfo.disks."""
        ...

    def watch(self) -> None:
        """Start to log every write of the guest. Call WriteLog.start() first. On return, all earlier, unlogged writes
        have completed, so read() includes them, and the write log has marked their regions. Any copy() in progress
        continues. Raises HypervisorError.
        """
        ...

    def copy(self, regions: RegionSet) -> None:
        """Start copying regions of a disk into the write log for a resync, without blocking. WriteLog.copy_left reports
        the progress. The guest may write concurrently. Raises HypervisorError.
        """
        ...

    def data_regions(self, disk: int, first: int, count: int) -> bytes:
        """Return a byte for each of `count` regions of a disk, from `first` on: 0 if it is known to read as zeros, and
        1 if it may have data. Thread-safe; blocks on I/O. Raises OSError.
        """
        ...

    def read(self, disk: int, region: int) -> bytes:
        """Read a region of a disk. Thread-safe; blocks on disk I/O. Raises OSError."""
        ...

    def stall(self) -> Stall | None:
        """Return the volume that has had requests in flight for the longest time without completing one. None: all are
        idle. Never blocks. Call it at least once a second.
        """
        ...

    def io_error(self) -> Problem | None:
        """Return an I/O error of one of the guest's volumes, or None. Never blocks. Raises HypervisorError.

        If `retries_errors` is false, the guest may have received the error. The result then covers every error before
        this call, except during a resync. Each call returns the error again, even in a later engine, until
        WriteLog.clear_failed().
        """
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the write log is half full, which calls for an early
        checkpoint. Read 8 bytes to reset it. The domain owns the descriptor.
        """
        ...


class SuspendState(Enum):
    """Whether a guest is running, still suspending or suspended, after a checkpoint has stopped waiting for it."""

    RUNNING = auto()  # it has refused the request, or there is none
    PENDING = auto()  # it is still trying to suspend, and its tasks may be frozen
    SUSPENDED = auto()  # it has suspended late. The caller must take a checkpoint or resume it


class Domain(Protocol):
    """A guest with an attached engine. On close(), or if the engine dies, the guest's memory is unmapped, its dirty log
    is disabled, and it is resumed if it is suspended. Output buffering stays as it was.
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
        """The replicated disks, as listed in `info.disks`. None if there are none."""
        ...

    @property
    def unsafe(self) -> list[Problem]:
        """The risks to this guest that the operator has accepted, such as unreplicated disks. Shown in `status`."""
        ...

    def mapping_limit(self, wanted: int | None) -> int:
        """Return how many bytes of the guest's memory the engine may keep mapped. `wanted`: the configured limit in
        bytes; None selects the backend's default.
        """
        ...

    @property
    def unlogged(self) -> frozenset[int]:
        """The pfns that processes of the host also write to. The dirty log misses those writes."""
        ...

    @property
    def supervisor(self) -> EngineSupervisor: ...

    def configuration(self) -> SavedConfig:
        """Return the guest configuration for the start of a saved stream."""
        ...

    def static_records(self) -> bytes:
        """Return the start of the guest's libxc migration stream: its headers and records up to STATIC_DATA_END."""
        ...

    def enable_dirty_log(self) -> None:
        """Enable the dirty log, with all pages clean. No earlier log is trusted, so the caller must send every page."""
        ...

    def disable_dirty_log(self) -> None:
        """Stop tracking the guest's memory, which slows the guest. Unmap all of it first. Raises HypervisorError."""
        ...

    @property
    def memory_problem(self) -> Problem | None:
        """Why the guest's memory cannot be replicated, or None. Never changes. Such a guest must not be suspended, and
        has no dirty log.
        """
        ...

    def ended(self) -> EndReason | None:
        """Return why the guest has terminated, or None if it is running, suspended or paused."""
        ...

    def suspend_state(self) -> SuspendState:
        """Return whether the guest is running, still suspending or suspended after the last suspend request, even one
        from a dead engine. Does not block.
        """
        ...

    def suspends_itself(self) -> bool:
        """Return whether the guest's kernel is known to suspend itself on request, as with PV drivers, instead of being
        stopped by the hypervisor. Thread-safe; never blocks.
        """
        ...

    @property
    def has_device_model(self) -> bool:
        """Whether a separate process emulates the guest's devices, and takes part in each suspend."""
        ...

    def device_model_evidence(self) -> Evidence:
        """Return whether the guest's device model works, for this host's fitness. Once ended() has detected its loss,
        the result is negative, `problem` is set, and no further epoch is captured. Thread-safe; never blocks.
        """
        ...

    def device_model_needs_renewal(self) -> bool:
        """Return whether the device model will soon exhaust this host's memory, which a switchover would avert.
        Thread-safe; never blocks.
        """
        ...

    def device_model_warning(self) -> Problem | None:
        """Return a warning if the guest's device model uses too much of this host's memory, or if a light epoch has
        failed its audit; otherwise None. Thread-safe; never blocks.
        """
        ...

    def light_epochs(self) -> LightEpochStatus | None:
        """Return the statistics of a virtio guest's checkpoints; None for another guest. Thread-safe; never blocks."""
        ...

    def vcpu_times_ns(self) -> list[int]:
        """Return the total CPU time of each vCPU. Empty: it is unknown. Never blocks."""
        ...

    def has_runnable_vcpu(self) -> bool:
        """Return whether a vCPU runs, or waits for a processor or the device model. False if unknown. Never blocks."""
        ...

    def is_alive(self) -> bool:
        """Query the guest's host for whether the guest can still run. Call this immediately before sending an
        irreversible message to the secondary. ended() is not sufficient: it detects a killed host only after the kernel
        has unmapped the guest, and never detects a stopped host.
        """
        ...

    @property
    def problem(self) -> Problem | None:
        """Why the running guest can no longer be protected, or None if it still can."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when ended() or `problem` may have changed."""
        ...

    def pause(self) -> None:
        """Pause the guest, like `xl pause`. It stays paused until unpause(), even if this process dies."""
        ...

    def isolate(self) -> None:
        """Pause the guest for a handover, unless it is already paused, and disconnect it from the network once its
        released output has left. Both last until unpause(), even if this process dies. Raises HypervisorError.
        """
        ...

    def unpause(self) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class BlockedOutput:
    """A guest whose engine has exited and left its output blocked."""

    uuid: str
    name: str
    domid: int
    options: str  # the command line options that select the guest for `checkpointd primary`


class Backend(Protocol):
    """The interface of each backend's module backend.py, which has the operations that need no connection to the
    hypervisor. The module loads no compiled code until a function needs it.
    """

    def is_available(self) -> bool:
        """Return whether this host runs the hypervisor."""
        ...

    def check_privilege(self) -> Iterator[CheckResult]:
        """Check each privilege that connect() needs."""
        ...

    def connect(self, run_dir: Path, namespace: str, allow: UnsafeOptions) -> Hypervisor:
        """Connect to this host's hypervisor. `namespace`: the group of embedded guests that counts as this host; Xen
        ignores it. Raises HypervisorError.
        """
        ...

    def blocked_outputs(self, run_dir: Path, served: Container[str]) -> Iterator[BlockedOutput]:
        """Yield the guests whose engine has exited and left their output blocked. Guests whose UUID is in `served` have
        a primary, and are skipped.
        """
        ...

    def recover(self, run_dir: Path, guest: str, output: Output, *, force: bool) -> None:
        """Undo a dead engine's changes to a guest, such as a suspend, and report each step to `output`. `force`: kill a
        running engine first, or resume the guest without evidence that an engine has suspended it.
        """
        ...

    def describe_volumes(self, paths: Mapping[str, Path]) -> dict[str, str]:
        """Return the DomainInfo.config from which another host's Hypervisor.volumes() finds its volumes for the disks
        of a stopped guest. `paths`: this host's volume of each disk. Raises OSError.
        """
        ...


@dataclass(frozen=True, slots=True)
class Capacity:
    """Memory and processor of one host. Sizes are in bytes."""

    memory_free: int  # available to a process; on Xen: to a process in dom0
    guest_memory_free: int  # available to a new guest; on Xen: not assigned to any domain; otherwise memory_free
    xen: str = ""  # running Xen version, such as "4.17"; "": not a Xen host
    cpu: CpuPolicy = field(default_factory=CpuPolicy)  # the maximum CPU policy for guests
    mapping_cost: int = PAGE_TABLE_ENTRY  # of `memory_free`, for each page of a guest that a process has mapped
    mappable: int | None = None  # the most guest memory that one process can map; None: no limit
    # What Xen has assigned to the domains of each guest, by UUID. Replicas and secondary VMs count too.
    domains: Mapping[str, int] = field(default_factory=dict)


class Hypervisor(Protocol):
    """A host's hypervisor and toolstack: finds, attaches to, destroys and starts guests."""

    @property
    def name(self) -> str: ...

    @property
    def process_fence(self) -> Callable[[HostIdentity], Fence] | None:
        """The function that creates a Fence for a guest's host, if that host is a local process (embedded). None if it
        is a machine (Xen), which only the operator's fence command can power off.
        """
        ...

    @property
    def creates_volumes(self) -> bool:
        """Whether volumes() creates a missing volume. Otherwise the administrator creates and assigns each one."""
        ...

    @property
    def start_directories(self) -> Mapping[Path, int]:
        """The directories in which the start of a guest creates files, each with the bytes that one start needs."""
        ...

    def records(self, state_dir: Path) -> OwnershipStore:
        """Return the ownership records of this host."""
        ...

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        """Return the path that each of `info.disks` has on this host, whether or not a volume exists there. Raises
        HypervisorError if the AllowLists exclude one. May block on file systems.
        """
        ...

    def open_volumes(self, info: DomainInfo) -> AbstractContextManager[dict[str, OpenVolume]]:
        """Return a context manager that yields, by disk name, the volumes that a running guest has open. Raises
        HypervisorError.
        """
        ...

    # ------------------------------------------------------------ local guests

    def domains(self) -> list[DomainInfo]:
        """List the domains that have not terminated. Raises HypervisorError."""
        ...

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        """Find a domain by domid, UUID or both. Raises NoSuchDomainError, whose message lists the local domains."""
        ...

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Return whether the domain is a runnable guest, as opposed to an incoming copy or the remains of a guest that
        has migrated away.

        `promoted`: this host has started the guest with that UUID from a replica. Raises HypervisorError while the
        toolstack is creating or destroying the domain; retry later.
        """
        ...

    def check_release(self) -> CheckResult:
        """Report whether the backend is known to work on this host's hypervisor release. May run a self-test."""
        ...

    def inspect(self, info: DomainInfo, interval_ns: int, *, memory: bool = True) -> DomainFacts:
        """Check whether a guest can be protected, without affecting it. `interval_ns`: the longest time between two
        epochs. `memory`: as for attach(). Raises HypervisorError.
        """
        ...

    def check_colo(self, info: DomainInfo) -> Problem | None:
        """Return why a guest, as described by find() on any host, cannot use COLO; None if it can. Performs no I/O."""
        ...

    def attach(self, domid: int, *, output_limit: int | None = None, memory: bool = True) -> Domain:
        """Attach this process to a guest as its engine. Raises NoSuchDomainError, DomainBusyError (another engine is
        attached), HypervisorError.

        `output_limit`: size of the output buffer in bytes. With None, this engine neither buffers output nor replicates
        disks, but the requirements for the guest's disks are the same. The embedded backend ignores it.

        `memory`: the guest's memory has to be replicated. Without it, as in --mode disks, a guest with replicated disks
        is accepted even if it has a Domain.memory_problem.
        """
        ...

    def keep_shutdown_actions(self, uuid: str) -> None:
        """Ensure that the guest's configured shutdown action (restart or destroy) is still applied once this process,
        its engine, has exited or died. Call this before attach() or after detaching. Does nothing if the guest has no
        domain. Raises HypervisorError.
        """
        ...

    def written_bytes(self, info: DomainInfo) -> int:
        """Return a counter of the bytes that a running guest writes to block devices. Raises HypervisorError."""
        ...

    def unblock_output(self, info: DomainInfo) -> None:
        """Release the output that a dead engine has left blocked, and stop buffering. Call this only when no secondary
        can have a valid replica. Raises DomainBusyError while an engine is attached, and HypervisorError.
        """
        ...

    def ended(self, uuid: str) -> tuple[DomainInfo, EndReason] | None:
        """Find a domain of this guest that has terminated but has not been destroyed yet."""
        ...

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        """Return whether the guest's last domain, which was started after the Unix time `since`, is known to have
        crashed. Changes nothing. Raises HypervisorError.
        """
        ...

    def handle_shutdown(self, info: DomainInfo, reason: EndReason) -> None:
        """Destroy or restart a terminated domain according to its configuration, unless the toolstack does so. Call
        this after detaching. May take minutes. Raises HypervisorError.
        """
        ...

    def destroy(self, info: DomainInfo) -> None:
        """Destroy the domain immediately, like a power failure. Raises HypervisorError."""
        ...

    # ------------------------------------------------------------ for the cluster's agent

    def guests(self) -> dict[str, LocalGuest]:
        """Return each guest that has a domain here, or has had one since this host booted, by UUID. A guest that is
        between two domains, as in a reboot, is UNKNOWN. Starts no process, and takes at most a fraction of a second.
        Thread-safe. Raises HypervisorError.
        """
        ...

    def shut_down(self, info: DomainInfo) -> None:
        """Request that a running guest powers itself off. Does not wait for that. Raises HypervisorError."""
        ...

    def report_disk_sizes(self, info: DomainInfo) -> None:
        """Notify a running guest that its disks may have grown. `info` must come from a find() after the resize.
        Idempotent. Raises HypervisorError.
        """
        ...

    def redefine(self, old: DomainInfo, edit: Edit, *, memory: bool = True) -> Definition:
        """Return the definition of a guest after `edit`, for boot(). Changes nothing. Raises a CheckpointdError if the
        edit is invalid, needs what this host does not have, or would leave the guest impossible to protect.
        `memory`: as for attach().
        """
        ...

    def plan_conversion(
        self,
        info: DomainInfo,
        cpus: Sequence[CpuPolicy],
        *,
        restart: bool,
        virtio: bool,
        named: str = "",
        memory: bool = True,
    ) -> Conversion:
        """Return the changes that `protect --restart` would make to a guest. Raises a CheckpointdError if it cannot.

        `info`: from with_requirements(). `cpus`: the CPU policies of the other hosts. `restart`: the running domain
        cannot be protected as it is. `virtio`: also convert it to a virtio guest. `named`: the path of a
        configuration file whose differences from the running guest the operator wants; any others are refused.
        `memory`: as for attach(); without it, the guest keeps its type and its CPU features.
        """
        ...

    def convert(self, info: DomainInfo, planned: Conversion, timeout: float, probe: Callable[[], bool] | None) -> str:
        """Apply a result of plan_conversion(): restart the guest if necessary, and rewrite its configuration file.
        Returns the path of the old file's backup, or "" if the file is unchanged. A guest that does not come up is
        booted with its old configuration. `timeout`: s for its boot. `probe` is polled while the new domain runs, and
        must return True in that time. Raises HypervisorError and StateError, whose message gives the guest's state.
        """
        ...

    def edited_files(self, guests: Iterable[DomainInfo]) -> dict[str, Problem]:
        """Return a problem, by UUID, for each of `guests` whose configuration file on this host differs from its
        definition. Starts a process for each file that has changed since the last call. Raises nothing.
        """
        ...

    def clear_end(self, uuid: str) -> None:
        """Delete the record of why the guest's last domain has ended."""
        ...

    def crash_if_device_model_lost(self, uuid: str) -> None:
        """End the guest's domain with the reason CRASH, if it is still running without its device model. Raises
        HypervisorError.
        """
        ...

    def pause(self, info: DomainInfo) -> None:
        """Pause the domain until resume(). Idempotent. Raises HypervisorError."""
        ...

    def resume(self, info: DomainInfo) -> None:
        """Let a domain run that is paused, or that an engine has left suspended. No engine may be attached. Output
        buffering stays as it is. Idempotent. Raises HypervisorError.
        """
        ...

    def remove(self, uuid: str) -> None:
        """Destroy the guest's domain in whatever state it is, so that nothing restarts it, and wait until its volumes
        are closed. Includes clear_end(). Idempotent. Raises HypervisorError.
        """
        ...

    def boot(self, info: DomainInfo, state_dir: Path) -> None:
        """Boot a guest from its volumes, through the start gate. `info`: from find() on any host. The domain outlives
        this process. May take minutes. Raises HypervisorError.
        """
        ...

    def free_memory(self) -> int:
        """Return the bytes of memory that are available for another guest's replica. Raises HypervisorError."""
        ...

    # ------------------------------------------------------------ replicas

    @property
    def drills(self) -> DrillBackend:
        """The backend that creates the isolated copies of replicas for `checkpointd drill`."""
        ...

    def require_secondary_host(self) -> None:
        """Raise UsageError if this host's configuration is unsuitable for a secondary, and HypervisorError if its
        hypervisor is untested.
        """
        ...

    def adopt_orphans(self, failover_log: FailoverLog) -> Mapping[str, MapPages]:
        """Find the replica memory that earlier secondary processes have left, and destroy their secondary VMs. Returns,
        by UUID, a function that retains a replica's memory for reuse. The caller must call each function, or the memory
        is never freed.

        The domain of an unfinished failover is left to Restorer.resume(). Call this before any guest has a Restorer.
        Logs errors.
        """
        ...

    def with_requirements(self, info: DomainInfo) -> DomainInfo:
        """Return a copy of `info` that includes what a standby must provide for the guest: its CPU policy (`cpu`) and
        QEMU version (`emulator`). Domain.info has them already. May start a process. Raises HypervisorError.
        """
        ...

    def capacity(self) -> Capacity:
        """Return this host's free memory and CPU policy. Thread-safe; never blocks. Raises HypervisorError."""
        ...

    def emulator_version(self, config: str) -> str:
        """Return the version of the QEMU that a guest would get here, such as "7.2.22"; "": there is none. `config`:
        the guest's configuration as JSON (DomainInfo.restore_config). May start a process.
        """
        ...

    def check_can_restore(self, config: str) -> Problem | None:
        """Return why this host could not start a guest, or None, as far as can be tested without a replica. `config`:
        its configuration as JSON. Call require_allowed() first. Takes about a second; may block on file systems.
        """
        ...

    def unverified(self, config: str) -> list[str]:
        """List the requirements of the guest that check_can_restore() cannot test. Performs no I/O."""
        ...

    def attachments(self, info: DomainInfo) -> tuple[Attachment, ...]:
        """Return the guest's network attachments on this host, such as its bridges, now or after a failover."""
        ...

    def require_allowed(self, info: DomainInfo, *, resolve: bool = True) -> None:
        """Raise HypervisorError if the guest names a program or a path outside the AllowLists. `resolve`: also resolve
        its paths and check their targets, which may block on file systems.
        """
        ...

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        """Return the local block device or raw file for each of `info.disks`. The secondary must be their only writer.
        Raises HypervisorError if a disk has no volume.
        """
        ...

    def check_can_announce(self, config: str) -> Problem | None:
        """Check that this host can send gratuitous ARP for the guest after a failover, if the guest has a network."""
        ...

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        """Return whether this host starts the guest at boot, which could cause a split brain after a failover."""
        ...

    def retain_memory(self, info: DomainInfo, cancelled: Callable[[], bool]) -> RetainedMemory:
        """Take a read-only reference to a domain's memory, so that its pages outlast the domain and a replica can reuse
        them. The domain is not affected. May take a second per GiB. Once `cancelled()` is true, returns only the pages
        retained so far. Raises HypervisorError and OSError.
        """
        ...

    def restorer(self, failover_log: FailoverLog) -> Restorer:
        """Create the Restorer of one guest, which records its progress in the failover log. Raises HypervisorError."""
        ...


# -------------------------------------------------------------------- secondary


class NoSpaceError(StateError):
    """There is not enough memory for the pages of a replica."""


class ReplicaMemory(Protocol):
    """The memory in which a replica is kept, and in which its guest runs after a failover: on Xen, a paused domain's.

    It is allocated in extents of EXTENT_PAGES pages. A reserved extent stays readable and writable, with its content,
    until release() or close(), even if the domain is destroyed. Other extents must not be written. The backend may move
    extents to other frames while it holds `lock`, so every access to a page, reserve() and release() need that lock.
    """

    @property
    def address(self) -> int:
        """The start of the memory in this process, which never changes. Pfn p is at `address` + p * PAGE_SIZE."""
        ...

    @property
    def lock(self) -> threading.RLock:
        """The lock that protects the pages. Acks wait for it, so other threads may hold it only for milliseconds."""
        ...

    def reserve(self, extent: int) -> None:
        """Allocate and zero an extent that is not reserved yet. It starts at pfn `extent` * EXTENT_PAGES. Raises
        HypervisorError and OSError, and may then be retried.
        """
        ...

    def release(self, extent: int) -> None:
        """Free the 2 MiB extent with this number, which must be reserved and have no populated page, as after
        ballooning or an aborted epoch. Raises HypervisorError and OSError, after which it counts as released.
        """
        ...

    def is_destroyed(self) -> bool:
        """Return whether an operator has destroyed the domain that holds this memory. Raises HypervisorError."""
        ...

    def leave(self) -> None:
        """Make close() leave the replica's pages allocated, if possible, so that the next secondary process can reuse
        them (adopt_orphans()). May block. Never raises.
        """
        ...

    def close(self) -> None:
        """Unmap the memory, and free it with its domain unless the guest was started in it. Called without `lock`. May
        block. Idempotent. Logs errors.
        """
        ...


class RetainedMemory(Protocol):
    """A reference that keeps a domain's pages allocated, so that a new replica can reuse them. Not thread-safe."""

    @property
    def size(self) -> int:
        """The size of the retained pages in bytes. Valid until move_to() starts to move them into a replica."""
        ...

    def move_to(self, memory: ReplicaMemory, nr_pfns: int) -> Iterator[Sequence[range]]:
        """Move the retained pages into a new `memory` of `nr_pfns` pages, in steps, so that at most one extent is
        allocated in both places. Never changes a domain that still exists. Each step yields the pfns that it has
        filled, as ranges within one extent each. Those extents are then reserved, and their other pages are zero. The
        caller may stop after any step.

        Raises HypervisorError and OSError, after which `memory` must be closed.
        """
        ...

    def is_destroyed(self) -> bool:
        """Return whether an operator has destroyed the domain in which an earlier secondary process left these pages.
        Always False for the result of Hypervisor.retain_memory(), whose domain is meant to be destroyed.
        """
        ...

    def leave(self) -> None:
        """Make close() leave the retained pages allocated, if possible, for reuse by the next secondary process."""
        ...

    def close(self) -> None:
        """Release the retained pages that move_to() has not put in a replica. Call once. May block. Never raises."""
        ...


# A function that retains the memory of one guest. Its argument is `cancelled`, as for Hypervisor.retain_memory().
MapPages: TypeAlias = Callable[[Callable[[], bool]], RetainedMemory]


class ReplicaView(Protocol):
    """A guest's memory and registers as of the last committed epoch. Kept by the secondary and read by a Restorer.

    Read the attributes under `lock`, or while no epoch can be committed. Read only populated pages, and only
    under `lock` (see ReplicaMemory). A secondary VM may read pages without it, but a commit may tear them.
    """

    nr_pfns: int
    epoch: int | None  # the last committed epoch; None: the image holds no complete epoch
    context: bytes  # the tail records of that epoch
    devices: bytes  # device model state of that epoch, an EMULATOR_CONTEXT record; b"": no device model
    populated: Bitmap  # pfns that are backed by memory
    lock: threading.RLock  # that of its ReplicaMemory; held by each commit
    # Pages changed by commits. A restorer installs an empty bitmap to start tracking, and None to stop.
    changed: Bitmap | None

    @property
    def address(self) -> int:
        """The start of the replica's memory in this process. Pfn p is at `address` + p * PAGE_SIZE."""
        ...

    @property
    def is_complete(self) -> bool:
        """Whether the replica is exactly one committed epoch: no commit is in progress, and none was interrupted."""
        ...


class NoCompleteCheckpointError(HypervisorError):
    """An interrupted failover has left no domain that is known to hold the complete last acknowledged epoch."""


class SecondaryVm(Protocol):
    """COLO: a copy of the guest that runs on the secondary from a committed epoch, its *base* (docs/design/colo.md).

    It has separate memory, writes to a disk overlay, and has no access to the network before promote(). It does not
    outlive this process unless promote() has stored the failover phase SEALED. Restorer.purge() destroys any remains.

    rollback(), pause(), drain(), promote() and close() may block. They are called on other threads than the main one,
    and never at the same time. The other methods never block or raise, also during those calls. They are for the main
    thread, except ended() and interrupt(), which any thread may call.
    """

    def rollback(self, replica: ReplicaView) -> int:
        """Reset the VM to the replica's last committed epoch, let it run, and return that epoch. The first call builds
        the VM. Drops the disk overlay while no I/O is in flight, and discards all earlier input and output.

        Uses `replica.changed` to track the pages that commits change. Commits continue during this call and wait for
        `replica.lock`, so hold it only briefly. Raises HypervisorError, StateError and OSError, after which only
        close() is called.
        """
        ...

    def fileno(self) -> int:
        """Return a descriptor that is readable while the VM has output, and when `ready` or ended() may have changed.
        receive() resets it. The descriptor stays the same once the first rollback has returned. It is not polled during
        a rollback.
        """
        ...

    @property
    def ready(self) -> bool:
        """Whether the VM's NICs have connected since the last rollback. Input that is sent before then is lost."""
        ...

    def receive(self) -> list[tuple[int, bytes]]:
        """Return up to about 64 network frames that the VM has sent, as (NIC number, data for parse())."""
        ...

    def send(self, interface: int, data: bytes) -> bool:
        """Pass a network frame to the VM's NIC number `interface`. Returns False if its queue is full: retry later."""
        ...

    def parse(self, data: bytes) -> Packet:
        """Parse a network frame that the primary VM or the secondary VM has sent, for the comparator."""
        ...

    def ended(self) -> str | None:
        """Return why the VM can no longer be promoted, e.g. "it has crashed". None while it runs or is paused."""
        ...

    def interrupt(self) -> None:
        """Make a rollback() that is in progress, and any later one, fail soon."""
        ...

    def pause(self) -> None:
        """Stop the VM until rollback() or promote(). Idempotent. Raises HypervisorError."""
        ...

    def drain(self) -> None:
        """Pause the VM, and wait until its disk I/O has reached the overlay. Nothing further is written to the overlay
        until promote(). Idempotent. Raises HypervisorError, also if the VM has ended.
        """
        ...

    def promote(self, info: DomainInfo) -> DomainInfo:
        """Continue the drained VM as the guest: connect it to the network and to the volumes, into which the overlay
        has been merged. Returns the description of its domain. Raises HypervisorError; may be retried unless ended().

        Stores the phase FINISHED (the guest may have run) in the failover log before the VM can run as the guest. If
        Restorer.resume() could finish an interrupted promotion, stores the phase SEALED before that.
        """
        ...

    def close(self) -> None:
        """Destroy the VM unless it was promoted, and stop tracking the replica's changes. Idempotent. Logs errors."""
        ...


class Restorer(Protocol):
    """Supplies the memory of one guest's replica, and starts the guest in it.

    Only the properties, unverified() and problem() are thread-safe.
    """

    def start_context_check(self, info: DomainInfo, static_records: bytes) -> None:
        """Prepare for a new session's check_context(), which tests that this host can load the guest's CPU state. Never
        blocks. Raises UnsupportedGuestError if that test has rejected the same domain before.
        """
        ...

    def check_context(self, records: bytes) -> None:
        """Check that the hypervisor can load the guest's state. Called with the tail records of each epoch before its
        ack. Only a session's first call may block, for about a second. Raises UnsupportedGuestError.
        """
        ...

    def cancel_context_check(self) -> None:
        """Free the resources that start_context_check() set up to test the guest's CPU state. Never blocks or fails."""
        ...

    def open_memory(self, info: DomainInfo, static_records: bytes) -> ReplicaMemory:
        """Create the memory for a replica of `info.nr_pfns` pages, with none allocated yet, and store the guest's
        description. Close any previous memory and open the guest's volumes first. May block while a domain is built.
        Raises NoSpaceError, HypervisorError and OSError, and then leaves nothing behind.
        """
        ...

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        """Update the guest's description for an existing replica, after the first commit of a later session. `nr_pfns`
        is unchanged. Never blocks or fails. If the replica's domain no longer matches the description, prepare() or
        start() replaces the domain.
        """
        ...

    def prepare(self, replica: ReplicaView) -> Problem | None:
        """Keep the replica ready for start(): begin any repair, such as building a new domain for its pages after the
        old one was destroyed or replaced by a secondary VM. Called about once a second while the memory is open, also
        before the first commit, but not during a promotion. Acks wait for this call, so slow work needs another thread.

        Returns a problem only if the replica's pages can no longer be trusted. The secondary then drops the replica.
        Other failures are reported by problem().
        """
        ...

    def secondary_vm(self, info: DomainInfo, overlay: DiskOverlay | None) -> SecondaryVm:
        """Return a secondary VM, which its first rollback builds. Never blocks, because the next commit waits for this
        call. `overlay`: None if the guest has no disks. Raises HypervisorError.

        The VM replaces the replica's domain: its first rollback moves the pages to this process's memory, where they
        stay until it is closed. No other method of the Restorer affects the VM. Close it before calling start() or
        purge(), and before closing the memory.
        """
        ...

    def start(self, info: DomainInfo, replica: ReplicaView) -> DomainInfo:
        """Start the guest in the replica's memory, in the term of `info`, and describe its domain. Unpopulated pages
        may still be reserved. Raises HypervisorError, and StateError if the replica is incomplete. The populated pages
        are then unchanged, and the call may be retried. After a success, the caller may only close the memory.
        """
        ...

    def boot(self, info: DomainInfo) -> int:
        """Boot the guest from its volumes, through the start gate, and return its domid. Call purge() first. Raises
        HypervisorError and OSError.
        """
        ...

    def resume(self, left: FailoverRecord) -> int:
        """Finish the failover `left` of an earlier secondary process, and return the guest's domid. The failover's term
        must already be stored. Raises NoCompleteCheckpointError unless a local domain is known to hold the complete
        last acknowledged epoch, and HypervisorError if starting from a replica would fail too. May be retried.
        """
        ...

    @property
    def domid(self) -> int | None:
        """The paused domain that has all of the replica's pages; None: there is none."""
        ...

    @property
    def is_preparing(self) -> bool:
        """Whether the replica's pages are being moved to a new domain, or soon will be, which would delay start()."""
        ...

    def unverified(self, info: DomainInfo) -> list[str]:
        """List what this host needs to start the guest from its replica, but cannot test first. Performs no I/O."""
        ...

    def problem(self) -> Problem | None:
        """Return why start() may fail although the replica is complete, such as a destroyed domain; otherwise None."""
        ...

    def purge(self, uuid: str) -> None:
        """Destroy what a failed start or an earlier process has left of this guest, but not the open ReplicaMemory."""
        ...
