"""Work on one guest's replica, done by the only thread that may touch it (`replica-UUID`).

ReplicaWorker owns the replica, the restorer that makes a guest of it, and the digest key of the session. With the
replica, which is the guest's memory, it leads the guest's disks from epoch to epoch (secondary/disk/). The driver
gives the thread one job after another, each of which is a method. Any other thread may call only the methods that stand
first, under "for any thread".
"""

from __future__ import annotations

import logging
import shutil
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.ownership import FailoverPhase
from checkpointd.hypervisor.base import PAGE_SIZE, NoCompleteCheckpointError
from checkpointd.native import DIGEST_SIZE, DigestKey
from checkpointd.secondary.machine.events import CommitDone, CommitFailed, DisksUnusable, GuestStarted, StartFailed
from checkpointd.secondary.receive.content import PROGRESS, UNCHANGED, WRITES
from checkpointd.secondary.replica.image import ImageFiles, NoSpaceError
from checkpointd.secondary.replica.manifest import ImageManifest
from checkpointd.secondary.replica.replica import Replica
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, SplitBrainError, StateError, VolumeSizeError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from checkpointd.block.superblock import EpochId
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.ownership import FailoverRecord
    from checkpointd.hypervisor.base import DomainInfo, EndReason, Restorer
    from checkpointd.secondary.disk.replica import GuestDisks
    from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.receive.content import CompressedPages, Part
    from checkpointd.secondary.replica.export import ImageExporter
    from checkpointd.wire.frames import BytesLike
    from checkpointd.wire.messages import Hello

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Description:
    """How a session describes its guest. A domain is built by the description that came with its epochs."""

    info: DomainInfo
    static_records: bytes


