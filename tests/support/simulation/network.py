"""The links between the hosts. Each direction can lose or delay messages, and only acks overtake others."""

from __future__ import annotations

from typing import TypeAlias

from checkpointd.wire.messages import Ack
from tests.support.simulation.event_loop import LATENCY, SECOND, Event, EventLoop, Process

Link: TypeAlias = tuple[str, str, str]  # channel, sender, receiver


class Network:
    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self.cut: set[Link] = set()
        self.delays: dict[Link, float] = {}  # s
        self.dropped: set[str] = set()  # the class names of replication messages that are lost
        self._arrival_ns: dict[Link, int] = {}  # of the last message

    def repair(self) -> None:
        self.cut.clear()
        self.delays.clear()
        self.dropped.clear()

    def connects(self, channel: str, one: str, other: str) -> bool:
        """Return whether a handshake or a request would complete now. Neither overtakes a delayed message."""
        soon_ns = self._loop.now + LATENCY * SECOND
        links = (channel, one, other), (channel, other, one)
        return not any(link in self.cut or self._arrival_ns.get(link, 0) > soon_ns for link in links)

    def send(self, link: Link, message: object, receiver: Process, deliver: Event) -> None:
        """Call `deliver` in the receiver once the message arrives, if it does."""
        if link in self.cut or type(message).__name__ in self.dropped:
            return
        delay = self.delays.get(link, LATENCY)
        if isinstance(message, Ack):  # on the bulk connection. One that is dropped and repeated is overtaken instead
            link, delay = ("bulk", *link[1:]), delay / 2
        due_ns = self._loop.now + int(delay * SECOND)
        self._arrival_ns[link] = due_ns = max(due_ns, self._arrival_ns.get(link, 0))
        self._loop.at(due_ns, lambda: receiver.call(deliver))
