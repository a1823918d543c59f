"""Stores the phase of each failover in the guest's ownership record, for the next process if this one dies.

The FailoverRecord exists from before the old guest is fenced until the new one runs. A secondary that finds one at
startup has been interrupted in between. The old guest may already be stopped, in which case no primary will reconnect.
"""

from __future__ import annotations

import logging
import shlex
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import is_this_boot

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore

log = logging.getLogger(__name__)

PROOF_KEPT = 500  # characters of a proof that are stored; a fence command's output may be long


class FailoverLog:
    """Reads and writes the FailoverRecords in one host's ownership records.

    FENCING is on stable storage before the old guest is fenced. If it cannot be written, nothing is fenced. Each later
    phase is written after it is reached and before the next step. If that write fails, the failover continues: a record
    that is one phase behind only makes the next process more cautious. The exception is FINISHED, the point of no
    return. Until that phase is stored, the guest can be given back to its former owner, so it must not run here.
    """

    def __init__(self, records: OwnershipStore) -> None:
        self.records = records
        self._relinquished: set[str] = set()  # UUIDs; see forbid_start()

    def forbid_start(self, uuid: str) -> None:
        """Treat a guest's failover as cancelled until allow_start(). Call this before a relinquish removes the
        cancelled FailoverRecord, because a start that hangs may continue afterwards. Thread-safe.
        """
        self._relinquished.add(uuid)

    def allow_start(self, uuid: str) -> None:
        """Undo forbid_start(). Call this once every start that had begun by then has ended."""
        self._relinquished.discard(uuid)

    def unfinished(self) -> list[FailoverRecord]:
        """Return the failovers that earlier processes did not finish. Unreadable records are skipped."""
        found = []
        for uuid in self.records.uuids():
            with suppress(Exception):  # the secondary reports it when it loads that guest
                found.append(self.load(uuid))
        return [failover for failover in found if failover]

    def load(self, uuid: str) -> FailoverRecord | None:
        """Return the unfinished failover of one guest, if any. Raises StateError."""
        return self.records.load(uuid).failover

    def begin(self, failover: FailoverRecord) -> None:
        """Store the record of a new failover. Raises StateError; the primary's host must not be fenced then."""
        self.records.update(failover.uuid, lambda record: replace(record, failover=failover))

    def advance(self, uuid: str, phase: FailoverPhase, **more: Any) -> None:
        """Store `phase`, and the fields in `more`, in a guest's FailoverRecord, unless the failover was cancelled.

        Errors are logged. Only FINISHED can raise StateError or OwnershipError, and the guest must not run then.
        """
        finishing = phase is FailoverPhase.FINISHED

        def advanced(record: Ownership) -> Ownership:
            obsolete = record.arbiter is ArbiterKind.CLUSTER and not (record.failover and record.failover.is_of(record))
            cancelled = record.is_promotion_cancelled or uuid in self._relinquished
            if cancelled or obsolete or (record.failover and record.failover.booted):
                if finishing:
                    raise OwnershipError(f"The failover of {record.display_name} was cancelled. It is not started.")
                return record
            return replace(record, failover=record.failover and replace(record.failover, phase=phase, **more))

        try:
            self.records.update(uuid, advanced)
        except StateError as error:
            if finishing and (uuid in self._relinquished or _may_relinquish(self.records.load(uuid))):
                raise
            log.error("%s: Cannot store the failover phase %s. The failover continues. %s", uuid, phase, error)

    def seal(self, uuid: str, domid: int) -> None:
        """Store the failover phase SEALED: the domain `domid` has all of the last acked epoch. Errors are logged."""
        self.advance(uuid, FailoverPhase.SEALED, domid=domid)

    def finish(self, uuid: str) -> None:
        """Store the failover phase FINISHED, which records that the guest may have run here. Call this before the guest
        runs. Raises StateError and OwnershipError; the guest must not run then.
        """
        self.advance(uuid, FailoverPhase.FINISHED)

    def revert(self, uuid: str) -> None:
        """Set a guest's failover phase back to RESTORING, because its new domain has never run. Errors are logged."""
        self.advance(uuid, FailoverPhase.RESTORING, domid=None)

    def clear(self, uuid: str) -> None:
        """Remove a guest's FailoverRecord once it runs on either host, or its replica is gone. Errors are logged."""
        try:
            if self.load(uuid):
                self.records.update(uuid, lambda record: replace(record, failover=None))
        except StateError as error:
            log.error(
                "%s: Cannot clear the failover record, so the secondary will report an unfinished failover at its "
                "next start. %s",
                uuid,
                error,
            )


def _may_relinquish(record: Ownership) -> bool:
    """Return whether `record` may yet let the guest return to its former owner, after a restart or a power failure."""
    return record.arbiter is ArbiterKind.CLUSTER or record.failover is not None


def fence_summary(failover: FailoverRecord) -> str:
    """Return a sentence for the operator that gives a failover's evidence that the primary's guest has stopped."""
    return f"The old guest at {failover.address} counts as stopped ({failover.proof})."


def interrupted(failover: FailoverRecord) -> Problem:
    """Return the problem of a failover whose secondary died before it stored the new term. It cannot be finished."""
    cause = (
        f"The secondary died while fencing the old guest at {failover.address}, which may or may not be stopped."
        if failover.phase is FailoverPhase.FENCING
        else f"The secondary died before it could promote the replica. {fence_summary(failover)}"
    )
    return Problem(
        "failover-interrupted",
        f"{cause} Epoch {failover.epoch} is lost, and the guest is not started.",
        f"Start the guest on {failover.address} unless it is still running there, and protect it again. If that host "
        "is lost, make sure that it is powered off. Then, on this host, destroy any leftover paused domain of the "
        f"guest (Xen: `xl destroy`), run `checkpointd failover {shlex.quote(failover.name)} --force`, and start the "
        "guest.",
    )


def booted_meanwhile(name: str) -> Problem:
    """Return the problem of a failover whose replica is outdated, because the guest was booted from its disks."""
    return Problem(
        "failover-epoch-lost",
        f"{name} was booted from its disks during the failover, so its replica is outdated and was dropped.",
        "If the guest is not running, boot it on this host.",
    )


def lost(failover: FailoverRecord) -> Problem:
    """Return the problem of a failover that has made this host the owner, but whose replica of the memory was then lost
    to a crash of the secondary or a reboot. The guest runs on neither host.
    """
    cause = "the secondary died" if is_this_boot(failover.boot_id) else "this host was rebooted"
    return Problem(
        "failover-epoch-lost",
        f"Epoch {failover.epoch} was lost because {cause} during the failover. {fence_summary(failover)} "
        f"{failover.name} is not running on either host.",
        "Boot the guest on this host; the secondary detects it within 10 s. To boot it elsewhere, see "
        "`checkpointd runbook failover-epoch-lost`.",
    )
