"""The Hypervisor and Restorer interfaces (hypervisor/base.py) for embedded guests."""

from __future__ import annotations

import logging
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.daemon import paths
from checkpointd.devices.block import open_volume
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.net.uplink import Attachment, Routed
from checkpointd.ha.failover_log import FailoverLog, lost
from checkpointd.ha.ownership import FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import (
    PAGE_SIZE,
    Capacity,
    DomainInfo,
    DomainState,
    EndReason,
    LocalGuest,
    MapPages,
    NoCompleteCheckpointError,
    ReplicaView,
)
from checkpointd.hypervisor.capacity import available_memory
from checkpointd.hypervisor.domain_facts import DomainFacts, EngineFacts
from checkpointd.hypervisor.embedded import definition, incoming, replica_file, toolstack, volume
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.hypervisor.embedded.domain_dir import (
    LastDomain,
    last_domain_file,
    namespace_directory,
    read_all,
    read_domains,
    read_last_domains,
)
from checkpointd.hypervisor.embedded.drill import EmbeddedDrills
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.incoming import EmbeddedIncoming
from checkpointd.hypervisor.embedded.replica_file import OrphanedFile
from checkpointd.hypervisor.embedded.retained_memory import RetainedFile
from checkpointd.hypervisor.embedded.secondary_vm import EmbeddedSecondaryVm
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.util import codec
from checkpointd.util.check_result import CheckResult, ok
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion, Definition, Edit
from checkpointd.util.domain_info import CRASHES
from checkpointd.util.errors import BUG_HINT, HypervisorError, NoSuchDomainError, StateError, UsageError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import is_alive, kill_and_wait
from checkpointd.wire.sockets import is_loopback

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

log = logging.getLogger(__name__)

RESPAWN = 30.0  # s between two attempts to start a waiting host process, each of which loads an interpreter
QUERY_TIMEOUT = 0.5  # s for all hosts to report their guests' states; one normally takes a millisecond
DESTROY_GRACE = 2.0  # s for a host to accept a destroy request, and again to close its disk, before it is killed
KILL_TIMEOUT = 30.0  # s; a killed host has exited by then, unless its disk hangs


class EmbeddedMemory(LocalMemory):
    """The memory of a replica, with the host process that waits to run the guest in it."""

    def __init__(self, info: DomainInfo, path: Path) -> None:
        """Create the memory of a replica: the file `path` if that is on a tmpfs with enough space (replica_file.py),
        and otherwise a memfd. Raises NoSpaceError.
        """
        super().__init__(info.uuid, info.nr_pfns, replica_file.create(path, info.nr_pfns * PAGE_SIZE))
        self._path: Path | None = path  # None: close() keeps it
        self.info = info
        self.incoming: EmbeddedIncoming | None = None
        self.respawn_at = 0.0  # monotonic, s

    def discard_incoming(self) -> None:
        """Kill the host process that waits to run the guest, if there is one. This takes a few milliseconds."""
        if self.incoming is not None:
            self.incoming.discard()
        self.incoming, self.respawn_at = None, 0.0

    def leave(self) -> None:
        if self._path is not None:
            with suppress(OSError):  # the next full sync sends all pages
                replica_file.store(self._path, self.fd, self.info.nr_pfns)
                self._path = None

    def close(self) -> None:
        self.discard_incoming()
        path, self._path = self._path, None
        if path is not None:
            with suppress(OSError):
                path.unlink()
        super().close()


