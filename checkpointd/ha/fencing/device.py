"""Fences the peer with the devices that the [[fence]] tables of the configuration file list for its address."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from checkpointd.ha.fencing.base import CHECK_TIMEOUT, FenceResult, FenceTarget, HostFence
from checkpointd.ha.fencing.fence_agent import Deadline, FenceAgent, FenceAgentError
from checkpointd.ha.fencing.shared_result import DeviceResult, share
from checkpointd.util.fence_device import FenceDevice
from checkpointd.util.problem import Problem

STATUS_INTERVAL: Final = 0.5  # s between two queries while the power is still on; a BMC accepts few sessions
# ns for which one check serves all guests. Each guest checks once a minute, and must not reuse its own last result.
CHECK_VALID_NS: Final = 50_000_000_000


class DeviceFence(HostFence):
    """Powers the peer's host off with fence agents. A fence succeeds only once their `status` action reports off.

    All guests and daemons of this host share one power-off. A second one could hit the host after an operator has
    switched it on again.
    """

    def __init__(
        self,
        devices: Sequence[FenceDevice],
        target: FenceTarget,
        run_dir: Path,
        cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """`devices`: the peer's, in the order to try them. `cancelled` is polled, and aborts fence() if it is True."""
        super().__init__(target, cancelled)
        self._devices = devices
        self._run_dir = run_dir

    def __str__(self) -> str:
        return ", then ".join(device.agent for device in self._devices)

    def precheck(self) -> Problem | None:
        try:
            for device in self._devices:
                _agents(device)
        except FenceAgentError as error:
            return error.problem
        return None

    def check(self) -> Problem | None:
        """Check that every fence device reports the peer's host as on, and return the problem if not.

        Takes at most CHECK_TIMEOUT seconds, after waiting as long for another guest's check, whose result may be
        reused.
        """
        now_ns = time.monotonic_ns()
        oldest_ns = max(self._target.alive_ns, now_ns - CHECK_VALID_NS)
        result = share(
            self._run_dir,
            f"{self._devices[0].addresses[0]}.status",
            lambda stored: oldest_ns <= stored.time_ns <= time.monotonic_ns(),
            self._check_devices,
            Deadline.after(CHECK_TIMEOUT, lambda: self._closed),
        )
        return None if self._closed else result.problem

    def fence(self, timeout: float) -> FenceResult:
        """Power the host off, trying each device in turn for `timeout` seconds.

        If the fence of another guest is already doing so, wait for its result instead.
        """
        target, began_ns = self._target, time.monotonic_ns()

        def usable(stored: DeviceResult) -> bool:
            # A power-off proves nothing about a host that was alive after it, even if the boot ID is the same: that of
            # a container can be reused. A failure applies only to callers that have waited for it.
            oldest_ns = began_ns if stored.problem else target.alive_ns
            return stored.boot_id == target.boot_id and oldest_ns < stored.time_ns <= time.monotonic_ns()

        waiting = Deadline.after(timeout * len(self._devices) + STATUS_INTERVAL, self._cancelled)
        result = share(
            self._run_dir, f"{self._devices[0].addresses[0]}.off", usable, lambda: self._power_off(timeout), waiting
        )
        if result.problem:
            return FenceResult(False, result.problem.message.removesuffix("."))
        return FenceResult(True, result.proof)

    def _power_off(self, timeout: float) -> DeviceResult:
        target, failures = self._target, []
        for device in self._devices:
            try:
                off_ns = _cut_power(_agents(device), Deadline.after(timeout, self._cancelled))
            except FenceAgentError as error:
                failures.append(str(error))
            else:
                proof = f"{device.agent} reports that {target.address} is off"
                return DeviceResult(target.boot_id, off_ns, None, ". Before that: ".join([proof, *failures]))
        return DeviceResult(target.boot_id, time.monotonic_ns(), Problem("fence-failed", ". ".join(failures)))

    def _check_devices(self) -> DeviceResult:
        deadline, problem = Deadline.after(CHECK_TIMEOUT, lambda: self._closed), None
        try:
            for agent in (agent for device in self._devices for agent in _agents(device)):
                agent.require_address()
                agent.validate(deadline)
                if not agent.is_on(deadline):
                    problem = Problem(
                        "fence-check-failed",
                        f"{agent} reports that {self._target.address} is off. If that host is running, the device "
                        "belongs to another host, and a failover could cause a split brain.",
                        "Check the address and the outlet in that file.",
                    )
                    break
        except FenceAgentError as error:
            problem = error.problem
        return DeviceResult(self._target.boot_id, time.monotonic_ns(), problem)


def _agents(device: FenceDevice) -> list[FenceAgent]:
    return [FenceAgent(device.agent, file) for file in device.options]


def _cut_power(agents: Sequence[FenceAgent], deadline: Deadline) -> int:
    """Power off a host, with one agent for each power supply, and wait until all report off. Raises FenceAgentError.

    Returns the monotonic time (ns) between the last `off` action and the first query.
    """
    for agent in agents:
        agent.validate(deadline)
    for agent in agents:
        agent.power_off(deadline)
    off_ns = time.monotonic_ns()
    for agent in agents:
        while agent.is_on(deadline):
            if deadline.left <= STATUS_INTERVAL:
                raise FenceAgentError(
                    "fence-failed",
                    f"{agent}: `off` succeeded, but the power was still on after {deadline.timeout:g} s",
                    "Check the fence device.",
                )
            time.sleep(STATUS_INTERVAL)
    return off_ns
