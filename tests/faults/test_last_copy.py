"""An embedded guest's host dies or stands still while its engine says INVALIDATE: the replica is the last copy."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from checkpointd.wire.messages import FromPrimary, Invalidate
from tests.support.processes import until
from tests.support.rigs.pair import LIMIT, MS, Engine, Guest, Pair, Standby

PIDFD_GETFD = 438  # number of the system call, on every architecture


def between_turns(engine: Engine) -> tuple[threading.Event, threading.Event]:
    """The epoch loop stands still after a look at the guest, with nothing in flight whose answer would come before the
    next word to it: (it does, let it go on).
    """
    stands, go_on = threading.Event(), threading.Event()
    service, observe = engine.service, engine.service._observe

    def held() -> None:
        observe()
        if service._events.empty() and service._stats.committed == engine.epoch - 1:
            stands.set()
            assert go_on.wait(LIMIT)

    engine.service._observe = held  # type: ignore[method-assign]  # the tap
    return stands, go_on


def heard_before_its_next_step(engine: Engine, standby: Standby, guest: Guest) -> None:
    """The control link is as quick as it may be: a INVALIDATE is there before the loop goes on."""
    link = engine.service._control
    send = link.send

    def sent(message: FromPrimary) -> bool:
        taken = send(message)
        if isinstance(message, Invalidate):
            standby.wait(guest, "invalidated")
        return taken

    link.send = sent  # type: ignore[method-assign]  # the tap


@contextmanager
def sockets_held(pid: int) -> Iterator[None]:
    """Keep the sockets between process `pid` and its engine open for so long, even if the process is killed. The kernel
    does the same until it has unmapped a large guest.
    """
    held = []
    process = os.pidfd_open(pid)
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        if os.readlink(fd).startswith("socket:"):
            copy = socket.socket(fileno=ctypes.CDLL(None).syscall(PIDFD_GETFD, process, int(fd.name), 0))
            held.append(copy)
            if copy.family is not socket.AF_UNIX:
                held.pop().close()  # the guest's own, whose address the standby needs
    os.close(process)
    assert held
    try:
        yield
    finally:
        for copy in held:
            copy.close()


@pytest.mark.parametrize("unmapping", [False, True])
def test_an_engine_that_is_stopped_as_its_guests_host_dies_leaves_the_guest_to_the_standby(
    pair: Pair, unmapping: bool
) -> None:
    guest, standby, engine = pair.protected()
    heard_before_its_next_step(engine, standby, guest)
    stands, go_on = between_turns(engine)
    assert stands.wait(LIMIT)
    with sockets_held(guest.process.pid) if unmapping else nullcontext():
        guest.kill()
        engine.service.stop()
        go_on.set()
        standby.wait(guest, "invalidated", "active")
    engine.thread.join()
    assert standby.state(guest) == "active"


def test_an_engine_gives_up_no_guest_that_stands_still(pair: Pair) -> None:
    """The guest's host is stopped or starved, so the copy is all that could run."""
    guest, standby, engine = pair.protected(stall_timeout=1000 * MS, suspend_timeout=200 * MS)
    os.kill(guest.process.pid, signal.SIGSTOP)
    try:
        until(lambda: engine.thread.over or standby.state(guest) in ("invalidated", "active"), "its end")
        assert standby.state(guest) != "invalidated"
    finally:
        os.kill(guest.process.pid, signal.SIGCONT)
