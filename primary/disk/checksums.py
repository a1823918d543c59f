"""Compares the checksums of disk regions between the two hosts, for the resync and the scrub.

The secondary sends its checksums first. A background thread then reads the same regions on this host.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from checkpointd.hypervisor.base import Disks
from checkpointd.native import DIGEST_SIZE, DigestKey
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.wire.messages import RegionsReply, RegionsRequest

log = logging.getLogger(__name__)

# s; a request is repeated after this time, because a broken connection loses it. The secondary reads up to 64 MiB per
# request, and may serve other guests first.
REQUEST_TIMEOUT: Final = 20.0
CLOSE_TIMEOUT: Final = 1.0  # s; longer than a read from a healthy disk


class RegionChecksums(NamedTuple):
    """The checksums of one region on both hosts."""

    region: int
    local: bytes  # b"": unreadable
    remote: bytes  # a digest, IN_MEMORY or UNREADABLE
    epoch: int  # the secondary's region includes at least this epoch; 0: its disks are inconsistent


@dataclass(frozen=True, slots=True)
class LocalChecksums:
    """The disk thread's result, which the epoch loop passes to RegionComparer.on_local()."""

    number: int
    digests: list[bytes]


@dataclass(frozen=True, slots=True)
class _PendingRequest:
    request: RegionsRequest
    callback: Callable[[list[RegionChecksums]], None]
    sent_at: float  # s, by the engine's clock


class DiskExecutor(Protocol):
    """Runs disk I/O outside the epoch loop. Implemented by DiskThread."""

    def submit(self, call: Callable[[], LocalChecksums | None]) -> None: ...
    def close(self) -> None: ...


class RegionComparer:
    """Requests checksums from the secondary, and computes the local ones. Epoch loop thread only."""

    def __init__(
        self, disks: Disks, send: Callable[[RegionsRequest], object], executor: DiskExecutor, clock: Clock = MONOTONIC
    ) -> None:
        """`send` sends a request to the secondary. Pass the results of `executor` to on_local()."""
        self._disks = disks
        self._send = send
        self._executor = executor
        self._clock = clock
        self._number = 0
        self._pending: dict[int, _PendingRequest] = {}
        self._replies: dict[int, RegionsReply] = {}  # whose regions are being read locally

    def compare(self, disk: int, first: int, count: int, callback: Callable[[list[RegionChecksums]], None]) -> None:
        """Compare up to REGIONS_MAX regions of a disk, and call `callback` with the result."""
        self._number += 1
        request = RegionsRequest(self._number, disk, first, count)
        self._pending[request.number] = _PendingRequest(request, callback, self._clock() / 1e9)
        self._send(request)

    def cancel(self) -> None:
        """Cancel all comparisons. Their late results are ignored."""
        self._pending.clear()
        self._replies.clear()

    def on_remote(self, reply: RegionsReply, key: DigestKey) -> None:
        """Accept the secondary's reply, and start the local read. `key` is the session's."""
        pending = self._pending.get(reply.number)
        if pending is None or reply.number in self._replies:
            return
        request, disks = pending.request, self._disks
        if len(reply.digests) != DIGEST_SIZE * request.count:
            return
        self._replies[reply.number] = reply
        regions = range(request.first, request.first + request.count)
        self._executor.submit(
            lambda: LocalChecksums(request.number, [_digest(disks, request.disk, region, key) for region in regions])
        )

    def on_local(self, result: LocalChecksums) -> None:
        """Accept the local checksums, and complete the comparison."""
        pending, reply = self._pending.pop(result.number, None), self._replies.pop(result.number, None)
        if pending is None or reply is None:
            return
        remote = [reply.digests[at : at + DIGEST_SIZE] for at in range(0, len(reply.digests), DIGEST_SIZE)]
        first, epoch = pending.request.first, reply.epoch
        pending.callback([RegionChecksums(first + n, own, remote[n], epoch) for n, own in enumerate(result.digests)])

    def tick(self) -> None:
        """Repeat requests that have timed out. Each gets a new number, because the secondary checks an UNCHANGED entry
        against its latest reply.
        """
        now = self._clock() / 1e9
        for number, pending in [*self._pending.items()]:
            if now - pending.sent_at > REQUEST_TIMEOUT and number not in self._replies:
                del self._pending[number]
                request = pending.request
                self.compare(request.disk, request.first, request.count, pending.callback)

    def close(self) -> None:
        self._executor.close()


def _digest(disks: Disks, disk: int, region: int, key: DigestKey) -> bytes:
    try:
        return key.digest(disks.read(disk, region))
    except OSError as error:
        log.error(
            "Cannot read MiB %d of the guest's disk %d: %s. Check the kernel log for disk errors.", region, disk, error
        )
        return b""


class DiskThread:
    """Reads the guest's disks, and writes their change logs. A disk may hang, so close() waits only briefly."""

    def __init__(self, post: Callable[[LocalChecksums | BaseException], None]) -> None:
        """`post` is called on the thread with each result, or with a fatal error."""
        self._post = post
        self._calls: queue.Queue[Callable[[], LocalChecksums | None] | None] = queue.Queue()
        self._thread = threading.Thread(target=self._run, name="disk-reader", daemon=True)
        self._thread.start()

    def submit(self, call: Callable[[], LocalChecksums | None]) -> None:
        self._calls.put(call)

    def close(self) -> None:
        self._calls.put(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        try:
            while (call := self._calls.get()) is not None:
                if (read := call()) is not None:
                    self._post(read)
        except BaseException as error:  # noqa: BLE001 - no resync can complete without this thread
            self._post(error)
