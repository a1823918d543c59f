"""The sender thread: sends staged parts to the secondary while the guest runs.

The thread owns the bulk link. A part counts as sent once the secondary has confirmed the arrival of its PART_END.
libzmq copies each frame, so an arena is no longer read once its job has finished or was discarded.
"""

from __future__ import annotations

import logging
import mmap
import queue
import struct
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING

from checkpointd.native import DigestKey
from checkpointd.native.library import reserve
from checkpointd.primary.machine.events import SendFailed, SendPart, Sent
from checkpointd.primary.memory.capture import Frame, StagedPart
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.frames import NO_DIGEST, Header, Kind, PartEnd, check_digest, seal
from checkpointd.wire.links import REOPEN_MS

if TYPE_CHECKING:
    from checkpointd.primary.send.compressor import Compressor
    from checkpointd.wire.bulk_client import BulkLink

log = logging.getLogger(__name__)

DIGEST_BYTES = len(NO_DIGEST)


# s without a confirmation after which sending fails. The control link detects a dead secondary much earlier. This limit
# is for a running one that does not read.
SEND_TIMEOUT = 5.0
CONNECT_TIMEOUT = REOPEN_MS / 1000  # s without a connection after which sending fails: the time of one attempt
POLL_INTERVAL = 0.05  # s; how often a waiting thread checks whether its job was discarded
DIGESTS_TIMEOUT = 30.0  # s per frame of digests. Each covers 64 MiB of pages, which may have to be read from disk


@dataclass(frozen=True, slots=True)
class SendSession:
    """The session's values for frame headers."""

    number: int
    term: int
    key: DigestKey  # for the digests of frames and pages


@dataclass(frozen=True, slots=True)
class _Job:
    session: SendSession
    send: SendPart
    part: StagedPart


@dataclass(frozen=True, slots=True)
class _Position:
    """Identifies a part."""

    session: int
    send: SendPart

    def follows(self, last: _Position) -> bool:
        """Return whether the secondary applies this part on top of `last`. It discards an epoch that was aborted."""
        if self.session != last.session:
            return False
        if last.send.final:
            return self.send.epoch > last.send.epoch and self.send.part == 0
        return (self.send.epoch, self.send.part) == (last.send.epoch, last.send.part + 1)


@dataclass(frozen=True, slots=True)
class _SetCompressor:
    compressor: Compressor | None


@dataclass(frozen=True, slots=True)
class _Fetch:
    session: SendSession
    nr_pfns: int


@dataclass(slots=True)
class _Discard:
    done: threading.Event = field(default_factory=threading.Event)


class _DiscardedError(Exception):
    pass


@dataclass(frozen=True, slots=True)
class ReplicaDigests:
    """The result of fetch_digests()."""

    digests: mmap.mmap | None  # 16 bytes per pfn, zero for a missing page; None: the request has failed


