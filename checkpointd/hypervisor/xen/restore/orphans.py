"""Recognizes domains that an earlier process of this secondary left behind, and destroys them or lets them run.

When the process that feeds an xl dies, Xen keeps the domain, paused by our pause (receiver.py). Two notes say what such
a domain is. The *incoming* note, in a folder that a reboot of the host empties, says that a domain of this UUID was
being taken in, and by which process. Such a domain is a copy, so whoever takes the guest in again may destroy it. The
*activation* note on stable storage (ha/failover_log.py) says how far an activation had come. If it says that the
domain has the whole last acked epoch, the domain is let run.
"""

from __future__ import annotations

import json
import logging
import os
import signal
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

from checkpointd.ha.failover_log import fence_summary, lost
from checkpointd.ha.ownership import FailoverPhase
from checkpointd.hypervisor.base import NoCompleteCheckpointError
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restore.receiver import hangs, lives_here
from checkpointd.hypervisor.xen.toolstack.migration_detect import INCOMING
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import make_private_directory
from checkpointd.util.proc import HostIdentity, ProcessWatch, boot_id, identify, start_time

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.xen.restore.receiver import DomainControl, DomainEntry, XlTimeouts
    from checkpointd.util.domain import DomainInfo

log = logging.getLogger(__name__)


class IncomingFiles:
    """Files that say which guests this host is taking in, and by which processes. A reboot of the host empties their
    folder.
    """

    def __init__(self, directory: Path) -> None:
        """`directory`: a folder that a reboot of the host empties."""
        self._directory = directory

    def write(self, uuid: str, builder: HostIdentity | None = None, domid: int | None = None) -> None:
        """Note that this process takes the guest in. `builder`: the xl that does it, once started. `domid`: the domain
        that xl has made, once there is one.
        """
        make_private_directory(self._directory)
        path = self._path(uuid)
        temporary = path.with_suffix(".new")
        note = {"uuid": uuid, "by": asdict(identify()), "builder": builder and asdict(builder), "domid": domid}
        temporary.write_text(json.dumps(note), encoding="ascii")
        temporary.replace(path)

    def remove(self, uuid: str) -> None:
        self._path(uuid).unlink(missing_ok=True)

    def was_ours(self, uuid: str) -> bool:
        """Return whether this process, or one that has ended, has written the file that says that it takes this guest
        in. Files from before the host's last boot do not count.
        """
        return self._load(uuid) is not None

    def has_left(self, domains: DomainControl, info: DomainInfo) -> bool:
        """Return whether this domain is what a secondary was preparing when it died. Xl has given it the guest's own
        name since, but nobody has let it run.
        """
        paused = any(found.domid == info.domid and found.paused for found in domains.all_of(info.uuid))
        return paused and self.was_ours(info.uuid)

    def builder(self, uuid: str) -> HostIdentity | None:
        """Return the xl process that builds the guest's domain, or did so until it ended, as the guest's file says.
        None: there is no file that was_ours() counts, or no xl was started.
        """
        note = self._load(uuid)
        return note[0] if note else None

    def domid(self, uuid: str) -> int | None:
        """Return the domid of the domain that xl has made for the guest, as the guest's file says. None: there is no
        file that was_ours() counts, or xl had made no domain.
        """
        note = self._load(uuid)
        return note[1] if note else None

    def _load(self, uuid: str) -> tuple[HostIdentity | None, int | None] | None:
        """Return the xl and the domid that the guest's file names. None: there is no file that was_ours() counts."""
        try:
            note = json.loads(self._path(uuid).read_text(encoding="ascii"))
            by, builder = HostIdentity(**note["by"]), note["builder"]
            found = HostIdentity(**builder) if builder else None, note.get("domid")
        except (OSError, ValueError, KeyError, TypeError):
            return None
        ours = by == identify() or start_time(by.pid) != by.start_time
        return found if by.boot_id == boot_id() and ours else None

    def _path(self, uuid: str) -> Path:
        return self._directory / f"incoming-{uuid}.json"


