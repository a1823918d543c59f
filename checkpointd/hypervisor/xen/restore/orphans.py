"""Identifies the domains that an earlier secondary process left behind, and retains, destroys or unpauses them.

When a secondary dies, xl destroys a domain that it has not finished. A finished domain, a shell, and the domain of an
xl that was killed too, remain paused. At a clean exit, the secondary kills xl so that the domain remains.

Two files describe such a domain. The *incoming* file, in a directory that is emptied at boot, records which process was
receiving a domain with that UUID. The domain is then a copy, whose pages the next process retains until it destroys
the domain. The failover record on stable storage (ha/failover_log.py) holds the progress of a failover. If it shows
that the domain has the complete last acknowledged epoch, the domain is unpaused.

A secondary VM (colo/secondary_vm.py) has the same two files. It keeps running when its secondary dies, but is isolated.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from checkpointd.ha.failover_log import FailoverLog, fence_summary, lost
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.base import NoCompleteCheckpointError
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING, SHELLS
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restore.memory import RetainedFrames
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, DomainEntry
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts, duplicate_uuid, refuse_others, unkillable
from checkpointd.util import codec, failpoints
from checkpointd.util.atomic import put_volatile
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import HostIdentity, ProcessWatch, boot_id, identify, start_time

log = logging.getLogger(__name__)

PAUSES_MAX = 255  # Xen's limit for the toolstack's pauses of one domain


@codec.serializable
class _IncomingState(NamedTuple):
    uuid: str
    by: HostIdentity  # the secondary process
    builder: HostIdentity | None  # its xl process
    domid: int | None = None


class IncomingFiles:
    """State files that record which process is receiving which guest. `directory` must be emptied at boot."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(self, uuid: str, builder: HostIdentity | None = None, domid: int | None = None) -> None:
        """Record that this process is creating a domain for the replica of guest `uuid`. `builder`, the xl process that
        creates it, and `domid` are None until they are known.
        """
        put_volatile(self._path(uuid), codec.dumps(_IncomingState(uuid, identify(), builder, domid)))

    def remove(self, uuid: str) -> None:
        self._path(uuid).unlink(missing_ok=True)

    def was_ours(self, uuid: str) -> bool:
        """Return whether this process, or a dead one since boot, has recorded that it is receiving guest `uuid`."""
        return self._load(uuid) is not None

    def is_orphan(self, domains: DomainControl, info: DomainInfo) -> bool:
        """Return whether `info` is a domain that a secondary process left when it died during a promotion. Such a
        domain has the guest's name, but is still paused.
        """
        paused = any(found.domid == info.domid and found.paused for found in domains.all_of(info.uuid))
        return paused and self.was_ours(info.uuid) and self.is_copy(info.uuid, info.domid)

    def is_copy(self, uuid: str, domid: int) -> bool:
        """Return whether the paused domain `domid` of guest `uuid` is recorded as a mere copy: a secondary, running or
        dead, has created it and has not started it as the guest.
        """
        state = self._read(uuid)
        return state is not None and state.domid in (None, domid)

    def builder(self, uuid: str) -> HostIdentity | None:
        """Return the xl process that this or a dead secondary has recorded as creating the guest's domain, or None.
        That process may have exited.
        """
        state = self._load(uuid)
        return state.builder if state else None

    def domid(self, uuid: str) -> int | None:
        """Return the domid that this or a dead secondary has recorded for the guest's replica, or None."""
        state = self._load(uuid)
        return state.domid if state else None

    def _load(self, uuid: str) -> _IncomingState | None:
        """Read which process is receiving guest `uuid`. None: the file is missing, is from another boot, or belongs to
        another running process.
        """
        state = self._read(uuid)
        if state is None:
            return None
        ours = state.by == identify() or start_time(state.by.pid) != state.by.start_time
        return state if state.by.boot_id == boot_id() and ours else None

    def _read(self, uuid: str) -> _IncomingState | None:
        return codec.load_if_valid(_IncomingState, self._path(uuid), lenient=True)

    def _path(self, uuid: str) -> Path:
        return self._directory / f"incoming-{uuid}.json"


