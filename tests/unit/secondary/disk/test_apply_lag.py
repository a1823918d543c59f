"""The time that a takeover would wait for the volumes, and what follows from it."""

from __future__ import annotations

from functools import partial

import pytest

from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk import Write
from checkpointd.secondary.disk.apply_lag import LIMIT, MAX_DELAY, SEEK_COST, TARGET, WINDOW, ApplyLag, cost_of

BLOCK = 4096
WRITE = SEEK_COST + BLOCK  # the cost of one scattered write
RATE = 200  # of those a second, as on a hard disk


class Host:
    def __init__(self) -> None:
        self.now = 0.0
        self._apply_lags: list[ApplyLag] = []

    def guest(self, *devices: str, seconds: float = 0.0) -> ApplyLag:
        """Return an ApplyLag whose volumes have been measured at RATE, and have work for `seconds`."""
        apply_lag = ApplyLag(self._apply_lags, lambda: self.now)
        apply_lag.open(devices)
        self.sync(apply_lag, RATE, 1.0)
        apply_lag.cost = round(seconds * RATE * WRITE)
        return apply_lag

    def sync(self, apply_lag: ApplyLag, writes: int, seconds: float, *, synced: bool = True) -> None:
        apply_lag.start()
        apply_lag.wrote(writes, writes * BLOCK)
        self.now += seconds
        apply_lag.stop(synced=synced)


@pytest.fixture
def host() -> Host:
    return Host()


def test_adjacent_writes_cost_one_seek_and_zeros_count_as_data() -> None:
    writes = [Write("a", 0, 512, b"x" * 512), Write("a", 512, 512, None), Write("a", 2048, 512, b"y" * 512)]
    assert cost_of(WriteSet([*writes, Write("b", 2560, 512, None)])) == 3 * SEEK_COST + 4 * 512


@pytest.mark.parametrize(
    ("seconds", "waits", "protected"),
    [(0.9 * TARGET, False, True), (1.1 * TARGET, True, True), (1.1 * LIMIT, True, False)],
)
def test_apply_lag_delays_writes_before_it_ends_protection(
    host: Host, seconds: float, waits: bool, protected: bool
) -> None:
    apply_lag = host.guest("sda", seconds=seconds)
    assert apply_lag.seconds == pytest.approx(seconds)
    assert (apply_lag.must_wait(final=False), apply_lag.problem is None) == (waits, protected)


def test_apply_lags_add_up_only_on_a_shared_device(host: Host) -> None:
    web, db, idle = host.guest("sda", seconds=0.1), host.guest("sda", "sdb", seconds=2 * LIMIT), host.guest("sda")
    apart = host.guest("sdc", seconds=0.1)
    assert [each.is_behind for each in (web, db, idle, apart)] == [True, True, False, False]
    db.close()
    assert not web.is_behind


@pytest.mark.parametrize("final", [False, True])
def test_only_the_last_part_of_an_epoch_has_a_bounded_delay(host: Host, final: bool) -> None:
    apply_lag = host.guest("sda", seconds=LIMIT)
    assert apply_lag.must_wait(final=final)
    host.now += MAX_DELAY
    assert apply_lag.must_wait(final=final) != final
    assert apply_lag.must_wait(final=True) == final, "the next epoch has its own delay"


def test_window_is_what_the_volumes_write_in_that_time(host: Host) -> None:
    assert ApplyLag().write_window is None
    assert host.guest("sda").write_window == round(WINDOW * RATE * BLOCK)


def test_volumes_that_become_slow_are_noticed_during_the_sync(host: Host) -> None:
    apply_lag = host.guest("sda", seconds=1.0)
    apply_lag.start()
    host.now += 1.0
    apply_lag.wrote(RATE // 10, RATE // 10 * BLOCK)
    assert apply_lag.seconds == pytest.approx(9.0)


def test_long_flush_ends_protection_and_delays_no_ack(host: Host) -> None:
    apply_lag = host.guest("sda", seconds=0.1)
    apply_lag.start()
    apply_lag.wrote(RATE // 10, RATE // 10 * BLOCK)
    host.now += 1.1 * LIMIT
    assert (apply_lag.problem is None, apply_lag.is_behind) == (False, False)


@pytest.mark.parametrize(
    ("writes", "seconds", "synced"), [(1, 1.0, True), (RATE, 0.001, False)], ids=["one slow flush", "not flushed"]
)
def test_measurement_without_evidence_changes_no_estimate(
    host: Host, writes: int, seconds: float, synced: bool
) -> None:
    apply_lag = host.guest("sda", seconds=1.0)
    host.sync(apply_lag, writes, seconds, synced=synced)
    assert apply_lag.seconds == pytest.approx(1.0)


@pytest.mark.parametrize(("flushes", "protected"), [([9, 9], True), ([9, 0.1, 9, 9], True), ([0.3] * 3, False)])
def test_only_flushes_that_stay_slow_end_protection(host: Host, flushes: list[float], protected: bool) -> None:
    apply_lag = host.guest("sda")
    for seconds in flushes:
        apply_lag.time_flush(partial(setattr, host, "now", host.now + seconds))
    assert (apply_lag.problem is None) == protected
