"""With real daemons: a guest of a pair is switched over, and a switchover is interrupted."""

from __future__ import annotations

import filecmp
from pathlib import Path

import pytest

from checkpointd.block.tracking.baseline import REGION_BYTES
from checkpointd.ha.ownership import Side
from checkpointd.util.errors import NoSuchDomainError, UsageError
from tests.support.processes import until
from tests.support.rigs.switchover import NAME, two_hosts

METER = Path(__file__).parents[1] / "support" / "disk_meter"
DISK = 64 << 20  # bytes

pytestmark = pytest.mark.slow


def test_switchover_round_trips_keep_memory_and_disk_and_read_only_changed_regions(tmp_path: Path) -> None:
    meter = tmp_path / "meter"
    with two_hosts(tmp_path) as (source, target, address, client):
        source.boot(address, DISK)
        for host in (source, target):
            host.environment |= {"PYTHONPATH": str(METER), "DISK_METER": str(meter), "DISK_METER_PLANT": ""}
        for secondary in [source.serve(), target.serve()]:
            secondary.ready()
        read = []  # bytes that the daemons of both hosts have read from the volumes, for each resync
        for turn in range(1, 5):
            if turn != 3:  # one session has no disk write at all
                client.set(f"unprotected{turn}", "value")
                client.save(f"unprotected{turn}")
            meter.write_text("")
            primary = source.protect(target)
            primary.state("protected")
            lines = map(str.split, meter.read_text().splitlines())
            read.append(sum(int(nbytes) for what, nbytes in lines if what == "read"))
            assert client.incr("n").value == str(turn)  # only in memory
            if turn != 3:
                client.save("n")
            if turn == 1:
                assert source.command("switchover", NAME, "--to", "192.0.2.1")[0] == UsageError.exit_code
                assert target.command("switchover", NAME)[0] == NoSuchDomainError.exit_code
            code, output = source.command("switchover", NAME, "--to", "localhost")
            assert (code, primary.wait()) == (0, 0)
            assert "(paused for " in output
            assert f"checkpointd primary {NAME} --secondary " in output
            assert source.domain is None
            assert target.runs_guest
            assert (source.record.owner, source.record.handed_over) == (Side.PEER, 0)
            filecmp.clear_cache()
            assert filecmp.cmp(source.volume, target.volume, shallow=False)
            until(lambda: target.record.failover is None, "the end of the promotion")  # noqa: B023
            source, target = target, source
        assert client.get("n").value == "4"
        assert read[0] >= 2 * DISK, "the meter detects a full comparison"
        assert max(read[1:]) < 8 * REGION_BYTES, read
