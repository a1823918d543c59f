"""The retry of a write of the term that has failed after it has replaced the record."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.guest.failover_driver import store
from checkpointd.secondary.machine import events as ev
from checkpointd.util.clock import Clock
from tests.support.rigs.secondary_machine import UUID


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize("handover", [None, 5])
def test_retry_keeps_the_record_of_a_boot(tmp_path: Path, handover: int | None, override: bool) -> None:
    """The guest has no disks, so no open volume prevents the boot."""
    records = OwnershipStore(tmp_path)
    failover = None if handover else FailoverRecord(UUID, "g", "192.0.2.1", 2, 5, FailoverPhase.FEEDING, "boot")
    records.update(UUID, lambda old: replace(old, term=1, copy=Copy.STALE, has_replica=True, failover=failover))
    claim = ev.StoreClaim(1, 5, 6, handover=handover is not None, proof="it has stopped")
    store(records, tmp_path, UUID, claim, Clock())
    adoption = ev.AdoptRecord(1, records.load(UUID).claim_record())
    store(records, tmp_path, UUID, adoption, Clock())
    if override:
        records.update(UUID, lambda old: old.standalone(4, inherit=True))
    start_gate.admit(records, UUID, "g", "domain", {})
    booted = records.load(UUID)
    for write in claim, adoption:
        assert store(records, tmp_path, UUID, write, Clock()) == ev.RecordStored(write, booted)
    assert records.load(UUID).has_booted_since(2)
    assert records.load(UUID) == booted
