"""Simulated time, processes, the network, and the client that checks every reply."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable

SECOND = 1_000_000_000
LATENCY = 0.001  # s, of every message
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"

Data: TypeAlias = tuple[int, ...]  # the guest's state: the numbers of all writes that it has executed
Link: TypeAlias = tuple[str, str, str]  # channel, sender, receiver


@dataclass(eq=False)
class Domain:
    identity: str
    memory: Data
    suspended: bool = False  # for the last epoch of a switchover
    held: bool = False
    buffering: bool = False
    buffer: list[tuple[int, Data]] = field(default_factory=list)  # replies, with the number of their output epoch
    output_epoch: int = 1


class Simulation:
    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        self.now = 100 * SECOND
        self.numbers = itertools.count(1)  # unique, for writes, sessions and domains
        self.cut: set[Link] = set()
        self.dropped: set[type] = set()  # kinds of replication messages that are lost
        self.acknowledged: Data = ()
        self.replied: set[object] = set()  # the hosts from which a new reply has reached the client
        self.steps = 0  # of the ownership protocol: actions and state changes
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._trace: deque[tuple[int, object]] = deque(maxlen=150)

    def after(self, seconds: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + round(seconds * SECOND), next(self.numbers), event))

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Run for this long, or until the condition holds after an event. Return whether it does."""
        end = self.now + round(seconds * SECOND)
        while not until():
            if self._events[0][0] > end:
                self.now = end
                return False
            self.now, _, event = heapq.heappop(self._events)
            event()
        return True

    def wait(self, condition: Callable[[], bool], seconds: float = 60) -> None:
        self.require(self.run(seconds, condition), "the condition was not reached")

    def log(self, entry: object) -> None:
        self.steps += 1
        self._trace.append((self.now, entry))

    def require(self, condition: object, violation: str) -> None:
        if not condition:
            trace = "\n".join(f"{now / SECOND:9.3f} {entry}" for now, entry in self._trace)
            raise AssertionError(f"seed {self.seed}: {violation}\n{trace}")

    def reply(self, host: object, data: Data) -> None:
        """The client receives a reply that reflects `data`. It may be a late one, but may not contradict another."""
        shorter, longer = sorted((data, self.acknowledged), key=len)
        self.require(longer[: len(shorter)] == shorter, f"{host} has replied without an acknowledged write")
        if longer is data:
            self.acknowledged = data
            self.replied.add(host)


class Process:
    """A process that can be killed, or be frozen while its events queue up."""

    def __init__(self, simulation: Simulation, is_frozen: Callable[[], bool]) -> None:
        self.simulation, self.is_frozen, self.alive = simulation, is_frozen, True
        self._queue: deque[Callable[[], object]] = deque()

    def after(self, seconds: float, event: Callable[[], object]) -> None:
        self.simulation.after(seconds, lambda: self.call(event))

    def call(self, event: Callable[[], object]) -> None:
        self._queue.append(event)
        while self._queue and self.alive and not self.is_frozen():
            self._queue.popleft()()
