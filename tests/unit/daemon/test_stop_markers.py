"""The evidence that a guest's protection was ended on purpose."""

from __future__ import annotations

import time
from pathlib import Path

from checkpointd.daemon import stop_markers


def test_marker_is_valid_until_removed_or_expired(tmp_path: Path) -> None:
    for uuid in "ab":
        stop_markers.create(tmp_path, uuid)
    stop_markers.remove(tmp_path, "a")
    assert stop_markers.recent(tmp_path, time.time()) == ["b"]
    assert stop_markers.recent(tmp_path, time.time() + stop_markers.VALID_FOR + 1) == []
    assert stop_markers.recent(tmp_path, 0) == []
