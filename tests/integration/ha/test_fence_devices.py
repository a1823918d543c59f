"""Fencing with the real fence_ipmilan and a simulated BMC. tests/campaign/test_partition.py fails a guest over."""

from __future__ import annotations

import fcntl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.device import DeviceFence
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.fence_device import FenceDevice
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.bmc import PASSWORD, Bmc, missing_program

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(missing_program()), reason=missing_program())]

HOST = "192.0.2.1"
Fences = Callable[..., DeviceFence]


@pytest.fixture
def bmc(tmp_path: Path) -> Iterator[Bmc]:
    with Bmc(tmp_path / "bmc") as started:
        yield started


@pytest.fixture
def slow_bmc(tmp_path: Path) -> Iterator[Bmc]:
    """A BMC that accepts a power-off, and stays on until the test switches it."""
    with Bmc(tmp_path / "slow", manual=True) as started:
        yield started


@pytest.fixture
def fence(tmp_path: Path) -> Fences:
    """Creates the fence of a guest whose session starts now."""

    def create(*devices: FenceDevice, boot: str = "a1", cancelled: Callable[[], bool] = lambda: False) -> DeviceFence:
        return DeviceFence(devices, FenceTarget("uuid", "web", 4, HOST, boot), tmp_path / "run", cancelled)

    return create


def hasty(device: FenceDevice, directory: Path) -> FenceDevice:
    """Make the real agent report success for `off` regardless of the power state, as its metadata warns it may."""
    agent = directory / "fence_hasty"
    agent.write_text(
        f"""#!/bin/sh
        PATH=$PATH:/usr/sbin input=$(cat)
        case $input in
        *action=off) printf '%s\\n' "$input" power_timeout=1 stonith_status_sleep=0 | {device.agent}; exit 0 ;;
        *) echo "$input" | {device.agent} "$@" ;;
        esac
        """
    )
    agent.chmod(0o700)
    return replace(device, agent=str(agent))


@pytest.mark.representative
def test_fence_powers_off_and_reads_the_status(bmc: Bmc, fence: Fences) -> None:
    result = fence(bmc.device(HOST)).fence(TIMEOUT)
    assert (result.fenced, result.detail) == (True, "fence_ipmilan reports that 192.0.2.1 is off")
    assert bmc.requests == ["get power", "set power 0", "get power", "get power"], "the last one is the proof"


def test_fence_host_already_off_succeeds(bmc: Bmc, fence: Fences) -> None:
    bmc.set_power(on=False)
    assert fence(bmc.device(HOST)).fence(TIMEOUT).fenced
    assert set(bmc.requests) == {"get power"}


def test_fence_wrong_password_fails_with_the_last_line(bmc: Bmc, fence: Fences) -> None:
    device = bmc.device(HOST, password="wrong")
    result = fence(device).fence(TIMEOUT)
    assert not result.fenced
    assert result.detail == (
        f"fence_ipmilan with {device.options[0]}: `off` failed (exit code 1): "
        "Failed: Unable to obtain correct plug status or plug is not available"
    )
    assert bmc.on


def test_fence_dead_bmc_fails_and_next_device_is_tried(bmc: Bmc, slow_bmc: Bmc, fence: Fences) -> None:
    dead = slow_bmc.device(HOST, power_timeout=1)
    slow_bmc.close()
    result = fence(dead).fence(0.5)
    assert not result.fenced
    assert "timed out after 0.5 s" in result.detail
    result = fence(dead, bmc.device(HOST)).fence(TIMEOUT)
    assert result.fenced
    assert result.detail.endswith("Connection timed out"), "the operator must repair the first device"
    assert not bmc.on


