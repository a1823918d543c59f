"""The expiry of `failover --force` in a pair."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from checkpointd.ha import requests
from checkpointd.ha.standby import arbiter
from checkpointd.secondary import commands
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util.errors import DaemonError
from tests.support.rigs import secondary_machine as rig
from tests.support.rigs.secondary_machine import NOT_FENCED, OVERRIDE, Step, fail_write, feed, store, timeout


def repair_storage(machine: SecondaryMachine) -> bool:
    """Complete all writes. Return whether this host owns the guest."""
    while machine.writing:
        store(machine)
    return machine.failed_over


@pytest.mark.parametrize(
    "fault", [[], [fail_write], [store, fail_write]], ids=["claim hangs", "claim fails", "next record fails"]
)
def test_override_that_is_not_stored_in_time_must_be_repeated(fault: list[Step]) -> None:
    machine, late = rig.fencing(), arbiter.OVERRIDE_TIMEOUT_NS
    feed(machine, ev.FenceDone(2, NOT_FENCED, 0), OVERRIDE, timeout(), *fault, timeout(late))
    assert not repair_storage(machine)
    assert feed(machine, timeout(2 * late)) == []
    assert rig.reason_code(machine) == "override-expired"
    feed(machine, OVERRIDE, timeout(3 * late))
    assert repair_storage(machine)
    assert machine.record.failover
    assert machine.record.failover.complete


def test_override_outlasts_the_fence_in_progress() -> None:
    """A fence device without power fails only at --fence-timeout."""
    machine, late = rig.fencing(), arbiter.OVERRIDE_TIMEOUT_NS
    feed(machine, OVERRIDE, timeout(), timeout(late), ev.FenceDone(2, NOT_FENCED, late), timeout(late))
    assert repair_storage(machine)


def test_claim_after_a_successful_fence_does_not_expire() -> None:
    machine, late = rig.fencing(), arbiter.OVERRIDE_TIMEOUT_NS
    feed(machine, OVERRIDE, ev.FenceDone(2, rig.FENCED, 0), timeout(), fail_write, timeout(late))
    assert repair_storage(machine)


@pytest.mark.parametrize(
    "sent",
    [requests.Failover(rig.UUID), requests.Evict(rig.UUID, "discarded", replica=True), requests.Quiesce(rig.UUID, 1)],
)
def test_command_that_has_timed_out_is_not_executed_later(
    sent: commands.GuestRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands, "COMMAND_TIMEOUT", 0)
    handler = MagicMock()
    with pytest.raises(DaemonError, match="Nothing was changed"):
        commands.CommandHandler._run(handler, sent)
    commands.CommandHandler._on_command(handler, *handler._events.put.call_args.args)
    handler._execute.assert_not_called()
