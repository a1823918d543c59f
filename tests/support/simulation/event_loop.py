"""Simulated time, processes and threads, and the trace of a run."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

SECOND = 1_000_000_000  # ns
LATENCY = 0.001  # s, of every message
TICK = 0.3  # s between two epochs, heartbeats and client writes; three fit into the primary's peer timeout
START_NS = 100 * SECOND  # the machines use the time 0 for "never"

Event: TypeAlias = Callable[[], object]
Job: TypeAlias = Callable[[], Iterator[float] | None]  # one that blocks is a generator, and yields seconds to sleep


class ViolationError(AssertionError):
    """A check of the simulation has failed, as opposed to an assertion in the product."""


def require(condition: object, violation: str) -> None:
    if not condition:
        raise ViolationError(violation)


class EventLoop:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)  # for timing
        # For faults and commands. It is separate, so that a seed keeps its faults when the product's steps change.
        self.schedule_rng = random.Random(f"schedule {seed}")
        self.now = START_NS
        self.numbers = itertools.count(1)  # unique, for writes, sessions, connections and domains
        self.history: list[str] = []  # what a client or an operator can observe
        self.trace: list[tuple[int, str]] = []  # with times: the history, the commands, and the daemons' steps
        self.listeners: list[Callable[[str], None]] = []  # for each entry of the history
        self._events: list[tuple[int, int, Event]] = []
        self._order = itertools.count()

    def at(self, time_ns: int, event: Event) -> None:
        heapq.heappush(self._events, (time_ns, next(self._order), event))

    def after(self, seconds: float, event: Event) -> None:
        self.at(self.now + int(seconds * SECOND), event)

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Run for this long, or until the condition holds after an event. Return whether it does."""
        end, events = self.now + int(seconds * SECOND), self._events
        while not (until and until()):
            if events[0][0] > end:
                self.now = end
                return False
            self.now, _, event = heapq.heappop(events)
            event()
        return True

    def wait(self, condition: Callable[[], bool], seconds: float = 60) -> None:
        require(self.run(seconds, condition), f"liveness: the condition was not reached within {seconds} s")

    def publish(self, entry: str) -> None:
        """Add an externally visible event to the history and the trace."""
        self.history.append(entry)
        self.trace.append((self.now, f"    {entry}"))
        for listener in self.listeners:
            listener(entry)

    def log(self, entry: str) -> None:
        """Add an internal step to the trace."""
        self.trace.append((self.now, f"        {entry}"))

    @contextmanager
    def reporting(self, context: str) -> Iterator[None]:
        """Add the trace, and then `context`, to any exception."""
        try:
            yield
        except Exception as error:
            error.add_note(f"{self.format_trace()}\n{error}\n{context}")
            raise

    def format_trace(self) -> str:
        return "\n".join(f"{(now - START_NS) / SECOND:8.3f}  {entry}" for now, entry in self.trace)


class Process:
    """A process that can be killed, or be frozen while its events queue up."""

    def __init__(self, loop: EventLoop, name: str, frozen: set[str]) -> None:
        """The process does not run while its `name` is in `frozen`."""
        self.loop, self.alive = loop, True
        self._name, self._frozen = name, frozen
        self._queue: deque[Event] = deque()

    @property
    def is_frozen(self) -> bool:
        return self._name in self._frozen

    def tick(self) -> None:
        """Run the timers. The host calls this once per TICK."""
        raise NotImplementedError

    def after(self, seconds: float, event: Event) -> None:
        self.loop.after(seconds, lambda: self.call(event))

    def call(self, event: Event) -> None:
        self._queue.append(event)
        self.drain()

    def drain(self) -> None:
        while self._queue and self.alive and self._name not in self._frozen:
            self._queue.popleft()()


class Thread:
    """Runs jobs in order, each after a random delay, so that the threads of a process interleave."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._jobs: deque[Job] = deque()  # the first one is in progress

    @property
    def is_idle(self) -> bool:
        return not self._jobs

    def submit(self, job: Job) -> None:
        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._schedule()

    def _schedule(self) -> None:
        self._process.after(self._process.loop.rng.uniform(2, 30) * LATENCY, lambda: self._resume(self._jobs[0]()))

    def _resume(self, steps: Iterator[float] | None) -> None:
        if steps and (seconds := next(steps, None)) is not None:
            self._process.after(seconds, lambda: self._resume(steps))
            return
        self._jobs.popleft()
        if self._jobs:
            self._schedule()
