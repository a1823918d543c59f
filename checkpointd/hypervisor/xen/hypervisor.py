"""Implements the Hypervisor of hypervisor/base.py for a host that runs Xen."""

from __future__ import annotations

import threading
import uuid as uuids
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.xen import eligibility, inspection, versions
from checkpointd.hypervisor.xen.disks import config as specs
from checkpointd.hypervisor.xen.domain import XenDomain
from checkpointd.hypervisor.xen.lib import Xenstore, check, each_domain, end_reason, ffi, lib, open_libs
from checkpointd.hypervisor.xen.recovery import cleanup as releases
from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.hypervisor.xen.recovery import unplug
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles
from checkpointd.hypervisor.xen.restore.restorer import BUILDERS, XlRestorer
from checkpointd.hypervisor.xen.toolstack import autostart, lifecycle, migration_detect, permissions, requirements, xl
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_name
from checkpointd.net.checks import check_host
from checkpointd.util.domain import MAX_PAGES
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, UnsupportedGuestError
from checkpointd.util.proc import HostIdentity, machine_boot

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.hypervisor.base import UnsafeOptions

VOLUMES: Final = "volumes"  # the field of DomainInfo.config by which the other host compares its volumes
DESTROY_TIMEOUT: Final = 30.0  # s; `xl destroy` waits for the backends of the devices


