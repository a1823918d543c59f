"""A secondary whose backend is slow to supply a replica's memory, has none, or loses it."""

from __future__ import annotations

import errno
import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedMemory, EmbeddedRestorer
from checkpointd.secondary.guest import monitor
from checkpointd.secondary.machine import SecondaryState
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, LIMIT_S, SecondaryLab

ON_XEN = replace(INFO, host=HostIdentity(INFO.host.boot_id, 0, 0))


def test_session_waits_for_its_domain_while_heartbeats_are_answered(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    built, open_memory = threading.Event(), EmbeddedRestorer.open_memory

    def build(restorer: EmbeddedRestorer, info: DomainInfo, static_records: bytes) -> EmbeddedMemory:
        assert built.wait(LIMIT_S)
        return open_memory(restorer, info, static_records)

    monkeypatch.setattr(EmbeddedRestorer, "open_memory", build)
    engine = lab.engine(info=ON_XEN)
    engine.wait(m.HeartbeatAck, 3)
    assert m.NoReplica(engine.session) in engine.got, "blocked output would wait for the domain"
    assert not any(isinstance(got, m.HelloAck) for got in list(engine.got)), "the ack timeout would start"
    built.set()
    engine.protect()


def test_restarted_secondary_reports_its_lost_replica_without_building_a_domain(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EmbeddedRestorer, "open_memory", build := Mock())
    assert lab.engine(info=ON_XEN, resume=True).wait(m.HelloAck).replica_epoch is None
    build.assert_not_called()


def test_session_without_a_domain_is_refused_and_can_be_retried(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(EmbeddedRestorer, "open_memory", Mock(side_effect=HypervisorError("xl has failed.")))
        refused = lab.engine(info=ON_XEN).wait(m.Refused)
    assert (refused.code, "xl has failed" in refused.text) == ("replica-unavailable", True)
    lab.engine(session=8, info=ON_XEN).protect()


@pytest.mark.parametrize("final", [False, True])
def test_replica_that_cannot_grow_ends_the_session(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch, final: bool
) -> None:
    """Otherwise the output of a guest that balloons up would be blocked until an operator frees memory."""
    engine = lab.engine().protect()
    with monkeypatch.context() as patch:
        patch.setattr(EmbeddedMemory, "reserve", full := Mock(side_effect=OSError(errno.ENOMEM, "No memory")))
        engine.send(engine.frames(2, {INFO.nr_pfns - 1: 5}, final=final))
        assert engine.wait(m.Refused).code == "replica-unavailable"
    assert m.Ack(2, 0, final=final) not in engine.got
    assert full.call_count == 1
    lab.secondary.wait_state(SecondaryState.INVALIDATED)
    assert lab.secondary.domain()["not_ready"]["code"] == "replica-unavailable"
    until(lambda: not lab.secondary.domain()["replica_bytes"], "the release of the replica")
    assert lab.secondary.service.status().receive_buffer_used == 0
    lab.engine(session=8).protect(3)


def test_untrusted_pages_are_dropped_without_waiting_for_an_epoch(
    lab: SecondaryLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "REPLICA_CHECK_NS", 0)
    engine = lab.engine().protect()
    with monkeypatch.context() as patch:
        patch.setattr(EmbeddedRestorer, "prepare", Mock(return_value=Problem("audit-failed", "The domain has run.")))
        assert "The domain has run" in engine.wait(m.ResyncRequest).reason
    engine.close()
    again = lab.engine(session=8)
    assert not again.wait(m.HelloAck).has_image
    again.protect(3)
    until(lambda: lab.secondary.domain()["not_ready"] is None, "readiness")
