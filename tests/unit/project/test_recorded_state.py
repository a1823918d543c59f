"""The recorded state of every version stays readable (docs/reference/compatibility.md)."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import Snapshot, decode_state
from checkpointd.devices.block.journal_superblock import Superblock
from checkpointd.ha.store import OwnershipStore
from checkpointd.util import state_file
from tests.support.examples import state_examples as examples

EVERY_VERSION = pytest.mark.parametrize("version", range(1, state_file.VERSION + 1))


def recorded(version: int) -> dict[str, bytes]:
    texts = json.loads((examples.RECORDINGS / f"{version}.json").read_bytes())
    return {name: text.encode() for name, text in texts.items()}


def test_state_is_written_as_recorded() -> None:
    """If this fails, a format has changed without a new version. See CONTRIBUTING.md."""
    assert {name: text.encode() for name, text in examples.texts().items()} == recorded(state_file.VERSION)


@EVERY_VERSION
def test_recorded_files_are_read(version: int, tmp_path: Path) -> None:
    files = recorded(version)
    for name, path in {"ownership": f"guests/{examples.UUID}.json", "membership": "cluster/membership.json"}.items():
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_bytes(files[name])
    assert OwnershipStore(tmp_path, identify=lambda _: examples.FILE_ID).records() == [examples.OWNERSHIP]
    assert Membership.load(tmp_path) == replace(examples.MEMBERSHIP, state_dir=tmp_path)
    assert Superblock.parse(files["superblock"], "journal") == examples.SUPERBLOCK
    for name, (cls, value) in examples.DOCUMENTS.items():
        assert state_file.loads(cls, files[name], name) == value


@EVERY_VERSION
def test_recorded_etcd_values_are_read(version: int) -> None:
    values = recorded(version)
    assert decode_state(values) == examples.CLUSTER
    assert Snapshot("1f", 1, values).identity == replace(examples.IDENTITY, state_version=version)
