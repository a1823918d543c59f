"""A real engine in its secondary's sync queue."""

from __future__ import annotations

import pytest

from checkpointd.daemon import sync_queue
from checkpointd.primary import sync_driver
from checkpointd.primary.machine import full_sync
from checkpointd.wire.messages import SyncRequest
from tests.support.harness.processes import until
from tests.support.rigs.pair import Pair

MIB = 1 << 20


@pytest.mark.representative
@pytest.mark.parametrize(
    ("disk", "short"), [(0, 0), (2 * MIB, 0), (2 * MIB, 2 * MIB)], ids=["no disk", "before the disk", "after the disk"]
)
def test_queued_guest_serves_clients_and_then_gets_an_exact_replica(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, disk: int, short: int
) -> None:
    monkeypatch.setattr(sync_queue, "EXPIRY_NS", 1 << 60)
    monkeypatch.setattr(sync_driver, "PERIOD_NS", 50_000_000)
    monkeypatch.setattr(full_sync, "SHORT_BYTES", short)
    guest, secondary = pair.guest(disk=disk, data=disk), pair.secondary()
    ahead = {"": SyncRequest(1)}
    real = sync_queue.grant
    monkeypatch.setattr(sync_queue, "grant", lambda uuid, requests, rate: real(uuid, {**requests, **ahead}, rate))
    engine = pair.engine(guest, secondary)
    until(lambda: (sync := engine.service.status().sync) and sync.ahead_on_standby, "the queue")
    assert secondary.status(guest).syncs_ahead == 1
    client, sent = guest.client("client"), engine.service.status().sent_bytes
    client.incr("n")
    if disk:
        client.save("n")
        until(lambda: engine.service.status().sent_bytes > sent, "the guest's write")
    assert (engine.states, engine.service.status().copied_pages) == (["syncing"], 0)
    ahead.clear()
    assert engine.wait("protected").sync is None
    engine.committed()
    assert not secondary.replica(guest).difference
