"""The retry of a write of the term that has failed after it has replaced the record."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.ha import start_gate
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.guest.fencer import Fencer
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
    fencer, step = Fencer(UUID, FailoverLog(records), Mock(), 1, Clock()), ev.StoreTerm(2, Copy.CURRENT, 6, handover)
    fencer.store_term(step)
    if override:
        records.update(UUID, lambda old: old.standalone(4, inherit=True))
    start_gate.admit(records, UUID, "g", "domain", {})
    booted = records.load(UUID)
    assert fencer.store_term(step) == ev.TermStored(2, Copy.CURRENT)
    assert records.load(UUID).has_booted_since(2)
    assert records.load(UUID) == booted
