"""Starts a Xen guest from its replica. xl keeps a paused *warm* domain that tracks the committed epochs.

An ack guarantees only that the epoch will be in the replica image. The warm domain merely shortens a failover, so
nothing here ever delays a commit. If xl dies or hangs, an alarm is raised and another xl is started later. A failover
in the meantime builds the domain from the image.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, ReplicaView
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.hypervisor.xen.colo.secondary_vm import XenSecondaryVm
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.restore import garp, receiver
from checkpointd.hypervisor.xen.restore.feed import APPLY_RATE, MAX_EPOCH_GROWTH, Feed
from checkpointd.hypervisor.xen.restore.orphans import FailoverResumer, IncomingFiles, UuidReservation
from checkpointd.hypervisor.xen.restore.receiver import DomainControl, XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.scratch.context_check import UNVERIFIED, ContextCheck
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.toolstack import lifecycle, monitor, requirements
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.util import failpoints
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError, StateError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

log = logging.getLogger(__name__)

RESTART = 30.0  # s; delay before restarting a failed xl, because an initial feed costs as much as a live migration
# After this many consecutive feeds without an applied epoch, a failover is reported as likely to fail. One failure may
# be a brief memory shortage. A second one 30 s later has a persistent cause, such as a rejected CPU policy.
MAX_FAILED_FEEDS = 2
# Concurrent builds from images, across all guests. Sixty builds that share a disk would all time out and restart.
BUILDERS = 4
AFTER_DESTROY = 1.0  # s; for a timed-out `xl destroy` to exit after SIGKILL (KILL_TIMEOUT in domains.py)


def max_setup_time(limits: XlTimeouts) -> float:
    """Return the maximum seconds until a new xl accepts pages, including the removal of an orphaned xl and domain."""
    return limits.kill + limits.destroy + AFTER_DESTROY + limits.banner + limits.domain


def max_feed_time(limits: XlTimeouts, memory: int, rounds: int) -> float:
    """Return the maximum seconds for xl to receive `rounds` times the guest's `memory` (bytes)."""
    return limits.stall + rounds * memory / APPLY_RATE


def max_start_time(limits: XlTimeouts, memory: int) -> float:
    """Return the maximum seconds from the start of a promotion until the guest runs or an error is raised. `memory`:
    the guest's size in bytes.

    In the worst case the warm domain has just been started and fails at the last moment, and so does the domain built
    from the image. This excludes waiting for one of the BUILDERS, and writing keep-images. docs/design/xen.md states
    the limit.
    """
    undo = limits.kill + 2 * receiver.STDERR_TIMEOUT + limits.destroy + AFTER_DESTROY
    one = max_setup_time(limits) + limits.exit + undo
    return 2 * one + max_feed_time(limits, memory, MAX_EPOCH_GROWTH) + max_feed_time(limits, memory, 1)


class WarmDomainStatus(NamedTuple):
    sent_epoch: int | None = None
    applied_epoch: int | None = None
    sent_bytes: int = 0
    alarm: Problem | None = None
    problem: Problem | None = None


class _FedMemory(LocalMemory):
    def __init__(self, info: DomainInfo, stop_feed: Callable[[], None]) -> None:
        super().__init__(info.uuid, info.nr_pfns)
        self._stop_feed = stop_feed

    def close(self) -> None:
        self._stop_feed()
        super().close()