class EmbeddedRestorer:
    """Starts one embedded guest from its replica, whose image becomes the guest's memory. The host process is started
    in advance, while epochs still arrive, so that start() is fast.
    """

    domid = None
    is_preparing = False

    def __init__(self, hypervisor: EmbeddedHypervisor, failover_log: FailoverLog) -> None:
        self._failover_log = failover_log
        self._hypervisor = hypervisor
        self._opened: EmbeddedMemory | None = None
        self._vm: EmbeddedSecondaryVm | None = None

    def start_context_check(self, info: DomainInfo, static_records: bytes) -> None:
        """Do nothing: any host can load an embedded guest's state, so there is no check to prepare."""

    def check_context(self, records: bytes) -> None:
        """Do nothing: the format of an embedded guest's state does not depend on the host."""

    def cancel_context_check(self) -> None:
        """Do nothing: start_context_check() allocates nothing for an embedded guest."""

    def open_memory(self, info: DomainInfo, static_records: bytes) -> EmbeddedMemory:
        self._opened = EmbeddedMemory(info, replica_file.path_of(self._hypervisor.namespace, info.uuid))
        return self._opened

    @property
    def _memory(self) -> EmbeddedMemory:
        assert self._opened is not None, "open_memory() was called"
        return self._opened

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        self._memory.discard_incoming()
        self._memory.info = info

    def prepare(self, replica: ReplicaView) -> None:
        has_vm = self._vm is not None and not self._vm.closed
        if has_vm or not replica.is_complete or time.monotonic() < self._memory.respawn_at:
            return
        try:
            self._waiting_process()
        except (HypervisorError, OSError) as error:
            log.warning(
                "%s: Cannot prepare a domain in advance, so a failover will be slower: %s. Protection continues. Run "
                "`checkpointd check` on the primary to test whether a failover would work.",
                self._memory.info.uuid,
                str(error).rstrip("."),
            )

    def _waiting_process(self) -> EmbeddedIncoming:
        memory = self._memory
        if memory.incoming is None or not memory.incoming.is_waiting:
            memory.discard_incoming()
            memory.respawn_at = time.monotonic() + RESPAWN
            memory.incoming = self._hypervisor.prepare(memory.info, memory.fd, self._failover_log.records.state_dir)
        return memory.incoming

    def start(self, info: DomainInfo, replica: ReplicaView) -> DomainInfo:
        if not replica.is_complete:
            raise StateError(
                f"Cannot start the guest: the replica is not a complete epoch. This is an internal error. {BUG_HINT}"
            )
        waiting = self._waiting_process()
        with incoming.finishing(self._failover_log, info.uuid):
            self._memory.incoming = None  # a retry starts with a new process
            return waiting.start(replica.context, replica.devices, bytes(replica.populated), term=info.promoted_term)

    def secondary_vm(self, info: DomainInfo, overlay: DiskOverlay | None) -> EmbeddedSecondaryVm:
        self._memory.discard_incoming()
        self._vm = EmbeddedSecondaryVm(info, self._memory.fd, overlay, self._hypervisor.namespace, self._failover_log)
        return self._vm

    def boot(self, info: DomainInfo) -> int:
        self._hypervisor.boot(info, self._failover_log.records.state_dir)
        return self._hypervisor.find(uuid=info.uuid).domid

    def resume(self, left: FailoverRecord) -> int:
        """Return the domid of the guest that an earlier secondary process has promoted. Any domain with its UUID is
        that guest, because a host process that still waits for the promotion exits with its secondary. Raises
        NoCompleteCheckpointError if there is no such domain.
        """
        for info in self._hypervisor.domains():
            if info.uuid == left.uuid:
                return info.domid
        raise NoCompleteCheckpointError(lost(left))

    def unverified(self, info: DomainInfo) -> list[str]:
        return []

    def problem(self) -> None:
        return None

    def purge(self, uuid: str) -> None:
        """Do nothing, because nothing is left over: a failed start kills the guest's host process, and a waiting host
        process exits with its secondary.
        """


