"""How stories of the standby's state machine begin, and its words in short."""

from __future__ import annotations

from typing import Any

from checkpointd.ha.fencing.base import FenceResult, HostStatus
from checkpointd.ha.ownership import Ownership, Side
from checkpointd.secondary.machine import FailoverPolicy, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SECOND = 1_000_000_000
RESTART = 10 * SECOND
FENCE_TIMEOUT = 5 * SECOND
POLICY = FailoverPolicy(RESTART, FENCE_TIMEOUT)
DEAD = HostStatus(False, False, "the host has exited")
ENGINE_GONE = HostStatus(True, False, "no engine is attached")
STUCK = HostStatus(True, True, "an engine is attached")
FENCED = FenceResult(True, "it has exited")
NOT_FENCED = FenceResult(False, "it does not answer")


def machine(record: Ownership | None = None) -> SecondaryMachine:
    return SecondaryMachine(POLICY, record or Ownership(UUID))


def hello(session: int = 1, term: int = 1, **extra: Any) -> ev.HelloReceived:
    fields = {"resume": False, "guest_here": False, **extra}
    return ev.HelloReceived(session, term, **fields)


def tell(standby: SecondaryMachine, *events: ev.SecondaryEvent) -> list[ev.Instruction]:
    """The instructions that the last event gave; those of Hello's term are done on the way."""
    out: list[ev.Instruction] = []
    for event in events:
        out = standby.handle(event)
        for step in out:
            if isinstance(step, ev.StoreTerm) and step.owner is Side.PEER:
                out = [*out, *standby.handle(ev.TermStored(step.term, step.owner))]
    return out


def state(standby: SecondaryMachine) -> SecondaryState:
    """Asked anew each time; mypy would take a second `standby.state` for the first."""
    return standby.state


def reason_code(standby: SecondaryMachine) -> str | None:
    return standby.reason.code if standby.reason else None


def of_kind(kind: type, out: list[ev.Instruction]) -> list[ev.Instruction]:
    return [step for step in out if isinstance(step, kind)]


def final(epoch: int, session: int = 1, part: int = 0) -> ev.PartComplete:
    return ev.PartComplete(session, epoch, part, final=True)


def committed(epoch: int, *mismatches: int) -> ev.CommitDone:
    return ev.CommitDone(epoch, 16, mismatches, 1000)


def standing_by(*, pending: bool = False) -> SecondaryMachine:
    """After epoch 1 was committed; with `pending`, epoch 2 is acked and not committed."""
    standby = machine()
    tell(standby, hello(), final(1), committed(1))
    assert state(standby) is SecondaryState.STANDBY
    if pending:
        tell(standby, final(2))
    return standby


def silence(now: int = 0) -> ev.Tick:
    return ev.Tick(now, 2 * SECOND)


def fencing() -> SecondaryMachine:
    standby = standing_by()
    tell(standby, silence(), ev.ProbeDone(1, DEAD, 0))
    assert state(standby) is SecondaryState.FENCING
    return standby


def activating() -> SecondaryMachine:
    standby = fencing()
    tell(standby, ev.FenceDone(2, FENCED, 0))
    assert state(standby) is SecondaryState.PROMOTING
    return standby


def active() -> SecondaryMachine:
    standby = activating()
    tell(standby, ev.TermStored(2, Side.LOCAL), ev.GuestStarted(7))
    assert state(standby) is SecondaryState.ACTIVE
    return standby


def refused(out: list[ev.Instruction]) -> list[str]:
    assert not of_kind(ev.SendHelloAck, out)
    return [step.code for step in out if isinstance(step, ev.SendRefused)]
