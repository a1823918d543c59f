"""Implements the Hypervisor of hypervisor/base.py for a host that runs Xen."""

from __future__ import annotations

import json
import uuid as uuids
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture.nbd_server import NbdServer
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.net import state as output_state
from checkpointd.devices.net.checks import check_host
from checkpointd.devices.net.uplink import Attachment
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import (
    PAGE_SIZE,
    Capacity,
    DomainInfo,
    DomainState,
    EndReason,
    LocalGuest,
    MapPages,
    UnsafeOptions,
)
from checkpointd.hypervisor.capacity import available_memory, mappable
from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.hypervisor.xen import inspection, preflight, tested_releases
from checkpointd.hypervisor.xen import restart as restarts
from checkpointd.hypervisor.xen.core import libraries, migration_detect, versions
from checkpointd.hypervisor.xen.core.lib import EMULATORS, Xenstore, check, each_domain, end_reason, ffi, lib, open_libs
from checkpointd.hypervisor.xen.devices import device_model, disk_config, virtio, virtio_config
from checkpointd.hypervisor.xen.devices.attached import described_devices, devices_of, interfaces_of
from checkpointd.hypervisor.xen.domain import XenDomain
from checkpointd.hypervisor.xen.drill.copy import XenDrills
from checkpointd.hypervisor.xen.drill.state import CopyState
from checkpointd.hypervisor.xen.recovery import cleanup, engine_state, unplug
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restore.disks import IncomingDisks
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.restore.memory import RetainedFrames
from checkpointd.hypervisor.xen.restore.orphans import PAUSES_MAX, IncomingFiles, UuidReservation
from checkpointd.hypervisor.xen.restore.paused_domain import PausedDomain
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.hypervisor.xen.scratch.context_check import ContextCheck
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.shell.replica import ReplicaShell
from checkpointd.hypervisor.xen.toolstack import (
    autostart,
    config_file,
    eligibility,
    guest_files,
    lifecycle,
    monitor,
    permissions,
    requirements,
    xl,
)
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_name
from checkpointd.hypervisor.xen.toolstack.last_domain import LastDomains
from checkpointd.hypervisor.xen.toolstack.shell import colo_problem
from checkpointd.util.check_result import CheckResult
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion, Definition, Edit
from checkpointd.util.domain_info import MAX_PAGES
from checkpointd.util.errors import (
    CheckpointdError,
    HypervisorError,
    NoSuchDomainError,
    UnsupportedGuestError,
    UsageError,
)
from checkpointd.util.problem import Problem
from checkpointd.util.proc import HostIdentity, is_this_boot, machine_boot

DESTROY_TIMEOUT: Final = 30.0  # s; `xl destroy` waits for the backends of the devices