class UuidReservation:
    """Makes sure that one guest's UUID is free on this host before xl makes a domain with it."""

    def __init__(self, domains: DomainControl, notes: IncomingFiles, uuid: str, limits: XlTimeouts) -> None:
        self._domains = domains
        self._notes = notes
        self._uuid = uuid
        self._limits = limits
        self.made = False  # set by make_way(): the UUID is free, and the note says that the next domain is ours

    def make_way(self) -> None:
        """Free the guest's UUID, before xl is started: destroy what an earlier process has left of this guest.

        First kill the xl of that process, which may still make a domain. Then destroy paused domains that the note
        shows to be ours. Then note that the next domain is ours. Raises HypervisorError if anybody else's domain has
        the UUID.
        """
        left = self._checked()
        if builder := self._notes.builder(self._uuid):
            end_builder(builder, 0, self._limits)
            left = self._checked()
        for found in left:
            self._checked()  # again: the last destruction may have taken long, and somebody may have unpaused this one
            log.warning(
                "%s: destroying domain %d (%s), left by an earlier process", self._uuid, found.domid, found.name
            )
            self._domains.destroy(found.domid, self._limits.destroy)
        self._notes.write(self._uuid)
        self.made = True

    def _paused(self) -> Sequence[DomainEntry]:
        return [found for found in self._domains.all_of(self._uuid) if found.paused]

    def _checked(self) -> Sequence[DomainEntry]:
        """Return the domains with the guest's UUID. Raises HypervisorError if one of them is not a paused domain of
        ours.
        """
        here = self._domains.all_of(self._uuid)
        for found in here:
            if not (found.paused and self._notes.was_ours(self._uuid)):
                raise HypervisorError(lives_here(found, self._uuid))
        return here

    def name(self, wanted: str) -> str:
        """Return the name for the guest's domain: its own, or one with a part of its UUID if a domain of that name is
        here or being taken in, because libxl wants names to be unique.
        """
        if not any(self._domains.has_name(name) for name in (wanted, wanted + INCOMING)):
            return wanted
        own = f"{wanted}-{self._uuid[:8]}"
        log.warning("%s: another guest here is named %s: it would run as %s", self._uuid, wanted, own)
        return own

    def started(self, builder: HostIdentity | None, domid: int | None = None) -> None:
        """Note which xl builds the domain, and the domain as well once there is one. Call this before the first byte is
        written to xl, because without input xl makes no domain.
        """
        self._notes.write(self._uuid, builder, domid)

    def give_up(self) -> None:
        """Destroy the domain that an earlier process left paused, because this host does not take the guest in any
        more. No other domain is destroyed, because it may be the guest on its way here by `xl migrate`. Raises
        HypervisorError.
        """
        builder, domid = self._notes.builder(self._uuid), self._notes.domid(self._uuid)
        if builder is not None and any(found.domid == domid for found in self._paused()):
            end_builder(builder, 0, self._limits)
        paused = self._paused()  # look again, because an xl may take long to end
        for found in paused:
            if found.domid == domid:
                log.info("%s: destroying domain %d (%s), left by an earlier process", self._uuid, domid, found.name)
                self._domains.destroy(found.domid, self._limits.destroy)
        # A paused domain that the note does not name may be ours, too: by the note make_way() may destroy it later.
        if not paused or domid is not None:
            self._notes.remove(self._uuid)


def end_builder(builder: HostIdentity, patience: float, limits: XlTimeouts) -> None:
    """Wait until an xl that an earlier process started is gone, and kill it after `patience` seconds. Raises
    HypervisorError if it is still there.
    """
    watch = ProcessWatch(builder)
    try:
        if watch.gone(patience) is not False:  # None: it ended with an earlier boot
            return
        log.error("xl (pid %d) of an earlier process is there yet: killed", builder.pid)
        with suppress(ProcessLookupError):
            os.killpg(builder.pid, signal.SIGKILL)  # xl leads a group of its own
        if not watch.gone(limits.kill):
            raise HypervisorError(hangs(builder.pid, limits))
    finally:
        watch.close()


