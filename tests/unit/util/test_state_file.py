"""The version of a state file is checked before its content."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpointd.cluster.membership import Membership
from checkpointd.devices.block.journal_superblock import BLOCK, read_superblock
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.util import codec, state_file
from checkpointd.util.state_file import NewerStateError

NEWER = b'{"state_version":99,\xff unknown syntax and checksum'


def test_loads_inverts_dumps() -> None:
    assert state_file.loads(dict[str, int], state_file.dumps({"term": 7}), "file") == {"term": 7}


@pytest.mark.parametrize("data", [NEWER, b'{\n  "state_version": 99\n}', b'{"a":1,"state_version":99}'])
def test_loads_newer_version_names_the_file(data: bytes) -> None:
    with pytest.raises(NewerStateError, match="file has state version 99"):
        state_file.loads(dict[str, int], data, "file")


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"state_version":true}', b'{"state_version":0}'])
def test_loads_without_a_valid_version_is_damaged(data: bytes) -> None:
    with pytest.raises(codec.CodecError):
        state_file.loads(dict[str, int], data, "file")


def test_newer_membership_is_not_reported_as_corrupt(tmp_path: Path) -> None:
    """`cluster join` would replace a corrupt one."""
    membership = Membership(state_dir=tmp_path, host="a", name="alpha", endpoints=(), cluster_id="1")
    membership.save()
    next(membership.directory.iterdir()).write_bytes(NEWER)
    with pytest.raises(NewerStateError):
        Membership.load(tmp_path)


def test_newer_second_slot_of_a_journal_is_not_ignored_as_torn(tmp_path: Path) -> None:
    (tmp_path / "journal").write_bytes(bytes(BLOCK) + NEWER)
    with pytest.raises(NewerStateError):
        read_superblock(tmp_path / "journal")


def test_newer_change_log_is_not_removed(tmp_path: Path) -> None:
    path = tmp_path / "disks/guest.xvda.changes"
    path.parent.mkdir()
    path.write_bytes(NEWER)
    with pytest.raises(NewerStateError):
        ChangeLog(tmp_path, "guest", "xvda").remove()
    assert path.read_bytes() == NEWER