class XenHypervisor:
    """Finds the guests of this Xen host, attaches engines to them, and starts guests from replicas. Runs in dom0."""

    process_fence = None  # a guest's host is a whole machine, which only a command of the operator's stops
    creates_volumes = False

    def __init__(self, run_dir: Path, allow: UnsafeOptions) -> None:
        """Open Xen's libraries. Raises HypervisorError if no Xen runs here, or a release that this adapter was never
        tested on and that `allow` does not permit.
        """
        self._run_dir = run_dir
        self._allow = allow
        self._version = versions.running()
        self._libs = open_libs(untested=allow.untested)
        self._domains: LocalXenDomains | None = None  # see _xl_domains()
        self._builders = threading.Semaphore(BUILDERS)  # shared by the restorers of all guests

    @property
    def name(self) -> str:
        return "xen"

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir)

    def volume_paths(self, info: DomainInfo) -> dict[str, Path]:
        paths = specs.paths_of(str(info.config["xl"])) if info.disks else {}
        return {disk: paths[disk] for disk in info.disks if disk in paths}

    def domains(self) -> list[DomainInfo]:
        """Describe every domain except dom0 that has not ended. Their configurations, which only xl knows, are missing:
        find() adds them.
        """
        store = Xenstore(self._libs)
        try:
            return [self._describe(info, store) for info in self._list()]
        finally:
            store.close()

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        """Describe the guest with this domid or UUID. Waits until xl knows the domain's configuration, because Xen can
        describe only a part of a domain that is still being created.
        """
        found = self._search(domid, uuid)
        known = xl.configuration(found.domid)
        return self._with_config(self._search(found.domid, found.uuid), known)

    def _search(self, domid: int | None, uuid: str | None) -> DomainInfo:
        domains = self.domains()
        for info in domains:
            if domid in (None, info.domid) and uuid in (None, info.uuid):
                return info
        wanted = f"UUID {uuid}" if domid is None else f"domid {domid}"
        there = ", ".join(f"{info.domid} ({info.name}, {info.uuid})" for info in domains) or "none"
        raise NoSuchDomainError(
            f"no guest with {wanted} runs on this Xen host (guests here: {there}): create it with xl"
        )

    def is_guest(self, info: DomainInfo, *, promoted: bool) -> bool:
        """Tell a guest from a copy: one that xl is bringing here or has sent away, or one that a secondary had prepared
        before it died.
        """
        if not migration_detect.is_guest(info.name, promoted=promoted):
            return False
        return promoted or not IncomingFiles(self._run_dir / "xen").has_left(self._xl_domains(), info)

    def attach(self, domid: int, *, output_limit: int | None = None) -> XenDomain:
        if domid == 0:
            raise HypervisorError("dom0 protects others and cannot be protected itself")
        lock = states.DomainLock(self._run_dir, domid)
        try:
            late = self._release(domid)
            info = self.find(domid=domid)
            if info.name.endswith(migration_detect.INCOMING):  # a copy of a guest that still lives elsewhere
                raise HypervisorError(f"xl is still bringing domain {domid} ({info.name}) here: begin once it runs")
            self._refuse(info, late=bool(late))
            return XenDomain(info, self._libs, self._run_dir, lock, self._allow, output_limit=output_limit, late=late)
        except BaseException:
            lock.close()
            raise

    def unblock_output(self, info: DomainInfo) -> None:
        unplug.force_unplug(self._run_dir, info.domid, info.uuid)

    def ended(self, uuid: str) -> tuple[DomainInfo, EndReason] | None:
        store = Xenstore(self._libs)
        try:
            for info in self._list(ended=True):
                found, reason = self._describe(info, store), end_reason(info.flags)
                if found.uuid == uuid and reason is not None and not info.flags & lib.XEN_STATE_DYING:
                    return found, reason
        finally:
            store.close()
        return None

    def handle_shutdown(self, info: DomainInfo, reason: EndReason | None) -> None:
        lifecycle.handle_shutdown(info, reason, lifecycle.XlToolstack(self._libs, self._run_dir))

    def destroy(self, info: DomainInfo) -> None:
        self._xl_domains().destroy(info.domid, DESTROY_TIMEOUT)

    def require_secondary_host(self) -> None:
        requirements.require_fixed_dom0()

    def check_can_restore(self, config: str) -> str:
        return requirements.check_can_restore(config, self._allow.settings)

    def unverified(self, config: str) -> list[str]:
        return requirements.unverified(config)

    def require_allowed(self, info: DomainInfo) -> None:
        config = with_name(str(info.config.get("xl", "")), info.name)
        permissions.require_allowed(config, self._allow.settings, info.disks)

    def volumes(self, info: DomainInfo) -> dict[str, Path]:
        theirs = specs.parse(str(info.config.get(VOLUMES, "{}")))
        return specs.find_replica_volumes(str(info.config["xl"]), theirs) if theirs else {}

    def check_can_announce(self, config: str) -> str:
        missing = check_host() if requirements.has_network(config) else None
        if missing:
            return str(missing)
        return "; ".join(
            f"bridge {name} runs STP, so the guest is unreachable for twice its forward delay (30 s by default). "
            f"If the bridge cannot form a loop, run `ip link set {name} type bridge stp_state 0`"
            for name in requirements.slow_bridges(config)
        )

    def starts_at_boot(self, uuid: str, name: str) -> bool:
        return autostart.starts_at_boot(uuid, name) is not None

    def restorer(self, activations: FailoverLog) -> XlRestorer:
        return XlRestorer(
            self._xl_domains(),
            self._run_dir / "xen",
            activations,
            builders=self._builders,
            allowed=self._allow.settings,
        )

    def _xl_domains(self) -> LocalXenDomains:
        """Return the Domains that the restorers of all guests share, with its one connection to xenstored. It is made
        when it is first needed.
        """
        if self._domains is None:
            self._domains = LocalXenDomains(self._libs)
        return self._domains

    # ------------------------------------------------------------ what is behind it

    def _list(self, *, ended: bool = False) -> Iterator[Any]:
        """Yield the `struct xen_dominfo *` of each living domain except dom0. With `ended`, yield those of the domains
        that have ended instead.
        """
        return (info for info in each_domain(self._libs) if (end_reason(info.flags) is not None) == ended)

    def _describe(self, info: Any, store: Xenstore) -> DomainInfo:
        domid = int(info.domain)
        nr_pfns = ffi.new("uint64_t *")
        rc = lib.xen_nr_pfns(self._libs, domid, nr_pfns)
        return DomainInfo(
            uuid=str(uuids.UUID(bytes=bytes(ffi.buffer(info.handle)))),
            domid=domid,
            name=store.read(f"/local/domain/{domid}/name") or migration_detect.NAMELESS,
            nr_pfns=int(nr_pfns[0]) if rc == 0 else 0,  # the domain is just being destroyed
            ram_pages=int(info.tot_pages),
            hypervisor=self.name,
            # The guest's host is this whole machine, not a process that others could watch: no pid, no start time.
            host=HostIdentity(machine_boot(), 0, 0),
            config={"xen": str(self._version)},
        )

    @staticmethod
    def _with_config(info: DomainInfo, known: xl.XlConfig) -> DomainInfo:
        config = {**info.config, "xl": known.text, MAX_PAGES: known.max_pages}
        volumes = specs.measure_all(known.text)
        if volumes:
            config[VOLUMES] = specs.render(volumes)
        return replace(info, config=config, disks={disk: volume.size for disk, volume in volumes.items()})

    def _release(self, domid: int) -> float:
        """Undo what an earlier engine has left of its work on the domain. That engine is dead, because this one holds
        the domain's lock.

        Returns for how many seconds the guest may still suspend for the dead engine. Waits for that suspend only
        briefly (LATE_SUSPEND), and not at all if the dead engine's watcher lives and does so.
        """
        left = states.load(self._run_dir, domid)
        if left is None:
            return 0.0
        ops = releases.XenDomainOps(untested=self._allow.untested)
        try:
            late = releases.clean_up(self._run_dir, left, ops).late
            wait = 0.0 if left.supervisor_running else min(late, releases.LATE_SUSPEND)
            came = releases.await_late_suspend(lambda: releases.resume_late_suspend(left, ops), wait)
            if came:
                states.remove(self._run_dir, domid)
            return 0.0 if came else late
        finally:
            ops.close()

    def _refuse(self, info: DomainInfo, *, late: bool) -> None:
        """Raise UnsupportedGuestError for a guest that this adapter cannot protect (docs/xen.md says why),
        HypervisorError for one that it cannot protect now. `late`: the guest may have suspended for a dead engine, so a
        suspended guest is not refused.
        """
        for reason in eligibility.reasons(xl.XlConfig.of(str(info.config["xl"]))):
            raise UnsupportedGuestError(
                f"domain {info.domid} ({info.name}) cannot be protected: {reason.why}. To protect it, {reason.remedy}"
            )
        why = ""
        if inspection.inspect_domain(info.domid, engine_attached=True).pod_pages:
            why = (
                "parts of its memory are populated on demand, and looking at them would do it: "
                "let memory and maxmem be equal, or wait until its balloon driver has settled"
            )
        elif saver := migration_detect.helper_of(info.domid):
            why = f"it is being saved or migrated (process {saver}): wait for the end of that"
        elif self._is_suspended(info.domid) and not late:
            why = (
                "it is suspended, and not by an engine of ours: a save or a migration is under way, or was broken off. "
                f"If none is, `checkpointd recover --domid {info.domid} --force` lets it run on"
            )
        if why:
            raise HypervisorError(f"domain {info.domid} ({info.name}) cannot be protected: {why}")

    def _is_suspended(self, domid: int) -> bool:
        state = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, domid, state), f"Xen does not describe domain {domid}")
        return bool(lib.xen_is_suspended(state))
