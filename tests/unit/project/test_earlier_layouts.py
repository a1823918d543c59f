"""The recorded examples of the earlier layouts of state version 1 are read, and a missing field claims the least."""

from __future__ import annotations

import json
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster import store as etcd_store
from checkpointd.cluster.membership import Membership
from checkpointd.daemon.drill import DrillResult
from checkpointd.devices.block.journal_superblock import Superblock
from checkpointd.devices.block.tracking.change_log import ChangeLog, Changes
from checkpointd.devices.block.tracking.peer_bitmaps import FORMER_OWNER
from checkpointd.devices.block.tracking.write_evidence import INTACT
from checkpointd.ha import containment, earlier_layouts, store
from checkpointd.ha.ownership import FailoverPhase, Lineage, Ownership
from checkpointd.ha.schema import Shutdown
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.stored_state import StoredDiskState
from checkpointd.util import codec, state_file
from tests.support.examples import state_examples as examples
from tests.support.examples.earlier_layouts import COMMITS, recorded

FIRST, SECOND, THIRD = COMMITS
EVERY_LAYOUT = pytest.mark.parametrize("commit", COMMITS)


def ownership(commit: str, **changes: Any) -> Ownership:
    """Decode a commit's example, after `changes` of its fields."""
    members = json.loads(recorded(commit)["ownership"].partition(b"\n")[0])
    members["record"] |= changes
    return state_file.loads(store._RecordFile, codec.dumps(members), "", convert=earlier_layouts.ownership).record


@EVERY_LAYOUT
def test_ownership_record_is_read_and_its_next_update_has_todays_layout(commit: str, tmp_path: Path) -> None:
    path = tmp_path / f"guests/{examples.UUID}.json"
    path.parent.mkdir()
    path.write_bytes(recorded(commit)["ownership"])
    expected = replace(examples.OWNERSHIP, accepted_volumes={})  # the example has an agent's consent
    if commit == FIRST:
        volume = replace(expected.volumes[0], disk_id="0" * 16, generation="")
        expected = replace(expected, volumes=(volume,), removed_disks={})
    records = store.OwnershipStore(tmp_path, identify=lambda _: examples.FILE_ID)
    assert records.records() == [expected]
    records.update(examples.UUID, lambda old: replace(old, name="web"))
    stored = state_file.loads(store._RecordFile, path.read_bytes().partition(b"\n")[0], path)
    assert stored.record == replace(expected, name="web")


@pytest.mark.parametrize("commit", [SECOND, THIRD])
def test_consent_of_an_operator_to_boot_is_kept(commit: str) -> None:
    (accepted,) = examples.OWNERSHIP.accepted_volumes.values()
    record = ownership(commit, accepted_volumes={"xvdb": codec.encode(accepted) | {"agent": None}})
    assert record.accepted_volumes == {"xvdb": accepted}


def test_renamed_phase_of_a_failover_is_read() -> None:
    failover = ownership(FIRST, failover=codec.encode(examples.OWNERSHIP.failover) | {"phase": "feeding"}).failover
    assert failover
    assert failover.phase is FailoverPhase.RESTORING


def test_disk_without_an_id_is_contained_only_in_a_copy_that_has_it() -> None:
    record = ownership(FIRST)
    volumes = [containment.VolumeProbe("xvda", "/dev/vg/web", "volume", evidence=INTACT)]
    assert containment.compare(record, volumes, record.lineage, {}).reason is None
    assert containment.compare(record, volumes, Lineage(record.generations), {}).reason is containment.Reason.OTHER_DISK


@pytest.mark.parametrize(("first", "removed"), [("guest", {"xvdb"}), ("unknown", set())])
def test_unknown_volume_beside_the_guests_own_is_of_a_removed_disk(first: str, removed: set[str]) -> None:
    contents = {"xvda": first, "xvdb": "unknown"}
    volumes = [{"path": disk, "identity": disk, "content": content, "disk": disk} for disk, content in contents.items()]
    assert ownership(FIRST, volumes=volumes).removed_disks.keys() == removed


@pytest.mark.parametrize("changes", [{"volumes": None}, {"volumes": [1]}, {"failover": "x"}, {"term": ""}, {"new": 1}])
def test_record_in_no_layout_is_damaged(changes: dict[str, object]) -> None:
    with pytest.raises(codec.CodecError):
        ownership(FIRST, **changes)


@EVERY_LAYOUT
def test_change_log_is_read_and_has_no_clean_region_unless_its_release_verified_them(
    commit: str, tmp_path: Path
) -> None:
    body = recorded(commit)["changes"]
    (tmp_path / "disks").mkdir()
    (tmp_path / "disks/guest.xvda.changes").write_bytes(b"%s\n%08x" % (body, zlib.crc32(body)))
    record = ChangeLog(tmp_path, "guest", "xvda").load(allow_copy=True)
    assert record
    if commit == THIRD:
        assert record == examples.CHANGES
    else:
        least = replace(examples.CHANGES, unverified=b"\1\1", sample_eras=(), peers=(), peer=FORMER_OWNER)
        assert record == replace(least, crash_peer="")
        assert Changes(record, None).baseline().dirty == b"\1\1"


@EVERY_LAYOUT
def test_sessions_file_is_read(commit: str, tmp_path: Path) -> None:
    (tmp_path / "disks").mkdir()
    (tmp_path / "disks/guest.sessions").write_bytes(recorded(commit)["sessions"])
    block = examples.SUPERBLOCK
    found = Baselines(tmp_path, "guest")._load(StoredDiskState(block.state, block.epoch, 0, block.undo, name="store"))
    assert found == (replace(examples.SESSIONS, inherited=None) if commit == FIRST else examples.SESSIONS)


@EVERY_LAYOUT
def test_other_files_are_read(commit: str, tmp_path: Path) -> None:
    files = recorded(commit)
    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster/membership.json").write_bytes(files["membership"])
    assert Membership.load(tmp_path) == replace(examples.MEMBERSHIP, state_dir=tmp_path)
    assert Superblock.parse(files["superblock"], "journal") == examples.SUPERBLOCK
    assert state_file.loads(DrillResult, files["drill"], "drill") == examples.DOCUMENTS["drill"][1]


@EVERY_LAYOUT
def test_etcd_values_are_read(commit: str) -> None:
    (host,), guest = examples.CLUSTER.hosts.values(), examples.CLUSTER.guests[examples.UUID]
    if commit != THIRD:
        host = replace(host, zone="", etcd_zones={})
    if commit == FIRST:
        spec = replace(guest.spec, learner=None, move_term=0, starts_requested=0, starts_handled=0, left_hosts=())
        guest = replace(guest, spec=spec)
    values = recorded(commit)
    expected = replace(examples.CLUSTER, hosts={host.id: host}, guests={examples.UUID: guest})
    assert etcd_store.decode_state(values) == expected
    assert etcd_store.Snapshot("1f", 1, values).identity == replace(examples.IDENTITY, state_version=1)


def test_spec_with_a_forced_stop_and_removed_options_is_read() -> None:
    values, key = recorded(FIRST), etcd_store.spec_key(examples.UUID)
    options = {"interval": "50ms", "checkpoint-buffer": "1GiB", "delta-cache": "1GiB", "max-precopy-iterations": "5"}
    values[key] = codec.dumps(json.loads(values[key]) | {"shutdown": "destroy", "options": options})
    spec = etcd_store.decode_state(values).guests[examples.UUID].spec
    assert (spec.shutdown, spec.options) == (Shutdown.STOP, {"interval": "50ms"})
