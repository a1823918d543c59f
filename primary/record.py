"""One engine's access to its guest's ownership record, which other processes may change at any time."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from checkpointd.ha import permits
from checkpointd.ha.owner.arbiter import LaterTerm, OwnerArbiter
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.util.domain_info import DomainInfo, identity_of
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)


class EngineRecord:
    """Reads and updates a guest's ownership record on behalf of one engine.

    Unless noted, the methods raise OwnershipError once the cluster has ended that engine's term, which is checked under
    the record's lock. They raise StateError if the record is inaccessible.
    """

    def __init__(self, store: OwnershipStore, info: DomainInfo, arbiter: OwnerArbiter) -> None:
        self.store = store
        self.arbiter = arbiter
        self._info = info

    def load(self) -> Ownership:
        return self._checked(self.store.load(self._info.uuid))

    def update(self, change: Callable[[Ownership], Ownership]) -> Ownership:
        """Store a change durably, and return the new record."""
        return self.store.update(self._info.uuid, lambda old: change(self._checked(old)))

    def store_split_brain(self, problem: Problem) -> None:
        self.update(lambda old: old.diverged(problem))

    def store_exit(self, run_dir: Path, status: ExitStatus) -> bool:
        """Store the engine's result in the ownership record, and return whether it was stored.

        It is not stored if the record has moved on to another domain or term. Raises StateError only if a later term
        cannot be stored; any other failure to write is logged.
        """
        current = False

        def updated(record: Ownership) -> Ownership:
            # A failover within this host, the guest's next domain or the agent may have changed the record meanwhile.
            nonlocal current
            # A lost or restored record names no domain, but a later term must be stored before output is released.
            replaces_lost = record.copy is Copy.UNKNOWN and status.unprotected is not None
            current = (record.domain == identity_of(self._info) or replaces_lost) and not self.arbiter.has_ended(record)
            return status.apply_to(record) if current else record

        try:
            permits.update(self.store, run_dir, self._info.uuid, updated)
        except StateError as error:
            if isinstance(status.decision, LaterTerm):
                raise
            # The next engine and the start gate then assume that a replica exists.
            log.warning(
                "Cannot record the end of protection, so the guest's next start may need the secondary. %s", error
            )
            return False
        return current

    def _checked(self, record: Ownership) -> Ownership:
        if self.arbiter.has_ended(record):
            raise OwnershipError(
                f"The cluster has changed the ownership of {record.display_name} since this primary was started. It "
                "exits, and the agent starts the next one. Check `checkpointd status`."
            )
        return record
