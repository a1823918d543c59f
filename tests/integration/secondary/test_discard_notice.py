"""`discard` on the other host ends the split brain that this host has recorded."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from tests.support.rigs.secondary import INFO, OTHER, lab_in


@pytest.mark.parametrize("uuid", [INFO.uuid, OTHER.uuid], ids=["with a replica", "recorded only by a primary"])
def test_discard_on_the_peer_clears_the_recorded_split_brain(tmp_path: Path, uuid: str) -> None:
    with lab_in(tmp_path) as lab:
        engine = lab.engine(7)
        engine.wait(m.HelloAck)
        records = lab.secondary.service._records
        records.update(uuid, lambda record: replace(record, conflict=Problem("split-brain", "Both have changed.")))
        engine.control.send(m.StartRequest(uuid, (), discarded=True))
        engine.wait(m.StartReply)
        assert records.load(uuid).conflict is None