class UuidReservation:
    """Ensures that a guest's UUID is unused on this host before xl creates a domain with it."""

    def __init__(self, domains: DomainControl, incoming_files: IncomingFiles, uuid: str, limits: XlTimeouts) -> None:
        self._domains = domains
        self._incoming_files = incoming_files
        self._uuid = uuid
        self._limits = limits
        self.made = False  # set by acquire(): the UUID is free, and the incoming file is written

    def acquire(self) -> None:
        """Free the guest's UUID before xl is started, and record in a file that this process is receiving the guest.

        First kills the xl of an earlier process, which could still create a domain. Then destroys that process's paused
        domains and secondary VMs. Raises HypervisorError if any other domain has the UUID.
        """
        orphans = self._checked()
        if builder := self._incoming_files.builder(self._uuid):
            stop_builder(builder, 0, self._limits)
            orphans = self._checked()
        for found in orphans:
            self._checked()  # again: an operator may have unpaused it during the previous `xl destroy`
            log.info(
                "%s: Destroying orphaned domain %d (%s), which an earlier restore left behind. No action is needed.",
                self._uuid,
                found.domid,
                found.name,
            )
            self._domains.destroy(found.domid, self._limits.destroy)
        self._incoming_files.write(self._uuid)
        self.made = True

    def _contained(self) -> Sequence[DomainEntry]:
        return [found for found in self._domains.all_of(self._uuid) if found.is_contained]

    def _checked(self) -> Sequence[DomainEntry]:
        """Return the domains with the guest's UUID. Raises HypervisorError unless each is a paused domain or shell that
        this or a dead secondary has left, and so may be destroyed.
        """
        here = self._domains.all_of(self._uuid)
        for found in here:
            # The file outlives a domain that xl has destroyed, and the guest may have migrated here since.
            ours = self._incoming_files.was_ours(self._uuid) and self._incoming_files.is_copy(self._uuid, found.domid)
            if not (ours and found.is_contained):
                raise duplicate_uuid(found, self._uuid)
        return here

    def name(self, wanted: str) -> str:
        """Return the name for the guest's domain. libxl needs unique names, so append part of the UUID if a local or
        incoming domain already has the name.
        """
        if not any(self._domains.has_name(wanted + suffix) for suffix in ("", INCOMING, *SHELLS)):
            return wanted
        own = f"{wanted}-{self._uuid[:8]}"
        log.warning(
            "%s: Another local guest is named %s. After a failover this guest is %s. Replication is not affected. No "
            "action is needed, unless your tools depend on the name.",
            self._uuid,
            wanted,
            own,
        )
        return own

    def started(self, builder: HostIdentity | None, domid: int | None = None) -> None:
        """Record the xl process that creates the guest's domain (`builder`), and the domid if known, so that a later
        secondary can remove both. Call this before the first write to xl, which creates no domain without input.
        """
        self._incoming_files.write(self._uuid, builder, domid)

    def created(self, domid: int | None) -> None:
        """Record the domid of the replica's new domain, so that a later secondary can identify it as a leftover."""
        self.started(self._incoming_files.builder(self._uuid), domid)

    def cancel(self) -> None:
        """Destroy the paused domain or shell that a secondary has left for a guest that this host no longer replicates.
        Any other domain is kept: it may be the guest arriving by `xl migrate`. Raises HypervisorError.
        """
        builder, domid = self._incoming_files.builder(self._uuid), self._incoming_files.domid(self._uuid)
        if builder is not None and any(found.domid == domid for found in self._contained()):
            stop_builder(builder, 0, self._limits)
        contained = self._contained()  # check again, because xl may take long to exit
        for found in contained:
            if found.domid == domid or found.is_shell:
                log.info("%s: Destroying orphaned domain %d (%s).", self._uuid, found.domid, found.name)
                self._domains.destroy(found.domid, self._limits.destroy)
        # If the file has no domid, a paused domain may still be an orphan. Keep the file for a later acquire().
        if not contained or domid is not None:
            self._incoming_files.remove(self._uuid)


