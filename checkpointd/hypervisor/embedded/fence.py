"""Fences the host of an embedded guest, which is a process on this machine. See Fence in ha/fencing/base.py."""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from checkpointd.ha.fencing.base import Fence, FenceResult, HostProbe
from checkpointd.hypervisor.base import HostIdentity
from checkpointd.hypervisor.embedded import protocol
from checkpointd.util import syscalls
from checkpointd.util.errors import HypervisorError
from checkpointd.util.fs import is_listening
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, open_pidfd, proc_shows_own_namespace

FIRST_REPLY_TIMEOUT = 1.0  # s; a host replies within a millisecond, unless it is stopped
# After a reboot the guest moves to the directory of the next free domid, and another host may claim the old one.
SOCKET_REUSED: Final = "control-socket-reused"


class EmbeddedFence(Fence):
    """Stops the host of one embedded guest, and with it the guest.

    The host counts as fenced only after its process has exited, which ends the guest's threads and closes its socket. A
    pidfd of the host is held from the start of the session. fence() requests the destruction of the guest, kills the
    host if that fails, and waits on the pidfd.
    """

    def __init__(self, host: HostIdentity) -> None:
        self._host = host
        self._here = host.boot_id == boot_id()  # on this machine, and in the current boot
        self._pidfd = open_pidfd(host) if self._here else None  # None although _here: the host had already exited
        reply = None if self._pidfd is None else self._request("info", FIRST_REPLY_TIMEOUT)
        # The number of this session's engine; None: unknown.
        self._engine = int(reply["engine"]) if isinstance(reply, dict) else None

    def probe(self, timeout: float) -> HostProbe:
        if not self._here:
            return HostProbe(
                alive=None, engine_attached=None, detail="the host is on another machine, or belongs to an earlier boot"
            )
        if self._gone(0):
            return HostProbe(alive=False, engine_attached=False, detail=f"the host (pid {self._host.pid}) has exited")
        reply = self._request("info", timeout)
        if isinstance(reply, Problem):
            # A missing socket proves nothing if it was never reachable, for example from another mount namespace.
            reached = self._engine is not None
            if reached and (reply.code == SOCKET_REUSED or not is_listening(Path(self._host.control))):
                return HostProbe(
                    alive=True,
                    engine_attached=False,
                    detail="the host is running, and its guest has rebooted",
                    another_engine=True,
                )
            return HostProbe(
                alive=True,
                engine_attached=None,
                detail=f"the host process (pid {self._host.pid}) exists. {str(reply).removesuffix('.')}",
            )
        engine = int(reply["engine"])
        another = engine != 0 and self._engine not in (None, engine)
        which = "another" if another else "an" if engine else "no"
        detail = f"the host is running, {which} engine is attached, step {reply['step']}"
        return HostProbe(alive=True, engine_attached=engine != 0, detail=detail, another_engine=another)

    def fence(self, timeout: float) -> FenceResult:
        host = self._host
        if not self._here:
            return FenceResult(
                False,
                "the guest's host is on another machine, or belongs to an earlier boot, and cannot be stopped from "
                "here. Make sure that it is off, then run `checkpointd failover --force`",
            )
        if self._gone(0):
            return FenceResult(True, f"the host (pid {host.pid}) had exited")
        deadline = time.monotonic() + timeout
        # Half of the time for the request; the other half is needed to kill a host that is stopped or hung.
        failed = isinstance(self._request("destroy", timeout / 2), Problem)
        how = "was killed" if failed else "destroyed the guest on request"
        if failed or not self._gone(timeout / 4):
            assert self._pidfd is not None, "it was not gone"
            if not proc_shows_own_namespace():  # another process may have its pid by now
                return FenceResult(
                    False,
                    f"the host (pid {host.pid}) is unresponsive, and cannot be identified: /proc belongs to another "
                    "PID namespace. Run `mount -t proc proc /proc`, and restart this daemon",
                )
            try:
                syscalls.pidfd_send_signal(self._pidfd, signal.SIGKILL)
            except ProcessLookupError:
                pass  # it has exited meanwhile, which is detected below
            except PermissionError:
                return FenceResult(
                    False, f"the host (pid {host.pid}) belongs to another user. Stop it, or run as that user or root"
                )
        if self._gone(max(0.0, deadline - time.monotonic())):
            return FenceResult(True, f"the host (pid {host.pid}) {how} and has exited")
        return FenceResult(False, f"the host (pid {host.pid}) did not exit within {timeout:g} s. Kill it, then retry")

    def close(self) -> None:
        if self._pidfd is not None:
            os.close(self._pidfd)
        self._pidfd = None
        self._here = False  # a closed fence must not report success

    def _gone(self, timeout: float) -> bool:
        """Wait up to `timeout` s for the guest's host process to exit, and return whether it has, reaped or not."""
        if self._pidfd is None:
            return True
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(timeout * 1000))

    def _request(self, op: str, timeout: float) -> dict[str, Any] | Problem:
        """Send the request `op` to the guest's host process. Returns the reply, or the reason why there is none."""
        if not self._host.control:
            return Problem(
                "no-control-socket",
                "The guest's host has no control socket, so its state is unknown.",
                "If the guest does not respond, kill that process.",
            )
        try:
            with closing(protocol.connect(Path(self._host.control), timeout)) as connection:
                if protocol.peer(connection) != self._host.pid:
                    return Problem(
                        SOCKET_REUSED,
                        "The guest's host no longer owns its control socket, so its state is unknown.",
                        "Check `checkpointd guest list`.",
                    )
                return protocol.call(connection, {"op": op})[0]
        except (OSError, HypervisorError) as error:
            return Problem(
                "host-unresponsive",
                f"The guest's host is unresponsive ({str(error).rstrip('.')}).",
                f"If that process is stopped, resume it with `kill -CONT {self._host.pid}`.",
            )
