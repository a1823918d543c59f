"""The shipping thread sends staged parts to the standby, while the guest runs.

The thread owns the bulk link. A part counts as shipped once the standby has confirmed the arrival of its end. libzmq
copies each frame when it is sent, so an arena is not read any more as soon as its job is over or abandoned.
"""

from __future__ import annotations

import logging
import queue
import struct
import threading
import time
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from checkpointd.native.library import reserve
from checkpointd.primary.machine.events import SendFailed, SendPart, Sent
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.control_client import REOPEN_MS
from checkpointd.wire.frames import NO_DIGEST, Header, Kind, PartEnd, check_digest, seal
from checkpointd.wire.messages import EVERYTHING

if TYPE_CHECKING:
    import mmap
    from collections.abc import Callable

    from checkpointd.native import DigestKey
    from checkpointd.primary.memory.capture import Frame
    from checkpointd.primary.send.compressor import Compressor
    from checkpointd.wire.bulk_client import BulkLink

log = logging.getLogger(__name__)

DIGEST_BYTES = len(NO_DIGEST)

# s without a confirmation after which a part is reported as cut short. The control link notices a dead secondary long
# before; this bounds one that lives and does not read.
SEND_TIMEOUT = 5.0
# s without a connection after which a part is reported as cut short, too: one attempt to connect may take so long.
CONNECT_TIMEOUT = REOPEN_MS / 1000
# s; how often the thread looks, while it waits, whether its job has been abandoned.
SLICE = 0.05
# s without a frame of digests. The secondary computes each of 64 MiB of pages, which may have to come from a disk.
DIGESTS_TIMEOUT = 30.0


@dataclass(frozen=True, slots=True)
class SendSession:
    """What the shipper has to know of a session to make its frames."""

    number: int
    term: int
    key: DigestKey  # for the digests of frames and pages


@dataclass(frozen=True, slots=True)
class _Job:
    session: SendSession
    send: SendPart
    frames: list[Frame]


@dataclass(frozen=True, slots=True)
class _Fetch:
    session: SendSession
    nr_pfns: int


@dataclass(slots=True)
class _Abandon:
    done: threading.Event = field(default_factory=threading.Event)


class _AbandonedError(Exception):
    pass


@dataclass(frozen=True, slots=True)
class ReplicaDigests:
    """The answer to fetch_digests(): what pages the secondary holds already."""

    digests: mmap.mmap | None  # 16 bytes for each pfn, all zero where it has no page; None: it did not tell


