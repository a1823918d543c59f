"""Only late acks that neither the guest's load nor the owner explains make a standby slow."""

from __future__ import annotations

import pytest

from checkpointd.primary.machine.late_acks import WINDOW, LateAcks

MS, SECOND = 10**6, 10**9


@pytest.mark.parametrize(
    ("epochs", "wait_ms", "tick_ms", "nbytes", "slow"),
    [
        pytest.param(20, 800, 50, 1 << 20, True, id="late"),
        pytest.param(3, 5000, 50, 1 << 20, True, id="very late"),
        pytest.param(200, 300, 50, 0, False, id="long round trip"),
        pytest.param(2, 9000, 50, 0, False, id="two outages"),
        pytest.param(50, 800, 50, 80 << 20, False, id="large epochs"),
        pytest.param(50, 1900, 50, 19 << 20, False, id="ten busy neighbours"),
        pytest.param(50, 800, 800, 0, False, id="owner stalls"),
    ],
)
def test_standby_is_slow_only_by_its_own_recent_delays(
    epochs: int, wait_ms: int, tick_ms: int, nbytes: int, slow: bool
) -> None:
    acks, now = LateAcks(SECOND, 0), 0
    for epoch in range(epochs):
        for _ in range(wait_ms // tick_ms):
            acks.observe(now, epoch, epoch * nbytes, is_awaited=True)
            now += tick_ms * MS
    acks.observe(now, epochs, epochs * nbytes, is_awaited=False)
    assert acks.is_slow is slow
    acks.observe(now + WINDOW * SECOND, epochs, epochs * nbytes, is_awaited=False)
    assert not acks.is_slow