def test_fence_bmc_accepts_but_stays_on_fails(slow_bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    """The agent's exit code for `off` is no proof."""
    device = hasty(slow_bmc.device(HOST), tmp_path)
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        result = pool.submit(fence(device, cancelled=stop.is_set).fence, 2 * TIMEOUT)
        try:
            until(lambda: result.done() or len(slow_bmc.requests) >= 5, "two queries after `off`")
            assert not result.done()
        finally:
            stop.set()
        assert not result.result().fenced
    assert slow_bmc.on


def test_fence_bmc_switches_late_succeeds(slow_bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    device = hasty(slow_bmc.device(HOST), tmp_path)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(fence(device).fence, TIMEOUT)
        until(lambda: len(slow_bmc.requests) >= 4, "a query after `off`")
        slow_bmc.set_power(on=False)
        assert result.result().fenced


def test_fence_two_power_supplies_needs_both_off(bmc: Bmc, tmp_path: Path, fence: Fences) -> None:
    with Bmc(tmp_path / "second") as second:
        first = bmc.device(HOST)
        both = replace(first, options=(*first.options, *second.device(HOST).options))
        second.set_failing(failing=True)
        assert not fence(both).fence(TIMEOUT).fenced
        second.set_failing(failing=False)
        assert fence(both).fence(TIMEOUT).fenced
        assert (bmc.on, second.on) == (False, False)


OTHER_DAEMON = """
import sys
from pathlib import Path
from checkpointd.util.fence_device import FenceDevice
from checkpointd.ha.fencing.base import FenceTarget
from checkpointd.ha.fencing.device import DeviceFence
host, options, run_dir = sys.argv[1:]
target = FenceTarget("uuid", "db", None, host, "a1", alive_ns=0)
device = FenceDevice((host,), "fence_ipmilan", (Path(options),))
sys.exit(not DeviceFence([device], target, Path(run_dir)).fence(60).fenced)
"""


def test_fence_several_guests_and_daemons_power_off_once(bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    device = bmc.device(HOST)
    late, *others = [fence(device) for _ in range(5)]
    with ThreadPoolExecutor(len(others)) as pool:
        assert all(pool.map(lambda each: each.fence(TIMEOUT).fenced, others))
    bmc.set_power(on=True)  # an operator starts the host again
    assert late.fence(TIMEOUT).fenced
    subprocess.run([sys.executable, "-c", OTHER_DAEMON, HOST, device.options[0], tmp_path / "run"], check=True)
    assert (len(bmc.requests), bmc.on) == (4, True)


def test_fence_earlier_success_does_not_count_for_a_later_boot(bmc: Bmc, fence: Fences) -> None:
    device = bmc.device(HOST)
    other_boot = fence(device, boot="a2")  # created first, so that only the boot ID differs
    assert fence(device).fence(TIMEOUT).fenced
    bmc.set_power(on=True)
    assert other_boot.fence(TIMEOUT).fenced
    bmc.set_power(on=True)
    assert fence(device, boot="a2").fence(TIMEOUT).fenced, "a session after the power-off, with a reused boot ID"
    assert (bmc.off_requests, bmc.on) == (3, False)


def test_fence_unusable_run_directory_still_powers_off(bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    (tmp_path / "run").touch()
    assert fence(bmc.device(HOST)).fence(TIMEOUT).fenced


def test_fence_result_that_another_user_could_forge_is_ignored(bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    first, second = fence(bmc.device(HOST)), fence(bmc.device(HOST))
    assert first.fence(TIMEOUT).fenced
    bmc.set_power(on=True)
    (tmp_path / "run" / "fence").chmod(0o777)
    assert (second.fence(TIMEOUT).fenced, bmc.on) == (True, False)


def test_fence_hung_lock_holder_does_not_block_for_ever(bmc: Bmc, fence: Fences, tmp_path: Path) -> None:
    (tmp_path / "run" / "fence").mkdir(0o700, parents=True)
    (tmp_path / "run").chmod(0o700)
    with (tmp_path / "run" / "fence" / f"{HOST}.off.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        timeouts = (0.7 * 3**n for n in range(5))  # longer ones for a busy machine
        assert any(fence(bmc.device(HOST)).fence(timeout).fenced for timeout in timeouts)


def test_check_is_shared_and_never_switches(bmc: Bmc, fence: Fences) -> None:
    device = bmc.device(HOST)
    assert [each.check() for each in [fence(device) for _ in range(3)]] == [None] * 3
    assert bmc.requests == ["get power"]
    bmc.set_power(on=False)
    assert "the device belongs to another host" in str(fence(device).check())
    assert "`status` failed (exit code 1)" in str(fence(bmc.device(HOST, password="wrong")).check())
    assert set(bmc.requests) == {"get power"}


def test_misspelt_option_is_reported_and_nothing_is_switched(bmc: Bmc, fence: Fences) -> None:
    misspelt = fence(bmc.device(HOST, pasword=PASSWORD))
    problem = misspelt.check()
    assert problem is not None
    assert problem.code == "fence-misconfigured"
    assert "line 8 is not an option of fence_ipmilan (the closest is `password`)" in problem.message
    assert not misspelt.fence(TIMEOUT).fenced
    assert bmc.requests == []


def test_fence_earlier_success_does_not_count_for_a_session_that_has_continued(
    bmc: Bmc, fence: Fences, tmp_path: Path
) -> None:
    """The device was that of another host, for example, and has been corrected since."""
    uuid = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
    failovers = FailoverLog(OwnershipStore(tmp_path))
    secondary = Fencer(uuid, failovers, lambda *_: fence(bmc.device(HOST)), TIMEOUT, Clock())
    secondary.start_session(DomainInfo(uuid, 4, "web", 64, 64, "xen", HostIdentity("a1", 0, 0)), HOST)
    assert fence(bmc.device(HOST)).fence(TIMEOUT).fenced
    bmc.set_power(on=True)
    last_contact_ns = time.monotonic_ns()
    assert secondary.fence(1, 2, 8, last_contact_ns).result.fenced
    assert not bmc.on
