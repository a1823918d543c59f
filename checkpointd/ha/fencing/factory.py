"""Selects the fence for a peer host from the options, which are the same for both daemons."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from checkpointd.ha.fencing.base import FenceTarget, HostFence
from checkpointd.ha.fencing.command import CommandFence
from checkpointd.ha.fencing.device import DeviceFence
from checkpointd.util.fence_device import FenceDevice, normalized_address
from checkpointd.util.problem import Problem


class FenceOptions(Protocol):
    """The part of a daemon's options that selects a fence."""

    @property
    def fence_devices(self) -> tuple[FenceDevice, ...]: ...
    @property
    def fence_command(self) -> tuple[str, ...] | None: ...
    @property
    def fence_check(self) -> tuple[str, ...] | None: ...
    @property
    def run_dir(self) -> Path: ...


def host_fence(
    options: FenceOptions, target: FenceTarget, cancelled: Callable[[], bool] = lambda: False
) -> HostFence | None:
    """Return a fence with the target's devices, or else with --fence-command; None if neither is configured."""
    address = normalized_address(target.address)
    if devices := [device for device in options.fence_devices if address in device.addresses]:
        return DeviceFence(devices, target, options.run_dir, cancelled)
    if options.fence_command is not None:
        return CommandFence(options.fence_command, target, options.fence_check, cancelled)
    return None


def no_fence(address: str) -> Problem:
    """Return the problem that neither a fence device nor --fence-command is configured for the host at `address`."""
    return Problem(
        "no-fence",
        f"No fence is configured for {address}.",
        f'Add a [[fence]] table with host = "{address}" to the configuration file, or set --fence-command.',
    )