class Sender:
    """Runs the sender thread, and queues its jobs.

    That thread calls `report` with the result of each job, and `fatal` with an error that must end the daemon.
    """

    def __init__(
        self,
        link: BulkLink,
        report: Callable[[Sent | SendFailed | ReplicaDigests], None],
        fatal: Callable[[BaseException], None],
        count_sent: Callable[[int, int], None],
        compressor: Compressor | None = None,
    ) -> None:
        """`count_sent` is called for each frame with its size before and after compression."""
        self._link = link
        self._report = report
        self._fatal = fatal
        self._count_sent = count_sent
        self._compressor = compressor
        # Total payload bytes after and before compression.
        self.sent_bytes = self.staged_bytes = 0
        self._jobs: queue.Queue[_Job | _Fetch | _Discard | _SetCompressor | None] = queue.Queue()
        self._discarding = threading.Event()  # set by discard(), cleared by the thread
        self._aborted: tuple[int, int] | None = None  # (epoch, part) of abort_part()
        self._last: _Position | None = None  # of the last part that was begun
        self._digests: list[bytes] = []  # of that part's records of pages, as far as they were reached
        self._thread = threading.Thread(target=self._run, name="sender", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def send(self, session: SendSession, send: SendPart, part: StagedPart) -> None:
        self._jobs.put(_Job(session, send, part))

    @property
    def confirmed_bytes(self) -> int:
        """Total bytes that have arrived at the secondary. Thread-safe."""
        return self._link.confirmed

    def abort_part(self, epoch: int, part: int) -> None:
        """Skip the remaining frames of this part if it is being sent, except PART_END."""
        self._aborted = (epoch, part)

    def set_compressor(self, compressor: Compressor | None) -> None:
        """Use this new compressor from the next part on, and close the old one. Thread-safe."""
        self._jobs.put(_SetCompressor(compressor))

    def fetch_digests(self, session: SendSession, nr_pfns: int) -> None:
        self._jobs.put(_Fetch(session, nr_pfns))

    def discard(self, timeout: float) -> bool:
        """Abort the current job, drop queued ones, and close the link. Return True once no arena is read any more, or
        False after `timeout` seconds.
        """
        request = _Discard()
        self._discarding.set()
        self._jobs.put(request)
        return request.done.wait(timeout)

    def close(self) -> None:
        """Stop the thread. Afterwards the arenas can be freed."""
        self._discarding.set()
        self._jobs.put(_Discard())
        self._jobs.put(None)
        if self._thread.ident is None:  # it could not be started
            self._run()
        else:
            self._thread.join()

    # ------------------------------------------------------------ on the thread

    def _run(self) -> None:
        try:
            while (job := self._jobs.get()) is not None:
                if isinstance(job, _Discard):
                    self._link.close()
                    self._invalidate_cache()
                    self._discarding.clear()
                    job.done.set()
                elif isinstance(job, _SetCompressor):
                    self._replace_compressor(job.compressor)
                elif not self._discarding.is_set():
                    self._perform(job)
        except BaseException as error:  # noqa: BLE001 - the daemon cannot continue without this thread
            self._fatal(error)
        finally:
            self._link.close()
            self._replace_compressor(None)

    def _replace_compressor(self, compressor: Compressor | None) -> None:
        if self._compressor is not None:
            self._compressor.close()
        self._compressor = compressor

    def _invalidate_cache(self) -> None:
        if self._compressor is not None:
            self._compressor.invalidate_cache()

    def _perform(self, job: _Job | _Fetch) -> None:
        try:
            if isinstance(job, _Fetch):
                self._report(ReplicaDigests(self._fetch(job)))
            else:
                self._send_part(job)
                self._report(Sent(job.send.epoch, job.send.part))
        except _DiscardedError:
            pass
        except CheckpointdError as error:
            self._link.close()  # the secondary will report the missing frames
            if isinstance(job, _Fetch):
                log.warning(
                    "Cannot fetch page digests from the secondary: %s. Sending every page. The full sync takes "
                    "longer; no action is needed.",
                    error,
                )
                self._report(ReplicaDigests(None))
            else:
                self._report(SendFailed(job.send.epoch, job.send.part, str(error)))

    def _send_part(self, job: _Job) -> None:
        send, started = job.send, time.monotonic_ns()
        self._aborted = None  # an earlier abort_part() applied to an earlier attempt
        retransmit = send.ranges is not None
        self._begin_part(job, retransmit=retransmit)
        key, records = job.session.key, job.part.records
        count = len(records) + len(job.part.frames)
        for sequence, frame in enumerate(chain(self._page_frames(records, key), job.part.frames)):
            if self._aborted == (send.epoch, send.part):
                break
            if sequence >= len(records) - 1:
                self._link.cork()  # not earlier: the secondary decodes one record while the next is encoded
            if send.ranges is None or any(first <= sequence <= last for first, last in send.ranges):
                self._check_discarded()
                failpoints.point("send.frame")
                self._send_frame(job, frame, sequence, retransmit=retransmit)
        nbytes = sum(map(len, records)) + sum(frame.payload.nbytes for frame in job.part.frames)
        failpoints.point("send.end")
        end = PartEnd(count, send.final, nbytes).pack()
        self._send(seal(self._header(job, Kind.PART_END, count), end, key), end)
        self._wait_for(self._link.flush)
        if self._compressor is not None and not retransmit:
            # Every part waits for one round trip, which is not a cost per byte.
            self._compressor.sent(max(0, time.monotonic_ns() - started - self._link.round_trip_ns))
        failpoints.point("send.done")

    def _page_frames(self, records: list[memoryview], key: DigestKey) -> Iterator[Frame]:
        """Yield a frame for each record. Its digest is computed while libzmq sends the previous one, and only once:
        with a new digest, the secondary would accept the retransmission of a record that was corrupted meanwhile.
        """
        for index, record in enumerate(records):
            if index == len(self._digests):
                self._digests.append(key.digest(record))
            yield Frame(Kind.PAGES, record, self._digests[index])

    def _begin_part(self, job: _Job, *, retransmit: bool) -> None:
        """Remove the part's unchanged pages, unless its frames have been numbered by an earlier transmission."""
        last, self._last = self._last, _Position(job.session.number, job.send)
        if retransmit or (last and not self._last.follows(last)):
            self._invalidate_cache()
        if not retransmit:
            self._digests.clear()
        if self._compressor is None or retransmit:
            return
        self._compressor.begin(final=job.send.final)
        if job.part.pages:
            unchanged = self._compressor.drop_unchanged(job.part.pages)
            self.staged_bytes += unchanged
            self._count_sent(unchanged, 0)

    def _wait_for(self, done: Callable[[float], bool]) -> None:
        """Call `done` with a timeout until it returns True. Raises CheckpointdError after SEND_TIMEOUT without a
        confirmation, or CONNECT_TIMEOUT without a connection. A slow link that confirms bytes never times out.
        """
        waited, confirmed = 0.0, self._link.confirmed
        while not done(POLL_INTERVAL):
            self._check_discarded()
            waited += POLL_INTERVAL
            if self._link.confirmed != confirmed:
                waited, confirmed = 0.0, self._link.confirmed
            elif waited >= (CONNECT_TIMEOUT if self._link.problem else SEND_TIMEOUT):
                why = self._link.problem or "the secondary is not reading"
                raise CheckpointdError(f"no data was delivered for {waited:.0f} s: {why}")

    def _send_frame(self, job: _Job, frame: Frame, sequence: int, *, retransmit: bool) -> None:
        length = frame.payload.nbytes
        compressed = None
        if self._compressor is not None and not retransmit:
            compressed = self._compressor.compress(frame)
        if compressed is None:
            header = self._header(job, frame.kind, sequence)
            header = replace(header, length=length, digest=frame.digest)
            self._send(header, frame.payload, staged=length)
        else:
            header = self._header(job, Kind.COMPRESSED, sequence)
            self._send(replace(header, length=len(compressed), digest=frame.digest), compressed, staged=length)

    @staticmethod
    def _header(job: _Job, kind: Kind, sequence: int) -> Header:
        session, send = job.session, job.send
        return Header(kind, session.number, session.term, send.epoch, send.part, sequence)

    def _send(self, header: Header, payload: bytes | memoryview, *, staged: int | None = None) -> None:
        """Send one frame, and count its bytes. `staged`: its size before compression, if it is compressed."""
        self._wait_for(lambda slice_s: self._link.send(header, payload, timeout_s=slice_s))
        before = header.length if staged is None else staged
        self.sent_bytes += header.length
        self.staged_bytes += before
        self._count_sent(before, header.length)

    def _check_discarded(self) -> None:
        if self._discarding.is_set():
            raise _DiscardedError

    def _fetch(self, job: _Fetch) -> mmap.mmap:
        session = job.session
        # Mapped lazily. Zeroing a bytearray holds the GIL, which made the supervisor of a slow host report a stall.
        digests = reserve(job.nr_pfns * DIGEST_BYTES, "--checkpoint-buffer")
        self._send(Header(Kind.DIGESTS_REQUEST, session.number, session.term), b"")
        waited = 0.0
        while waited < DIGESTS_TIMEOUT:
            received = self._link.receive(POLL_INTERVAL)
            self._check_discarded()
            if received is None:
                waited += POLL_INTERVAL
                continue
            header, payload = received
            if (header.kind, header.session, header.term) != (Kind.DIGESTS, session.number, session.term):
                continue
            check_digest(header, payload, session.key)
            (first,) = struct.unpack_from("<Q", payload)
            body = payload[8:]
            waited = 0.0
            at = first * DIGEST_BYTES
            if at + len(body) > len(digests):
                raise CheckpointdError("the secondary's page digests exceed the guest's memory size")
            digests[at : at + len(body)] = body
            if header.flags:
                return digests
        raise CheckpointdError(f"no reply within {DIGESTS_TIMEOUT:.0f} s")
