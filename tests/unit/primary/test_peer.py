"""The translation of the secondary's messages into events."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.primary.machine import events as e
from checkpointd.primary.peer import SecondaryPeer
from checkpointd.wire import messages as m


def new_peer() -> SecondaryPeer:
    return SecondaryPeer(Mock(), Mock(), Mock(), 0, m.Settings(1, False, m.ClientNetwork()))


def echo(committed: int | None, synced: int = 0) -> m.HeartbeatAck:
    return m.HeartbeatAck(1, 1, committed, synced_epoch=synced)


@pytest.mark.parametrize("epoch", [0, 7])
def test_every_report_of_a_dropped_replica_reaches_the_machine(epoch: int) -> None:
    """The first may overtake the ack of that epoch."""
    peer = new_peer()
    for _ in range(2):
        received = peer.receive(peer.session.number, m.HeartbeatAck(1, 1, None, dropped_epoch=epoch))
        assert received is not None
        assert peer.to_event(received) == e.ReplicaDropped(epoch)


def test_no_replica_reaches_the_machine() -> None:
    peer = new_peer()
    received = peer.receive(peer.session.number, m.NoReplica(peer.session.number))
    assert received is not None
    assert peer.to_event(received) == e.NoReplicaReceived()


def test_receive_reports_synced_epoch_once_without_dropping_replica() -> None:
    synced: list[int] = []
    peer = new_peer()
    session = peer.session.number
    for message in echo(None), echo(7), echo(8, 7), echo(9, 7), echo(9, 9), echo(None, 9):
        received = peer.receive(session, message)
        if received:
            synced.append(message.synced_epoch)
            assert peer.to_event(received) is None
    assert synced == [7, 9]
