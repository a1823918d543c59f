"""Runs queries that may hang, so that neither a frozen daemon nor a slow toolstack delays the agent."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from checkpointd.util.threads import JobThread

Key = TypeVar("Key", bound="Hashable")
Result = TypeVar("Result")


@dataclass(slots=True)
class _Probe(Generic[Result]):
    generation: int
    done: threading.Event = field(default_factory=threading.Event)
    result: Result | None = None
    late: bool = False  # run() has returned without its result


class Probes(Generic[Key, Result]):
    """Runs queries that may hang, each in a thread and at most one per key. Only invalidate() is thread-safe."""

    def __init__(self, timeout: float, arrived: Callable[[], object]) -> None:
        """`timeout` is how long run() waits for the queries, in s. `arrived` is called when a result arrives later."""
        self._timeout = timeout
        self._arrived = arrived
        self._late: dict[Key, _Probe[Result]] = {}
        self._generation = 0

    def invalidate(self) -> None:
        """Discard the results of all queries that have already started. Call this after changing what they read."""
        self._generation += 1

    def run(self, queries: Mapping[Key, Callable[[], Result | None]]) -> dict[Key, Result | None]:
        """Run these queries concurrently, and return their results. None: the query has failed or is late.

        A query is late if it exceeds the timeout. Later calls do not wait for it; the first one after its end returns
        its result instead of repeating it.
        """
        probes = {}
        for key, query in queries.items():
            late = self._late.get(key)
            usable = late is not None and (not late.done.is_set() or late.generation == self._generation)
            probes[key] = late if late is not None and usable else self._start(query)
        deadline = time.monotonic() + self._timeout
        # A query that hangs is also kept while its key is absent, or each return of the key would leak a thread.
        self._late = {key: late for key, late in self._late.items() if key not in probes and not late.done.is_set()}
        results = dict.fromkeys(probes)
        for key, probe in probes.items():
            was_late = probe.late
            if not was_late:
                probe.done.wait(max(0, deadline - time.monotonic()))
                probe.late = not probe.done.is_set()
            if not probe.done.is_set():
                self._late[key] = probe
            elif not was_late or probe.generation == self._generation:
                results[key] = probe.result
        return results

    def _start(self, query: Callable[[], Result | None]) -> _Probe[Result]:
        probe: _Probe[Result] = _Probe(self._generation)

        def run() -> None:
            try:
                probe.result = query()
            finally:
                probe.done.set()
            if probe.late and probe.result is not None:
                self._arrived()

        if not JobThread("probe").start(run):
            probe.done.set()
        return probe
