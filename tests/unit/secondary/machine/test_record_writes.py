"""Writes of the record that find another record than the one from which the state machine has decided."""

from __future__ import annotations

import pytest

from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from tests.support.rigs.secondary_machine import (
    CLAIM,
    DEAD,
    UUID,
    claimed,
    feed,
    hello,
    in_standby,
    machine,
    of_kind,
    refused,
    state,
    store,
    timeout,
)


@pytest.mark.parametrize("copied", [False, True])
def test_claim_is_stored_again_if_its_record_was_lost_or_copied(copied: bool) -> None:
    secondary = claimed()
    adoption = secondary.writing
    assert adoption is not None
    found = secondary.record.restored() if copied else Ownership(UUID, copy=Copy.UNKNOWN)
    assert feed(secondary, ev.RecordStored(adoption, adoption.apply(found, "boot"))) == [CLAIM]
    assert feed(secondary, ev.RecordStored(CLAIM, CLAIM.apply(found, "boot")), store) == [ev.StartGuest(1)]


def test_claim_in_a_restored_record_begins_no_term() -> None:
    secondary = machine(claimed().record.restored())
    feed(secondary, ev.Tick(0, 0), store)
    assert (state(secondary), secondary.term, secondary.writing) == (SecondaryState.INVALIDATED, 1, None)


@pytest.mark.parametrize("replaced", [False, True])
def test_no_fence_after_a_failed_write_has_ended_the_replicas_term(replaced: bool) -> None:
    secondary = in_standby()
    (write,) = secondary.handle(hello(2, term=3))
    assert isinstance(write, ev.AdoptTerm)
    found = write.apply(secondary.record, "boot") if replaced else secondary.record
    assert refused(feed(secondary, ev.RecordFailed(write, "I/O error", 0, found))) == ["state"]
    assert bool(of_kind(ev.FencePeer, feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0)))) != replaced
    assert secondary.term == 1, "the next HELLO has to repeat the write"
