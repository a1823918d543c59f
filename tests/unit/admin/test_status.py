"""The records that `status` reads."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.status import LocalFacts
from checkpointd.ha.ownership import VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"


@pytest.mark.parametrize(
    ("namespace", "fields", "count"),
    [
        ("secondary", {}, 0),
        (None, {"term": 0}, 2),
        ("secondary", {"volumes": (VolumeRecord("/disk", "file", VolumeContent.BLANK),)}, 2),
        ("secondary", {"arbiter": ArbiterKind.CLUSTER}, 2),
        ("secondary", {"conflict": Problem("split-brain", "Both have run.")}, 2),
    ],
)
def test_only_an_ended_embedded_guest_without_disks_is_omitted(
    tmp_path: Path, namespace: str | None, fields: dict[str, Any], count: int
) -> None:
    OwnershipStore(tmp_path, "primary").update(UUID, lambda record: replace(record, term=1))
    OwnershipStore(tmp_path, namespace).update(UUID, lambda record: replace(record, name="web", **fields))
    assert len(LocalFacts.read("alpha", tmp_path / "run", tmp_path).records) == count
