"""Only verified volumes count as a stopped guest's copy, and only those can be claimed."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cluster.local import final_disks
from checkpointd.cluster.reports import CopyState
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.ha.ownership import Copy, Ownership, VolumeContent
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.disk import Write
from checkpointd.util.errors import OwnershipError, StateError, VolumeError
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

DISKS = ("xvda",)
STOPPED = TermRecord(5, "a", "b", Cause.STOP, generation="last")
EXCHANGED = TermRecord(6, "b", "a", Cause.STOP, generation="last")


@pytest.fixture
def standby(tmp_path: Path) -> OwnedHost:
    host = OwnedHost(tmp_path)
    host.stand_by()
    with host.replica(Write("xvda", 0, 512, b"w" * 512)):
        pass
    host.change(lambda record: replace(record, generations=("last",)).without_replica(final=True))
    host.change(lambda record: record.adopted_in_cluster("b", STOPPED, None))
    return host


def state_of(host: OwnedHost) -> CopyState:
    return final_disks.verify(host.records, host.record, DISKS).state


def take_over(host: OwnedHost) -> None:
    final_disks.claim(host.records, WEB, EXCHANGED.term, DISKS)
    host.change(lambda record: record.adopted(EXCHANGED))


def partial_replica(record: Ownership) -> Ownership:
    return replace(record, volumes=(replace(record.volumes[0], content=VolumeContent.REPLICA, generation=""),))


FAULTS: dict[str, Callable[[OwnedHost], object]] = {
    "modified": lambda host: host.image.write_bytes(b"n" * SIZE),
    "missing": lambda host: host.image.unlink(),
    "journal damaged": lambda host: os.truncate(journal_of(host.state_dir, WEB), 0),
    "discarded": lambda host: ownership_overrides.discard(host.guest),
    "record restored": lambda host: host.change(Ownership.restored),
    "last writes missing": lambda host: host.change(partial_replica),
    "disk never copied": lambda host: host.change(lambda record: replace(record, volumes=())),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_faulty_copy_is_reported_and_cannot_be_claimed(standby: OwnedHost, fault: str) -> None:
    FAULTS[fault](standby)
    assert state_of(standby) is (CopyState.MODIFIED if fault == "modified" else CopyState.UNAVAILABLE)
    with pytest.raises((OwnershipError, VolumeError)):
        take_over(standby)
    assert standby.record.adopted(EXCHANGED).copy is not Copy.CURRENT


def test_copy_that_changes_before_a_late_cas_is_not_current(standby: OwnedHost) -> None:
    final_disks.claim(standby.records, WEB, EXCHANGED.term, DISKS)
    for changed in (standby.record.discarded(), replace(standby.record, generations=("other",))):
        assert changed.adopted(EXCHANGED).copy is not Copy.CURRENT


def test_interrupted_claim_is_repeated(standby: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(type(standby.records), "update", Mock(side_effect=StateError("No space.")))
        with pytest.raises(StateError):
            take_over(standby)
    take_over(standby)
    assert (state_of(standby), standby.record.copy, standby.record.generations) == ("intact", "current", ("last",))


def test_grown_file_is_ahead_and_still_boots(standby: OwnedHost) -> None:
    take_over(standby)
    os.truncate(standby.image, 2 * SIZE)
    final_disks.claim(standby.records, WEB, EXCHANGED.term + 1, DISKS)
    assert state_of(standby) is CopyState.AHEAD


def test_monitor_reports_the_generation_of_volumes_that_hang(
    standby: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(final_disks.CopyMonitor, "_update", lambda *_: None)
    monitor = final_disks.CopyMonitor(standby.records, 600, lambda: None, lambda: now[0])
    monitor.reports({WEB: DISKS})
    now[0] = final_disks.HUNG_LIMIT + 1
    copy = monitor.reports({WEB: DISKS})[WEB]
    assert copy is not None
    assert (copy.state, copy.generation) == (CopyState.UNAVAILABLE, "last")


def test_monitor_reads_volumes_again_only_after_a_change(standby: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    verify = Mock(wraps=final_disks.verify)
    monkeypatch.setattr(final_disks, "verify", verify)
    monitor = final_disks.CopyMonitor(standby.records, 600, lambda: None, lambda: 0.0)
    first, second = (monitor.reports({WEB: DISKS}) for _ in range(2))
    standby.image.unlink()
    assert first == second != monitor.reports({WEB: DISKS})
    assert verify.call_count == 2
