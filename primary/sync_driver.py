"""Keeps a guest's sync in the queues of both hosts, and applies their grants (daemon/sync_queue.py).

The secondary keeps its queue. That of this host is a file in the run directory. A queue that does not respond imposes
no limit, because the protection of the guest comes first.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.daemon import sync_queue
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.status import SyncStatus
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine.full_sync import FullSync
from checkpointd.primary.machine.states import REPLICATING
from checkpointd.primary.slot_table import SlotTable
from checkpointd.util.clock import Clock
from checkpointd.util.threads import JobThread
from checkpointd.wire.messages import SyncGrant, SyncRequest

NAME: Final = "syncs"
SLOT: Final = struct.Struct("=q36sQ???")  # the time, the guest's UUID, and the fields of its SyncRequest
PERIOD_NS: Final = 500_000_000  # between two requests; the link is idle for up to this long between two syncs
CLOSE_WAIT: Final = 0.2  # s after which close() abandons a thread that hangs in the file system
_SYNC_STATES: Final = (PrimaryState.SYNCING, PrimaryState.MIRRORED)
_LEAVE: Final = SyncRequest(0)


def open_table(run_dir: Path) -> SlotTable:
    """Return a handle, for one sync, on the file in `run_dir` that holds this host's sync queue."""
    return SlotTable(run_dir / NAME, SLOT, sync_queue.EXPIRY_NS, "--sync-rate")


def exchange(table: SlotTable, uuid: str, request: SyncRequest, now: int) -> dict[str, SyncRequest]:
    """Publish `request` in this host's sync queue, and return its other requests by UUID. `now`: CLOCK_MONOTONIC ns."""
    entries = table.publish(now, uuid.encode(), *astuple(request))
    return {
        other.decode("latin-1"): SyncRequest(remaining, short=short, stalled=stalled, learner=learner)
        for other, remaining, short, stalled, learner in entries
    }


class SyncDriver:
    """Keeps a guest's sync in the sync queues of both hosts, and applies the granted rate to it.

    Only the epoch loop's thread may use it. The loop renews the requests, so those of an engine that hangs expire.
    """

    def __init__(
        self,
        machine: PrimaryMachine,
        sync: FullSync,
        uuid: str,
        run_dir: Path,
        send: Callable[[SyncRequest], object],
        clock: Clock,
    ) -> None:
        self._machine = machine
        self._sync = sync
        self._uuid = uuid
        self._send = send
        self._clock = clock
        self._table = open_table(run_dir)
        self._call = JobThread("sync-queue")
        self._due_ns: int | None = None  # of the next request; None: the sync is in no queue
        # Each with its time. No grant: the first one is outstanding.
        self._grant: tuple[SyncGrant | None, int] = None, 0
        self._neighbours: tuple[dict[str, SyncRequest], int] = {}, 0
        self._ahead = 0, 0  # on this host, and on the secondary

    def status(self) -> SyncStatus | None:
        status = self._sync.status(self._clock()) if self._machine.state in _SYNC_STATES else None
        return status and replace(status, ahead_on_owner=self._ahead[0], ahead_on_standby=self._ahead[1])

    def on_grant(self, grant: SyncGrant) -> None:
        self._grant = grant, self._clock()

    def update(self, rate: int | None, *, capturing: bool = False) -> None:
        """Enter, renew or leave the sync queues as the sync requires, and set its rate limit.

        Call this periodically, and when the sync's state changes. Set `capturing` before each part that is no
        checkpoint; the first such call starts the sync. `rate`: this host's --sync-rate, in bytes/s.
        """
        sync, now = self._sync, self._clock()
        if self._machine.state is PrimaryState.PROTECTED:
            sync.complete()
        elif capturing:
            sync.begin_part(now)
        sync.transmitted(self._machine.transmitting_ns, now)
        if sync.has_begun and sync.left and self._machine.sync_may_wait:
            request = sync.request(now, self._machine.flow.window.ns_per_byte)
            sync.allow(self._negotiate(request, rate, now), now)
            return
        sync.allow(None, now)
        if self._due_ns is not None:
            self._publish(_LEAVE, _LEAVE, now)
            self._due_ns, self._ahead = None, (0, 0)

    def close(self) -> None:
        """Release the slot in this host's sync queue. The entry stays in the file until it expires."""
        self._call.wait(CLOSE_WAIT)
        if not self._call.running:
            self._table.close()

    def _negotiate(self, request: SyncRequest, rate: int | None, now: int) -> int | None:
        """Renew `request` in both hosts' sync queues if that is due, and return the bytes/s that they grant.

        0 means that the sync must wait, and None that it is unlimited. `rate`: this host's --sync-rate.
        """
        if self._due_ns is None:
            self._due_ns, self._grant = now, (None, now)
        (remote, granted_ns), (neighbours, read_ns) = self._grant, self._neighbours
        if now - granted_ns >= sync_queue.EXPIRY_NS:
            remote = SyncGrant()
        if now - read_ns >= sync_queue.EXPIRY_NS:
            neighbours = {}
        if now >= self._due_ns:
            self._due_ns = now + min(PERIOD_NS + self._machine.sync_delay_ns, sync_queue.EXPIRY_NS // 3)
            # While it waits for its secondary, this host can send to another one.
            self._publish(_LEAVE if remote and remote.ahead else request, request, now)
        local = sync_queue.grant(self._uuid, {**neighbours, self._uuid: request}, rate)
        self._ahead = local.ahead, remote.ahead if remote else 0
        return 0 if remote is None else sync_queue.rate_of(local, remote)

    def _publish(self, local: SyncRequest, remote: SyncRequest, now: int) -> None:
        self._call.start(partial(self._exchange, local, now))
        if self._machine.state in REPLICATING:
            self._send(remote)

    def _exchange(self, request: SyncRequest, now: int) -> None:
        """Publish `request` in this host's queue, and read the other entries. Runs outside the epoch loop."""
        self._neighbours = exchange(self._table, self._uuid, request, self._clock.to_monotonic(now)), now
