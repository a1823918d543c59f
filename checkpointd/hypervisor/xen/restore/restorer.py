"""Starts a Xen guest from its replica, for which xl keeps a paused domain ready that follows the committed epochs.

An ack promises that the epoch will be in the replica's image. The paused domain, called *warm*, only shortens an
activation, so nothing here ever holds up a commit. A feeder thread reads the image while it changes, as a live
migration reads a guest. If xl dies or hangs, that is an alarm, another xl is started later, and an activation in
between builds the domain from the image.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import FailoverPhase
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restore.feed import APPLY_RATE, MOST_ROUNDS, Feed
from checkpointd.hypervisor.xen.restore.orphans import FailoverResumer, IncomingFiles, UuidReservation
from checkpointd.hypervisor.xen.restore.receiver import LAST_WORDS, XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.toolstack import requirements
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, StateError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.base import DomainInfo, Replica
    from checkpointd.hypervisor.xen.restore.receiver import DomainControl

log = logging.getLogger(__name__)

# s; from the failure of one xl to the start of the next: a first feed costs as much as a live migration.
RESTART = 30.0
# Feeds in a row of which xl applied no epoch, after which an activation counts as likely to fail. One may have lacked
# memory for a moment. A second one 30 s later has a cause that lasts, such as a Xen that refuses the guest's CPU
# policy.
BARREN = 2
# Domains that are built from images at the same time, for all guests together. Each build has time limits, and sixty
# builds that share a disk would all exceed them, and begin again.
BUILDERS = 4


# s; for an `xl destroy` that has exceeded its limit and was killed to be gone (KILL in domains.py).
AFTER_DESTROY = 1.0


def longest_begin(limits: XlTimeouts) -> float:
    """Return after how many seconds a new xl takes pages at the latest, even if an earlier process has left an xl and a
    domain that must go first.
    """
    return limits.kill + limits.destroy + AFTER_DESTROY + limits.banner + limits.domain


def longest_feed(limits: XlTimeouts, memory: int, rounds: int) -> float:
    """Return how many seconds xl may need to take in `rounds` times the guest's `memory` (bytes)."""
    return limits.stall + rounds * memory / APPLY_RATE


def longest_start(limits: XlTimeouts, memory: int) -> float:
    """Return how many seconds may pass from the order to activate a guest until it runs or an error is raised, whatever
    xl does. `memory`: the guest's, in bytes.

    In the worst case the warm domain has hardly begun and is lost at its last moment, and so is the one built from the
    image. Waiting for a place among the BUILDERS, and writing keep-images, come on top. docs/xen.md states this limit.
    """
    undo = limits.kill + 2 * LAST_WORDS + limits.destroy + AFTER_DESTROY
    one = longest_begin(limits) + limits.exit + undo
    return 2 * one + longest_feed(limits, memory, MOST_ROUNDS) + longest_feed(limits, memory, 1)


