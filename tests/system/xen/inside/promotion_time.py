"""In dom0: measures the time from the end of the fence until a PVH guest is unpaused. See ../test_promotion_time.py."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.lab.guests import Guest
from tests.support.rigs.replayed_guest import Recording, Standby, wait_for_reports
from tests.support.rigs.traced_secondary import DECIDED, PROMOTING, RUNNING

PEER_TIMEOUT = 3  # s of virtual time


@pytest.mark.parametrize("memory", [256, 4200])
def test_promotion_time_is_recorded(
    memory: int, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    guest = Guest("timed", memory=memory, pages=256, rate=10, network=True, store=True, requests=10)
    with ExitStack() as undo:
        standby = Standby(undo, tmp_path, Recording.of(guest, tmp_path), PEER_TIMEOUT)
        standby.start()
        standby.protect()
        standby.lose_primary()
        times = standby.wait_running()
        wait_for_reports(guest)
    record_property(f"decision_to_running_{memory}_mib_ms", (times[RUNNING] - times[DECIDED]) * 1000)
    record_property(f"of_which_domain_{memory}_mib_ms", (times[RUNNING] - times[PROMOTING]) * 1000)