class FailoverResumer:
    """Finishes an activation that an earlier process began. Its term is stored as ours, and the old guest was stopped.

    Whole epochs (invariant 2): a domain is let run only if it certainly has the whole last acked epoch. Three things
    show that. The note says SEALED, which is written once xl has applied that epoch, or FINISHED. The domain is the one
    that the note names, in the same boot. Xl has finished the domain, as its name tells: xl gives it its own name right
    before it unpauses the domain and exits. Any other domain stays paused, and status says so.

    One runner (invariant 4): a domain that may have been let run is never built a second time. If it is not here, it
    has ended since or lives elsewhere. The incoming note is removed before the domain is let run. So even if a full
    disk kept the activation note from saying FINISHED, the missing incoming note shows that the guest may have run.
    """

    def __init__(
        self, domains: DomainControl, notes: IncomingFiles, activations: FailoverLog, limits: XlTimeouts
    ) -> None:
        self._domains = domains
        self._notes = notes
        self._activations = activations
        self._limits = limits

    def resume(self, left: FailoverRecord) -> int:
        """Let the guest run, and return the domid. Raises HypervisorError, which says what is here and what to do. May
        be called again.
        """
        same_boot = left.boot_id == boot_id()
        builder = self._notes.builder(left.uuid)
        if builder and same_boot and left.phase is not FailoverPhase.FINISHED:
            # Xl may have come further than the note says, so wait for its end. After that no domain is made any more.
            self._end(builder)
        # A domain that runs is the guest, whoever started it.
        found = min(
            self._domains.all_of(left.uuid), key=lambda one: (one.paused, one.domid != left.domid), default=None
        )
        if found is None:
            if left.phase is FailoverPhase.FINISHED or (
                left.phase is FailoverPhase.SEALED and not self._notes.was_ours(left.uuid)
            ):
                raise HypervisorError(_was_let_go(left))
            raise NoCompleteCheckpointError(lost(left))
        if not found.paused:
            self._notes.remove(left.uuid)
            log.info("%s: runs here as domain %d", left.uuid, found.domid)
            garp.announce(self._domains, found.domid)  # an earlier process may have died before it did
            return found.domid
        if not (same_boot and _is_whole(left, found)):
            raise NoCompleteCheckpointError(_uncertain(left, found))
        if not (left.paused and left.phase is FailoverPhase.FINISHED):
            self._let_go(left, found)
        return found.domid

    def _end(self, builder: HostIdentity) -> None:
        try:
            end_builder(builder, self._limits.exit, self._limits)
        except HypervisorError as error:
            log.error("%s", error)  # a killed xl that hangs in the kernel changes nothing any more

    def _let_go(self, left: FailoverRecord, found: DomainEntry) -> None:
        """Note that the guest may run from now on, and unpause its domain, unless it is to stay paused."""
        log.warning(
            "%s: an earlier process died while it activated epoch %d (%s): domain %d has all of it, and is let go",
            left.uuid,
            left.epoch,
            left.phase,
            found.domid,
        )
        if left.phase is FailoverPhase.SEALED:
            log.warning("%s: memory that the guest had given up since it was first copied stays taken here", left.uuid)
        self._activations.advance(left.uuid, FailoverPhase.FINISHED)
        failpoints.point("xl.before-release")
        self._notes.remove(left.uuid)
        failpoints.point("xl.unnoted")
        if not left.paused:
            garp.announce(self._domains, found.domid)
            self._domains.unpause(found.domid)
            failpoints.point("xl.after-release")
            if any(one.domid == found.domid and one.paused for one in self._domains.all_of(left.uuid)):
                raise HypervisorError(
                    f"domain {found.domid} ({found.name}) is let go by us, and paused by somebody else yet: "
                    f"`xl unpause {found.domid}`"
                )


def _is_whole(left: FailoverRecord, found: DomainEntry) -> bool:
    """Tell whether a paused domain certainly has the whole last acked epoch. See FailoverResumer."""
    if found.domid != left.domid:
        return False
    finished = left.phase is FailoverPhase.SEALED and not found.name.endswith(INCOMING)
    return finished or left.phase is FailoverPhase.FINISHED


def _was_let_go(left: FailoverRecord) -> str:
    """Say that the guest has run here already, and what to do if it is to run again."""
    return (
        f"an earlier process finished domain {left.domid} of {left.name}, and it is not here any more: it has run, and "
        "has ended or was moved since, so that nothing is built anew. If it is to run, start it on this machine (seen "
        f"within 10 s); if it runs elsewhere, or is not to, run `checkpointd discard {left.name}`"
    )


def _uncertain(left: FailoverRecord, found: DomainEntry) -> str:
    """Say that a paused domain may lack a part of the last acked epoch, and what an operator can do with it."""
    return (
        f"{fence_summary(left)}, and nobody runs {left.name}: the process died that activated epoch {left.epoch}, and "
        f"domain {found.domid} ({found.name}), paused, is what xl had taken in by then: that epoch or an earlier one, "
        f"or part of one if its name ends in {INCOMING}; nothing starts it by itself. If it is good enough, "
        f"`xl unpause {found.domid}`; else `xl destroy {found.domid}`, and start the guest anew on this machine"
    )
