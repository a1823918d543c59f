"""The life of retained memory: it is used once, freed, or left for the next process. No failure keeps a domain."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from unittest.mock import DEFAULT, Mock

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.term import Cause
from checkpointd.secondary.replica import retention
from checkpointd.util.domain_info import ArbiterKind, identity_of
from checkpointd.util.errors import HypervisorError, StateError
from tests.support.fakes.xl_guest import INFO, UUID
from tests.support.harness.processes import until

SIZE = 4096  # bytes
MOVED = Ownership(UUID, term=5, host="a", owner="b", arbiter=ArbiterKind.CLUSTER)


class Host:
    def __init__(self) -> None:
        self.memory = Mock(size=SIZE, is_destroyed=Mock(return_value=False))
        self.map = Mock(return_value=self.memory)
        self.load = Mock(return_value=MOVED)
        self.now_ns = 0
        hypervisor = Mock(domains=lambda: [INFO], retain_memory=self.map)
        self.retentions = retention.Retentions(hypervisor, Mock(load=self.load), lambda: self.now_ns)

    def request(self, domid: int = INFO.domid) -> bool:
        return self.retentions.retain_domain(UUID, identity_of(replace(INFO, domid=domid)))


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr(retention, "POLL", 0.001)
    with closing((made := Host()).retentions):
        yield made


RECORDS = {
    "third host": replace(MOVED, term=6, standby="c"),
    "owner": replace(MOVED, term=6, owner="a"),
    "stopped": replace(MOVED, term=6, standby="a", cause=Cause.STOP),
    "unprotected": replace(MOVED, arbiter=ArbiterKind.PAIR),
}


@pytest.mark.parametrize("cause", [*RECORDS, "timeout", "unreadable record", "xl destroy", "needed", "exit"])
def test_unused_memory_is_freed(host: Host, cause: str) -> None:
    until(host.request, "the mapping")
    assert (host.retentions.sizes(), host.retentions.has(UUID)) == ({UUID: SIZE}, True)
    match cause:
        case "timeout":
            host.now_ns = retention.RETENTION_NS
        case "unreadable record":
            host.load.side_effect = StateError("I/O error")
        case "xl destroy":
            host.memory.is_destroyed.return_value = True
        case "needed":
            host.retentions.free([UUID])
        case "exit":
            host.retentions.close()
        case _:
            host.load.return_value = RECORDS[cause]
    until(lambda: not host.retentions.sizes(), "the release")
    assert (host.request(), host.retentions.has(UUID)) == (True, False)
    assert host.map.call_count == host.memory.close.call_count == 1
    host.memory.leave.assert_not_called()


def test_record_that_may_lead_to_this_standby_does_not_supersede() -> None:
    before_handover = replace(MOVED, term=4, owner="a", standby="b")  # in a pair, until the domain is destroyed
    for record in (before_handover, MOVED, replace(MOVED, term=6, standby="a")):
        assert not retention.is_superseded(before_handover, record)


def test_taken_memory_is_accounted_and_kept_until_its_move_ends(host: Host) -> None:
    host.request()
    retained = host.retentions.get(UUID)
    assert retained is not None
    with retained.take() as memory:  # which waits for the mapping
        host.now_ns = retention.RETENTION_NS
        assert (memory, host.retentions.sizes()) == (host.memory, {UUID: SIZE})
    with retained.take() as memory:
        assert memory is None
    host.retentions.close()
    host.memory.close.assert_called_once()


def test_exit_leaves_the_memory_before_it_is_closed(host: Host) -> None:
    host.request()
    host.retentions.close(lambda: True)
    assert [call[0] for call in host.memory.method_calls if call[0] != "is_destroyed"] == ["leave", "close"]


def test_hung_mapping_keeps_the_domain_only_until_the_timeout(host: Host) -> None:
    done = threading.Event()
    host.map.side_effect = lambda *_: done.wait() and DEFAULT
    try:
        assert not host.request()
        host.now_ns = retention.RETENTION_NS
        assert host.request()
    finally:
        done.set()
    until(lambda: host.memory.close.called, "the release")


def test_failed_mapping_or_unknown_domain_retains_nothing(host: Host) -> None:
    until(lambda: host.request(INFO.domid + 1), "the reply")
    host.map.assert_not_called()
    host.map.side_effect = HypervisorError("Cannot map it.")
    until(host.request, "the reply")
    assert (host.map.call_count, host.retentions.sizes()) == (1, {})
