"""An ack waits for the journal, and in a cluster for the up-to-date flag. Other replies wait until that is cleared."""

from __future__ import annotations

from functools import partial

import pytest

from checkpointd.ha.ownership import Lineage, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.standby.arbiter import RETRY_NS, Sender
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem
from tests.support.rigs import secondary_machine
from tests.support.rigs.secondary_machine import (
    POLICY,
    UUID,
    committed,
    fail_write,
    feed,
    final,
    in_standby,
    of_kind,
    store,
)

TERM = TermRecord(1, host_id("key"), "b", Cause.STANDBY)
STANDBY = Ownership(UUID).adopted_in_cluster("b", TERM, None).standing_by("192.0.2.1", Lineage(("first",)), [])

hello = partial(secondary_machine.hello, arbiter=ArbiterKind.CLUSTER, key="key", lossless=True)


def writing(epoch: int) -> ev.PartComplete:
    return ev.PartComplete(1, epoch, 0, final=True, needs_journal=True)


def ack(epoch: int) -> ev.SendAck:
    return ev.SendAck(epoch, 0, final=True)


def replies(out: list[ev.Instruction]) -> list[ev.Instruction]:
    return [step for step in out if isinstance(step, ev.Reply)]


def up_to_date() -> SecondaryMachine:
    machine = SecondaryMachine(POLICY, STANDBY)
    feed(machine, hello(), final(1), committed(1), store)
    assert machine.record.up_to_date
    return machine


def test_only_an_epoch_with_writes_waits_for_the_journal() -> None:
    machine = in_standby()
    assert feed(machine, writing(2)) == [ev.Commit(2, write_ahead=True)]
    assert not replies(feed(machine, committed(2)) + feed(machine, ev.EpochDurable(1)))
    assert feed(machine, ev.EpochDurable(2)) == [ack(2)]
    assert feed(machine, final(3)) == [ack(3), ev.Commit(3)]


def test_first_ack_of_a_term_follows_the_journal_and_then_the_flag() -> None:
    machine = SecondaryMachine(POLICY, STANDBY)
    feed(machine, hello(), writing(1), committed(1))
    assert (machine.writing, machine.awaits_flag) == (None, True)
    assert feed(machine, ev.EpochDurable(1)) == [ev.SetUpToDate(1, True, epoch=1)]
    assert (store(machine), machine.awaits_flag) == ([ack(1)], False)
    assert feed(machine, final(2)) == [ack(2), ev.Commit(2)]


def test_primary_with_an_unsafe_option_sets_no_flag() -> None:
    machine = SecondaryMachine(POLICY, STANDBY)
    assert feed(machine, hello(lossless=False), final(1)) == [ack(1), ev.Commit(1)]


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize(
    "events",
    [
        [ev.InvalidateReceived(1, "stop")],
        [ev.EndReceived(1, EndReason.POWEROFF)],
        [ev.EndReceived(1, EndReason.MOVED, disks=True), ev.DisksFlushed(1, None)],
        [ev.DisksUnusable(1, "it hangs", temporary=True)],
        [ev.MemoryUnavailable(1, "full")],
        [hello(2, lossless=False)],
        [hello(2, same_guest=False)],
    ],
    ids=repr,
)
def test_no_reply_leaves_until_the_flag_is_cleared(events: list[ev.SecondaryEvent], restarted: bool) -> None:
    machine = up_to_date()
    machine.record = machine.record.with_volumes([VolumeRecord("/dev/vg/web", "1", VolumeContent.REPLICA, "xvda")])
    if restarted:
        machine, events = SecondaryMachine(POLICY, machine.record), [hello(), *events]
    assert not [reply for event in events for reply in replies(machine.handle(event))]
    assert not replies(fail_write(machine))
    assert of_kind(ev.SetUpToDate, machine.handle(ev.Tick(RETRY_NS, 0)))
    assert replies(store(machine))
    assert not machine.record.up_to_date


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT, EndReason.CRASH, EndReason.DESTROYED])
@pytest.mark.parametrize("next_event", [hello(2), ev.BootPermitted(Sender(ArbiterKind.CLUSTER, hello().key, 1))])
def test_flag_outlasts_an_end_with_all_writes_until_the_next_domain(
    reason: EndReason, next_event: ev.SecondaryEvent
) -> None:
    machine = up_to_date()
    steps = feed(machine, ev.EndReceived(1, reason, disks=True), ev.DisksFlushed(1, None))
    assert (replies(steps), machine.writing) == ([ev.SendInvalidated()], None)
    assert not replies(machine.handle(next_event))
    assert machine.writing == ev.SetUpToDate(1, False)


def test_refusal_by_a_restarted_secondary_waits_until_the_flag_is_cleared() -> None:
    machine = SecondaryMachine(POLICY, up_to_date().record)
    assert machine.handle(hello(shortage=Problem("insufficient-memory", "None."))) == [ev.SetUpToDate(1, False)]
    assert of_kind(ev.SendRefused, store(machine))


def test_flag_ends_with_its_term() -> None:
    record = up_to_date().record
    later = record.adopted_in_cluster("b", TERM.next(TERM.owner, "b", Cause.STANDBY), None)
    assert not later.up_to_date
    assert not ev.SetUpToDate(1, True).apply(later, "boot").up_to_date