class XenHypervisor:
    """Finds the guests of this Xen host, attaches engines to them, and starts guests from replicas. Runs in dom0."""

    process_fence = None  # only the operator's fence command can power off a Xen host
    creates_volumes = False
    start_directories = requirements.START_DIRECTORIES

    def __init__(self, run_dir: Path, allow: UnsafeOptions) -> None:
        """Open Xen's libraries. Raises HypervisorError outside dom0, or on an unsupported release."""
        self._run_dir = run_dir
        self._allow = allow
        self._version = versions.running()
        self._libs = open_libs()
        self._domains: LocalXenDomains | None = None  # see _xl_domains()
        self._last = LastDomains(run_dir / "xen")

    @property
    def name(self) -> str:
        return "xen"

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        paths = _volumes_of(info)
        permissions.require_volumes(paths.values(), self._allow.lists)
        return paths

    def open_volumes(self, info: DomainInfo) -> AbstractContextManager[dict[str, OpenVolume]]:
        return disk_config.open_volumes(info.uuid, _volumes_of(info))

    def domains(self) -> list[DomainInfo]:
        """List the running domains except dom0 and shells, without their xl configurations (see find())."""
        store = Xenstore(self._libs)
        try:
            found = [self._describe(info, store) for info in self._list()]
            return [info for info in found if not _is_shell(info)]
        finally:
            store.close()

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        """Find the guest with this domid or UUID. Waits for its xl configuration, because Xen's data on a domain under
        construction is incomplete. Raises NoSuchDomainError, or UnsupportedGuestError if its device model has exited.
        """
        found = self._search(domid, uuid)
        if self._has_no_configuration(found.domid):
            raise UnsupportedGuestError(
                f"The device model of domain {found.domid} ({found.name}) has exited, so the guest cannot be "
                "checkpointed or saved. See `checkpointd runbook device-model-lost`."
            )
        known = xl.configuration(found.domid)
        return self._with_config(self._search(found.domid, found.uuid), known)

    def _search(self, domid: int | None, uuid: str | None) -> DomainInfo:
        domains = self.domains()
        for info in domains:
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                return info
        wanted = f"UUID {uuid}" if domid is None else f"domid {domid}"
        local = ", ".join(f"{info.domid} ({info.name}, {info.uuid})" for info in domains) or "none"
        raise NoSuchDomainError(
            f"No guest with {wanted} is running on this Xen host. Running guests: {local}. "
            "Start the guest with `xl create`."
        )

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Return whether the domain is a runnable guest, and not a shell, an incoming or migrated-away copy, or a
        paused domain that a dead secondary has left. `promoted`: this host has started the guest from a replica.
        """
        incoming_files = IncomingFiles(self._run_dir / "xen")
        if info.name == migration_detect.NAMELESS and incoming_files.domid(info.uuid) == info.domid:
            return False  # a replica's domain is being destroyed, as at each reboot of its guest
        if not migration_detect.is_guest(info.name, promoted=promoted):
            return False
        return promoted or not incoming_files.is_orphan(self._xl_domains(), info)

    def check_release(self) -> CheckResult:
        failure = None
        try:
            tested_releases.require(self._libs, self._version, self._run_dir)
        except CheckpointdError as error:
            failure = error
        loaded = sorted(path.name for path in libraries.loaded())
        return preflight.check_release(self._version, loaded, failure, self._allow)

    def inspect(self, info: DomainInfo, interval_ns: int, *, memory: bool = True) -> DomainFacts:
        facts = preflight.gather(self._libs, info, self._run_dir)
        return preflight.evaluate(facts, self._allow, interval_ns, memory=memory)

    def check_colo(self, info: DomainInfo) -> Problem | None:
        return colo_problem(str(info.config["xl"]))

    def attach(self, domid: int, *, output_limit: int | None = None, memory: bool = True) -> XenDomain:
        if domid == 0:
            raise HypervisorError("Cannot protect dom0. Specify a guest domain.")
        lock = engine_state.DomainLock(self._run_dir, domid)
        try:
            late = self._clean_up(domid)
            with closing(Xenstore(self._libs)) as store:
                info, devices = described_devices(store, domid, lambda: self.find(domid=domid))
            if info.name.endswith(migration_detect.INCOMING):  # the guest itself still runs on another host
                raise HypervisorError(
                    f"Domain {domid} ({info.name}) is still being migrated to this host. Try again when it is running."
                )
            memory_problem = self._check_guest(info, late=bool(late), memory=memory)
            self._require_evidence()
            return XenDomain(
                self.with_requirements(info),
                self._libs,
                self._run_dir,
                lock,
                self._allow,
                output_limit=output_limit,
                late=late,
                devices=devices,
                memory=memory,
                memory_problem=memory_problem,
            )
        except BaseException:
            lock.close()
            raise

    def keep_shutdown_actions(self, uuid: str) -> None:
        ended = self.ended(uuid)
        found = [ended[0]] if ended else [each for each in self.domains() if each.uuid == uuid and not _is_shell(each)]
        try:
            for info in found:
                monitor.start(self._run_dir, info.domid, uuid, as_backup=True)
        except OSError as error:
            raise HypervisorError(
                f"Cannot start a monitor process for {uuid}: {error}. The guest may stay down after a reboot. Check "
                f"that {self._run_dir} is writable."
            ) from error

    def written_bytes(self, info: DomainInfo) -> int:
        try:
            with closing(Xenstore(self._libs)) as store:
                others = [each.backend for each in devices_of(store, info.domid) if each.writable and not each.ours]
                nodes = [store.read(f"{backend}/physical-device") for backend in others]  # MAJOR:MINOR, hexadecimal
            devices = [(int(node.split(":")[0], 16), int(node.split(":")[1], 16)) for node in nodes if node]
            devices += [dm.number(dm.device_name(info.uuid, disk)) for disk in info.disks]
            return sum(map(dm.written_bytes, devices))
        except OSError as error:
            raise HypervisorError(
                f"Cannot count the disk writes of domain {info.domid}: {error}. Check `dmsetup ls --tree`."
            ) from error

    def unblock_output(self, info: DomainInfo) -> None:
        unplug.force_unplug(self._run_dir, info.domid, info.uuid)

    def ended(self, uuid: str) -> tuple[DomainInfo, EndReason] | None:
        store = Xenstore(self._libs)
        try:
            for info in self._list(ended=True):
                found, reason = self._describe(info, store), end_reason(info.flags)
                is_guest = found.uuid == uuid and not _is_shell(found)
                if is_guest and reason is not None and not info.flags & lib.XEN_STATE_DYING:
                    return found, reason
        finally:
            store.close()
        return None

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        ended = self.ended(uuid)
        return ended[1] is EndReason.CRASH if ended else self._last.has_crashed(uuid, name, since)

    def handle_shutdown(self, info: DomainInfo, reason: EndReason) -> None:
        self._last.ended(info.uuid, reason)
        if "xl" not in info.config and self._has_no_configuration(info.domid):
            info = replace(info, config={"xl": "{}"})  # each action defaults to `destroy`
        applied = lifecycle.handle_shutdown(info, reason, lifecycle.XlToolstack(self._libs, self._run_dir))
        if applied is lifecycle.ShutdownAction.DESTROY:
            self._last.ended(info.uuid, reason, is_final=True)

    def destroy(self, info: DomainInfo) -> None:
        self._kill_device_model(info)
        self._xl_domains().destroy(info.domid, DESTROY_TIMEOUT)

    def _kill_device_model(self, info: DomainInfo) -> None:
        with suppress(HypervisorError), closing(Xenstore(self._libs)) as store:  # `xl destroy` reports any problem
            if device_model.pid_of(store, info.domid) and self._is_paused(info):
                device_model.kill(store, info.domid)

    def guests(self) -> dict[str, LocalGuest]:
        with self._last.listing():
            found: dict[str, LocalGuest] = {}
            with closing(Xenstore(self._libs)) as store:
                for domain in each_domain(self._libs):
                    info = self._describe(domain, store)
                    guest = self._state(domain, info, store)
                    # A dying domain may linger beside the guest's next one.
                    if guest and (info.uuid not in found or not domain.flags & lib.XEN_STATE_DYING):
                        found[info.uuid] = guest
            return self._last.complete(found)

    def _state(self, domain: Any, info: DomainInfo, store: Xenstore) -> LocalGuest | None:
        """Return whether the guest in `domain`, a `struct xen_dominfo *`, is running, paused or has ended, with
        details. None: the domain is only a copy of a guest, or what remains of a destroyed one.
        """
        paused, dying = domain.flags & lib.XEN_STATE_PAUSED, domain.flags & lib.XEN_STATE_DYING
        unstarted = paused and not domain.cpu_time  # libxl is building it, and unpauses it last
        if info.name.endswith(migration_detect.AWAY) or _is_shell(info):
            return None
        if not domain.cpu_time and info.name.endswith(migration_detect.INCOMING):  # also after an `xl unpause`
            return None
        if (paused and IncomingFiles(self._run_dir / "xen").is_copy(info.uuid, info.domid)) or (unstarted and dying):
            return None
        if dying and info.name == migration_detect.NAMELESS:
            return None  # libxl has removed its devices. Xen keeps it while any process has a page of it mapped
        if unstarted or dying or info.name == migration_detect.NAMELESS:
            return LocalGuest(DomainState.UNKNOWN, info)
        if reason := end_reason(domain.flags):
            return LocalGuest(DomainState.ENDED, info, reason)
        abandoned = False
        if not paused and lib.xen_is_suspended(domain):
            engine = engine_state.load(self._run_dir, info.domid)
            abandoned = engine is not None and not engine.engine_running
            paused = abandoned or engine is None
        output = output_state.load(output_state.path_of(self._run_dir, info.domid))
        blocked = output is not None and output.uuid == info.uuid and bool(output.links)
        state = DomainState.PAUSED if paused else DomainState.RUNNING
        lost = not paused and bool(lib.xen_has_emulator(domain)) and device_model.has_exited(store, info.domid)
        return LocalGuest(state, info, output_blocked=blocked, abandoned=abandoned, device_model_lost=lost)

    def shut_down(self, info: DomainInfo) -> None:
        xl.run("xl", "shutdown", "-F", str(info.domid), timeout=xl.TIMEOUT)  # -F: by ACPI if it has no PV drivers

    def report_disk_sizes(self, info: DomainInfo) -> None:
        """Notify a virtio guest of the sizes in `info.disks`, through its QEMU. xen-blkback notifies other guests."""
        if virtio_config.is_virtio(json.loads(info.restore_config)):
            sizes = {path: info.disks[disk] for path, disk in virtio.disk_devices(info).items() if disk in info.disks}
            virtio.set_disk_sizes(_monitor_of(info), sizes)

    def redefine(self, old: DomainInfo, edit: Edit, *, memory: bool = True) -> Definition:
        if edit.xl_config is None:
            raise UsageError(f"{old.name} is a Xen guest. Edit its xl configuration, and pass that file.")
        new = config_file.redefine(old, edit.xl_config, self._allow.lists, memory=memory)
        # The running domain itself occupies its interface names and its display's port.
        own = {each.name for each in requirements.requirements_of(old.restore_config) if each.exclusive}
        if absent := [name for name in requirements.missing(new.info.restore_config) if name not in own]:
            raise HypervisorError(f"The file requires {', '.join(absent)}. Provide that, or correct the file.")
        return new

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
        allowed = self._allow.lists
        return restarts.plan(self, info, cpus, allowed, restart=restart, virtio=virtio, named=named, memory=memory)

    def convert(self, info: DomainInfo, planned: Conversion, timeout: float, probe: Callable[[], bool] | None) -> str:
        def interfaces(domid: int) -> list[str]:
            with closing(Xenstore(self._libs)) as store:
                return [*interfaces_of(store, domid)]

        if planned.restarts and planned.info:
            restarts.Restart(self, info, timeout, interfaces, probe).run(planned.info, planned.file)
        return restarts.store(info, planned)

    def edited_files(self, guests: Iterable[DomainInfo]) -> dict[str, Problem]:
        return guest_files.edited(guests)

    def clear_end(self, uuid: str) -> None:
        self._last.clear(uuid)

    def crash_if_device_model_lost(self, uuid: str) -> None:
        guest = self.guests().get(uuid)
        if guest and guest.info and guest.device_model_lost:
            check(lib.xen_crash(self._libs, guest.info.domid), f"Cannot shut down domain {guest.info.domid}")
            # Xen ignores the crash during a dead engine's suspend, which never completes if a vCPU waits for QEMU.
            if self.ended(uuid) is None:
                self._last.ended(uuid, EndReason.CRASH)
                self.destroy(guest.info)
                self._last.ended(uuid, EndReason.CRASH, is_final=True)

    def pause(self, info: DomainInfo) -> None:
        if not self._is_paused(info):  # Xen counts pauses
            self._xl_domains().pause(info.domid)

    def resume(self, info: DomainInfo) -> None:
        with closing(cleanup.XenDomainOps()) as ops:
            cleanup.recover(self._run_dir, info.domid, ops, timeout=0)  # refuses while an engine is attached
            if self._is_suspended(info.domid):  # after a handover, no state file names the engine
                cleanup.recover(self._run_dir, info.domid, ops, force=True, timeout=0)
        for _ in range(PAUSES_MAX):
            if not self._is_paused(info):
                break
            self._xl_domains().unpause(info.domid)
        if self._is_suspended(info.domid):
            raise HypervisorError(
                f"Domain {info.domid} ({info.name}) stays suspended, because another program is saving or migrating "
                "it. Wait for that program, or end it."
            )

    def remove(self, uuid: str) -> None:
        """Destroy the guest's domain so that xl does not restart it, and delete the record of why it has ended."""
        guest = self.guests().get(uuid)
        if guest is not None and guest.info is not None:
            self._kill_device_model(guest.info)
            # Not as a unit: systemd starts none while the host shuts down, which is when it is drained.
            try:
                lifecycle.run(("xl", "destroy", str(guest.info.domid)), unit=False)
            finally:
                with suppress(OSError):  # the devices have been removed meanwhile
                    NbdServer(self._run_dir, uuid).abandon()
        self.clear_end(uuid)

    def boot(self, info: DomainInfo, state_dir: Path) -> None:
        """Boot the guest from its volumes. The hotplug scripts run the start gate, with this host's state directory."""
        self.require_allowed(info)
        domains = self._xl_domains()
        # The paused domain of a dead secondary has the guest's name and UUID.
        UuidReservation(domains, IncomingFiles(self._run_dir / "xen"), info.uuid, XlTimeouts()).cancel()
        for other in domains.all_of(info.uuid):
            raise HypervisorError(
                f"Domain {other.domid} ({other.name}) has the UUID of {info.name}, so the guest is not booted. If it "
                f"is a leftover, run `xl destroy {other.domid}`."
            )
        self._last.ended(info.uuid, EndReason.REBOOT)  # UNKNOWN until the domain exists, also to the next agent
        config = with_name(str(info.config["xl"]), info.name.removesuffix(migration_detect.INCOMING))
        garp.announce(domains, lifecycle.create(config))

    def free_memory(self) -> int:
        return min(available_memory() // inspection.mapping_cost() * PAGE_SIZE, inspection.free_memory())

    def require_secondary_host(self) -> None:
        requirements.require_fixed_dom0()
        self._require_evidence()

    def adopt_orphans(self, failover_log: FailoverLog) -> dict[str, MapPages]:
        with closing(Xenstore(self._libs)) as store:
            found = [self._describe(domain, store) for domain in each_domain(self._libs)]
        host = ShellHost(self._xl_domains(), self._run_dir / "xen", failover_log)
        # An incoming domain remains if its xl was killed too. A migration's domain has no incoming file, and is kept.
        suffixes = (*migration_detect.SHELLS, migration_detect.INCOMING)
        return host.adopt_orphans({info.uuid for info in found if info.name.endswith(suffixes)})

    def with_requirements(self, info: DomainInfo) -> DomainInfo:
        found = inspection.inspect_domain(info.domid, engine_attached=True)  # the dirty log is not probed
        config, version, same_series = info.restore_config, None, False
        if xl.XlConfig.of(config).kind == "hvm":
            # The process is not newer than the installed program, unless the package was downgraded.
            version = device_model.running_version(_monitor_of(info)) or self.emulator_version(config)
            same_series = device_model.has_unversioned_machine(config)
        return info.requiring(found.cpu, version, same_series=same_series, host_cpu=found.host_cpu)

    def capacity(self) -> Capacity:
        host = inspection.inspect_host()  # first, so that a domain that grows meanwhile is not counted twice
        domains: Counter[str] = Counter()
        for each in each_domain(self._libs):
            domains[str(uuids.UUID(bytes=bytes(ffi.buffer(each.handle))))] += int(each.tot_pages) * PAGE_SIZE
        memory = available_memory()
        return Capacity(
            memory,
            guest_memory_free=host.guest_memory_free,
            xen=host.xen,
            cpu=host.cpu,
            mapping_cost=host.mapping_cost,
            mappable=mappable(),
            domains=domains,
        )

    def emulator_version(self, config: str) -> str:
        return requirements.device_model_version(config)

    def check_can_restore(self, config: str) -> Problem | None:
        return requirements.check_can_restore(config)

    def unverified(self, config: str) -> list[str]:
        return requirements.unverified(config)

    def attachments(self, info: DomainInfo) -> tuple[Attachment, ...]:
        domid = info.domid if is_this_boot(info.host.boot_id) else None
        return requirements.attachments(info.restore_config, domid)

    def require_allowed(self, info: DomainInfo, *, resolve: bool = True) -> None:
        config = with_name(str(info.config.get("xl", "")), info.name)
        permissions.require_allowed(config, self._allow.lists, info.disks, resolve=resolve)

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        theirs = disk_config.parse(str(info.config.get(disk_config.VOLUMES, "{}")))
        self.require_allowed(info)
        return disk_config.find_replica_volumes(str(info.config["xl"]), theirs) if theirs else {}

    def check_can_announce(self, config: str) -> Problem | None:
        if requirements.has_network(config) and (problem := check_host()):
            return problem
        if bridges := requirements.slow_bridges(config):
            commands = " and ".join(f"`ip link set {name} type bridge stp_state 0`" for name in bridges)
            return Problem(
                "bridge-runs-stp",
                f"STP is enabled on bridge {', '.join(bridges)}. After a failover, the guest is unreachable for twice "
                "the forward delay (30 s by default).",
                f"If the bridge cannot form a loop, run {commands}.",
            )
        return None

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        return autostart.starts_at_boot(uuid, name) is not None

    def retain_memory(self, info: DomainInfo, cancelled: Callable[[], bool]) -> RetainedFrames:
        if info.ram_pages * inspection.mapping_cost() > available_memory():
            raise HypervisorError(f"dom0 has too little memory to map domain {info.domid}. Raise its dom0_mem.")
        if problem := info.p2m_problem:
            raise HypervisorError(str(problem))
        if not any(each.domain == info.domid and each.flags & lib.XEN_STATE_HVM for each in each_domain(self._libs)):
            raise HypervisorError(f"Domain {info.domid} is gone, or is a PV guest, whose memory no replica can reuse.")
        return RetainedFrames(self._xl_domains(), info.domid, info.nr_pfns, cancelled)

    def restorer(self, failover_log: FailoverLog) -> XenRestorer:
        return XenRestorer(
            self._xl_domains(),
            self._run_dir / "xen",
            failover_log,
            allowed=self._allow.lists,
            context_check=ContextCheck(self._libs),
            shell=ReplicaShell,
            disks=IncomingDisks(partial(Xenstore, self._libs), failover_log.records.state_dir, self._run_dir),
        )

    @property
    def drills(self) -> XenDrills:
        domains = self._xl_domains()

        def new_domain(info: DomainInfo, directory: Path) -> PausedDomain:
            # The restorer gets the copy's own directory, so that it cannot change the records of a real guest.
            restorer = XenRestorer(domains, directory, FailoverLog(OwnershipStore(directory)), shell=ReplicaShell)
            return restorer.candidates(replace(info, uuid=directory.name))[0]

        state_of = partial(CopyState, self._libs)
        return XenDrills(domains, self._run_dir / "xen" / "drills", self._allow.lists, new_domain, state_of)

    def _xl_domains(self) -> LocalXenDomains:
        if self._domains is None:
            self._domains = LocalXenDomains(self._libs)
        return self._domains

    # ------------------------------------------------------------ internals

    def _require_evidence(self) -> None:
        """Raise HypervisorError unless this Xen was tested in the lab, passes the self-test, or is allowed by an unsafe
        option. Only checkpoints and replicas need this check: queries and recovery must work on any release.
        """
        if not self._allow.untested:
            tested_releases.require(self._libs, self._version, self._run_dir)

    def _list(self, *, ended: bool = False) -> Iterator[Any]:
        """Yield the `struct xen_dominfo *` of each running domain except dom0; with `ended`, of each terminated one."""
        return (info for info in each_domain(self._libs) if (end_reason(info.flags) is not None) == ended)

    def _describe(self, info: Any, store: Xenstore) -> DomainInfo:
        domid = int(info.domain)
        nr_pfns = ffi.new("uint64_t *")
        rc = lib.xen_nr_pfns(self._libs, domid, nr_pfns)
        return DomainInfo(
            uuid=str(uuids.UUID(bytes=bytes(ffi.buffer(info.handle)))),
            domid=domid,
            name=store.read(f"/local/domain/{domid}/name") or migration_detect.NAMELESS,
            nr_pfns=int(nr_pfns[0]) if rc == 0 else 0,  # 0: the domain is being destroyed
            ram_pages=int(info.tot_pages),
            hypervisor=self.name,
            # The guest's host is a machine and not a process, so it has no pid or start time.
            host=HostIdentity(machine_boot(), 0, 0),
            config={"xen": str(self._version)},
        )

    @staticmethod
    def _with_config(info: DomainInfo, known: xl.XlConfig) -> DomainInfo:
        config = {**info.config, "xl": known.text, MAX_PAGES: known.max_pages, "vcpus": known.vcpus}
        volumes = disk_config.measure_all(info.uuid, known.text)
        if volumes:
            config[disk_config.VOLUMES] = disk_config.render(volumes)
        if known.kind == "pv":  # Xen only repeats what the guest's kernel has stated, which is nothing while it boots
            info = replace(info, nr_pfns=max(info.ram_pages, known.max_pages))
        return replace(info, config=config, disks={disk: volume.size for disk, volume in volumes.items()})

    def _clean_up(self, domid: int) -> float:
        """Undo the changes that a dead engine has left on the domain, if any. The caller holds the domain's lock.

        Returns the seconds during which the guest may still act on that engine's suspend request. First waits up to
        LATE_SUSPEND seconds for that suspend, to resume the guest, unless the dead engine's supervisor is still
        running.
        """
        left = engine_state.load(self._run_dir, domid)
        if left is None:
            return 0.0
        ops = cleanup.XenDomainOps()
        try:
            late = cleanup.clean_up(self._run_dir, left, ops).late
            wait = 0.0 if left.supervisor_running else min(late, cleanup.LATE_SUSPEND)
            came = cleanup.await_late_suspend(lambda: cleanup.resume_late_suspend(left, ops), wait)
            if came:
                engine_state.remove(self._run_dir, domid)
            return 0.0 if came else late
        finally:
            ops.close()

    def _check_guest(self, info: DomainInfo, *, late: bool, memory: bool) -> Problem | None:
        """Raise UnsupportedGuestError if the guest can never be protected (docs/design/xen.md), and HypervisorError if
        it cannot be protected now. With `late`, a suspended guest is accepted, because a dead engine may have suspended
        it. Without `memory`, return a problem that only excludes the replication of the memory, instead of raising it.
        """
        prefix = f"Cannot protect domain {info.domid} ({info.name})."
        build = xl.XlConfig.of(str(info.config["xl"]))
        eligibility.require_supported(build, f"{prefix} ", memory=memory)
        problems = eligibility.memory_problems(build)
        with closing(Xenstore(self._libs)) as store:
            if hotplug := virtio.check_hotplug(info, device_model.pid_of(store, info.domid)):
                raise UnsupportedGuestError(f"{prefix} {hotplug}")
        if inspection.inspect_domain(info.domid, engine_attached=True).pod_pages:
            problems.append(eligibility.POPULATED_ON_DEMAND)
            if memory:
                raise HypervisorError(f"{prefix} {problems[-1]} {eligibility.MODE_DISKS}")
        if saver := migration_detect.helper_of(info.domid):
            raise HypervisorError(f"{prefix} It is being saved or migrated (process {saver}). Try again afterwards.")
        if self._is_suspended(info.domid) and not late:
            raise HypervisorError(
                f"{prefix} It was suspended by another program: a save or migration is running, or was interrupted. "
                f"If none is running, resume the guest with `checkpointd recover --domid {info.domid} --force`."
            )
        return next(iter(problems), None)

    def _has_no_configuration(self, domid: int) -> bool:
        """Return whether `xl list -l` will never list the domain again, because it is HVM and its QEMU has exited. xl
        queries QEMU for the vCPUs (libxl_retrieve_domain_configuration()). If that fails, its output is the same as for
        a domain that is still being created.
        """
        state = ffi.new("struct xen_dominfo *")
        if lib.xen_domain_state(self._libs, domid, state) or not lib.xen_has_emulator(state):
            return False
        with closing(Xenstore(self._libs)) as store:
            return device_model.has_exited(store, domid)

    def _is_paused(self, info: DomainInfo) -> bool:
        """Return whether the domain is paused. Raises NoSuchDomainError if its domid is no longer this guest's."""
        for found in self._xl_domains().all_of(info.uuid):
            if found.domid == info.domid:
                return found.paused
        raise NoSuchDomainError(f"Domain {info.domid} ({info.name}) no longer exists. See `xl list`.")

    def _is_suspended(self, domid: int) -> bool:
        state = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, domid, state), f"Cannot query domain {domid}")
        return bool(lib.xen_is_suspended(state))


def _volumes_of(info: DomainInfo) -> dict[str, Path]:
    paths = disk_config.paths_of(str(info.config["xl"])) if info.disks else {}
    return {disk: paths[disk] for disk in info.disks if disk in paths}


def _monitor_of(info: DomainInfo) -> Path:
    """Return the path of the QMP socket that libxl uses for the guest's QEMU. An engine occupies the second socket."""
    return Path(EMULATORS.decode(), f"qmp-libxl-{info.domid}")


def _is_shell(info: DomainInfo) -> bool:
    return info.name.endswith(migration_detect.SHELLS)
