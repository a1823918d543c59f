"""Keeps a replica's pages in a paused domain, and moves them to a new one if that domain is lost or unsuitable."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from checkpointd.hypervisor.base import AllowLists, DomainInfo, ReplicaView
from checkpointd.hypervisor.capacity import available_memory
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.restore.memory import DOM0, MappedMemory
from checkpointd.hypervisor.xen.restore.orphans import UuidReservation
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, DomainEntry, PausedDomain
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_memory_for, with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

RETRY: Final = 30.0  # s between two replacements, each of which may copy all of the guest's memory
YIELD: Final = 0.0001  # s between two extents of a move. Python's locks are not fair, so a commit could starve.


@dataclass(frozen=True, slots=True)
class Description:
    """The guest's configuration and static records (its CPU policy), from which the replica's domain is built."""

    info: DomainInfo
    static_records: bytes

    def needs_same_domain(self, other: Description) -> bool:
        """Return whether one domain suits both descriptions: they have the same name, static records and configuration,
        apart from the primary's domid and the balloon target.
        """
        ours, theirs = (
            (each.info.name, each.static_records, with_memory_for(str(each.info.config["xl"]), each.info.nr_pfns))
            for each in (self, other)
        )
        return ours == theirs


class ReplicaDomain:
    """Keeps a replica's pages in a paused domain, and replaces that domain if it is lost. Implements ReplicaMemory. The
    pages outlive each domain (memory.py), so no failure here loses the replica.

    The caller serializes the methods, except reserve(), release() and the properties. maintain() may start a
    replacement on a thread, for which the other methods wait. Methods raise CheckpointdError and OSError unless noted
    otherwise.
    """

    def __init__(
        self,
        domains: DomainControl,
        reservation: UuidReservation,
        description: Description,
        candidates: Callable[[DomainInfo], Sequence[PausedDomain]],
        allowed: AllowLists,
        clock: Callable[[], float],
    ) -> None:
        """Set up empty memory for a replica; its domain is created later. `candidates` returns the kinds of domain that
        suit a guest, in order of preference. `allowed`: the settings and paths that the guest may use on this host.
        """
        self._memory = MappedMemory(domains, description.info.nr_pfns)
        self.address, self.lock = self._memory.address, self._memory.lock
        self.domid: int | None = None  # of the domain, while it is usable and has all pages
        self.failure: Problem | None = None  # from the loss of a domain until it has been replaced
        self.closed = False
        self._domains = domains
        self._reservation = reservation
        self._description = description
        self._built_from: Description | None = None
        self._candidates = candidates
        self._allowed = allowed
        self._clock = clock
        self._uuid = description.info.uuid
        self._domain: PausedDomain | None = None
        self._loaded: int | None = None  # a domain that may have got registers, and is not known to have stayed paused
        self._has_run = False  # the domain in `_loaded` has run, and so has changed the pages
        self._finish_failed = False  # only the last candidate is used then
        self._not_before = 0.0  # of the next replacement, on `clock`
        self._cancelled = False
        self._replacing = JobThread(f"replica-domain-{self._uuid[:8]}")

    def reserve(self, extent: int) -> None:
        try:
            self._memory.reserve(extent)
        except HypervisorError:
            if (domid := self.domid) is None or self._find(domid):
                raise
            self._memory.detach()  # the domain was destroyed since the last maintain()
            self._memory.reserve(extent)

    def release(self, extent: int) -> None:
        self._memory.release(extent)

    def is_destroyed(self) -> bool:
        return (domid := self.domid) is not None and self._find(domid) is None

    def leave(self) -> None:
        self._cancel()
        if self.domid is not None and self._domain is not None:
            self._domain.abandon()
            self._domain = None

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        self._cancel()
        with self.lock:
            self._memory.close()
        self._try_destroy()

    @property
    def damage(self) -> Problem | None:
        """Why the replica's memory may differ from its committed epoch, which prevents promotion; None: intact."""
        if not (self._has_run or self._memory.lost_pages):
            return None
        cause = "its domain was unpaused during a promotion that then failed" if self._has_run else "dom0 had no memory"
        return Problem(
            "replica-memory-changed",
            f"The replica's memory has changed, because {cause}. It cannot be promoted.",
            "If the guest runs on its primary, wait for the full sync. Otherwise restart the secondary, and boot the "
            "guest from its disks.",
        )

    def describe(self, description: Description) -> None:
        """Update the configuration and CPU policy from which the replica's domain is built. If they require a different
        domain, the next maintain() or ensure() replaces the present one. Never blocks or raises.
        """
        if not description.needs_same_domain(self._description):
            self._description, self.domid = description, None
            self._not_before, self._finish_failed, self.failure = 0.0, False, None

    # ------------------------------------------------------------ while epochs arrive

    def maintain(self) -> None:
        """Check that the replica's paused domain can still be promoted, and otherwise start to replace it on another
        thread. Never blocks or raises.
        """
        if not self._replacing.running and not self._verify() and self._clock() >= self._not_before:
            self._replacing.start(self._replace)

    def ensure(self) -> int:
        """Return the domid of a paused domain that holds all of the replica's pages. Creates one if necessary."""
        self._replacing.wait()
        if not self._verify():
            self._build()
        assert self.domid is not None, "it was verified or built"
        return self.domid

    def move_to_dom0(self, interrupted: Callable[[], bool]) -> None:
        """Move the replica's pages into this process's memory, and destroy their domain; maintain() or ensure() creates
        a new one. The move is abandoned if `interrupted` returns True. Raises HypervisorError if dom0 is too small.
        """
        self._cancel()
        if (needed := self._memory.size_in_xen) > (free := available_memory()):
            raise HypervisorError(
                f"COLO mode keeps a checkpoint of {needed >> 20} MiB in the secondary's dom0, which has {free >> 20} "
                "MiB available. Raise its dom0_mem, or use --mode remus."
            )
        self._not_before, self.failure = 0.0, None
        self._destroy()
        with self.lock:
            self._memory.attach(DOM0)
        self._move(interrupted)

    # ------------------------------------------------------------ promotion

    def finish(self, replica: ReplicaView) -> None:
        """Load the replica's CPU and device state into the domain that ensure() has returned, and connect its devices.
        The domain stays paused. Call hand_over() or discard() afterwards.
        """
        assert self._domain is not None, "ensure() was called"
        self._loaded, self.domid, self._finish_failed = self.domid, None, True
        with self.lock:
            self._memory.trim(replica.populated)
        self._domain.finish(replica.context, replica.devices)

    def hand_over(self) -> None:
        """Release the domain, which now runs the guest, so that close() unmaps its memory but does not destroy it."""
        self._domain = None

    def discard(self) -> None:
        """Destroy the replica's domain. Its pages stay mapped, and can move to a new one. An error is only logged."""
        self._cancel()
        self._try_destroy()

    # ------------------------------------------------------------ internals

    def _try_destroy(self) -> None:
        try:
            self._destroy()
        except (CheckpointdError, OSError) as error:
            log.error(
                "%s: Cannot destroy the replica's paused domain, which keeps its memory. This is retried before the "
                "guest gets another domain here. %s",
                self._uuid,
                error,
            )

    def _verify(self) -> bool:
        """Return whether the replica's domain can be promoted. If an operator has unpaused it, pause it again."""
        if self.domid is None or self._domain is None or self._built_from is not self._description:
            self.domid = None
            return False
        try:
            self._require_paused(self.domid)
            self._domain.check()
        except (CheckpointdError, OSError) as error:
            self.failure = Problem(
                "restore-failing",
                "The replica's domain is unusable, so a failover would take longer or fail. The replica is intact, and "
                f"is moved to a new domain automatically. {error}",
            )
            log.warning("%s: %s", self._uuid, self.failure)
            self._detach()
            return False
        return True

    def _find(self, domid: int) -> DomainEntry | None:
        return next((each for each in self._domains.all_of(self._uuid) if each.domid == domid), None)

    def _require_paused(self, domid: int) -> None:
        found = self._find(domid)
        if found is None:
            raise HypervisorError(f"Domain {domid} was destroyed. To remove a replica, end the guest's protection.")
        if found.shut_down:
            raise HypervisorError(f"Domain {domid} was shut down or suspended. Do not save or migrate a replica.")
        if not (found.is_shell or found.name.endswith(INCOMING)):  # the next process would treat it as complete
            raise HypervisorError(f"Domain {domid} was renamed, or is being destroyed. Do not rename a replica.")
        if not found.paused:
            log.warning(
                "%s: Domain %d, which holds the replica, was unpaused. It has executed nothing, and is paused again. "
                "No action is needed.",
                self._uuid,
                domid,
            )
            self._domains.pause(domid)

    def _replace(self) -> None:
        self._not_before = self._clock() + RETRY
        try:
            self._build()
        except (CheckpointdError, OSError) as error:
            if self._cancelled:
                return
            failure = Problem(
                "restore-failing",
                "The replica has no usable domain, so a failover is likely to fail. Replication continues, and "
                f"creating one is retried every {RETRY:g} s. Last error: {error}",
                "Fix the cause of that error on the secondary. Its log has xl's output.",
            )
            if failure != self.failure:
                log.error("%s: %s", self._uuid, failure)
            self.failure = failure

    def _build(self) -> None:
        """Destroy the replica's domain, if it has one, create a new paused domain, and move all pages into it."""
        description = self._description
        self._destroy()
        self._reservation.acquire()  # which also destroys a domain that discard() has left
        if self._loaded is not None:
            self._has_run, self._loaded = self._domains.has_run(self._loaded), None
        if damage := self.damage:
            raise HypervisorError(str(damage))
        domain = self._create(description)
        assert domain.domid is not None, "it was created"
        with self.lock:
            self._memory.attach(domain.domid, domain.rings)
        self._move(lambda: self._cancelled)
        self._built_from, self.domid, self.failure = description, domain.domid, None
        log.info("%s: Paused domain %d holds the replica.", self._uuid, domain.domid)

    def _create(self, description: Description) -> PausedDomain:
        *preferred, last = self._candidates(description.info)
        for domain in () if self._finish_failed else preferred:
            try:
                return self._create_as(domain, description)
            except (CheckpointdError, OSError) as error:
                if self._cancelled:
                    raise
                log.warning(
                    "%s: Cannot create the replica's domain with its devices. xl connects them during a failover "
                    "instead, which takes longer. Check the logs in /var/log/xen. %s",
                    self._uuid,
                    error,
                )
                self._reservation.acquire()
        return self._create_as(last, description)

    def _create_as(self, domain: PausedDomain, description: Description) -> PausedDomain:
        info, self._domain = description.info, domain
        try:
            if self._cancelled:  # _cancel() ran before this domain was set
                domain.interrupt()
            name = self._reservation.name(info.name)
            config = with_name(with_memory_for(str(info.config["xl"]), info.ram_pages), name)
            require_allowed(config, self._allowed, info.disks)
            domain.create(config, description.static_records, self._reservation.started)
            self._reservation.created(domain.domid)
        except BaseException:
            self._try_destroy()
            raise
        failpoints.point("xl.created")
        return domain

    def _move(self, interrupted: Callable[[], bool]) -> None:
        while not interrupted():
            with self.lock:
                if not self._memory.move():
                    return
            time.sleep(YIELD)
        raise HypervisorError("Moving the memory was interrupted. The replica is intact. No action is needed.")

    def _cancel(self) -> None:
        """Interrupt the thread that is replacing the domain, if there is one, and wait until it has finished."""
        self._cancelled = True
        if self._replacing.running:
            if (domain := self._domain) is not None:
                domain.interrupt()
            self._replacing.wait()
            self.domid = None  # an interrupted domain cannot be finished
        self._cancelled = False

    def _detach(self) -> None:
        self.domid = None
        with self.lock:
            self._memory.detach()

    def _destroy(self) -> None:
        self._detach()
        domain, self._domain = self._domain, None
        if domain is not None:
            domain.abort()
            self._reservation.cancel()
