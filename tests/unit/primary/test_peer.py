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


@pytest.mark.parametrize(
    ("messages", "drops"),
    [
        ([echo(None), echo(None)], 0),  # nothing is committed yet
        ([m.Ack(1, 0, final=True), echo(None), m.Committed(1, 1, 0), echo(1)], 0),
        ([m.Committed(1, 1, 0), echo(None), echo(None)], 1),
        ([m.Committed(1, 1, 0), m.Ack(1, 0, final=True), echo(1), echo(None)], 1),  # a repeated ack
        ([m.Committed(1, 1, 0), echo(None), m.Ack(2, 0, final=True), echo(None), m.Committed(2, 1, 0)], 1),
    ],
)
def test_receive_reports_dropped_replica_once(messages: list[m.Message], drops: int) -> None:
    peer = new_peer()
    session = peer.session.number
    forwarded = [message for message in messages if peer.receive(session, message)]
    assert sum(isinstance(message, m.HeartbeatAck) for message in forwarded) == drops
    assert [message for message in messages if not isinstance(message, m.HeartbeatAck)] == [
        message for message in forwarded if not isinstance(message, m.HeartbeatAck)
    ]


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
        event = received and peer.to_event(received)
        assert (event == e.ReplicaDropped()) == (message.committed_epoch is None and bool(synced))
    assert synced[:2] == [7, 9]


def test_receive_in_new_session_reports_no_dropped_replica() -> None:
    peer = new_peer()
    peer.receive(1, m.Committed(1, 1, 0))
    assert not peer.receive(2, echo(None))
