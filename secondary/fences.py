"""Chooses the fence that stops an old guest, and tells a preflight (`checkpointd check`) which one it would be."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.ha.fencing.base import NoFence
from checkpointd.ha.fencing.command import CommandFence, whom
from checkpointd.util.domain import HostIdentity
from checkpointd.util.errors import FenceError
from checkpointd.util.proc import boot_id, is_this_boot

if TYPE_CHECKING:
    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.hypervisor.base import DomainInfo, Hypervisor


class Way(Enum):
    """The ways to make sure that the old guest has stopped."""

    NONE_WANTED = auto()  # --unsafe-no-fencing
    PROCESS = auto()  # the guest's host is a process of this machine
    COMMAND = auto()  # --fence-command switches the guest's machine off
    NO_WAY = auto()  # nothing stops the old guest, so nothing is activated


def way_to_fence(options: SecondaryOptions, hypervisor: Hypervisor, host_boot: str) -> Way:
    """Choose how to stop a guest on the machine whose boot ID is `host_boot`. A process can be stopped only if it is on
    this machine.
    """
    if options.unsafe_no_fencing:
        return Way.NONE_WANTED
    if hypervisor.process_fence is not None and host_boot == boot_id():
        return Way.PROCESS
    return Way.COMMAND if options.fence_command else Way.NO_WAY


def ended_by_fence(options: SecondaryOptions, hypervisor: Hypervisor, host: HostIdentity) -> HostIdentity:
    """Return what a fence of a guest on `host` ends: the whole machine if a command switches it off, otherwise only
    `host`.
    """
    if way_to_fence(options, hypervisor, host.boot_id) is Way.COMMAND:
        return HostIdentity(host.boot_id, 0, 0)
    return host


def fence_of(options: SecondaryOptions, hypervisor: Hypervisor, info: DomainInfo, address: str) -> Fence:
    """Make the fence of a guest whose primary is at `address`. Raises FenceError, which says what is missing."""
    match way_to_fence(options, hypervisor, info.host.boot_id):
        case Way.NONE_WANTED:
            return NoFence()
        case Way.PROCESS:
            assert hypervisor.process_fence is not None, "it is the way"
            return hypervisor.process_fence(info.host)
        case Way.COMMAND:
            assert options.fence_command is not None, "it is the way"
            whose = whom(info.uuid, info.name, info.domid, address, info.host.boot_id)
            return CommandFence(options.fence_command, whose, options.fence_check)
        case Way.NO_WAY if hypervisor.process_fence is not None and is_this_boot(info.host.boot_id):
            raise FenceError(
                f"nothing here can stop {info.name}, which is a process in another container of this machine: run this "
                "secondary where that guest runs"
            )
        case Way.NO_WAY:
            raise FenceError(
                f"nothing here can stop {info.name} on {address}: give --fence-command, a command that "
                "switches that machine off, or --unsafe-no-fencing, which activates without"
            )