class ReplicaWorker:
    """Owns one guest's replica, and makes the guest of it when the secondary takes over."""

    def __init__(
        self,
        budget: Budget,
        restorer: Restorer,
        activations: FailoverLog,
        uuid: str,
        disks: GuestDisks,
        consent: OverwriteCheck,
        *,
        replica_dir: Path | None,
        keeper: ImageExporter | None,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.disks = disks
        self._consent = consent
        self._budget = budget
        self._restorer = restorer
        self._activations = activations
        self._uuid = uuid
        self._image_dir = replica_dir
        self._keeper = keeper
        self._clock = clock
        self._described: Description | None = None  # how the current session describes its guest
        self._session = 0
        self._key: DigestKey | None = None  # the session's
        self._committed: Description | None = None  # the description that came with the replica's epoch
        self._replica: Replica | None = None  # made for the first part of a guest
        self.nbytes = 0  # bytes that the image takes, as of the last commit; read by any thread

    # ------------------------------------------------------------ for any thread

    def warm(self) -> dict[str, object]:
        """Return how far the restorer has prepared a domain, for people."""
        status = self._restorer.status()
        return asdict(status) if status else {}

    @property
    def in_memory(self) -> bool:
        """Whether replicas are kept in memory, not on disk."""
        return self._image_dir is None

    def look(self, info: DomainInfo) -> str:
        """Try whether this host could run the guest. Return why not; "": it could. May hang with the host's files."""
        problem = self._restorer.check_can_restore(info, self.nbytes if self.in_memory else 0)
        return str(problem or self._lacks_disk(info))

    def unverified(self, info: DomainInfo) -> list[str]:
        """Name what a failover needs and cannot be tested in advance."""
        return self._restorer.unverified(info)

    def _lacks_disk(self, info: DomainInfo) -> str:
        """Return why there is no room for the manifest that a failover writes beside an image on disk; "": there is."""
        if self._image_dir is None:
            return ""
        try:
            free = shutil.disk_usage(self._image_dir).free
        except OSError as error:
            return f"the replica's image is in {self._image_dir}, which is out of order: {error.strerror}"
        if free < ImageManifest.most(info.nr_pfns):
            return f"{self._image_dir} is full: if this process died in a failover, the replica would be lost"
        return ""

    def trouble(self) -> str:
        """Return why an activation is likely to fail though the replica is whole; "": nothing is known."""
        disks = self.disks
        of_disks = disks.volume_problem or disks.sync_problem
        return str(self._restorer.problem() or of_disks or next(iter([*disks.unreadable.values()]), ""))

    # ------------------------------------------------------------ jobs of the replica's thread

    def begin(self, hello: Hello, address: str) -> DisksUnusable | None:
        """Begin a session with the primary at `address`. Its key is used from now on, its description from its first
        commit on. Return why this host cannot be the guest's standby; None: it can.
        """
        self._session = hello.session
        self._described = Description(hello.info, hello.static_records)
        if self._committed not in (None, self._described):
            self._restorer.discard()  # now, because this takes time, and the first commit must not wait for it
        # A key of this thread's own, because the acceptor's thread uses another one for frames.
        self._key = DigestKey(hello.digest_seed)
        if self._replica is not None:
            self._replica.forget_live()
            self._replica.max_pages = hello.info.max_pages
            if self._replica.nr_pfns != hello.info.nr_pfns:
                self._restorer.discard()
                self._forget(remove=True)
        try:
            self._consent.begin(hello, address, self.disks)
        except (CheckpointdError, OSError) as error:
            self.disks.refuse()
            code = RefusalCode.SPLIT_BRAIN if isinstance(error, SplitBrainError) else "disks"
            return DisksUnusable(hello.session, str(error), temporary=isinstance(error, VolumeSizeError), code=code)
        return None

    def sync(self) -> str:
        """Begin to write the replica's file, if any, to its disk. Return why an earlier call has failed, or ""."""
        return self._replica.sync() if self._replica is not None else ""

    def prefetch(self, session: int, epoch: int, content: BytesLike | CompressedPages) -> None:
        """Prepare one frame for the commit of its part, while the rest of the part arrives. Does nothing before the
        first part of a guest is whole, because none may ever be.
        """
        if self._replica is not None and self._key is not None and session == self._session:
            self._replica.prefetch(epoch, content, self._key)

    def admit(self, part: Part) -> None:
        """Expand a whole part and have the replica and the disks admit it. Raises DeltaBaseError; or NoSpaceError and
        what GuestDisks.admit() raises, and then the same part may come again.
        """
        assert self._key is not None, "parts are of a session"
        replica = self._the_replica()
        self.disks.admit(
            part.epoch, part[WRITES], part[UNCHANGED], part[PROGRESS], final=part.final, alone=replica.epoch is None
        )
        replica.expand(part, self._key)
        replica.admit(part)

    def commit(self, part: Part) -> CommitDone | CommitFailed:
        """Make an admitted part the replica. Return how that went, as an event for the state machine."""
        replica, key = self._replica, self._key
        started = self._clock()
        try:
            if replica is None or key is None:
                return CommitFailed(part.epoch, "its replica is gone")
            failpoints.point("secondary.before-commit")
            audited, mismatches = replica.commit(part, key)
            self.disks.commit(part.epoch)
            if not mismatches:
                self._describe(self._described)
                self._restorer.committed(replica)
            failpoints.point("secondary.after-commit")
        except (CheckpointdError, OSError) as error:
            return CommitFailed(part.epoch, str(error))
        self.nbytes = replica.size
        return CommitDone(part.epoch, audited, mismatches, self._clock() - started)

    def _describe(self, description: Description | None) -> None:
        """Keep the description of the guest that came with the replica's epoch. The restorer gets it, too, because it
        builds the guest's domain by it.
        """
        if description is not None and description != self._committed:
            self._committed = description
            self._restorer.set_guest(description.info, description.static_records)

    def prepare(self) -> None:
        """Have the restorer make ready what shortens an activation. A failure is logged: start() tries again."""
        if self._replica is None or self._committed is None:
            return
        try:
            self._restorer.prepare(self._committed.info, self._replica)
        except (CheckpointdError, OSError) as error:
            log.warning("%s: not prepared, will try at activation: %s", self._uuid, error)

    def digests(self, first: int, count: int) -> bytes:
        """Return the digests of `count` pages from pfn `first` on: 16 bytes for each, zeros where the replica has no
        page.
        """
        assert self._key is not None, "digests are asked for in a session"
        try:
            return self._the_replica().digests(self._key, first, count)
        except NoSpaceError as error:
            log.warning("%s", error)
            # No page has such a digest (each half of one is below 2^61 - 1), so the engine sends every page and names
            # every hole. Zeros would say that nothing is here, while an earlier process may have left an image.
            return b"\xff" * (DIGEST_SIZE * count)

    def drop(self, *, keep_pages: bool, ended: EndReason | None = None) -> None:
        """Give the replica up. `keep_pages`: its pages stay, as the beginning of the next copy, or of one under way.
        `ended`: see GuestDisks.end().
        """
        if keep_pages:
            if self._replica is not None:
                self._restorer.discard()
                self._replica.give_up_epoch()
            return
        trouble = self.end_disks(ended)  # first, because the engine may wait for this
        if trouble and ended is None:  # else it is tried again
            log.error("%s: %s", self._uuid, trouble)
        self._keep()
        self._restorer.purge(self._uuid)
        self._forget(remove=True)

    def end_disks(self, ended: EndReason | None = None) -> str:
        """Close the guest's disks, because their replica was dropped. Return why all that they have to get is not there
        yet, and then call this again; "": it is.
        """
        try:
            final = self.disks.end(ended)
        except StateError as error:
            self._consent.end()
            return str(error)
        self._consent.end(final=final)
        return ""

    def settle(self) -> str:
        """Sync every committed write to the volumes, before a failover stores its term. Return the error, or ""."""
        try:
            self.disks.sync_for_failover(self._replica.epoch if self._replica else None)
        except StateError as error:
            return str(error)
        return ""

    def start(self, term: int, *, paused: bool) -> GuestStarted | StartFailed:
        """Run the guest from the replica. `term`: the activation's, in which the guest runs from now on."""
        try:
            if self._replica is None or self._committed is None:
                return StartFailed("the replica is gone", self._clock())
            disks = self.disks.sync_for_failover(self._replica.epoch)
            self._write_manifest(disks)  # before the other copy, which may take minutes
            self._keep()
            self.disks.hand_over()
            failpoints.point("secondary.before-start")
            started = self._restorer.start(self._committed.info.in_term(term), self._replica, paused=paused)
            failpoints.point("secondary.after-start")
        except (CheckpointdError, OSError) as error:
            return StartFailed(str(error), self._clock())
        except Exception as error:
            # A mistake of ours would end the daemon, and with it the only copy of the guest.
            log.exception("the guest was not started")
            return StartFailed(repr(error), self._clock())
        self._forget(remove=True)  # the guest has its own handle of the memory
        return GuestStarted(started.domid)

    def resume(self, *, paused: bool) -> GuestStarted | StartFailed:
        """Finish the activation that an earlier process began, if that is certain to be right. StartFailed says why it
        is not, and what to do.
        """
        try:
            left = self._activations.load(self._uuid)
            if left is None:
                return StartFailed(
                    "its ownership record has no failover any more: restart this secondary", self._clock()
                )
            try:
                domid = self._restorer.resume(left)
            except NoCompleteCheckpointError as error:
                if left.phase is FailoverPhase.FINISHED or not self._take_up(left):
                    raise
                log.error("%s: building it anew from its image on disk: %s", self._uuid, error)
            else:
                self._forget_files()
                return GuestStarted(domid)
        except (CheckpointdError, OSError) as error:
            return StartFailed(str(error), self._clock())
        except Exception as error:  # as in start(): one guest's trouble must not end the standby of all others
            log.exception("the activation was not finished")
            return StartFailed(repr(error), self._clock())
        return self.start(left.term, paused=paused)

    def _forget_files(self) -> None:
        """Remove the image, because the guest runs and must never be built from an older epoch."""
        self._forget(remove=True)
        if self._image_dir is not None:
            ImageFiles(self._image_dir, self._uuid).remove()

    def _write_manifest(self, disks: EpochId | None) -> None:
        """Note what makes an epoch of the image file, for the next process if this one dies in the activation."""
        replica, description = self._replica, self._committed
        if replica is None or replica.files is None or description is None or replica.epoch is None:
            return
        manifest = ImageManifest(
            description.info,
            description.static_records,
            replica.epoch,
            replica.context,
            replica.devices,
            bytes(replica.populated),
            disks,
        )
        try:
            manifest.write(replica.files.manifest)
        except OSError as error:
            log.error("%s: the image could not be taken up again: %s", self._uuid, error)

    def _take_up(self, left: FailoverRecord) -> bool:
        """If there is no replica, make one of the image file that an earlier process left. Return whether there is a
        replica of the activation's epoch now.
        """
        if self._replica is None and self._image_dir is not None:
            files = ImageFiles(self._image_dir, left.uuid)
            kept = ImageManifest.read(files.manifest)
            if kept is None or kept.epoch != left.epoch or kept.info.uuid != left.uuid:
                return False
            if not files.image.exists() or files.image.stat().st_size != kept.info.nr_pfns * PAGE_SIZE:
                return False
            self._described = Description(kept.info, kept.static_records)
            self.disks.reopen_for_failover(kept.info, kept.epoch, kept.disks)
            self._describe(self._described)
            self._the_replica().take_up(kept.epoch, kept.context, kept.devices, kept.populated)
        return self._replica is not None

    def close(self) -> None:
        """Let go of the replica, because the process ends."""
        if self._replica is not None:
            self._keep()
        self._restorer.discard()
        self._forget(remove=False)
        if trouble := self.end_disks():
            log.error("%s: %s", self._uuid, trouble)
        self.disks.close()

    def _the_replica(self) -> Replica:
        if self._replica is None:
            assert self._described is not None, "a session has begun"
            self._replica = Replica(self._uuid, self._described.info.nr_pfns, self._budget, directory=self._image_dir)
            self._replica.max_pages = self._described.info.max_pages
        return self._replica

    def _keep(self) -> None:
        """Save the replica for people, if keep-images wants that. A failure is only logged."""
        if self._keeper is None or self._replica is None or self._committed is None:
            return
        try:
            self._keeper.keep(self._uuid, self._committed.static_records, self._replica)
        except (CheckpointdError, OSError) as error:
            # A copy for people to look at: never a reason not to go on.
            log.error("%s: image not kept: %s", self._uuid, error)

    def _forget(self, *, remove: bool) -> None:
        """Close the replica. `remove`: its image file goes, too."""
        if self._replica is not None:
            self._replica.close(remove=remove)
            self._replica = None
        self.nbytes = 0
