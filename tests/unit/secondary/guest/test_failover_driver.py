"""Writes of a record that has changed since they were ordered."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.guest.failover_driver import store
from checkpointd.secondary.machine import events as ev
from checkpointd.util.clock import Clock
from tests.support.rigs.secondary_machine import UUID


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize("handover", [None, 5])
def test_retry_keeps_the_record_of_a_boot(tmp_path: Path, handover: int | None, override: bool) -> None:
    """The guest has no disks, so no open volume prevents the boot."""
    records = OwnershipStore(tmp_path)
    failover = None if handover else FailoverRecord(UUID, "g", "192.0.2.1", 2, 5, FailoverPhase.RESTORING, "boot")
    records.update(UUID, lambda old: replace(old, term=1, copy=Copy.STALE, has_replica=True, failover=failover))
    claim = ev.StoreClaim(1, 5, 6, handover=handover is not None, proof="it has stopped")
    store(records, tmp_path, Ownership(UUID), claim, Clock())
    adoption = ev.AdoptRecord(1, records.load(UUID).claim_record())
    store(records, tmp_path, Ownership(UUID), adoption, Clock())
    if override:
        records.update(UUID, lambda old: old.standalone(4, inherit=True))
    start_gate.admit(records, UUID, "g", "domain", {})
    booted = records.load(UUID)
    for write in claim, adoption:
        assert store(records, tmp_path, Ownership(UUID), write, Clock()) == ev.RecordStored(write, booted)
    assert records.load(UUID).has_booted_since(2)
    assert records.load(UUID) == booted


JOINED = Ownership(UUID).adopted_in_cluster("b", TermRecord(2, "a", "b", Cause.STANDBY), None)


@pytest.mark.parametrize(
    ("known", "write", "stored"),
    [
        (Ownership(UUID), ev.AdoptTerm(7, 1), JOINED),
        (Ownership(UUID), ev.StoreClaim(2, 5, 6, proof="it has stopped"), JOINED),
        (JOINED, ev.StoreClaim(2, 5, 6), JOINED.left_cluster()),
    ],
)
def test_write_changes_nothing_after_joining_or_leaving_a_cluster(
    tmp_path: Path, known: Ownership, write: ev.RecordWrite, stored: Ownership
) -> None:
    records = OwnershipStore(tmp_path)
    records.update(UUID, lambda _: stored)
    assert store(records, tmp_path, known, write, Clock()) == ev.RecordStored(write, stored)
