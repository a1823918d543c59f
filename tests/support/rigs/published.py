"""Reads the published state of a secondary that runs in a thread (docs/design/testing.md, "Published state")."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING
from unittest.mock import patch

from tests.support.harness.processes import MAX_POLL_INTERVAL, TIMEOUT, WaitTimeoutError, until

if TYPE_CHECKING:
    from checkpointd.daemon.status import ReplicaStatus
    from checkpointd.secondary.service import SecondaryService


class SecondaryObserver:
    """Observes `service`, which runs in `thread`, from any other thread."""

    def __init__(self, service: SecondaryService, thread: threading.Thread) -> None:
        self._service, self._thread = service, thread

    def status(self, uuid: str) -> ReplicaStatus | None:
        """Return a guest's status after the event in progress. It includes every event of which the caller has seen an
        effect, such as a message, and its state change has reached the log and `on_state`.
        """
        found: list[ReplicaStatus] = []
        self._between_events(lambda: found.extend(self._service.status().domains))
        return next((each for each in found if each.uuid == uuid), None)

    def wait(self, uuid: str, *states: str) -> ReplicaStatus:
        """Return the first status in one of these states. That state may have ended since."""
        seen: dict[str, ReplicaStatus] = {}

        def reached() -> bool:
            assert self._thread.is_alive(), f"the secondary has exited before {states}; it was in {[*seen]}"
            if status := self.status(uuid):
                seen[status.state] = status
            return any(state in seen for state in states)

        try:
            until(reached, f"the secondary in {' or '.join(states)}")
        except WaitTimeoutError as error:
            error.add_note(f"It was in {seen}.")
            raise
        return next(seen[state] for state in states if state in seen)

    def settle(self) -> None:
        """Run a tick. Return once all jobs and readiness checks, and those that their results start, are complete and
        published. Messages that are still in the network are not awaited.
        """
        server = self._service._server
        on_tick = server._on_tick

        def tick() -> None:
            for driver in self._service._guests.drivers.values():
                driver._monitors_due_ns = 0
            on_tick()

        # Ticks submit periodic jobs. On a slow machine, one of them would be due during every _drain().
        with patch.object(server, "_on_tick", lambda: None):
            until(self._drain, "the end of the secondary's earlier jobs")  # their results can make a check due
            self._between_events(tick)
            until(self._drain, "the end of the secondary's jobs")

    def _drain(self) -> bool:
        """Wait for the present jobs and their results. Return whether no job was submitted meanwhile."""
        drivers = list(self._service._guests.drivers.values())
        threads = [
            jobs._thread
            for driver in drivers
            for jobs in (
                driver._jobs.replica,
                driver._jobs.fencer,
                driver._jobs.record,
                driver._jobs.disks,
                driver._colo._jobs,
            )
        ]
        with ExitStack() as stack:
            submits = [stack.enter_context(patch.object(each, "submit", wraps=each.submit)) for each in threads]
            self._between_events(lambda: None)  # a submission may have been in progress
            for thread in threads:
                thread.call(lambda: None, TIMEOUT)
            for driver in drivers:
                driver._monitor._host_check.wait(TIMEOUT)
                self._between_events(partial(self._service._guests.publish, driver.uuid))
            return all(submit.call_count == 1 for submit in submits)

    def _between_events(self, call: Callable[[], object]) -> None:
        """Run `call` on the server thread, after the calls that are posted already, unless that thread exits."""
        done = threading.Event()
        self._service._server.post(call)
        self._service._server.post(done.set)
        until(lambda: done.wait(MAX_POLL_INTERVAL) or not self._thread.is_alive(), "the end of the secondary's event")
