"""Fences the host of an embedded guest, which is a process on this machine. See Fence in ha/fencing/base.py."""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd.ha.fencing.base import Fence, FenceResult, HostStatus
from checkpointd.hypervisor.embedded import protocol
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import is_listening
from checkpointd.util.proc import boot_id, open_pidfd, proc_shows_own_namespace

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import HostIdentity

LOOK = 1.0  # s to wait for the host's first answer; it takes a millisecond, and a host that is stopped gives none


MOVED = "another host has its place by now"  # a guest that reboots moves to the place of the next free domid


class EmbeddedFence(Fence):
    """Stops the host of one embedded guest, and with it the guest.

    The host counts as fenced only once its process has been seen to exit. With the process the guest's threads and its
    socket are gone, so that the guest neither runs nor sends. To see the exit, a pidfd of the host is held from the
    beginning of the session. fence() asks the host to destroy the guest, kills the host if it does not obey, and in
    both cases waits on the pidfd until the host has exited.
    """

    def __init__(self, host: HostIdentity) -> None:
        self._host = host
        self._here = host.boot_id == boot_id()  # the host is on this machine, in this boot of it
        self._pidfd = open_pidfd(host) if self._here else None  # None although _here: the host was gone already
        answer = self._order("info", LOOK) if self._pidfd is not None else ""
        # Number of this session's engine; None: not known.
        self._engine = None if isinstance(answer, str) else int(answer["engine"])

    def probe(self, timeout: float) -> HostStatus:
        if not self._here:
            return HostStatus(None, None, "the host is on another machine, or of another boot of this one")
        if self._gone(0):
            return HostStatus(False, False, f"the host (pid {self._host.pid}) has exited")
        answer = self._order("info", timeout)
        # Where the socket could never be reached, as from a mount namespace without it, its absence says nothing.
        reached = self._engine is not None
        if reached and (answer == MOVED or (isinstance(answer, str) and not is_listening(Path(self._host.control)))):
            return HostStatus(True, False, "the host lives, and its guest has rebooted", another_engine=True)
        if isinstance(answer, str):
            return HostStatus(True, None, f"the host (pid {self._host.pid}) lives, but {answer}")
        engine = int(answer["engine"])
        another = engine != 0 and self._engine not in (None, engine)
        which = "another" if another else "an" if engine else "no"
        detail = f"the host lives, {which} engine is attached, step {answer['step']}"
        return HostStatus(True, engine != 0, detail, another_engine=another)

    def fence(self, timeout: float) -> FenceResult:
        host = self._host
        if not self._here:
            return FenceResult(
                False,
                "the guest's host is on another machine, or of another boot of this one, and cannot be stopped "
                "from here: make sure that it is off, then activate by hand",
            )
        if self._gone(0):
            return FenceResult(True, f"the host (pid {host.pid}) had exited")
        deadline = time.monotonic() + timeout
        # Half of the time for the order; a host that is stopped or stuck needs the other half to be killed.
        answer = self._order("destroy", timeout / 2)
        how = "destroyed the guest at our order" if not isinstance(answer, str) else "was killed"
        # A host that obeys should exit now: wait for that, but not for ever.
        if isinstance(answer, str) or not self._gone(timeout / 4):
            assert self._pidfd is not None, "it was not gone"
            if not proc_shows_own_namespace():  # another process may have its pid by now
                return FenceResult(
                    False,
                    f"the host (pid {host.pid}) does not obey, and cannot be told from other processes: /proc is that "
                    "of another PID namespace. Mount this one's (mount -t proc proc /proc), and start this daemon anew",
                )
            try:
                signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
            except ProcessLookupError:
                pass  # it has exited meanwhile: seen below
            except PermissionError:
                return FenceResult(
                    False, f"the host (pid {host.pid}) belongs to another user: stop it, or run as its user or root"
                )
        if self._gone(max(0.0, deadline - time.monotonic())):
            return FenceResult(True, f"the host (pid {host.pid}) {how} and has exited")
        return FenceResult(
            False, f"the host (pid {host.pid}) did not exit within {timeout:g} s: kill it, then try again"
        )

    def close(self) -> None:
        if self._pidfd is not None:
            os.close(self._pidfd)
        self._pidfd = None
        self._here = False  # a closed fence proves nothing any more

    def _gone(self, timeout: float) -> bool:
        """Return whether the host's process has exited, reaped or not. Waits for the exit for `timeout` s at most."""
        if self._pidfd is None:
            return True
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(timeout * 1000))

    def _order(self, op: str, timeout: float) -> dict[str, Any] | str:
        """Give the host an order. Returns the host's answer, or says why there is none."""
        if not self._host.control:
            return "it takes no orders"
        try:
            with closing(protocol.connect(Path(self._host.control), timeout)) as connection:
                if protocol.peer(connection) != self._host.pid:
                    return MOVED
                return protocol.call(connection, {"op": op})[0]
        except (OSError, HypervisorError) as error:
            return f"does not answer ({error})"