class XlRestorer:
    """Starts one guest from its replica when the secondary takes over.

    Until then xl keeps a paused domain that follows the committed epochs, the *warm* domain. It becomes the guest. If
    there is none, or it fails, a domain is built from the replica's image, which takes longer.

    There are never two domains of one guest. None is built while another one with its UUID is here, except one that an
    earlier process of this secondary left paused: that one is destroyed first. It is known by the *incoming* note,
    which is written before xl is started, and removed before the guest is let run.

    The *activation* note on stable storage says how far an activation has come. SEALED: xl has applied the last acked
    epoch; written before xl's input ends. FINISHED: xl has finished the domain; written before the guest is let run.
    FEEDING: written again before a domain that had come further is destroyed.
    """

    def __init__(
        self,
        domains: DomainControl,
        notes: Path,
        activations: FailoverLog,
        *,
        limits: XlTimeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
        builders: threading.Semaphore | None = None,
        allowed: Sequence[str] = (),
    ) -> None:
        """`notes`: a folder that a reboot of the host empties. `builders`: limits the builds of all guests together.
        `allowed`: the secondary's allow-guest-settings.
        """
        self._domains = domains
        self._allowed = allowed
        self._notes = IncomingFiles(notes)
        self._activations = activations
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._builders = builders or threading.Semaphore(BUILDERS)
        self._info: DomainInfo | None = None
        self._static = b""
        self._feed: Feed | None = None  # the warm domain's
        self._not_before = 0.0  # when the next xl may be started, on self._clock
        self._barren = 0  # feeds in a row that have ended before xl had applied an epoch
        self._last_error = ""  # of the last feed that has ended
        self.alarm = ""  # why there is no warm domain; "" from the next feed on

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        if (info, static_records) != (self._info, self._static):
            self.discard()
            self._barren = 0  # xl may accept this guest though it refused the one described before
        self._info, self._static = info, static_records

    def prepare(self, info: DomainInfo, replica: Replica) -> None:
        self.committed(replica)

    def committed(self, replica: Replica) -> None:
        """Wake the feeder, or start one if there is none and RESTART has passed since the last one failed. Raises
        nothing: the epoch is committed, whatever becomes of xl.
        """
        feed = self._feed
        if feed is not None and not feed.alive:
            self._gone(feed)
        if self._feed is not None:
            self._feed.committed()
        elif self._clock() >= self._not_before:
            try:
                self._feed = self._begin_feed(replica)
            except (OSError, RuntimeError) as error:  # the system has no descriptor or no thread left
                self._alarm(f"no warm domain, so an activation would take longer: {error}")

    def start(self, info: DomainInfo, replica: Replica, *, paused: bool) -> DomainInfo:
        """Start the guest: finish the warm domain, or build one from the image if that fails. Takes longest_start() at
        most.
        """
        if not replica.is_complete:
            raise StateError("the replica is not one whole epoch: it is not started")
        self._activations.advance(info.uuid, FailoverPhase.FEEDING, domid=None)
        memory = max(info.ram_pages, replica.populated.count()) * PAGE_SIZE
        warm = self._feed
        if warm is not None:
            limit = longest_feed(self._limits, memory, MOST_ROUNDS)
            if warm.applied is None:
                limit += longest_begin(self._limits)
            try:
                return self._finish(warm, info, limit, paused=paused)
            except (CheckpointdError, OSError) as error:
                log.error("%s: the warm domain is lost, building anew: %s", info.uuid, error)
                self._begin_again()
        limit = longest_begin(self._limits) + longest_feed(self._limits, memory, 1)
        with self._builders:
            self._feed = self._begin_feed(replica)
            try:
                return self._finish(self._feed, info, limit, paused=paused)
            except BaseException:
                self._begin_again()
                raise

    def resume(self, left: FailoverRecord) -> int:
        return FailoverResumer(self._domains, self._notes, self._activations, self._limits).resume(left)

    def status(self) -> dict[str, object]:
        feed = self._feed
        return {
            "sent_epoch": feed.epoch if feed else None,
            "applied_epoch": feed.applied if feed else None,
            "sent_bytes": feed.sent if feed else 0,
            "alarm": self.alarm or None,
            "trouble": self.problem() or None,
        }

    def check_can_restore(self, info: DomainInfo, in_memory: int) -> str:
        """Say why xl could not start the guest here; "": it could. Xl gives the guest memory of Xen's, not of dom0's,
        so `in_memory` does not matter.
        """
        return requirements.check_can_restore(str(info.config["xl"]), self._allowed)

    def unverified(self, info: DomainInfo) -> list[str]:
        return requirements.unverified(str(info.config["xl"]))

    def problem(self) -> str:
        feed = self._feed
        if feed is not None and feed.applied is not None:
            return ""
        failed = feed is not None and not feed.alive and feed.error is not None
        barren = self._barren + int(failed)
        if barren < BARREN:
            return ""
        why = feed.error if feed is not None and failed else self._last_error
        return (
            f"xl has taken in no epoch in {barren} tries, so an activation is likely to fail; acks stand on the image, "
            f"and it is tried again every {RESTART:g} s: {why}"
        )

    def discard(self) -> None:
        feed, self._feed = self._feed, None
        if feed is None:
            return
        feed.close()
        uuid = feed.receive.uuid
        try:
            feed.receive.abort()
            if feed.claimed and not any(found.paused for found in self._domains.all_of(uuid)):
                self._notes.remove(uuid)
        except (CheckpointdError, OSError) as error:
            self._alarm(f"an incoming domain is left behind: {error}")

    def purge(self, uuid: str) -> None:
        self.discard()
        try:
            UuidReservation(self._domains, self._notes, uuid, self._limits).give_up()
        except (CheckpointdError, OSError) as error:
            self._alarm(f"an incoming domain is left behind: {error}")

    def _begin_again(self) -> None:
        """Destroy the domain of a failed start, after noting that the activation begins anew."""
        if self._info is not None:
            self._activations.advance(self._info.uuid, FailoverPhase.FEEDING, domid=None)
        self.discard()

    def _begin_feed(self, replica: Replica) -> Feed:
        assert self._info is not None, "a session has begun"
        uuid = self._info.uuid
        self.alarm = ""
        return Feed(
            lambda stop: XlReceiver(self._domains, uuid, interrupt=stop, limits=self._limits),
            UuidReservation(self._domains, self._notes, uuid, self._limits),
            self._info,
            self._static,
            replica,
            self._limits,
            self._allowed,
        )

    def _finish(self, feed: Feed, info: DomainInfo, limit: float, *, paused: bool) -> DomainInfo:
        """Have xl take in what it lacks, within `limit` seconds, and let the guest run unless `paused`. Returns `info`
        with the new domid.
        """
        feed.catch_up(limit)
        self._activations.advance(info.uuid, FailoverPhase.SEALED, domid=feed.receive.domid, paused=paused)
        failpoints.point("xl.sealed")
        domid = feed.finish()
        failpoints.point("xl.finished")
        self._activations.advance(info.uuid, FailoverPhase.FINISHED)
        failpoints.point("xl.before-release")
        self._notes.remove(info.uuid)
        failpoints.point("xl.unnoted")
        if not paused:
            garp.announce(self._domains, domid)
            feed.receive.release()
        self._feed = None  # the domain is the guest from here on: nothing may destroy it
        feed.close()
        failpoints.point("xl.after-release")
        return replace(info, domid=domid)

    def _gone(self, feed: Feed) -> None:
        """Forget a feed that has failed, and raise the alarm. The guest's incoming note stays, by which the next feed
        destroys what may be left.
        """
        self._feed = None
        self._barren = self._barren + 1 if feed.applied is None else 0
        self._last_error = str(feed.error)
        self._alarm(f"no warm domain, so an activation would take longer: {feed.error}")
        feed.close()

    def _alarm(self, text: str) -> None:
        """Show `text` as the alarm in `checkpointd status`, and log it if it is new. For RESTART seconds, committed()
        starts no xl.
        """
        self._not_before = self._clock() + RESTART
        if text != self.alarm:
            log.error("%s: %s", self._info.uuid if self._info else "", text)
        self.alarm = text