class OrphanedFrames(RetainedFrames):
    """Retains the pages of the paused domain in which an earlier secondary process kept a replica. close() destroys
    that domain, unless it is already gone or leave() was called.
    """

    def __init__(
        self, domains: DomainControl, reservation: UuidReservation, uuid: str, domid: int, cancelled: Callable[[], bool]
    ) -> None:
        """Map the pages of the orphaned domain `domid`. If that fails, destroy the domain and raise HypervisorError."""
        self._domains, self._uuid, self._domid = domains, uuid, domid
        self._reservation: UuidReservation | None = reservation
        super().__init__(domains, domid, None, cancelled)

    def is_destroyed(self) -> bool:
        return all(found.domid != self._domid for found in self._domains.all_of(self._uuid))

    def leave(self) -> None:
        self._reservation = None

    def close(self) -> None:
        super().close()
        try:
            if self._reservation is not None and not self.is_destroyed():
                self._reservation.cancel()
        except (HypervisorError, OSError) as error:
            log.error("%s: Cannot free retained memory. Run `xl destroy %d`. %s", self._uuid, self._domid, error)


def stop_builder(builder: HostIdentity, grace: float, limits: XlTimeouts) -> None:
    """Wait up to `grace` seconds for `builder`, the xl process of an earlier secondary, to exit, and then kill it.
    Raises HypervisorError if it still runs after `limits.kill` seconds.
    """
    watch = ProcessWatch(builder)
    try:
        if watch.gone(grace) is not False:  # None: it is from an earlier boot
            return
        log.error(
            "Killing xl (pid %d), which an earlier secondary process left running. No action is needed.", builder.pid
        )
        with suppress(ProcessLookupError):
            os.killpg(builder.pid, signal.SIGKILL)  # xl is a process group leader
        if not watch.gone(limits.kill):
            raise unkillable(builder.pid, limits)
    finally:
        watch.close()


def unpause_guest(
    domains: DomainControl,
    incoming_files: IncomingFiles,
    failover_log: FailoverLog,
    uuid: str,
    domid: int,
    pages: int | None = None,
) -> None:
    """Start the fully restored domain `domid` as the guest: record the failover as FINISHED, start to send gratuitous
    ARP, and unpause it. `pages`: its size, for the balloon target; None: its present size. Raises CheckpointdError and
    OSError, but never after it has unpaused the domain.
    """
    try:
        domains.set_memory(domid, pages)
    except HypervisorError as error:
        log.warning(
            "Cannot set the balloon target of domain %d. The failover continues. Correct the guest's size with `xl "
            "mem-set`. %s",
            domid,
            error,
        )
    refuse_others(domains, uuid, domid)
    domains.resume_device_model(domid)
    failover_log.finish(uuid)
    failpoints.point("xl.before-unpause")
    incoming_files.remove(uuid)
    failpoints.point("xl.incoming-removed")
    garp.announce(domains, domid)
    try:
        domains.unpause(domid)
    except HypervisorError:
        # Xen refuses to unpause a domain that another process has already unpaused.
        if not any(found.domid == domid and not found.paused for found in domains.all_of(uuid)):
            raise
    with suppress(HypervisorError):  # the same refusal ends this loop
        for _ in range(PAUSES_MAX):  # an `xl pause` of the replica's domain must not keep the guest down
            domains.unpause(domid)


