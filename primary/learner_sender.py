"""Copies a guest's disks to its learner in rounds (docs/design/learner.md).

The sender has its own thread and connections. It runs in the engine of a running guest. For a stopped guest, it runs
in the agent, or in a pair's `switchover`.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Final

from checkpointd.daemon import sync_queue
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.status import LearnerStatus
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.block.regions import RegionSet, split, unpack_bits
from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, SyncPoints
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.schema import Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import Domain
from checkpointd.native import DIGEST_SIZE
from checkpointd.native.write_log import FRAME_BYTES, pack_records
from checkpointd.primary import sync_driver
from checkpointd.primary.disk.learner_source import LearnerSource, RunningSource, SourceDisk
from checkpointd.primary.machine.learner import COPY_NS, ROUND_MIN_NS, LearnerProgress, RateLimit
from checkpointd.primary.slot_table import SlotTable
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import EndReason
from checkpointd.util.errors import BUG_HINT, CheckpointdError, DaemonError, OwnershipError, VolumeError, WireError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import Kind
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.learner_client import LearnerLink, SessionCancelledError, SessionRefusedError, connect
from checkpointd.wire.sockets import Endpoint, new_context

log = logging.getLogger(__name__)

RETRY_DELAY: Final = 0.5  # s between two sessions; the learner's agent adopts a term in about that time
STOP_TIMEOUT: Final = 0.5  # s after which stop() abandons a thread that waits for storage or a connection
BATCH: Final = 16  # regions per comparison; the learner reads one batch while this host sends the previous one


class LearnerSender:
    """Copies a guest's disks to one learner on its own thread, and retries failed sessions. Thread-safe.

    It starts at its creation, and ends at stop(), at a permanent failure, or once a stopped guest's copy is complete.
    """

    def __init__(
        self,
        source: LearnerSource,
        host: Host,
        keys: KeyPair,
        run_dir: Path,
        rate: Callable[[], int | None],
        clock: Clock,
        *,
        before_end: Callable[[], object] | None = None,
    ) -> None:
        """Start the copy from `source` to the learner `host`. `rate` returns this host's current --sync-rate.

        `before_end` is called on the sender's thread once a stopped guest's disks are copied, before the learner may
        record them as final. It can raise a CheckpointdError to prevent that. No session is retried after that call.
        """
        self._source, self._host, self._keys, self._before_end = source, host, keys, before_end
        self._run_dir, self._rate, self._clock = run_dir, rate, clock
        self._progress = LearnerProgress(host.id, source.record.term, sum(source.info.disks.values()), clock())
        self._cancel, self._may_retry = threading.Event(), True
        self._thread = threading.Thread(target=self._run, name="learner", daemon=True)
        self._thread.start()

    def status(self) -> LearnerStatus:
        return self._progress.status(self._clock())

    def stop(self) -> None:
        """Stop copying the guest's disks to the learner. No data is sent after this call."""
        self._cancel.set()
        self._thread.join(STOP_TIMEOUT)

    def _run(self) -> None:
        host = self._host
        links = deque(Endpoint(each, host.key.encode(), host.control_port, host.bulk_port) for each in host.addresses)
        while not (self._progress.has_failed or self._cancel.is_set()):
            try:
                self._run_session(links[0])
                self._progress.finished()
                break
            except SessionCancelledError:
                return
            except SessionRefusedError as error:
                self._on_error(str(error), temporary=error.is_temporary)
            except WireError as error:
                self._on_error(str(error), temporary=True)
                links.rotate(-1)
            except CheckpointdError as error:
                self._on_error(str(error), temporary=not isinstance(error, VolumeError | OwnershipError))
            except (OSError, ValueError) as error:
                self._on_error(f"A volume or its change log is unusable on the owner: {error}.", temporary=True)
            except Exception as error:  # a bug must not affect the guest's protection
                log.exception("Unexpected error in the sync to the next standby. %s", BUG_HINT)
                self._on_error(f"Internal error: {error!r}.", temporary=False)
        wake_agent(self._run_dir)

    def _on_error(self, text: str, *, temporary: bool) -> None:
        temporary &= self._may_retry
        message = f"Cannot copy the guest's disks to {self._host.name}. {text}"
        problem = Problem("learner-failed", message, "See `checkpointd runbook learner-failed`.")
        if problem != self.status().problem and not self._cancel.is_set():
            log.log(logging.INFO if temporary else logging.WARNING, "%s: %s", self._source.info.name, problem)
        self._progress.session_failed(self._clock(), problem, temporary=temporary)
        if not self._progress.has_failed:
            self._cancel.wait(RETRY_DELAY)

    def _run_session(self, endpoint: Endpoint) -> None:
        """Copy the disks to the learner in one session. For a running guest, continue until cancelled."""
        source = self._source
        source.verify()
        with ExitStack() as stack:
            # Not the engine's context, whose I/O thread encrypts the epochs.
            context = stack.enter_context(new_context())
            connection = connect(context, endpoint, self._keys, source.record.term, self._cancel, self._clock)
            link = stack.enter_context(connection)
            accepted = _open(link, source)
            if accepted.disks:
                theirs = accepted.disks.baselines
                disks = [
                    stack.enter_context(SourceDisk(source, n, theirs.get(n))) for n in range(len(source.info.disks))
                ]
                table = stack.enter_context(sync_driver.open_table(self._run_dir))
                queue = _SyncQueues(link, table, source.info.uuid, self._rate, self._clock)
                rounds = _Rounds(link, disks, queue, self._progress, self._clock, lambda: wake_agent(self._run_dir))
                rounds.run(accepted.disks.session, accepted.first_epoch, running=source.is_running)
            source.verify()
            if self._before_end:
                self._may_retry = False
                self._before_end()
            link.request(messages.End(EndReason.POWEROFF, disks=True), messages.Invalidated)


