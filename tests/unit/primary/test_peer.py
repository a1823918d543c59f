"""The translation of the secondary's messages into events."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.primary.machine import events as e
from checkpointd.primary.peer import SecondaryPeer
from checkpointd.wire import messages as m


def new_peer() -> SecondaryPeer:
    return SecondaryPeer(
        Mock(), Mock(), Mock(), 0, m.Settings(1, False, m.ClientNetwork()), lossless=True, backoffs=Mock()
    )


def echo(committed: int | None, synced: int = 0) -> m.HeartbeatAck:
    return m.HeartbeatAck(1, 1, committed, synced_epoch=synced)


@pytest.mark.parametrize("epoch", [0, 7])
def test_dropped_replica_is_reported_for_as_long_as_the_machine_expects_one(epoch: int) -> None:
    """The first may overtake the ack of that epoch. During a full sync, each would cost a new status."""
    peer, report = new_peer(), m.HeartbeatAck(1, 1, None, dropped_epoch=epoch)
    for _ in range(2):
        assert peer.receive(peer.session.number, report, expects_replica=False) is None
        received = peer.receive(peer.session.number, report, expects_replica=True)
        assert received is not None
        assert peer.to_event(received) == e.ReplicaDropped(epoch)


def test_no_replica_reaches_the_machine() -> None:
    peer = new_peer()
    received = peer.receive(peer.session.number, m.NoReplica(peer.session.number), expects_replica=False)
    assert received is not None
    assert peer.to_event(received) == e.NoReplicaReceived()


def test_receive_reports_synced_epoch_once_without_dropping_replica() -> None:
    synced: list[int] = []
    peer = new_peer()
    session = peer.session.number
    for message in echo(None), echo(7), echo(8, 7), echo(9, 7), echo(9, 9), echo(None, 9):
        received = peer.receive(session, message, expects_replica=True)
        if received:
            synced.append(message.synced_epoch)
            assert peer.to_event(received) is None
    assert synced == [7, 9]
