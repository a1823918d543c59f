"""A protected embedded guest with a sparse disk."""

from __future__ import annotations

import pytest

from checkpointd.devices.block.sparse import allocated_bytes
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from tests.support.harness.processes import until
from tests.support.rigs.pair import Pair
from tests.support.rigs.small_file_system import filled, small_file_system


@pytest.mark.slow
def test_full_file_system_makes_the_standby_unfit_and_loses_no_write(pair: Pair) -> None:
    guest = pair.guest(disk=8 << 20)
    volumes = namespace_directory("secondary", guest.run_dir)
    with small_file_system(volumes, 4 << 20):
        secondary = pair.secondary()
        engine = pair.engine(guest, secondary)
        engine.wait("protected")
        until(lambda: engine.machine.peer_fitness.ok, "the standby's report")
        with filled(volumes):
            until(lambda: engine.machine.peer_fitness.storage.failed, "the fault's detection without a write")
            client = guest.client("writer")
            client.set("key", "confirmed")
            client.save("key")
            assert allocated_bytes(secondary.volume(guest)) == 0
        until(lambda: b"confirmed" in secondary.volume(guest).read_bytes(), "the retry")
        until(lambda: engine.machine.peer_fitness.ok, "the recovery")
        assert not secondary.replica(guest).difference
        pair.close()