class EngineLearner:
    """Starts and stops the copy of a running guest's disks to its learner, on behalf of one engine. Thread-safe."""

    def __init__(
        self,
        records: OwnershipStore,
        record: Ownership,
        domain: Domain,
        volumes: Mapping[str, OpenVolume],
        keys: KeyPair,
        options: Callable[[], PrimaryOptions],
        clock: Clock,
    ) -> None:
        """Prepare for copies to a learner. `record` is from the engine's start; `options` returns the current ones."""
        self._records, self._record, self._domain, self._volumes = records, record, domain, volumes
        self._keys, self._options, self._clock = keys, options, clock
        self._lock = threading.Lock()
        self._running: tuple[LearnerSender, RunningSource] | None = None
        self._is_closed = False

    def status(self) -> LearnerStatus | None:
        return running[0].status() if (running := self._running) else None

    def set(self, host: Host | None) -> None:
        """Stop any disk copy to a learner, and start one to `host`, unless that is None. Raises DaemonError."""
        with self._lock:
            if self._running:
                (sender, source), self._running = self._running, None
                sender.stop()
                source.close()
            if host is None:
                return
            if self._is_closed or (disks := self._domain.disks) is None:
                raise DaemonError("The guest's primary is exiting, or replicates no disks. See `checkpointd status`.")
            volumes = {disk: volume.source for disk, volume in self._volumes.items()}
            source = RunningSource(self._records, self._record, self._domain.info, disks, volumes)
            run_dir = self._options().run_dir
            sender = LearnerSender(source, host, self._keys, run_dir, lambda: self._options().sync_rate, self._clock)
            self._running = sender, source

    def close(self) -> None:
        self._is_closed = True
        self.set(None)


def _open(link: LearnerLink, source: LearnerSource) -> messages.LearnerAck:
    """Open the session with the learner, and return its acceptance. Raises WireError.

    If the learner requests checksums, as evidence that it may overwrite its volumes, they are sent first.
    """
    record = source.record
    link.send(
        messages.LearnerHello(
            link.session,
            record.term,
            source.info,
            link.seed,
            record.generations,
            record.lineage.disks,
            arbiter=record.arbiter,
        )
    )
    while isinstance(reply := link.receive(object), messages.ContentRequest):
        link.send(messages.ContentReply(source.content(reply.extents)))
    if not isinstance(reply, messages.LearnerAck) or bool(reply.disks) != bool(source.info.disks):
        raise WireError("Its reply is invalid. Check that both hosts run the same or adjacent releases.")
    return reply


