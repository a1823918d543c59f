"""The fixture of the tests of the wire protocol."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.rigs.wire import Rig, wire_rig


@pytest.fixture
def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    # The tests count connections by their HELLOs, so a late reply must not cause a repetition.
    monkeypatch.setattr("checkpointd.wire.session.HELLO_RETRY_NS", 10**12)
    with wire_rig(tmp_path) as rig:
        yield rig