class FailoverResumer:
    """Finishes a failover that an earlier secondary process left after storing the new term and stopping the old guest.

    Complete epochs only (invariant 2): a domain is unpaused only if it is known to hold the last acknowledged epoch.
    That takes three conditions. The failover record is in phase SEALED (it has that epoch's memory) or FINISHED. The
    record names this domain, in the same boot. The domain is complete, which its name shows, because it is renamed
    last. A domain known to have no registers is destroyed. Any other stays paused, and is reported in `status`.

    No split brain (invariant 4): a domain that may have run is never rebuilt. If it is gone, it has terminated or
    migrated. The guest's file in IncomingFiles is removed before the domain is unpaused. So a missing file shows that
    the guest may have run, whatever phase the record has.
    """

    def __init__(
        self, domains: DomainControl, incoming_files: IncomingFiles, failover_log: FailoverLog, limits: XlTimeouts
    ) -> None:
        self._domains = domains
        self._incoming_files = incoming_files
        self._failover_log = failover_log
        self._limits = limits

    def resume(self, record: FailoverRecord) -> int:
        """Unpause the guest, and return the domid. Raises HypervisorError. May be retried."""
        same_boot = record.boot_id == boot_id()
        builder = self._incoming_files.builder(record.uuid)
        if builder and same_boot and record.phase is not FailoverPhase.FINISHED:
            # xl may be ahead of the record, so wait for it to exit. No new domain can appear after that.
            self._end(builder)
        if record.phase is FailoverPhase.RESTORING:
            self._destroy_unfinished(record.uuid)
        # A running domain is the guest, regardless of what started it.
        found = min(
            self._domains.all_of(record.uuid), key=lambda one: (one.paused, one.domid != record.domid), default=None
        )
        if found is None:
            if record.phase is FailoverPhase.FINISHED or (
                record.phase is FailoverPhase.SEALED and not self._incoming_files.was_ours(record.uuid)
            ):
                raise HypervisorError(_already_ran(record))
            raise NoCompleteCheckpointError(lost(record))
        if not found.paused and (not found.name.endswith(INCOMING) or self._domains.has_run(found.domid)):
            self._incoming_files.remove(record.uuid)
            log.info("%s: The guest is already running as domain %d.", record.uuid, found.domid)
            garp.announce(self._domains, found.domid)  # the earlier process may have died before announcing
            return found.domid
        if not (same_boot and _is_complete(record, found)):
            raise NoCompleteCheckpointError(_uncertain_epoch(record, found))
        self._unpause(record, found)
        return found.domid

    def _destroy_unfinished(self, uuid: str) -> None:
        """Destroy the partly restored domain of guest `uuid`, which remains if xl was killed together with the
        secondary. A boot of the guest may need its memory.
        """
        for found in self._domains.all_of(uuid):
            if found.name.endswith(INCOMING) and found.domid == self._incoming_files.domid(uuid):
                self._domains.destroy(found.domid, self._limits.destroy)

    def _end(self, builder: HostIdentity) -> None:
        try:
            stop_builder(builder, self._limits.exit, self._limits)
        except HypervisorError as error:
            log.error(
                "The failover continues without waiting for xl. %s", error
            )  # a killed xl that is stuck in the kernel cannot change the domain

    def _unpause(self, record: FailoverRecord, found: DomainEntry) -> None:
        log.warning(
            "%s: Resuming the interrupted failover to epoch %d (phase %s). Domain %d holds the complete epoch. No "
            "action is needed.",
            record.uuid,
            record.epoch,
            record.phase,
            found.domid,
        )
        unpause_guest(self._domains, self._incoming_files, self._failover_log, record.uuid, found.domid)
        failpoints.point("xl.after-unpause")


def _is_complete(record: FailoverRecord, found: DomainEntry) -> bool:
    """Return whether a paused domain is known to hold the last acknowledged epoch. See FailoverResumer."""
    if found.domid != record.domid or record.booted:
        return False
    finished = record.phase is FailoverPhase.SEALED and not found.name.endswith(INCOMING)
    return finished or record.phase is FailoverPhase.FINISHED


def _already_ran(record: FailoverRecord) -> str:
    return (
        f"The failover of {record.name} finished, but domain {record.domid} has since terminated or migrated. "
        "To run the guest here, start it with `xl create`; it is detected within 10 s. "
        f"Otherwise run `checkpointd discard {record.name}`."
    )


def _uncertain_epoch(record: FailoverRecord, found: DomainEntry) -> str:
    return (
        f"The failover of {record.name} was interrupted, and the guest is not running. {fence_summary(record)} "
        f"Paused domain {found.domid} ({found.name}) may be older than epoch {record.epoch}, or incomplete if its name "
        f"ends in {INCOMING}. It is not started automatically. To use it, run `xl unpause {found.domid}`. "
        f"Otherwise run `xl destroy {found.domid}`, and boot the guest on this host."
    )
