"""The supervisor's thread that keeps a guest's NBD server running. It drives the state machine of nbd_machine.py."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Final, assert_never

from checkpointd.devices.block.capture.nbd_machine import NbdAction, NbdMachine, NbdObservation
from checkpointd.devices.block.capture.nbd_server import NbdServer
from checkpointd.util.clock import Clock
from checkpointd.util.errors import CheckpointdError

log = logging.getLogger(__name__)

POLL_INTERVAL: Final = 0.2  # s; the guest's writes wait this long at most for a dead server to be noticed
MIRROR_INTERVAL: Final = 2.0  # s between two checks of a healthy mirror; each lists all device-mapper devices


class NbdMonitor:
    """Keeps one guest's NBD server running. It has its own thread, so that its calls to storage and the supervisor's
    calls to Xen cannot block each other.
    """

    def __init__(self, server: NbdServer, clock: Clock) -> None:
        self._clock = clock
        self._server = server
        self._machine = NbdMachine()
        self._engine_done = False
        self._terminating: Callable[[], bool] = lambda: False
        self._mirror_failed = False
        self._next_mirror_check = 0.0
        self._children: list[int] = []  # servers that this process has started and not reaped
        self._last_error = ""
        self._thread = threading.Thread(target=self._run, name="nbd-monitor", daemon=True)

    def start(self) -> None:
        """Take over from the guest's previous supervisor, and start the thread. A running server is not disturbed."""
        try:
            self._server.register_supervisor()
        except (CheckpointdError, OSError) as error:  # supervise the engine even so
            self._log_error(error)
        self._thread.start()

    def finish(self, terminating: Callable[[], bool]) -> None:
        """Record that the engine has exited or finished, and block until the NBD server no longer needs this
        supervisor.

        `terminating` returns whether the supervisor has received SIGTERM.
        """
        self._terminating = terminating
        self._engine_done = True
        self._thread.join()

    def _run(self) -> None:
        while True:
            try:
                if self._perform(self._machine.observe(self._observe(), self._clock() / 1e9)):
                    return
            except Exception as error:  # noqa: BLE001 - the guest's writes depend on this thread
                self._log_error(error)
            time.sleep(POLL_INTERVAL)

    def _observe(self) -> NbdObservation:
        server, now = self._server, self._clock() / 1e9
        engine_done = self._engine_done  # first: the engine's last change to the write log must be visible
        if self._mirror_failed or now >= self._next_mirror_check:
            self._next_mirror_check, self._mirror_failed = now + MIRROR_INTERVAL, False
            self._mirror_failed = server.mirror_failed()
        self._children = [pid for pid in self._children if not self._reap(pid)]
        return NbdObservation(
            server.state(),
            configured=server.configured,
            mirror_failed=self._mirror_failed,
            superseded=server.is_superseded(),
            engine_done=engine_done,
            terminating=self._terminating(),
        )

    def _perform(self, actions: list[NbdAction]) -> bool:
        """Perform the state machine's actions in order, and return whether one of them was EXIT."""
        for action in actions:
            match action:
                case NbdAction.START:
                    try:
                        self._server.start(self._children.append)
                        self._last_error = ""
                    except Exception as error:  # noqa: BLE001 - whatever the cause, the guest must not wait
                        self._log_error(error)
                        return self._perform(self._machine.start_failed())
                case NbdAction.KILL:
                    log.error(
                        "The NBD server of guest %s is unresponsive. Killing it. It is restarted automatically while "
                        "the guest's disks are replicated. If this recurs, check this host's load.",
                        self._server.uuid,
                    )
                    self._server.kill()
                case NbdAction.DETACH:
                    for device in self._server.detach():
                        log.warning("%s", self._server.describe_detach(device))
                case NbdAction.REMOVE:
                    self._server.remove(unless_superseded=True)
                case NbdAction.EXIT:
                    return True
                case _:
                    assert_never(action)
        return False

    def _reap(self, pid: int) -> bool:
        """Reap the NBD server `pid` if it has exited, and return whether it has. An unexpected exit is logged."""
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited and (code := os.waitstatus_to_exitcode(status)) and self._server.configured:
            cause = f"signal {-code}" if code < 0 else os.strerror(code)
            log.error(
                "The NBD server of guest %s has exited: %s. It is restarted automatically. If this recurs, check the "
                "kernel log.",
                self._server.uuid,
                cause,
            )
        return bool(exited)

    def _log_error(self, error: Exception) -> None:
        """Log an error, unless it repeats the previous one."""
        if str(error) != self._last_error:
            expected = isinstance(error, CheckpointdError | OSError)
            log.error(
                "Cannot run the NBD server of guest %s. Disk writes may not be replicated. This is retried "
                "automatically while the guest is protected; if it persists, fix the cause: %s",
                self._server.uuid,
                error,
                exc_info=not expected,
            )
        self._last_error = str(error)
