"""Page digests of a replica: the reply to DIGESTS_REQUEST."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from checkpointd.native import DigestKey
from checkpointd.util.jobs import JobQueue
from checkpointd.wire.frames import FLAG, Header, Kind, seal
from checkpointd.wire.messages import Hello
from checkpointd.wire.server import Peer, ReplicationServer, SendResult

# 64 MiB of pages. A primary waits 30 s for each frame, and all primaries may request digests at once.
PAGES_PER_FRAME = 16384


class DigestSource(Protocol):
    def digests(self, first: int, count: int) -> bytes:
        """Return the digests of `count` pages from pfn `first`. They end at the last populated page, because a small
        guest may have a million pfns.
        """
        ...


@dataclass(frozen=True, slots=True)
class DigestsComputed:
    """A job has computed the page digests for the next DIGESTS frame of `sender`."""

    sender: DigestSender
    digests: bytes


class DigestSender:
    """Sends the primary the digests of all of a replica's pages, so that a full sync can skip equal ones. Each frame is
    computed once the previous one is queued, which bounds memory.
    """

    def __init__(
        self, hello: Hello, source: DigestSource, jobs: JobQueue[DigestsComputed], server: ReplicationServer, peer: Peer
    ) -> None:
        """Start to send the page digests of `source` to `peer`, the bulk connection that has requested them. They are
        computed by `jobs`, whose thread must be allowed to access `source`.
        """
        self._session = hello.session
        self._term = hello.term
        self._nr_pfns = hello.info.nr_pfns
        self._key = DigestKey(hello.digest_seed)
        self._source = source
        self._jobs = jobs
        self._server = server
        self._peer = peer
        self._first = 0  # first pfn of the current frame
        self._waiting: tuple[Header, bytes] | None = None  # a frame that found the send queue full
        self._done = False  # everything is sent, or the request is obsolete
        self._next()

    def cancel(self) -> None:
        self._done = True

    def tick(self) -> None:
        """Send the current DIGESTS frame again, if the connection's send queue was full at the last attempt."""
        if self._waiting and not self._done:
            self._offer(*self._waiting)

    def _next(self) -> None:
        first, count = self._first, min(PAGES_PER_FRAME, self._nr_pfns - self._first)
        self._jobs.submit(lambda: DigestsComputed(self, self._source.digests(first, count)))

    def on_computed(self, digests: bytes) -> None:
        """Send a batch of the replica's page `digests` to the primary, and start to compute the next batch."""
        if self._done:
            return
        payload = self._first.to_bytes(8, "little") + digests
        last = self._first + PAGES_PER_FRAME >= self._nr_pfns
        header = Header(
            Kind.DIGESTS, self._session, self._term, sequence=self._first // PAGES_PER_FRAME, flags=FLAG if last else 0
        )
        self._offer(seal(header, payload, self._key), payload)

    def _offer(self, header: Header, payload: bytes) -> None:
        self._waiting = None
        match self._server.send_bulk(self._peer, header, payload):
            case SendResult.FULL:
                self._waiting = (header, payload)
            case SendResult.DISCONNECTED:
                self._done = True  # the primary repeats the request on its next connection
            case SendResult.QUEUED:
                self._done = bool(header.flags)
                if not self._done:
                    self._first += PAGES_PER_FRAME
                    self._next()
