"""Streams of several epochs, checked against the replay oracle."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd import native
from checkpointd.admin.snapshot.writer import SnapshotWriter
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.util.errors import ProtectionLostError
from checkpointd.wire.stream.verify import verify
from deploy.demos.proof import Snapshot
from tests.support.oracles.rebuild import rebuild
from tests.support.rigs import recorder
from tests.support.rigs.embedded_guests import Side
from tests.support.rigs.host_processes import wait_step

EPOCHS = 5
LIMITS = replace(recorder.LIMITS, arena=1 << 20)


def test_each_epoch_matches_oracle(primary: Side, tmp_path: Path) -> None:
    info, path = primary.guest("dirty:300@50", pages=1024), tmp_path / "stream"

    def done(count: int) -> bool:
        wait_step(info, toolstack.query(info).step + 2)  # the guest may not be scheduled within the interval
        return count == EPOCHS

    with closing(primary.hypervisor.attach(info.domid)) as domain:
        ends = recorder.record(domain, path, 0.01, done, LIMITS)
    data = path.read_bytes()
    assert (len(ends), ends[-1]) == (EPOCHS, len(data))
    report = verify([data])
    assert report.ok, report.findings
    assert report.notes == 0
    steps = []
    for end in ends:
        with closing(Snapshot(info.nr_pfns)) as snapshot:
            built = rebuild([data[:end]], native.address_of(snapshot.image), info.nr_pfns)
            snapshot.populated = native.Bitmap.from_bytes(info.nr_pfns, built.populated)
            snapshot.devices = built.devices
            steps.append(GuestContext.parse(built.context).step)
            verdict = snapshot.against([primary.log(info)], steps[-1])
        assert verdict.equal, verdict.difference
    assert steps == sorted(set(steps)), "the guest ran between the epochs"
    wait_step(info, steps[-1] + 2)


def test_arena_overflow_at_every_pause_aborts(primary: Side) -> None:
    """The dirty pages fit an arena after each pre-copy iteration, but no longer at the pause."""
    info = primary.guest("dirty:300@1000", pages=1024)

    def slow_write(data: object) -> None:
        wait_step(info, toolstack.query(info).step + 300)

    with (
        closing(primary.hypervisor.attach(info.domid)) as domain,
        closing(SnapshotWriter(domain, slow_write, replace(LIMITS, max_precopy_iterations=3))) as capture,
    ):
        capture.begin()
        with pytest.raises(ProtectionLostError, match="larger --checkpoint-buffer"):
            capture.take()
