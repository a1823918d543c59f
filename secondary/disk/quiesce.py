"""Holds a replica's volumes between two batches, so that a snapshot of them is crash-consistent (`disk quiesce`).

A quiesce only postpones the background sync. Epochs are still acknowledged, and anything else that must write, such as
a failover, does so without waiting. In that case unquiesce() reports that the snapshot is invalid.
"""

from __future__ import annotations

import secrets
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.clock import Clock
from checkpointd.util.errors import StateError, UsageError
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem

MAX_TIMEOUT_NS: Final = 300_000_000_000  # snapshots take seconds, and the volumes fall behind the guest meanwhile
LEASE_NS: Final = 5_000_000_000  # a client that has not renewed its quiesce for this long has died
START_TIMEOUT: Final = 3.0  # s to wait for the batch in progress; a client waits 5 s for its reply


@dataclass(slots=True)
class _Quiesce:
    token: str
    deadline_ns: int  # the client's timeout
    lease_ns: int  # when it expires unless renewed
    reply: Future[dict[str, Any]] = field(default_factory=Future)  # cancelled if the client has timed out
    version: object = None  # GuestDisks.version at its start; None: the last batch is still being written
    ended: str = ""  # why it no longer postpones the sync


@dataclass(frozen=True, slots=True)
class Quiesced:
    """The result of the sync that VolumeQuiescer.quiesce() has started."""

    quiesce: _Quiesce
    result: dict[str, Any] | Problem


def _not_quiesced(problem: Problem) -> StateError:
    """Return the error with which `disk quiesce` fails because of `problem`."""
    return StateError(f"The volumes cannot be quiesced. {problem} See `checkpointd status`, and retry.")


def timed_out() -> StateError:
    """Return the error with which `disk quiesce` fails if the volumes are not synced within START_TIMEOUT seconds."""
    text = f"The current batch was not written within {START_TIMEOUT:g} s."
    return _not_quiesced(Problem("quiesce-timeout", text, "Check the load on this host's storage."))


class VolumeQuiescer:
    """Keeps one guest's volumes at one epoch for a snapshot, by postponing their sync. Runs on the server thread."""

    def __init__(self, disks: GuestDisks, jobs: JobQueue[Quiesced], clock: Clock) -> None:
        """Create the quiescer of `disks`. `jobs` is the queue of the guest's disks thread."""
        self._disks = disks
        self._jobs = jobs
        self._clock = clock
        self._quiesce: _Quiesce | None = None

    def holds(self, *, journal_full: bool) -> bool:
        """Return whether a quiesce is in effect, so that the background sync of the volumes must wait. This ends a
        quiesce that has expired, and any quiesce if `journal_full`, because the guest's clients then wait for a sync.
        """
        quiesce = self._quiesce
        if quiesce is None or quiesce.ended or quiesce.reply.cancelled():
            return False
        if journal_full:
            quiesce.ended = "the guest wrote more than the journal holds (disk-journal), or a takeover can wait for"
        elif self._clock() >= quiesce.deadline_ns:
            quiesce.ended = "the command exceeded --timeout"
        elif self._clock() >= quiesce.lease_ns:
            quiesce.ended = "the client did not renew the quiesce"
        return not quiesce.ended

    def quiesce(self, timeout_ns: int) -> Future[dict[str, Any]]:
        """Write all committed epochs to the volumes, and postpone further ones for `timeout_ns` at most.

        The future's result has the `token` for renew() and unquiesce(), and the `epoch` and `time` (s since 1970) of
        the data. The future fails with StateError if the volumes are not consistent. Raises StateError if they are
        already quiesced, and UsageError.
        """
        if not 0 < timeout_ns <= MAX_TIMEOUT_NS:
            raise UsageError(f"--timeout must be between 0s and {MAX_TIMEOUT_NS // 10**9}s.")
        if self.holds(journal_full=False):
            raise StateError("The volumes are already quiesced by another command. Retry when it has finished.")
        now = self._clock()
        quiesce = self._quiesce = _Quiesce(secrets.token_hex(8), now + timeout_ns, now + LEASE_NS)
        self._jobs.submit(lambda: Quiesced(quiesce, self._start(quiesce)))
        return quiesce.reply

    def on_quiesced(self, event: Quiesced) -> None:
        """Complete the future of quiesce() with the result of its sync, unless the client has timed out."""
        quiesce = event.quiesce
        if not quiesce.reply.set_running_or_notify_cancel():
            return
        if isinstance(event.result, Problem):
            quiesce.ended = "they could not be quiesced"
            quiesce.reply.set_exception(_not_quiesced(event.result))
        else:
            self.renew(quiesce.token)
            quiesce.reply.set_result(event.result)

    def _start(self, quiesce: _Quiesce) -> dict[str, Any] | Problem:
        """Sync the volumes, and return the `token`, `epoch` and `time` of the quiesce, or why it cannot start."""
        disks = self._disks
        if problem := disks.verify() or (None if disks.sync() else disks.sync_problem):
            return problem
        quiesce.version = disks.version  # first, so that a resync that starts now is detected
        status = disks.status()
        if status is None or disks.synced is None:
            return Problem(
                "no-consistent-replica",
                "The volumes do not hold a consistent replica yet. Wait until the guest is protected.",
            )
        return {"token": quiesce.token, "epoch": status.epoch, "time": status.time}

    def renew(self, token: str) -> None:
        """Keep the quiesce that `token` identifies from expiring for another LEASE_NS. Does nothing if it has ended."""
        if self._quiesce is not None and self._quiesce.token == token:
            self._quiesce.lease_ns = self._clock() + LEASE_NS

    def unquiesce(self, token: str) -> None:
        """End a quiesce. Raises StateError if the volumes may have changed since quiesce() returned."""
        quiesce, why = self._quiesce, "the quiesce had expired"
        if quiesce is not None and quiesce.token == token:
            unchanged = quiesce.version == self._disks.version
            self._quiesce = None
            if unchanged:
                return
            why = quiesce.ended or "a failover, a resync or the end of the session needed them"
        raise StateError(
            f"The volumes changed while the command ran: {why}. The snapshot may be inconsistent. Delete it, and retry."
        )