class _SyncQueues:
    """Queues the disk copy to a learner in both hosts' sync queues. Its requests also keep the session alive."""

    def __init__(
        self, link: LearnerLink, table: SlotTable, uuid: str, rate: Callable[[], int | None], clock: Clock
    ) -> None:
        self.limit = RateLimit()
        self._link, self._table, self._rate, self._clock = link, table, rate, clock
        self._key = f"{uuid[:-1]}L"  # the guest's engine may have an entry too
        self._due_ns = 0

    def renew(self, remaining_bytes: int, *, at_once: bool = False) -> None:
        """Renew the learner's entry in both hosts' sync queues if due or `at_once`. Set `limit` to the granted rate."""
        if (now := self._clock()) < self._due_ns and not at_once:
            return
        self._due_ns = now + sync_driver.PERIOD_NS
        request = messages.SyncRequest(remaining_bytes, learner=True)
        remote = self._link.request(request, messages.SyncGrant)
        own = messages.SyncRequest(0) if remote.ahead else request  # as in SyncDriver
        neighbours = sync_driver.exchange(self._table, self._key, own, self._clock.to_monotonic(now))
        local = sync_queue.grant(self._key, {**neighbours, self._key: request}, self._rate())
        self.limit.rate = sync_queue.rate_of(local, remote)


