"""A reply to a HELLO may be delayed. It must not depend on what has been answered or evicted meanwhile."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any, cast

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.guest.engine_connections import MAX_PENDING_HELLOS, Connections
from checkpointd.secondary.machine import FailoverPolicy, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.wire import messages as m
from checkpointd.wire.server import Peer
from tests.support.rigs.secondary import INFO, SEED

GUEST = replace(INFO, disks={"xvda": 1 << 20})  # with disks, HELLO_ACK waits for SessionOpened
RECORD = replace(Ownership(INFO.uuid), term=1)


class Standby:
    """A machine with epoch 1 of session 7, whose replies go through Connections."""

    def __init__(self) -> None:
        self.machine = SecondaryMachine(FailoverPolicy(0, 0), RECORD)
        self.connections = Connections(self.machine, cast("Any", self))
        self.accepted: list[int] = []
        self.refused: list[int] = []
        self.hello(7)
        for event in (ev.SessionOpened(7), ev.PartComplete(7, 1, 0, True), ev.CommitDone(1, 0, (), 0)):
            self.handle(event)

    def send(self, peer: Peer, message: m.Refused, *, session: int, term: int) -> None:
        self.refused.append(session)

    def hello(self, session: int, *, term: int = 1, generation: str = "first", route: bytes = b"a") -> None:
        hello = m.Hello(session, term, GUEST, 10**8, SEED, b"", session, resume=False, generations=(generation,))
        self.handle(self.connections.on_hello(Peer(b"key", route), hello, RECORD, guest_here=False))

    def complete_write(self) -> None:
        if write := self.machine.writing:
            self.handle(ev.RecordStored(write, write.apply(self.machine.record, "boot")))

    def handle(self, event: ev.SecondaryEvent) -> None:
        for step in self.machine.handle(event):
            match step:
                case ev.BeginSession():
                    assert self.connections.start_session(step)[1].session == step.session
                case ev.SendHelloAck(session):
                    assert self.connections.accept(session).session == session
                    self.accepted.append(session)
                case ev.SendRefused(session, code, text):
                    self.connections.refuse(session, code, text)


@pytest.mark.parametrize("heartbeat", [True, False])
def test_hello_of_restarted_primary_overtaken_by_its_handover_is_refused_and_never_accepted(heartbeat: bool) -> None:
    standby = Standby()
    standby.hello(8)
    standby.handle(ev.HandoverReceived(1, 1, True))
    assert standby.machine.state is SecondaryState.CLAIMING
    if heartbeat:
        standby.handle(ev.MessageReceived(8))
    standby.handle(ev.SessionOpened(8))
    standby.hello(8)
    assert (standby.accepted, set(standby.refused)) == ([7], {8})


def test_delayed_reply_after_eviction_of_its_hello_is_sent() -> None:
    standby = Standby()
    standby.hello(100)
    for obsolete in range(MAX_PENDING_HELLOS):
        standby.hello(10 + obsolete)
    standby.handle(ev.SessionOpened(100))
    assert standby.accepted == [7, 100]


def test_delayed_reply_after_reconnect_uses_the_new_connection() -> None:
    standby = Standby()
    standby.hello(8)
    standby.hello(8, route=b"b")
    standby.handle(ev.SessionOpened(8))
    assert standby.connections.peer == Peer(b"key", b"b")


def test_every_order_of_hellos_and_results_replies_to_the_right_session() -> None:
    steps: list[Any] = [
        lambda standby: standby.hello(8),
        lambda standby: standby.hello(9, term=2),
        lambda standby: standby.hello(9, term=2, generation="unrelated"),
        lambda standby: standby.handle(ev.SessionOpened(8)),
        lambda standby: standby.handle(ev.MessageReceived(8)),
        lambda standby: standby.handle(ev.HandoverReceived(1, 1, True)),
        Standby.complete_write,
    ]
    for order in itertools.permutations(steps, 4):
        standby = Standby()
        for step in order:
            step(standby)
