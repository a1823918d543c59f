"""The order of a host's full syncs, and their shares of --sync-rate (docs/design/primary.md, "The sync queue"). Pure.

The sending and the receiving host apply the same rule. The order depends only on the requests, so all hosts agree on
it, and no two syncs wait for each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from checkpointd.wire.messages import SyncGrant, SyncRequest

EXPIRY_NS: Final = 5_000_000_000  # lifetime of a request or a grant: ten repetitions, since a capture delays them


def grant(uuid: str, requests: Mapping[str, SyncRequest], rate: int | None) -> SyncGrant:
    """Return for how many other syncs the sync of guest `uuid` must wait, and its share of the host's sync rate.

    `requests` has the request of each sync on this host, including this one, by guest UUID. `rate` is the host's limit
    in bytes/s; None: unlimited.
    """
    ahead, blocking, active = {}, 0, 0
    for key, request in sorted(requests.items(), key=lambda item: (item[1].learner, item[1].remaining_bytes, item[0])):
        if request.remaining_bytes:
            ahead[key] = active if request.learner else 0 if request.short else blocking
            blocking += not (request.short or request.stalled)
            active += not request.stalled
    others_running = sum(not count for key, count in ahead.items() if key != uuid)
    return SyncGrant(ahead.get(uuid, 0), rate and max(1, rate // (1 + others_running)))


def rate_of(local: SyncGrant, remote: SyncGrant) -> int | None:
    """Return the rate in bytes/s at which a full sync may run: the lower of those that the two hosts have granted. 0:
    another sync is ahead in either host's queue, so this one must wait. None: unlimited.
    """
    if local.ahead or remote.ahead:
        return 0
    return min(filter(None, (local.bytes_per_s, remote.bytes_per_s)), default=None)


class SyncQueue:
    """A secondary's queue of the full syncs that it receives. Only one thread may call request(). Times are ns."""

    def __init__(self, rate: int | None) -> None:
        self.rate = rate  # bytes/s; None: unlimited
        self._entries: Mapping[str, tuple[SyncRequest, int]] = {}  # by UUID, with the time; replaced, never modified

    def request(self, uuid: str, request: SyncRequest, now: int) -> SyncGrant:
        """Add or renew a guest's request for a full sync, and return its place in the queue and its allowed rate. A
        request with 0 remaining bytes removes the guest from the queue.
        """
        self._entries = {**self._current(now), uuid: (request, now)}
        return self.grant(uuid, now)

    def grant(self, uuid: str, now: int) -> SyncGrant:
        """Return the guest's current place in the queue and its share of the rate, without renewing its request."""
        return grant(uuid, {key: request for key, (request, _) in self._current(now).items()}, self.rate)

    def _current(self, now: int) -> dict[str, tuple[SyncRequest, int]]:
        return {key: entry for key, entry in self._entries.items() if now - entry[1] < EXPIRY_NS}
