"""Collects both hosts' checksums of disk regions, and finds their common holes, for the resync and the scrub.

The secondary sends its result first. A background thread then reads the same regions on this host.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from checkpointd.devices.block.regions import RegionSet, unpack_bits, without
from checkpointd.hypervisor.base import Disks
from checkpointd.native import DIGEST_SIZE, DigestKey
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.jobs import JobQueue
from checkpointd.wire.messages import HolesReply, HolesRequest, RegionsReply, RegionsRequest

log = logging.getLogger(__name__)

# s; a request is repeated after this time, because a broken connection loses it. The reply to the earlier one is then
# discarded, so the secondary has to read the regions of one request in less.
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
    """The checksums or common holes that a background read has found, for RegionComparer.on_local()."""

    number: int
    found: list[RegionChecksums] | RegionSet  # for the callback of compare() or find_holes()


@dataclass(slots=True)
class _PendingRequest:
    request: RegionsRequest | HolesRequest
    callback: Callable[[Any], None]  # receives LocalChecksums.found
    waits_since: float  # s, by the engine's clock: when it was sent, or the last reply to an earlier one has arrived


class RegionComparer:
    """Requests checksums from the secondary, and computes the local ones. Epoch loop thread only."""

    def __init__(
        self,
        disks: Disks,
        send: Callable[[RegionsRequest | HolesRequest], object],
        jobs: JobQueue[LocalChecksums],
        clock: Clock = MONOTONIC,
    ) -> None:
        """Set up the comparison: `send` sends requests, and `jobs` reads `disks`. Pass its results to on_local()."""
        self._disks = disks
        self._send = send
        self._jobs = jobs
        self._clock = clock
        self._number = 0
        self._pending: dict[int, _PendingRequest] = {}
        self._answered: set[int] = set()  # the requests whose regions are being read locally

    def compare(self, disk: int, first: int, count: int, callback: Callable[[list[RegionChecksums]], None]) -> None:
        """Start to compute both hosts' checksums of `count` regions of `disk` (at most REGIONS_MAX), from `first` on.
        `callback` later receives the two checksums of each region, and has to compare them itself.
        """
        self._request(RegionsRequest(0, disk, first, count), callback)

    def find_holes(self, disk: int, first: int, callback: Callable[[RegionSet], None]) -> None:
        """Start to find the regions that are holes on both hosts, among the WINDOW regions of `disk` from `first` on.
        `callback` later receives them.
        """
        self._request(HolesRequest(0, disk, first), callback)

    def _request(self, request: RegionsRequest | HolesRequest, callback: Callable[[Any], None]) -> None:
        self._number += 1
        request = replace(request, number=self._number)
        self._pending[request.number] = _PendingRequest(request, callback, self._clock() / 1e9)
        self._send(request)

    def cancel(self) -> None:
        """Cancel all requests for checksums or holes. Their late results are ignored."""
        self._pending.clear()
        self._answered.clear()

    def on_remote(self, reply: RegionsReply | HolesReply, key: DigestKey) -> None:
        """Take the secondary's checksums or holes for some regions, and start to read the same regions on this host.

        `key` is the session's digest key. An outdated or malformed reply is ignored.
        """
        for number, later in self._pending.items():  # the secondary serves them in order
            if number > reply.number:
                later.waits_since = self._clock() / 1e9
        pending = self._pending.get(reply.number)
        if pending is None or reply.number in self._answered:
            return
        read: Callable[[], list[RegionChecksums] | RegionSet]
        match pending.request, reply:
            case RegionsRequest() as request, RegionsReply(_, epoch, remote) if (
                len(remote) == DIGEST_SIZE * request.count
            ):
                read = partial(_checksums, self._disks, request, remote, epoch, key)
            case HolesRequest(_, disk, first), HolesReply(_, holes):
                bitmap = unpack_bits(holes)[: self._disks.write_log.regions(disk) - first]
                read = partial(_common_holes, self._disks, RegionSet(disk, first, bitmap))
            case _:
                return
        self._answered.add(reply.number)
        self._jobs.submit(lambda: LocalChecksums(reply.number, read()))

    def on_local(self, result: LocalChecksums) -> None:
        """Pass the checksums or holes in `result` to the callback of their request, unless that was cancelled."""
        self._answered.discard(result.number)
        if pending := self._pending.pop(result.number, None):
            pending.callback(result.found)

    def tick(self) -> None:
        """Repeat the requests for checksums or holes that the secondary has not answered in time.

        A repeated request gets a new number, so that a late reply to the old one is ignored. The secondary accepts the
        skipping of a region only for the checksum in its latest reply.
        """
        now = self._clock() / 1e9
        for number, pending in [*self._pending.items()]:
            if now - pending.waits_since > REQUEST_TIMEOUT and number not in self._answered:
                del self._pending[number]
                self._request(pending.request, pending.callback)

    def close(self) -> None:
        self._jobs.close(timeout=CLOSE_TIMEOUT)


def _checksums(
    disks: Disks, request: RegionsRequest, remote: bytes, epoch: int, key: DigestKey
) -> list[RegionChecksums]:
    return [
        RegionChecksums(region, _digest(disks, request.disk, region, key), remote[at : at + DIGEST_SIZE], epoch)
        for region, at in enumerate(range(0, len(remote), DIGEST_SIZE), request.first)
    ]


def _common_holes(disks: Disks, remote: RegionSet) -> RegionSet:
    disk, first, holes = remote
    with suppress(OSError):  # the regions are then read, which reports the error
        if 1 in holes:
            return RegionSet(disk, first, without(holes, disks.data_regions(disk, first, len(holes))))
    return RegionSet(disk, first, b"")


def _digest(disks: Disks, disk: int, region: int, key: DigestKey) -> bytes:
    try:
        return key.digest(disks.read(disk, region))
    except OSError as error:
        log.error(
            "Cannot read MiB %d of the guest's disk %d: %s. Check the kernel log for disk errors.", region, disk, error
        )
        return b""
