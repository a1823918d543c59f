"""Starting states and event shorthands for tests of the secondary's state machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from checkpointd.ha.fencing.base import FenceResult, HostProbe
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.pair import PairStandbyArbiter
from checkpointd.secondary.machine import FailoverPolicy, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SECOND = 1_000_000_000
RESTART = 10 * SECOND
FENCE_TIMEOUT = 5 * SECOND
POLICY = FailoverPolicy(RESTART, FENCE_TIMEOUT)
DEAD = HostProbe(alive=False, engine_attached=False, detail="the host has exited")
ENGINE_GONE = HostProbe(alive=True, engine_attached=False, detail="no engine is attached")
STUCK = HostProbe(alive=True, engine_attached=True, detail="an engine is attached")
FENCED = FenceResult(True, "it has exited")
NOT_FENCED = FenceResult(False, "it does not answer")
OVERRIDE = ev.OverrideRequested()
CLAIM = ev.StoreClaim(1, 1, 2, proof=FENCED.detail)

Step = ev.SecondaryEvent | Callable[[SecondaryMachine], list[ev.Instruction]]


def machine(record: Ownership | None = None) -> SecondaryMachine:
    return SecondaryMachine(POLICY, record or Ownership(UUID))


def hello(session: int = 1, term: int = 1, **extra: Any) -> ev.HelloReceived:
    fields = {"resume": False, "guest_here": False, **extra}
    return ev.HelloReceived(session, term, **fields)


def feed(secondary: SecondaryMachine, *steps: Step) -> list[ev.Instruction]:
    """Handle the events, and return the last one's instructions. A HELLO's term is stored automatically."""
    out: list[ev.Instruction] = []
    for step in steps:
        out = step(secondary) if callable(step) else secondary.handle(step)
        if of_kind(ev.AdoptTerm, out):
            out = [*out, *store(secondary)]
    return out


def store(secondary: SecondaryMachine) -> list[ev.Instruction]:
    """Complete the write of the record that is in progress."""
    assert secondary.writing is not None
    return secondary.handle(ev.RecordStored(secondary.writing, secondary.writing.apply(secondary.record, "boot")))


def fail_write(secondary: SecondaryMachine) -> list[ev.Instruction]:
    """Fail that write, at time 0."""
    assert secondary.writing is not None
    return secondary.handle(ev.RecordFailed(secondary.writing, "disk full", 0, secondary.record))


def win_claim(secondary: SecondaryMachine) -> list[ev.Instruction]:
    """Store a pair's claim, and then the next record."""
    assert [type(step) for step in store(secondary)] == [ev.AdoptRecord]
    return store(secondary)


def pair(secondary: SecondaryMachine) -> PairStandbyArbiter:
    assert isinstance(secondary.arbiter, PairStandbyArbiter)
    return secondary.arbiter


def ahead_ns(secondary: SecondaryMachine) -> int:
    return pair(secondary).old_guest.ahead_ns(secondary.report)


def lost_because(secondary: SecondaryMachine) -> str | None:
    """Return the code of the reason for `peer-lost`; None in any other state."""
    return reason_code(secondary) if secondary.state is SecondaryState.PEER_LOST else None


def state(secondary: SecondaryMachine) -> SecondaryState:
    """Return the state through a call, so that mypy does not narrow it."""
    return secondary.state


def reason_code(secondary: SecondaryMachine) -> str | None:
    return secondary.reason.code if secondary.reason else None


def of_kind(kind: type, out: list[ev.Instruction]) -> list[ev.Instruction]:
    return [step for step in out if isinstance(step, kind)]


def final(epoch: int, session: int = 1, part: int = 0) -> ev.PartComplete:
    return ev.PartComplete(session, epoch, part, final=True)


def committed(epoch: int, *mismatches: int) -> ev.CommitDone:
    return ev.CommitDone(epoch, 16, mismatches, 1000)


def in_standby(*, pending: bool = False) -> SecondaryMachine:
    """After epoch 1 was committed; with `pending`, epoch 2 is acked and not committed."""
    secondary = machine()
    feed(secondary, hello(), final(1), committed(1))
    assert state(secondary) is SecondaryState.STANDBY
    if pending:
        feed(secondary, final(2))
    return secondary


def timeout(now: int = 0) -> ev.Tick:
    return ev.Tick(now, 2 * SECOND)


def fencing() -> SecondaryMachine:
    secondary = in_standby()
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0))
    assert secondary.held
    return secondary


def claiming() -> SecondaryMachine:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert state(secondary) is SecondaryState.CLAIMING
    return secondary


def claimed() -> SecondaryMachine:
    secondary = claiming()
    store(secondary)
    assert state(secondary) is SecondaryState.CLAIMED
    return secondary


def promoting() -> SecondaryMachine:
    secondary = claimed()
    store(secondary)
    assert state(secondary) is SecondaryState.PROMOTING
    return secondary


def active() -> SecondaryMachine:
    secondary = promoting()
    feed(secondary, ev.GuestStarted(7))
    assert state(secondary) is SecondaryState.ACTIVE
    return secondary


def refused(out: list[ev.Instruction]) -> list[str]:
    assert not of_kind(ev.SendHelloAck, out)
    return [step.code for step in out if isinstance(step, ev.SendRefused)]
