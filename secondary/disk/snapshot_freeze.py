"""Holds a replica's volumes between two batches, so that a snapshot of them is crash-consistent (`disk freeze`).

A freeze only postpones the background sync. Epochs are still acknowledged, and anything else that must write, such as
a failover, does so without waiting. thaw() then reports that the snapshot is invalid.
"""

from __future__ import annotations

import queue
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.errors import StateError, UsageError
from checkpointd.util.jobs import JobThread
from checkpointd.util.problem import Problem

MAX_TIMEOUT_NS: Final = 300_000_000_000  # snapshots take seconds, and the volumes fall behind the guest meanwhile
LEASE_NS: Final = 5_000_000_000  # a client that has not renewed its freeze for this long has died
START_TIMEOUT: Final = 3.0  # s to wait for the batch in progress; a client waits 5 s for its reply


@dataclass(slots=True)
class _Freeze:
    token: str
    deadline_ns: int  # the client's timeout
    lease_ns: int  # when it expires unless renewed
    version: object = None  # GuestDisks.version at its start; None: the last batch is still being written
    ended: str = ""  # why it no longer postpones the sync


class VolumeFreezer:
    """The freeze of one guest's volumes. The thread that serves the control socket calls all methods except holds()."""

    def __init__(
        self, disks: GuestDisks, jobs: JobThread, post: Callable[[Callable[[], None]], None], clock: Callable[[], int]
    ) -> None:
        """`jobs`: the disks thread. `post` calls a function on the server thread. `clock` returns ns."""
        self._disks = disks
        self._jobs = jobs
        self._post = post
        self._clock = clock
        self._freeze: _Freeze | None = None

    def holds(self, *, journal_full: bool) -> bool:
        """Return whether the background sync must be postponed. `journal_full`: an epoch waits for a sync, which ends
        the freeze because the guest's clients wait for that epoch.
        """
        freeze = self._freeze
        if freeze is None or freeze.ended:
            return False
        if journal_full:
            freeze.ended = "the guest wrote more than the journal holds (disk-journal)"
        elif self._clock() >= freeze.deadline_ns:
            freeze.ended = "the command exceeded --timeout"
        elif self._clock() >= freeze.lease_ns:
            freeze.ended = "the client did not renew the freeze"
        return not freeze.ended

    def freeze(self, timeout_ns: int) -> dict[str, Any]:
        """Write all committed epochs to the volumes, and postpone further ones for `timeout_ns` at most.

        Returns `token` for renew() and thaw(), and the `epoch` and `time` (s since 1970) of the data. Raises
        StateError if the volumes are not consistent, are already frozen, or are too slow; UsageError.
        """
        if not 0 < timeout_ns <= MAX_TIMEOUT_NS:
            raise UsageError(f"--timeout must be between 0 and {MAX_TIMEOUT_NS // 10**9} s.")
        if self.holds(journal_full=False):
            raise StateError("The volumes are already frozen by another command. Retry when it has finished.")
        now = self._clock()
        freeze = self._freeze = _Freeze(secrets.token_hex(8), now + timeout_ns, now + LEASE_NS)
        results: queue.SimpleQueue[dict[str, Any] | Problem] = queue.SimpleQueue()
        # Through the server thread, which may be about to queue one more sync.
        self._post(lambda: self._jobs.submit(lambda: self._start(freeze), results.put))
        try:
            result = results.get(timeout=START_TIMEOUT)
        except queue.Empty:
            result = Problem(
                "freeze-timeout",
                f"The current batch was not written within {START_TIMEOUT:g} s.",
                "Check the load on this host's storage.",
            )
        if isinstance(result, Problem):
            self._freeze = None
            raise StateError(f"The volumes cannot be frozen. {result} See `checkpointd status`, and retry.")
        self.renew(freeze.token)
        return result

    def _start(self, freeze: _Freeze) -> dict[str, Any] | Problem:
        """Sync the volumes, and return the reply to freeze(), or the problem that prevents it."""
        disks = self._disks
        if problem := disks.verify() or (None if disks.sync() else disks.sync_problem):
            return problem
        freeze.version = disks.version  # first, so that a resync that starts now is detected
        status = disks.status()
        if status is None or disks.synced is None:
            return Problem(
                "no-consistent-replica",
                "The volumes do not hold a consistent replica yet. Wait until the guest is protected.",
            )
        return {"token": freeze.token, "epoch": status.epoch, "time": status.time}

    def renew(self, token: str) -> None:
        """Extend the lease of a freeze. Does nothing if it has ended."""
        if self._freeze is not None and self._freeze.token == token:
            self._freeze.lease_ns = self._clock() + LEASE_NS

    def thaw(self, token: str) -> None:
        """End a freeze. Raises StateError if the volumes may have changed since freeze() returned."""
        freeze, why = self._freeze, "the freeze had expired"
        if freeze is not None and freeze.token == token:
            unchanged = freeze.version == self._disks.version
            self._freeze = None
            if unchanged:
                return
            why = freeze.ended or "a failover, a resync or the end of the session needed them"
        raise StateError(
            f"The volumes changed while the command ran: {why}. The snapshot may be inconsistent. Delete it, and retry."
        )
