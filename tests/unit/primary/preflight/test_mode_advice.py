"""`checkpointd check` recommends a mode, and does not take a guest below its level for protected."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.domain_facts import DomainFacts, EngineFacts
from checkpointd.primary.preflight import gather, local_checks
from checkpointd.primary.preflight.mode_advice import recommend_mode
from checkpointd.util.check_result import warning
from checkpointd.util.problem import Problem, ProblemCode

INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 1024, 1024, "xen", HostIdentity("b", 0, 0))
GUEST = DomainFacts(INFO, "running", None, (), (), write_log=1 << 20)
TOO_SLOW = Problem("replication-too-slow", "It is too slow.")


@pytest.mark.parametrize(
    ("changes", "code", "mode", "reason"),
    [
        ({}, "clock-skew", "remus", "keep the guest's memory"),
        ({"write_log": 0}, "guest-throttled", "remus", "no replicated disk"),
        ({"memory_problem": Problem("pv-guest", "It is a PV guest.")}, "pv-guest", "disks", "It is a PV guest."),
        ({}, "cpu-features-missing", "disks", "could not resume"),
        ({}, "guest-throttled", "disks", "writes faster"),
        ({"engine": EngineFacts(1, True, "beta", TOO_SLOW)}, "engine-not-ready", "disks", "writes faster"),
    ],
)
def test_recommendation_has_its_reason(changes: dict[str, Any], code: ProblemCode, mode: str, reason: str) -> None:
    advice = recommend_mode(replace(GUEST, **changes), [warning("any", code, "", "")])
    assert advice.mode == mode
    assert advice.result.message.startswith(f"{mode}. ")
    assert reason in advice.result.message


@pytest.mark.parametrize(
    ("mode", "verdict", "text"), [("disks", "ok", "mirrors the guest"), ("remus", "refused", "would reboot the guest")]
)
def test_mirrored_guest_is_checked_in_the_mode_of_its_primary(
    monkeypatch: pytest.MonkeyPatch, mode: str, verdict: str, text: str
) -> None:
    status = PrimaryStatus(uuid=INFO.uuid, state=PrimaryState.MIRRORED, since=0, mode=mode, secondary="beta")
    monkeypatch.setattr(gather, "primary_status", lambda *_: (7, status))
    hypervisor = Mock(inspect=Mock(return_value=replace(GUEST, engine=EngineFacts(None, alive=True))))
    domain = gather._domain(hypervisor, PrimaryOptions(domid=4))
    assert hypervisor.inspect.call_args.kwargs == {"memory": mode != "disks"}
    assert isinstance(domain, DomainFacts)
    result = local_checks._engine(domain)
    assert (result.verdict, text in result.message) == (verdict, True)
