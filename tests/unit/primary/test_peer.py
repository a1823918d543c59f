"""The engine understands its secondary's words."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from checkpointd.primary.machine import events as e
from checkpointd.primary.peer import SecondaryPeer
from checkpointd.wire import messages as m

if TYPE_CHECKING:
    from collections.abc import Callable

NOTHING: Any = None


def new_peer(synced: Callable[[int], None] = NOTHING) -> SecondaryPeer:
    return SecondaryPeer(
        NOTHING,
        1,
        0,
        watch=NOTHING,
        introduce=lambda session: None,
        figures=NOTHING,
        synced=synced,
        told=NOTHING,
        fences=False,
    )


def echo(committed: int | None, synced: int = 0) -> m.HeartbeatAck:
    return m.HeartbeatAck(1, 1, committed, synced_epoch=synced)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ([echo(None), echo(None)], 0),  # nothing is committed yet
        ([m.Ack(1, 0, final=True), echo(None), m.Committed(1, 1, 0), echo(1)], 0),
        ([m.Committed(1, 1, 0), echo(None), echo(None)], 1),
        ([m.Committed(1, 1, 0), m.Ack(1, 0, final=True), echo(1), echo(None)], 1),  # an ack that was asked for again
        ([m.Committed(1, 1, 0), echo(None), m.Ack(2, 0, final=True), echo(None), m.Committed(2, 1, 0)], 1),
    ],
)
def test_an_epoch_that_was_given_up_is_told_once(words: list[m.Message], told: int) -> None:
    peer = new_peer()
    session = peer.session.number
    news = [word for word in words if peer.hear(session, word)]
    assert sum(isinstance(word, m.HeartbeatAck) for word in news) == told
    assert [word for word in words if not isinstance(word, m.HeartbeatAck)] == [
        word for word in news if not isinstance(word, m.HeartbeatAck)
    ]


def test_an_epoch_that_is_synced_is_told_once_and_gives_nothing_up() -> None:
    told: list[int] = []
    peer = new_peer(told.append)
    session = peer.session.number
    for message in echo(None), echo(7), echo(8, 7), echo(9, 7), echo(9, 9), echo(None, 9):
        word = peer.hear(session, message)
        given_up = word and peer.understand(word)
        assert (given_up == e.ReplicaDropped()) == (message.committed_epoch is None and bool(told))
    assert told[:2] == [7, 9]


def test_another_session_has_nothing_to_give_up() -> None:
    peer = new_peer()
    peer.hear(1, m.Committed(1, 1, 0))
    assert not peer.hear(2, echo(None))
