"""Helpers for the host processes of embedded guests: ports, and waiting for a step, a stop or an exit."""

from __future__ import annotations

import os
import select
import time
from contextlib import suppress

from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util import syscalls
from deploy.demos.rig import Rig

PATIENCE = 60.0  # s; generous, and only reached by a failing test
SECOND = 1_000_000_000  # ns


def free_port() -> int:
    """A UDP port for a guest's address."""
    return Rig.udp_port()


def wait_exit(pid: int, kill: int | None = None) -> None:
    """Wait until the process `pid` has exited, reaped or not."""
    try:
        pidfd = syscalls.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        if kill is not None:
            with suppress(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, kill)
        assert select.select([pidfd], [], [], PATIENCE)[0]
    finally:
        os.close(pidfd)


def wait_step(info: DomainInfo, step: int) -> None:
    """Wait until the guest has reached this step. Each poll is a round trip to its host."""
    deadline = time.monotonic() + PATIENCE
    while toolstack.query(info).step < step:
        assert time.monotonic() < deadline, f"the guest did not reach step {step}"