class Sender:
    """Runs the shipping thread, and gives it its jobs.

    On that thread `report` is called with the outcome of each job: Shipped, SendFailed or Known. `fatal` is called with
    an error that must end the daemon.
    """

    def __init__(
        self,
        link: BulkLink,
        report: Callable[[Sent | SendFailed | ReplicaDigests], None],
        fatal: Callable[[BaseException], None],
        count_sent: Callable[[int, int], None],
        compressor: Compressor | None = None,
    ) -> None:
        """`count_sent` is called for each frame, with the bytes that were staged and those that went out for them."""
        self._link = link
        self._report = report
        self._fatal = fatal
        self._count_sent = count_sent
        self._compressor = compressor
        # Bytes of payload, since the start: what went out, and what that was before it was reduced.
        self.sent_bytes = self.staged_bytes = 0
        self._jobs: queue.SimpleQueue[_Job | _Fetch | _Abandon | None] = queue.SimpleQueue()
        self._abandoning = threading.Event()  # set by abandon(), cleared by the thread once it has obeyed
        self._broken_off: tuple[int, int] | None = None  # epoch and part that abort_part() has named
        self._thread = threading.Thread(target=self._run, name="shipper", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def send(self, session: SendSession, send: SendPart, frames: list[Frame]) -> None:
        self._jobs.put(_Job(session, send, frames))

    @property
    def confirmed_bytes(self) -> int:
        """How many bytes have arrived at the secondary since the engine's start. Any thread may read this."""
        return self._link.confirmed

    def abort_part(self, epoch: int, part: int) -> None:
        """Send no more frames of this part, if it is being shipped, except the one that ends it."""
        self._broken_off = (epoch, part)

    def fetch_digests(self, session: SendSession, nr_pfns: int) -> None:
        self._jobs.put(_Fetch(session, nr_pfns))

    def abandon(self, timeout: float) -> bool:
        """Stop the present job, drop those that wait, and close the link. Returns True once no arena is read any more,
        and False if that takes longer than `timeout` seconds.
        """
        order = _Abandon()
        self._abandoning.set()
        self._jobs.put(order)
        return order.done.wait(timeout)

    def close(self) -> None:
        """End the thread. After that the arenas can be freed."""
        self._abandoning.set()
        self._jobs.put(_Abandon())
        self._jobs.put(None)
        if self._thread.ident is None:  # it could not be started
            self._run()
        else:
            self._thread.join()

    # ------------------------------------------------------------ on the thread

    def _run(self) -> None:
        try:
            while (job := self._jobs.get()) is not None:
                if isinstance(job, _Abandon):
                    self._link.close()
                    self._distrust()
                    self._abandoning.clear()
                    job.done.set()
                elif not self._abandoning.is_set():
                    self._perform(job)
        except BaseException as error:  # noqa: BLE001 - the daemon must not go on without its shipper
            self._fatal(error)
        finally:
            self._link.close()
            if self._compressor is not None:
                self._compressor.close()

    def _distrust(self) -> None:
        """Make the reducer forget which pages the standby has, because that is no longer certain."""
        if self._compressor is not None:
            self._compressor.invalidate_cache()

    def _perform(self, job: _Job | _Fetch) -> None:
        try:
            if isinstance(job, _Fetch):
                self._report(ReplicaDigests(self._fetch(job)))
            else:
                self._ship(job)
                self._report(Sent(job.send.epoch, job.send.part))
        except _AbandonedError:
            pass
        except CheckpointdError as error:
            self._link.close()  # the secondary will miss what is half sent, and say so
            if isinstance(job, _Fetch):
                log.warning("no page digests from the secondary (%s): copying every page", error)
                self._report(ReplicaDigests(None))
            else:
                self._report(SendFailed(job.send.epoch, job.send.part, str(error)))

    def _ship(self, job: _Job) -> None:
        send, started = job.send, time.monotonic_ns()
        self._broken_off = None  # abort_part() meant an earlier attempt
        again = send.ranges is not None
        if again:
            self._distrust()
            if send.ranges == EVERYTHING and self._compressor is not None:
                self._compressor.refused()
        elif self._compressor is not None:
            self._compressor.begin(final=send.final)
        for sequence, frame in enumerate(job.frames):
            if self._broken_off == (send.epoch, send.part):
                break
            if send.ranges is None or any(first <= sequence <= last for first, last in send.ranges):
                self._check_abandoned()
                failpoints.point("ship.frame")
                self._ship_frame(job, frame, sequence, calibrating=again)
        nbytes = sum(frame.payload.nbytes for frame in job.frames)
        failpoints.point("ship.end")
        end = PartEnd(len(job.frames), send.final, nbytes).pack()
        self._send(seal(self._header(job, Kind.PART_END, len(job.frames)), end, job.session.key), end)
        self._wait_for(self._link.flush)
        if self._compressor is not None and not again:
            # A part waits for a round trip, whatever its size: that is no cost of its bytes.
            self._compressor.sent(max(0, time.monotonic_ns() - started - self._link.round_trip_ns))
        failpoints.point("ship.shipped")

    def _wait_for(self, done: Callable[[float], bool]) -> None:
        """Call `done` again and again until it returns True. Each call gets the seconds that it may take. Raises
        CheckpointdError once the secondary has confirmed nothing for SEND_TIMEOUT, or there was no connection for
        CONNECT_TIMEOUT. A slow link that still confirms bytes is not given up.
        """
        waited, confirmed = 0.0, self._link.confirmed
        while not done(SLICE):
            self._check_abandoned()
            waited += SLICE
            if self._link.confirmed != confirmed:
                waited, confirmed = 0.0, self._link.confirmed
            elif waited >= (CONNECT_TIMEOUT if self._link.problem else SEND_TIMEOUT):
                why = self._link.problem or "the secondary does not read"
                raise CheckpointdError(f"nothing has arrived for {waited:.0f} s: {why}")

    def _ship_frame(self, job: _Job, frame: Frame, sequence: int, *, calibrating: bool) -> None:
        length = frame.payload.nbytes
        reduced = None
        if self._compressor is not None and not calibrating:
            reduced = self._compressor.reduce(frame)
        if reduced is None:
            header = self._header(job, frame.kind, sequence)
            header = replace(header, length=length, digest=frame.digest)
            self._send(header, frame.payload, staged=length)
        else:
            header = self._header(job, Kind.COMPRESSED, sequence)
            self._send(seal(header, reduced, job.session.key), reduced, staged=length)

    @staticmethod
    def _header(job: _Job, kind: Kind, sequence: int) -> Header:
        session, send = job.session, job.send
        return Header(kind, session.number, session.term, send.epoch, send.part, sequence)

    def _send(self, header: Header, payload: bytes | memoryview, *, staged: int | None = None) -> None:
        """Send one frame, and count its bytes. `staged`: how many bytes of an arena it stands for; None: as many as it
        has.
        """
        self._wait_for(lambda slice_s: self._link.send(header, payload, timeout_s=slice_s))
        before = header.length if staged is None else staged
        self.sent_bytes += header.length
        self.staged_bytes += before
        self._count_sent(before, header.length)

    def _check_abandoned(self) -> None:
        if self._abandoning.is_set():
            raise _AbandonedError

    def _fetch(self, job: _Fetch) -> mmap.mmap:
        session = job.session
        # This memory is touched only where digests come. A bytearray would be zeroed while no other thread can run, and
        # the watcher of a slow host took its engine for stuck.
        digests = reserve(job.nr_pfns * DIGEST_BYTES, "--checkpoint-buffer")
        self._send(Header(Kind.DIGESTS_REQUEST, session.number, session.term), b"")
        waited = 0.0
        while waited < DIGESTS_TIMEOUT:
            received = self._link.receive(SLICE)
            self._check_abandoned()
            if received is None:
                waited += SLICE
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
                raise CheckpointdError("the secondary's page digests do not fit this guest")
            digests[at : at + len(body)] = body
            if header.flags:
                return digests
        raise CheckpointdError(f"nothing came for {DIGESTS_TIMEOUT:.0f} s")
