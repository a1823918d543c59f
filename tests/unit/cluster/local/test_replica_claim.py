"""A standby without the guest's memory claims it only with up-to-date and verified disks."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cluster.local import replica_claim
from checkpointd.devices.block.journal_superblock import EpochId, journal_of, mark_of
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.disk import Write
from checkpointd.util.errors import CheckpointdError, StateError
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

TERM = 2
CONFIRMED = b"c" * 512


@pytest.fixture
def standby(tmp_path: Path) -> OwnedHost:
    """A host after a power failure. The last confirmed write is only in its journal."""
    host = OwnedHost(tmp_path)
    host.stand_by()
    with host.replica(Write("xvda", 4096, 512, b"w" * 512)) as store:
        shutil.copy(journal_of(tmp_path, WEB), tmp_path / "backup")
        store.admit(WriteSet([Write("xvda", 0, 512, CONFIRMED)]))
        store.commit(EpochId(TERM, 2))
        assert store.write_ahead()
        mark_of(journal_of(tmp_path, WEB)).write(store.name, store._journal.number)
    host.change(lambda record: record.adopted_in_cluster("b", TermRecord(TERM, "a", "b", Cause.STANDBY), None))
    host.change(lambda record: replace(record, up_to_date=True, has_replica=False))
    return host


def test_interrupted_claim_is_repeated_and_has_the_write(standby: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(type(standby.records), "update", Mock(side_effect=StateError("No space.")))
        with pytest.raises(StateError):
            replica_claim.claim(standby.records, WEB, TERM)
    replica_claim.claim(standby.records, WEB, TERM)
    assert standby.record.has_claim
    assert standby.image.read_bytes().startswith(CONFIRMED)


def test_copy_without_a_change_log_is_not_claimed(standby: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(ChangeLog, "reset", Mock(side_effect=OSError("No space.")))
        with pytest.raises(CheckpointdError, match="change log"):
            replica_claim.claim(standby.records, WEB, TERM)
    assert not standby.record.has_claim
    replica_claim.claim(standby.records, WEB, TERM)
    assert standby.record.has_claim


def test_copy_behind_its_owners_position_is_not_claimed_without_that_position_either(standby: OwnedHost) -> None:
    with pytest.raises(CheckpointdError, match="rolled back"):
        replica_claim.claim(standby.records, WEB, TERM, required_epoch=3)
    with pytest.raises(CheckpointdError, match="not the up-to-date standby"):
        replica_claim.claim(standby.records, WEB, TERM)


FAULTS: dict[str, Callable[[OwnedHost], object]] = {
    "outdated": lambda host: host.change(lambda record: replace(record, up_to_date=False)),
    "in a session": lambda host: host.change(lambda record: replace(record, has_replica=True)),
    "record restored": lambda host: host.change(Ownership.restored),
    "discarded": lambda host: ownership_overrides.discard(host.guest),
    "volume overwritten": lambda host: host.image.write_bytes(b"n" * SIZE),
    "volume replaced": lambda host: os.replace(shutil.copy(host.image, host.state_dir / "copy"), host.image),
    "volume given away": lambda host: host.change(lambda record: record.without_volume(record.volumes[0].identity)),
    "volume missing": lambda host: host.image.unlink(),
    "journal empty": lambda host: os.truncate(journal_of(host.state_dir, WEB), 0),
    "journal restored": lambda host: shutil.copy(host.state_dir / "backup", journal_of(host.state_dir, WEB)),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_copy_without_evidence_is_not_claimed(standby: OwnedHost, fault: str) -> None:
    FAULTS[fault](standby)
    with pytest.raises((CheckpointdError, OSError)):
        replica_claim.claim(standby.records, WEB, TERM)
    assert not standby.record.has_claim