class _Rounds:
    """Runs the rounds of one session with a learner. Each sends the guest's new writes, and some missing regions."""

    def __init__(
        self,
        link: LearnerLink,
        disks: list[SourceDisk],
        queues: _SyncQueues,
        progress: LearnerProgress,
        clock: Clock,
        on_caught_up: Callable[[], object],
    ) -> None:
        self._link, self._disks, self._queues = link, disks, queues
        self._progress, self._clock, self._on_caught_up = progress, clock, on_caught_up
        self._frame = bytearray()  # records that are not sent yet
        self._covered = 0  # their bytes on the disks, including zeros

    @property
    def _missing_bytes(self) -> int:
        return sum(disk.missing.count for disk in self._disks) * REGION_BYTES

    def run(self, session: str, first_epoch: int, *, running: bool) -> None:
        """Copy the disks to the learner in rounds, each with the guest's new writes and some missing regions. Return
        once the learner has all data of a stopped guest; for a `running` guest, continue until cancelled. The rounds'
        sync points belong to `session`, and are numbered from `first_epoch`.
        """
        points = (SyncPoints(session, epoch, epoch) for epoch in count(first_epoch))
        point = next(points)
        for disk in self._disks:
            disk.start_first_round(point)
            self._skip_holes(disk)
        is_clean = self._store(point)
        missing = self._missing_regions()
        while running or not is_clean:
            began = self._clock()
            self._report(running=running)
            self._send_writes()
            self._copy(missing)
            while running and self._clock() < began + ROUND_MIN_NS:
                self._idle()
            has_writes = [disk.take_writes() for disk in self._disks]
            if any(has_writes) or not is_clean:
                point = next(points)
                for disk in self._disks:
                    disk.start_round(point)
                is_clean = self._store(point)
        self._send_inheritance(point)

    def _skip_holes(self, disk: SourceDisk) -> None:
        for regions in disk.missing.sets():
            reply = self._link.request(messages.HolesRequest(0, disk.number, regions.first), messages.HolesReply)
            if 1 in (holes := unpack_bits(reply.holes)[: len(regions.bitmap)]):
                disk.skip_holes(RegionSet(disk.number, regions.first, holes))

    def _store(self, point: SyncPoints) -> bool:
        """Have the learner flush its volumes and store the sync point `point`. Return True if no region is missing."""
        failpoints.point("learner.point-created")
        dirty = [each for disk in self._disks for each in split(disk.number, disk.advance_baseline(point).dirty)]
        for regions in dirty:
            self._link.send_frame(Kind.RESYNC, regions.pack())
        self._link.await_acks()
        self._link.request(messages.SyncPoint(point.first), messages.Ack)
        failpoints.point("learner.point-acked")
        return not dirty

    def _report(self, *, running: bool) -> None:
        self._queues.renew(self._missing_bytes, at_once=True)  # also shows that an idle learner is alive
        now, progress = self._clock(), self._progress
        was_caught_up = progress.status(now).caught_up
        nbytes = sum(disk.written_bytes for disk in self._disks)
        regions = sum(disk.written.count(1) for disk in self._disks)
        progress.round_began(now, self._missing_bytes, nbytes, regions, running=running)
        if progress.status(now).caught_up and not was_caught_up:
            self._on_caught_up()

    def _send_writes(self) -> None:
        for disk in self._disks:
            for offset, length in disk.written_extents():
                self._write(disk, offset, disk.read(offset, length))
                self._progress.remaining_bytes -= length

    def _copy(self, missing: Iterator[tuple[SourceDisk, int, bytes]]) -> None:
        """Send the learner the next regions of `missing`, for up to COPY_NS. Skip those whose digest matches there."""
        deadline, limit = self._clock() + COPY_NS, self._queues.limit
        while self._missing_bytes and (now := self._clock()) < deadline:
            if not limit.allows(now):
                self._idle()
                continue
            disk, region, digest = next(missing)
            content = disk.read(region * REGION_BYTES, REGION_BYTES)
            if not digest or digest != self._link.key.digest(content):
                self._write(disk, region * REGION_BYTES, content)
            disk.missing.remove(RegionSet.only(disk.number, region))
            limit.used(len(content), now)
            self._progress.remaining_bytes = self._missing_bytes
            self._queues.renew(self._missing_bytes, at_once=not self._missing_bytes)
        self._flush()
        self._link.await_acks()

    def _missing_regions(self) -> Iterator[tuple[SourceDisk, int, bytes]]:
        """Yield (disk, region, the learner's digest of it) for each region still to be copied. A hole has digest b"".

        A digest stays valid for the session, because nothing is written to such a region before it is copied.
        """
        requested: deque[tuple[SourceDisk, range, bool]] = deque()

        def receive() -> Iterator[tuple[SourceDisk, int, bytes]]:
            disk, regions, is_compared = requested.popleft()
            digests = self._link.receive(messages.RegionsReply).digests if is_compared else b""
            for n, region in enumerate(regions):
                yield disk, region, digests[n * DIGEST_SIZE : (n + 1) * DIGEST_SIZE]

        for disk in self._disks:
            for regions in _batches(disk.missing.sets()):
                if is_compared := 0 in disk.remote_holes.window(regions.start, len(regions)):
                    self._link.send(messages.RegionsRequest(0, disk.number, regions.start, len(regions)))
                requested.append((disk, regions, is_compared))
                if len(requested) > 1:
                    yield from receive()
        yield from receive()

    def _write(self, disk: SourceDisk, offset: int, content: memoryview) -> None:
        if self._covered + len(content) > FRAME_BYTES:
            self._flush()
        self._frame += pack_records(disk.number, offset, content)
        self._covered += len(content)

    def _flush(self) -> None:
        if self._frame:
            self._link.send_frame(Kind.WRITES, self._frame)
            failpoints.point("learner.sent")
            self._frame, self._covered = bytearray(), 0
            self._queues.renew(self._missing_bytes)

    def _idle(self) -> None:
        self._link.wait()
        self._queues.renew(self._missing_bytes)

    def _send_inheritance(self, point: SyncPoints) -> None:
        """Send the learner the change logs' bitmaps of the regions that the guest's other hosts lack.

        They hold only for an exact copy, so this raises ValueError if a volume was written after `point`.
        """
        for disk in self._disks:
            if 1 in disk.sync.written(point):
                raise ValueError("the volume was written during the copy")
            for bitmap in disk.sync.inheritance(point.session):
                if payload := peer_bitmaps.pack(disk.number, bitmap):
                    self._link.send_frame(Kind.BITMAPS, payload)
        self._link.await_acks()


def _batches(sets: list[RegionSet]) -> Iterator[range]:
    """Yield the region numbers in `sets` as contiguous ranges of at most BATCH regions."""
    for _, first, bitmap in sets:
        end = 0
        while (start := bitmap.find(1, end)) >= 0:
            end = start + len(bitmap[start : start + BATCH].partition(b"\0")[0])
            yield range(first + start, first + end)
