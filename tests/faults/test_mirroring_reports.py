"""What real daemons report about a mirrored guest: in the status, the readiness check and the history."""

from __future__ import annotations

import pytest

from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import GuestState
from checkpointd.hypervisor.base import NoSpaceError
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from tests.support.harness.processes import until
from tests.support.rigs.pair import Engine, Pair

pytestmark = pytest.mark.slow

DISK = 2 << 20  # bytes
BY_CHOICE = GuestState.MIRRORED, None


def test_both_daemons_report_the_level_and_whether_it_is_chosen(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_):
        raise NoSpaceError("The host has too little free memory.")

    events: list[StateChange] = []
    monkeypatch.setattr(EmbeddedRestorer, "open_memory", refuse)
    monkeypatch.setattr(Engine, "on_event", lambda _, change: events.append(change))
    guest, secondary = pair.guest(disk=DISK), pair.secondary()
    engine = pair.engine(guest, secondary, mode="disks")
    engine.wait("mirrored")
    until(lambda: engine.settle().verdict == secondary.status(guest).verdict == BY_CHOICE, "two healthy daemons")
    assert (engine.service.not_ready(), secondary.service.not_ready(), events) == ([], [], [])

    engine.reload(mode="remus")
    until(lambda: engine.machine._memory.number >= 3, "repeated attempts")
    owner, standby = engine.settle(), secondary.status(guest)
    assert (owner.verdict[0], standby.verdict[0]) == (GuestState.MIRRORED, GuestState.MIRRORED)
    assert "too little free memory" in str(owner.fault)
    assert all("would reboot" in each.not_ready()[0] for each in (engine.service, secondary.service))

    engine.reload(mode="disks")
    until(lambda: engine.settle().verdict == secondary.status(guest).verdict == BY_CHOICE, "two healthy daemons")
    assert {(each.before, each.state) for each in events} == {("mirrored", "mirrored")}
    # The refusal may arrive before the start of the sync is published.
    assert [each.code for each in events if each.code != "memory-sync"] == [owner.reason.code, None]


def test_disk_epochs_are_not_reported_as_pauses(pair: Pair) -> None:
    _, _, engine = pair.protected(disk=DISK)
    assert engine.settle().pause_p99_ns
    engine.reload(mode="disks")
    engine.wait("mirrored")
    engine.acked_beyond(2)
    pauses = engine.service._metrics.registry.get_sample_value
    labels = engine.service._metrics.labelled({})
    before = pauses("checkpointd_epoch_pause_seconds_count", labels)
    engine.acked_beyond(2)
    assert pauses("checkpointd_epoch_pause_seconds_count", labels) == before > 0
    status = engine.settle()
    assert (status.pause_p99_ns, status.dirty_pages) == (None, 0)
