"""Stores the phase of each failover in the guest's ownership record, for the next process if this one dies meanwhile.

A record has an activation from before the old guest is fenced until the new one runs. So one that a secondary finds at
its start was left by a process that died in between. The old guest may be stopped by then, and then no primary connects
again for this guest.
"""

from __future__ import annotations

import logging
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from checkpointd.ha.ownership import FailoverPhase
from checkpointd.util.errors import StateError
from checkpointd.util.proc import is_this_boot

if TYPE_CHECKING:
    from checkpointd.ha.ownership import FailoverRecord, Ownership
    from checkpointd.ha.store import OwnershipStore

log = logging.getLogger(__name__)

PROOF_KEPT = 500  # characters of a proof that are stored: a fence command may print much


class FailoverLog:
    """Reads and writes the activations in one host's ownership records.

    FENCING is on the disk before the old guest is fenced. If it cannot be written, nothing is fenced. Each later phase
    is written after it has come true, and before the next step. If a full disk keeps a phase from being written, the
    failover continues: a record that is a phase late only makes the next process more careful.
    """

    def __init__(self, records: OwnershipStore) -> None:
        self.records = records

    def left(self) -> list[FailoverRecord]:
        """Return the activations that earlier processes did not finish. Raises StateError."""
        return [record.activation for record in self.records.records() if record.activation]

    def load(self, uuid: str) -> FailoverRecord | None:
        """Return the activation of one guest; None: there is none. Raises StateError."""
        return self.records.load(uuid).activation

    def begin(self, activation: FailoverRecord) -> None:
        """Store the first phase. Raises StateError if that fails: then do not fence the old guest."""
        self.records.update(activation.uuid, lambda record: replace(record, activation=activation))

    def advance(self, uuid: str, phase: FailoverPhase, **more: Any) -> None:
        """Store that the activation has come to `phase`, and new values of other fields (`more`). A failure is logged,
        not raised.
        """

        def advanced(record: Ownership) -> Ownership:
            return replace(record, activation=record.activation and replace(record.activation, phase=phase, **more))

        try:
            self.records.update(uuid, advanced)
        except StateError as error:
            log.error("%s: the failover phase %s is not stored: %s", uuid, phase, error)

    def forget(self, uuid: str) -> None:
        """Remove a guest's activation, because it runs here or elsewhere, or its replica is gone. A failure is logged,
        not raised.
        """
        try:
            if self.load(uuid):
                self.records.update(uuid, lambda record: replace(record, activation=None))
        except StateError as error:
            log.error("%s: the next start of the secondary will find an unfinished failover: %s", uuid, error)


def old_guest(activation: FailoverRecord) -> str:
    """Return why the old guest counts as stopped, as part of a sentence."""
    return f"the old guest at {activation.address} counts as stopped ({activation.proof})"


def interrupted(activation: FailoverRecord) -> str:
    """Return the message for an activation that is_ahead_of() the stored term: why this secondary cannot start the
    guest, and what to do.
    """
    fenced = (
        f"an earlier process died while the old guest at {activation.address} was being stopped; whether it is stopped "
        "is not known"
        if activation.phase is FailoverPhase.FENCING
        else f"an earlier process died before it could take the guest over; {old_guest(activation)}"
    )
    return (
        f"{fenced}. Epoch {activation.epoch} is lost with that process, and nothing is started. Start the guest on "
        f"{activation.address}, and protect it again. If that host is lost, run `checkpointd failover "
        f"{shlex.quote(activation.name)} --force` here. (On a Xen host `xl list` may show a paused domain of it.)"
    )


def lost(activation: FailoverRecord) -> str:
    """Return the message for an activation whose term is stored but whose epoch is lost: why the guest runs nowhere,
    and what to do.
    """
    why = "with the process that died"
    if not is_this_boot(activation.boot_id):
        why = "with the memory of this machine, which was started anew since"
    return (
        f"epoch {activation.epoch} is lost {why}, and {old_guest(activation)}: nobody runs {activation.name}, and "
        "nothing is left to start. Start it anew on this machine (seen within 10 s); or, to start it elsewhere, see "
        "`checkpointd runbook nobody runs`"
    )