class XlRestorer:
    """Starts one guest from its replica at failover, by finishing the warm domain or by building one from the image.

    There are never two domains of one guest: none is built while another local domain has its UUID. The exception is
    a paused domain that an earlier secondary process left behind, which is destroyed first. The *incoming* file
    identifies such a domain. It is written before xl starts, and removed before the guest is unpaused.

    The failover record on stable storage tracks the progress. SEALED: xl has applied the last acknowledged epoch;
    written before xl's input is closed. FINISHED: xl has finished the domain; written before the guest is unpaused.
    FEEDING: written again before a domain in a later phase is destroyed.
    """

    def __init__(
        self,
        domains: DomainControl,
        incoming_files: Path,
        failover_log: FailoverLog,
        *,
        limits: XlTimeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
        builders: threading.Semaphore | None = None,
        allowed: Sequence[str] = (),
        context_check: ContextCheck | None = None,
    ) -> None:
        """`incoming_files`: RUN_DIR/xen, which is emptied at boot. `builders`: limits concurrent builds across all
        guests. `allowed`: the secondary's allow-guest-settings. `context_check`: None accepts every context.
        """
        self._domains = domains
        self._vm_host = ShellHost(domains, incoming_files, failover_log)
        self._vm: XenSecondaryVm | None = None  # the last one; there is no warm domain until it is closed
        self._allowed = allowed
        self._context_check = context_check
        self._incoming_files = IncomingFiles(incoming_files)
        self._failover_log = failover_log
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._builders = builders or threading.Semaphore(BUILDERS)
        self._info: DomainInfo | None = None
        self._static = b""
        self._feed: Feed | None = None  # the warm domain's
        self._not_before = 0.0  # when the next xl may be started, on self._clock
        self._failed_feeds = 0  # consecutive feeds that failed before xl had applied an epoch
        self._last_error = ""  # of the last failed feed
        self.alarm: Problem | None = None  # why there is no warm domain; cleared by the next feed

    def start_context_check(self, info: DomainInfo, static_records: bytes) -> None:
        if self._context_check is not None:
            self._context_check.start(info, static_records)

    def check_context(self, records: bytes) -> None:
        if self._context_check is not None:
            self._context_check.finish(records)

    def cancel_context_check(self) -> None:
        if self._context_check is not None:
            self._context_check.cancel()

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        if (info, static_records) != (self._info, self._static):
            self.discard()
            self._failed_feeds = 0  # xl may accept the new description although it rejected the previous one
        self._info, self._static = info, static_records

    def open_memory(self, info: DomainInfo, static_records: bytes) -> LocalMemory:
        self.set_guest(info, static_records)
        return _FedMemory(info, self.discard)

    def prepare(self, replica: ReplicaView) -> None:
        if replica.is_complete:
            self.committed(replica)
        else:
            self.discard()

    @property
    def domid(self) -> int | None:
        feed = self._feed
        return feed.receiver.domid if feed is not None and feed.applied is not None else None

    @property
    def is_preparing(self) -> bool:
        return self.domid is None and self.alarm is None

    def committed(self, replica: ReplicaView) -> None:
        """Wake the feed thread, or start one if RESTART has passed since the last failure. Never raises: the epoch is
        committed regardless of xl.
        """
        if self._vm is not None and not self._vm.closed:
            return
        feed = self._feed
        if feed is not None and not feed.alive:
            self._drop_failed(feed)
        if self._feed is not None:
            self._feed.committed()
        elif self._clock() >= self._not_before:
            try:
                self._feed = self._start_feed(replica)
            except (OSError, RuntimeError) as error:  # out of descriptors or threads
                self._alarm(_no_warm_domain(error))

    def secondary_vm(self, info: DomainInfo, overlay: DiskOverlay | None) -> XenSecondaryVm:
        """See Restorer. The VM destroys the warm domain on its own thread, so that no commit waits for xl."""
        feeds = [self._feed]

        def destroy_warm_domain() -> None:
            while feeds:
                self._destroy(feeds.pop())

        self._vm = XenSecondaryVm(self._vm_host, info, self._static, overlay, self._allowed, destroy_warm_domain)
        self._feed, self._failed_feeds, self.alarm = None, 0, None
        return self._vm

    def start(self, info: DomainInfo, replica: ReplicaView) -> DomainInfo:
        """Start the guest: finish the warm domain, or build one from the image if that fails. Takes max_start_time() at
        most.
        """
        if not replica.is_complete:
            raise StateError(
                "Cannot start the guest: the replica does not hold a complete epoch. This is an internal error. "
                "Report this as a bug, with the archive from `checkpointd diagnose`."
            )
        self._failover_log.advance(info.uuid, FailoverPhase.FEEDING, domid=None)
        memory = max(info.ram_pages, replica.populated.count()) * PAGE_SIZE
        warm = self._feed
        if warm is not None:
            limit = max_feed_time(self._limits, memory, MAX_EPOCH_GROWTH)
            if warm.applied is None:
                limit += max_setup_time(self._limits)
            try:
                return self._finish(warm, info, limit)
            except (CheckpointdError, OSError) as error:
                log.error(
                    "%s: The warm domain failed. Building a domain from the replica image. The failover continues "
                    "automatically, but takes longer. %s",
                    info.uuid,
                    error,
                )
                self._reset()
        limit = max_setup_time(self._limits) + max_feed_time(self._limits, memory, 1)
        with self._builders:
            self._feed = self._start_feed(replica)
            try:
                return self._finish(self._feed, info, limit)
            except BaseException:
                self._reset()
                raise

    def boot(self, info: DomainInfo) -> int:
        config = with_name(str(info.config["xl"]), info.name.removesuffix(INCOMING))
        require_allowed(config, self._allowed, info.disks)
        for other in self._domains.all_of(info.uuid):
            raise HypervisorError(
                f"Domain {other.domid} has the UUID of {info.name}, so the guest is not booted. If it is a leftover, "
                f"run `xl destroy {other.domid}`."
            )
        domid = lifecycle.create(config)
        # In a cluster, the agent applies the shutdown actions.
        if self._failover_log.records.load(info.uuid).arbiter is ArbiterKind.PAIR:
            monitor.start(self._vm_host.directory.parent, domid, info.uuid)
        return domid

    def resume(self, left: FailoverRecord) -> int:
        self._vm_host.recover(left)
        domid = FailoverResumer(self._domains, self._incoming_files, self._failover_log, self._limits).resume(left)
        self._vm_host.start_monitor(left.uuid, domid)
        return domid

    def status(self) -> WarmDomainStatus:
        if (feed := self._feed) is None:
            return WarmDomainStatus(alarm=self.alarm, problem=self.problem())
        return WarmDomainStatus(feed.epoch, feed.applied, feed.sent, self.alarm, self.problem())

    def unverified(self, info: DomainInfo) -> list[str]:
        skipped = self._context_check is not None and self._context_check.unverified
        return requirements.unverified(str(info.config["xl"])) + [UNVERIFIED] * skipped

    def problem(self) -> Problem | None:
        feed = self._feed
        if feed is not None and feed.applied is not None:
            return None
        failed = feed is not None and not feed.alive and feed.error is not None
        failures = self._failed_feeds + int(failed)
        if failures < MAX_FAILED_FEEDS:
            return None
        cause = feed.error if feed is not None and failed else self._last_error
        return Problem(
            "restore-failing",
            f"xl has applied no epoch in {failures} attempts, so a failover is likely to fail. Replication continues, "
            f"and xl is restarted every {RESTART:g} s. Last error: {cause}",
            "Fix the cause of that error on the secondary. Its log has xl's output.",
        )

    def discard(self) -> None:
        feed, self._feed = self._feed, None
        self._destroy(feed)

    def _destroy(self, feed: Feed | None) -> None:
        if feed is None:
            return
        feed.close()
        uuid = feed.receiver.uuid
        try:
            feed.receiver.abort()
            if feed.reserved and not any(found.paused for found in self._domains.all_of(uuid)):
                self._incoming_files.remove(uuid)
        except (CheckpointdError, OSError) as error:
            self._alarm(_not_destroyed(error))

    def purge(self, uuid: str) -> None:
        self.discard()
        try:
            UuidReservation(self._domains, self._incoming_files, uuid, self._limits).cancel()
        except (CheckpointdError, OSError) as error:
            self._alarm(_not_destroyed(error))

    def _reset(self) -> None:
        """Reset the failover record to FEEDING, and then destroy the domain of the failed attempt."""
        if self._info is not None:
            self._failover_log.advance(self._info.uuid, FailoverPhase.FEEDING, domid=None)
        self.discard()

    def _start_feed(self, replica: ReplicaView) -> Feed:
        assert self._info is not None, "set_guest() was called"
        uuid = self._info.uuid
        self.alarm = None
        return Feed(
            lambda stop: XlReceiver(self._domains, uuid, interrupt=stop, limits=self._limits),
            UuidReservation(self._domains, self._incoming_files, uuid, self._limits),
            self._info,
            self._static,
            replica,
            self._limits,
            self._allowed,
        )

    def _finish(self, feed: Feed, info: DomainInfo, limit: float) -> DomainInfo:
        """Bring xl up to date within `limit` seconds, and unpause the guest. Returns `info` with the new domid."""
        feed.catch_up(limit)
        self._failover_log.advance(info.uuid, FailoverPhase.SEALED, domid=feed.receiver.domid)
        failpoints.point("xl.sealed")
        domid = feed.finish()
        failpoints.point("xl.finished")
        self._failover_log.advance(info.uuid, FailoverPhase.FINISHED)
        failpoints.point("xl.before-unpause")
        self._incoming_files.remove(info.uuid)
        failpoints.point("xl.incoming-removed")
        garp.announce(self._domains, domid)
        feed.receiver.unpause()
        self._feed = None  # the domain is now the guest, and must not be destroyed
        feed.close()
        failpoints.point("xl.after-unpause")
        return replace(info, domid=domid)

    def _drop_failed(self, feed: Feed) -> None:
        """Drop a failed feed, and raise the alarm. The incoming file stays, so that the next feed can clean up."""
        self._feed = None
        self._failed_feeds = self._failed_feeds + 1 if feed.applied is None else 0
        self._last_error = str(feed.error)
        self._alarm(_no_warm_domain(feed.error))
        feed.close()

    def _alarm(self, problem: Problem) -> None:
        """Show `problem` in `status`, log it if it is new, and delay the next xl by RESTART."""
        self._not_before = self._clock() + RESTART
        if problem != self.alarm:
            log.error("%s: %s", self._info.uuid if self._info else "", problem)
        self.alarm = problem


def _no_warm_domain(cause: Exception | None) -> Problem:
    return Problem(
        "no-warm-domain",
        "There is no warm domain, so a failover would take longer. Replication continues, and building one is "
        f"retried automatically. {cause}",
    )


def _not_destroyed(cause: Exception) -> Problem:
    return Problem(
        "warm-domain-not-destroyed",
        f"Could not destroy the warm domain. {cause}",
        "If `xl list` still shows the guest's paused --incoming domain, run `xl destroy` on it.",
    )
