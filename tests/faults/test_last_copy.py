"""The replica must not be invalidated when the guest's host process dies or stalls, because it is the last copy."""

from __future__ import annotations

import ctypes
import errno
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from checkpointd.util import syscalls
from checkpointd.wire.messages import FromPrimary, Invalidate
from tests.support.harness.clock import NEVER_NS, ON_REQUEST_NS
from tests.support.harness.processes import stop_process
from tests.support.rigs.pair import LIMIT, MS, Engine, Guest, Pair, Secondary

PIDFD_GETFD = 438  # system call number, the same on every architecture


def block_epoch_loop(engine: Engine) -> tuple[threading.Event, threading.Event]:
    """Block the epoch loop after it has polled the guest, with no epoch in flight. Return two events: the loop sets the
    first when it blocks, and the second unblocks it. No further epoch starts.
    """
    blocked, unblock = threading.Event(), threading.Event()
    service, end_iteration = engine.service, engine.service._end_iteration

    def held() -> None:
        end_iteration()
        if service._events.empty() and service._stats.committed == engine.epoch - 1:
            blocked.set()
            assert unblock.wait(LIMIT)

    # On a slow machine, the next epoch would always start before the previous one is committed. And any late event
    # would start one after the block, which would wait for a dead guest until the suspend timeout.
    engine.machine._next_arena = lambda: None  # type: ignore[method-assign]
    engine.service._end_iteration = held  # type: ignore[method-assign]  # the tap
    return blocked, unblock


def deliver_invalidation_instantly(engine: Engine, secondary: Secondary, guest: Guest) -> None:
    """Simulate a control link without latency: an invalidation takes effect before the loop continues."""
    link = engine.service._control
    send = link.send

    def sent(message: FromPrimary) -> bool:
        taken = send(message)
        if isinstance(message, Invalidate):
            secondary.wait(guest, "invalidated")
        return taken

    link.send = sent  # type: ignore[method-assign]  # the tap


@contextmanager
def sockets_kept_open(pid: int) -> Iterator[None]:
    """Keep the sockets between process `pid` and its engine open during the block, even if the process is killed. The
    kernel does the same while it unmaps a large guest.
    """
    with ExitStack() as stack:
        process = syscalls.pidfd_open(pid)
        stack.callback(os.close, process)
        copies = []
        for fd in Path(f"/proc/{pid}/fd").iterdir():
            if os.readlink(fd).startswith("socket:"):
                number = ctypes.CDLL(None, use_errno=True).syscall(PIDFD_GETFD, process, int(fd.name), 0)
                if number < 0 and ctypes.get_errno() in (errno.EPERM, errno.ENOSYS):
                    pytest.skip(f"pidfd_getfd() fails here: {os.strerror(ctypes.get_errno())}")
                copies.append(stack.enter_context(socket.socket(fileno=number)))
                if copies[-1].family is not socket.AF_UNIX:
                    copies.pop().close()  # the guest's service socket, whose address the secondary needs
        assert copies
        yield


@pytest.mark.parametrize("unmapping", [False, True])
@pytest.mark.expiring("hypervisor.embedded.domain.ALIVE_TIMEOUT", "hypervisor.embedded.domain.MAP_TIMEOUT")
def test_primary_stopped_as_the_guest_dies_allows_failover(pair: Pair, unmapping: bool) -> None:
    guest, secondary, engine = pair.protected()
    deliver_invalidation_instantly(engine, secondary, guest)
    blocked, unblock = block_epoch_loop(engine)
    assert blocked.wait(LIMIT)
    with ExitStack() as stack:
        stack.callback(unblock.set)  # also after a skip
        if unmapping:
            stack.enter_context(sockets_kept_open(guest.process.pid))
        guest.kill()
        engine.service.stop()
        unblock.set()
        engine.wait("stopping", "stopped")
        engine.clock.expire(lambda: engine.thread.over, "the engine's exit")
        secondary.expire(guest, "invalidated", "active")
    assert secondary.state(guest) == "active"


@pytest.mark.expiring("hypervisor.embedded.domain.ALIVE_TIMEOUT", "hypervisor.embedded.domain.MAP_TIMEOUT")
def test_primary_with_stalled_guest_keeps_the_replica(pair: Pair) -> None:
    """The guest's host process is stopped or starved, so the replica may be the only usable copy."""
    guest, secondary, engine = pair.protected(
        stall_timeout=ON_REQUEST_NS, peer_timeout=NEVER_NS, suspend_timeout=200 * MS
    )
    stop_process(guest.process.pid)
    try:
        engine.clock.expire(
            lambda: engine.thread.over or secondary.state(guest) in ("invalidated", "active"), "the engine's exit"
        )
        assert secondary.state(guest) != "invalidated"
    finally:
        os.kill(guest.process.pid, signal.SIGCONT)
