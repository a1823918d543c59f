"""The check of the safety rules stops an action whichever rule has returned it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine.phases import Phase
from checkpointd.cluster.machine.rules import reconciler
from checkpointd.cluster.reports import DomainState, StoredRecord
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import failpoints
from tests.unit.cluster.machine.test_reconciler import ALONE, PAIRED, SPEC, UUID, WON, A, B, C, view, with_peer

REMOVAL = a.CompareAndSwap(UUID, PAIRED, PAIRED.next(A.id, None, Cause.STANDBY))
TAKEOVER = a.CompareAndSwap(UUID, PAIRED, WON)
RELINQUISH = a.CompareAndSwap(UUID, WON, WON.next(A.id, None, Cause.RELINQUISH))
NEW_OWNER = view(WON, host=B, intent=7, never_ran=True, domain=DomainState.ABSENT)
FORMER_OWNER = view(WON, domain=DomainState.PAUSED)
HAS_RUN = with_peer(FORMER_OWNER, B, stored=StoredRecord(B.id, WON))
OVERRIDE = a.CompareAndSwap(UUID, PAIRED, TermRecord(7, B.id, None, Cause.FORCED))
# Each action, a view that permits it, and a similar one that does not.
CASES = {
    "unblock with a standby": (a.UnblockOutput(UUID), view(ALONE), view(PAIRED)),
    "resume on a former owner": (a.ResumeGuest(UUID), view(ALONE), FORMER_OWNER),
    "boot with restored state": (a.BootGuest(UUID, SPEC), view(ALONE), view(ALONE, restored=True)),
    "claim without a role": (a.Claim(UUID, 5), view(PAIRED, host=B), view(PAIRED, host=C)),
    "claim of another term": (a.Claim(UUID, 5), view(PAIRED, host=B), view(replace(PAIRED, term=7), host=B)),
    "removal without an intent": (REMOVAL, view(PAIRED, intent=6), view(PAIRED)),
    "removal from another record": (REMOVAL, view(PAIRED, intent=6), view(ALONE, intent=6)),
    "takeover without a claim": (TAKEOVER, view(PAIRED, host=B, intent=6), view(PAIRED, host=B)),
    "relinquish after a run": (RELINQUISH, NEW_OWNER, view(WON, host=B, intent=7)),
    "promotion without a claim": (a.Promote(UUID, WON), view(PAIRED, host=B, intent=6), view(PAIRED, host=B)),
    "destroy before the run": (a.DestroyGuest(UUID), HAS_RUN, FORMER_OWNER),
}


def step(monkeypatch: pytest.MonkeyPatch, action: a.Action, current: a.View) -> tuple[list[a.Action], str | None]:
    monkeypatch.setattr(failpoints, "strict", lambda: False)
    monkeypatch.setattr(reconciler, "RULES", dict.fromkeys(Phase, (lambda _: action,)))
    machine = reconciler.Reconciler()
    return machine.step(current, 0), (problem := machine.problem(UUID)) and problem.code


@pytest.mark.parametrize("name", CASES)
def test_unsafe_action_is_reported_and_not_executed(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    action, safe, unsafe = CASES[name]
    assert step(monkeypatch, action, safe) == ([action], None)
    assert step(monkeypatch, action, unsafe) == ([], "internal-error")


def test_any_host_may_publish_an_override(monkeypatch: pytest.MonkeyPatch) -> None:
    assert step(monkeypatch, OVERRIDE, view(PAIRED, host=C)) == ([OVERRIDE], None)


def test_each_phase_has_rules() -> None:
    assert reconciler.RULES.keys() == set(Phase)