class EmbeddedHypervisor:
    """Finds, attaches to, ends and starts the embedded guests of one namespace. A primary and a secondary on one
    machine have a namespace each, so that both may have a guest with domid 4.
    """

    process_fence = EmbeddedFence
    creates_volumes = True

    def __init__(self, namespace: str, run_dir: Path | None = None) -> None:
        self.namespace = namespace_directory(namespace, run_dir)
        self.start_directories = {self.namespace: 64 << 10}  # a few small files, and the beginning of the input log
        self._check_lock = threading.Lock()  # protects the next two
        self._checked_at = 0.0  # start of the last check_can_restore(); monotonic, s
        self._problem: Problem | None = None  # its result
        self._run_dir = run_dir

    @property
    def name(self) -> str:
        return "embedded"

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir, self.namespace.name)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        return {name: volume.path_of(self.namespace, info.uuid) for name in info.disks}

    @contextmanager
    def open_volumes(self, info: DomainInfo) -> Iterator[dict[str, OpenVolume]]:
        if not info.disks:
            yield {}
            return
        with open(toolstack.open_volume(info), "rb", buffering=0) as file:
            yield {volume.NAME: open_volume.of_descriptor(file.fileno(), volume.path_of(self.namespace, info.uuid))}

    def domains(self) -> list[DomainInfo]:
        return read_domains(self.namespace)

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        domains = self.domains()
        for info in domains:
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                return info
        for namespace, info in read_all(self._run_dir):  # it may be in another namespace
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                if namespace == self.namespace.name:  # it has appeared since the first scan
                    return info
                raise NoSuchDomainError(
                    f"Domain {info.domid} ({info.name}) is in the namespace {namespace}, not in "
                    f"{self.namespace.name}. Add --namespace {namespace}."
                )
        command = ["checkpointd", "guest"]
        for option, value, default in (
            ("--domid", domid, None),
            ("--uuid", uuid, None),
            ("--namespace", self.namespace.name, "primary"),
            ("--run-dir", self._run_dir or paths.default_run_dir(), paths.default_run_dir()),
        ):
            if value != default:
                command += [option, str(value)]
        wanted = " and ".join([f"domain ID {domid}"] * (domid is not None) + [f"UUID {uuid}"] * bool(uuid))
        listed = ", ".join(f"{info.domid} ({info.name}, {info.uuid})" for info in domains)
        others = f" Other guests: {listed}." if domains else ""
        raise NoSuchDomainError(
            f"Xen is not in use, and no simulated guest has {wanted}.{others} "
            f"Start one in another terminal with `{shlex.join(command)}`."
        )

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Return True: every embedded domain is a runnable guest, because incoming copies are not domains."""
        return True

    def attach(self, domid: int, *, output_limit: int | None = None, memory: bool = True) -> EmbeddedDomain:
        """Attach to a guest as its engine. `output_limit` is ignored: the guest's own process buffers its output."""
        return EmbeddedDomain(self.find(domid=domid))

    def keep_shutdown_actions(self, uuid: str) -> None:
        """Do nothing: the guest's host process handles a shutdown or a reboot itself, with or without an engine."""

    def written_bytes(self, info: DomainInfo) -> int:
        """Return the bytes that the guest's host process has written; 0 if the guest has no disk. The count includes
        its writes to other files, which are small. Raises HypervisorError.
        """
        if not info.disks:
            return 0
        try:
            counters = Path(f"/proc/{info.host.pid}/io").read_text(encoding="ascii").split()
        except OSError as error:
            raise HypervisorError(
                f"Cannot count the disk writes of domain {info.domid}: {error}. Check `checkpointd guest list`."
            ) from error
        return int(counters[counters.index("wchar:") + 1])

    def unblock_output(self, info: DomainInfo) -> None:
        with closing(self.attach(info.domid)) as domain:
            domain.output.unplug()

    def ended(self, uuid: str) -> None:
        """Return None always, because nothing is left of an embedded guest that has ended."""

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        last = read_last_domains(self.namespace).get(uuid)
        return last is not None and self._without_domain(uuid, last).end in CRASHES

    def handle_shutdown(self, info: DomainInfo, reason: EndReason) -> None:
        """Do nothing: an embedded guest's own process cleans up after a shutdown, and restarts it after a reboot."""

    def destroy(self, info: DomainInfo) -> None:
        toolstack.destroy(info)

    def guests(self) -> dict[str, LocalGuest]:
        domains = self.domains()
        states = toolstack.query_all(domains, QUERY_TIMEOUT)
        # Read after the domains: a host writes this file before it publishes a domain, and before it withdraws one.
        lasts, published = read_last_domains(self.namespace), {info.uuid for info in domains}
        found = {uuid: self._without_domain(uuid, last) for uuid, last in lasts.items() if uuid not in published}
        for info in domains:
            if (view := states.get(info.domid)) is None:
                found[info.uuid] = LocalGuest(DomainState.UNKNOWN, info, output_blocked=True)
            else:
                state = DomainState.PAUSED if view.paused else DomainState.RUNNING
                found[info.uuid] = LocalGuest(state, view.info, output_blocked=view.buffering)
        return found

    def _without_domain(self, uuid: str, last: LastDomain) -> LocalGuest:
        """Return the state of a guest that has no domain: why its `last` domain has ended, or UNKNOWN while that
        domain's host process is alive. Such a process is building a domain, rebooting, or closing the disk.
        """
        if is_alive(last.host):
            return LocalGuest(DomainState.UNKNOWN)
        if last.end is None and read_last_domains(self.namespace).get(uuid) != last:  # it has just exited
            return LocalGuest(DomainState.UNKNOWN)
        return LocalGuest(end=last.end or EndReason.HOST_LOST)

    def report_disk_sizes(self, info: DomainInfo) -> None:
        """Do nothing: an embedded guest's disk grows only at a boot."""

    def shut_down(self, info: DomainInfo) -> None:
        toolstack.shut_down(info)

    def redefine(self, old: DomainInfo, edit: Edit, *, memory: bool = True) -> Definition:
        return definition.redefine(old, edit, self.namespace)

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
        if restart or virtio or named:
            raise UsageError(f"{info.name} is an embedded guest, and only a Xen guest can be converted.")
        return Conversion(info)

    def convert(self, info: DomainInfo, planned: Conversion, timeout: float, probe: Callable[[], bool] | None) -> str:
        """Do nothing and return "": an embedded guest needs no conversion in order to be protected."""
        return ""

    def edited_files(self, guests: Iterable[DomainInfo]) -> dict[str, Problem]:
        """Return nothing: an embedded guest has no configuration file."""
        return {}

    def clear_end(self, uuid: str) -> None:
        last = read_last_domains(self.namespace).get(uuid)
        if last is not None and not is_alive(last.host):
            last_domain_file(self.namespace, uuid).unlink(missing_ok=True)

    def crash_if_device_model_lost(self, uuid: str) -> None:
        """Do nothing: the device model is part of the guest's process, so it is never lost separately."""

    def pause(self, info: DomainInfo) -> None:
        toolstack.isolate(info)

    def resume(self, info: DomainInfo) -> None:
        toolstack.unpause(info)

    def remove(self, uuid: str) -> None:
        """Destroy the guest, and delete the record of its end. A host process that hangs, or waits at the start gate,
        is killed. Raises HypervisorError if it survives.

        A process that has already destroyed its guest is left to finish its disk I/O, which a kill cannot interrupt. If
        it were killed, its last write would look like a foreign modification of the volume.
        """
        hosts = {last.host} if (last := read_last_domains(self.namespace).get(uuid)) else set()
        for info in self.domains():
            if info.uuid == uuid:
                hosts.add(info.host)
                with suppress(HypervisorError):
                    toolstack.destroy(info, DESTROY_GRACE)
        if (last := read_last_domains(self.namespace).get(uuid)) and last.end is EndReason.DESTROYED:
            hosts.discard(last.host)
        for host in hosts:
            if not kill_and_wait(host, KILL_TIMEOUT) and is_alive(host):
                raise HypervisorError(
                    f"The guest's host (pid {host.pid}) has not exited {KILL_TIMEOUT:g} s after SIGKILL. Check the "
                    "kernel log."
                )
        self.clear_end(uuid)

    def boot(self, info: DomainInfo, state_dir: Path) -> None:
        guest = BootConfig(
            namespace=str(self.namespace),
            program=str(info.config["program"]),
            memory=info.nr_pfns * PAGE_SIZE,
            # As on Xen, the disk fills its volume. A boot that has failed may have grown that.
            disk=max(info.disks[volume.NAME], volume.size_of(self.namespace, info.uuid)) if info.disks else 0,
            uuid=info.uuid,
            name=info.name,
            address=str(info.config["address"]),
            output_limit=int(info.config["output_limit"]),
            state_dir=str(state_dir),
        )
        toolstack.create_detached(guest, paths.log_file(state_dir, f"guest-{info.uuid}"))

    def free_memory(self) -> int:
        return available_memory()

    def check_release(self) -> CheckResult:
        return ok("hypervisor", "Embedded: guests are processes on this host.")

    def inspect(self, info: DomainInfo, interval_ns: int, *, memory: bool = True) -> DomainFacts:
        view = toolstack.query(info)
        return DomainFacts(
            info,
            "paused" if view.paused else "running",
            EngineFacts(None, alive=True) if view.engine else None,
            eligibility=(ok("type", "embedded"),),
            resources=(
                ok("dirty log", "In use by the primary." if view.engine else "Available."),
                ok("output", "Network output is buffered until its epoch is acknowledged."),
            ),
        )

    def check_colo(self, info: DomainInfo) -> None:
        return None

    def adopt_orphans(self, failover_log: FailoverLog) -> dict[str, MapPages]:
        """Return, by UUID, a function that opens the replica file that an earlier secondary process has left. There are
        no secondary VMs to destroy, because they exit with their secondary.
        """

        def opener(path: Path) -> MapPages:
            return lambda cancelled: OrphanedFile(path)

        return {path.stem: opener(path) for path in self.namespace.glob(f"*{replica_file.SUFFIX}")}

    @property
    def drills(self) -> EmbeddedDrills:
        return EmbeddedDrills()

    def require_secondary_host(self) -> None:
        """Do nothing: any host can be the secondary for embedded guests."""

    def with_requirements(self, info: DomainInfo) -> DomainInfo:
        return info

    def capacity(self) -> Capacity:
        memory = available_memory()
        return Capacity(memory, memory)

    def emulator_version(self, config: str) -> str:
        return ""

    def check_can_restore(self, config: str) -> Problem | None:
        """Return why this host could not start the guest that `config` describes, or None. The test binds the guest's
        address, and starts a scratch guest in a new process. All callers that wait for a test in progress share the
        next scratch guest, so that a secondary with many guests does not start a process for each.
        """
        with suppress(codec.CodecError):  # there is no guest, or one of another hypervisor, which is reported as such
            if problem := incoming.check_can_bind(codec.loads(DomainInfo, config.encode()), self.namespace):
                return problem
        requested = time.monotonic()
        with self._check_lock:
            if self._checked_at < requested:
                self._checked_at = time.monotonic()
                self._problem = incoming.check_can_start(self.namespace)
            return self._problem

    def unverified(self, config: str) -> list[str]:
        return []

    def attachments(self, info: DomainInfo) -> tuple[Attachment, ...]:
        host = str(info.config.get("address", "")).rpartition(":")[0].strip("[]")
        return () if is_loopback(host or "localhost") else (Routed(address=host),)

    def require_allowed(self, info: DomainInfo, *, resolve: bool = True) -> None:
        """Do nothing: an embedded guest names no programs and no paths."""

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        """Return the file of the guest's disk. The file and its directory are created if they are missing."""
        paths.private(self.namespace)
        return {name: volume.make(self.namespace, info.uuid, size) for name, size in info.disks.items()}

    def check_can_announce(self, config: str) -> None:
        """Return None: an embedded guest uses its machine's addresses, so a failover needs no gratuitous ARP."""

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        """Return False: no host starts an embedded guest when it boots."""
        return False

    def retain_memory(self, info: DomainInfo, cancelled: Callable[[], bool]) -> RetainedFile:
        return RetainedFile(info)

    def restorer(self, failover_log: FailoverLog) -> EmbeddedRestorer:
        return EmbeddedRestorer(self, failover_log)

    def prepare(self, info: DomainInfo, memory_fd: int, state_dir: Path | None = None) -> EmbeddedIncoming:
        """Start the process that is to run the guest `info` later, with the image `memory_fd` as its memory (pfn p at
        byte p * PAGE_SIZE, the file at least nr_pfns pages long). The image may change until the guest is started.
        `state_dir`: where the start gate finds the ownership records when the guest reboots; None: the default.
        """
        return EmbeddedIncoming(info, memory_fd, self.namespace, state_dir)
