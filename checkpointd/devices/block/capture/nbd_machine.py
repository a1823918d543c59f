"""Decides when a supervisor starts or kills a guest's NBD server, detaches the mirror, and exits. Pure.

The driver, nbd_monitor.py, polls the host and performs the returned actions in order. If an action fails, it skips the
rest, and the next poll decides again.

    observation                                       actions
    a newer supervisor is running                     none; EXIT once the engine is done
    engine done, and no write log or SIGTERM          REMOVE, EXIT
    mirror failed for DETACH_DELAY s                  DETACH, KILL
    server stopped for STOPPED_TIMEOUT s              KILL
    write log configured, and no server               START, at most once per RESTART_INTERVAL s
    START has failed                                  DETACH; also REMOVE, EXIT once the engine is done

So a supervisor exits only if it has a successor, or if no guest write depends on the NBD server.
"""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import Final

RESTART_INTERVAL: Final = 1.0  # s; limits the load of a server that crashes on every start
STOPPED_TIMEOUT: Final = 1.0  # s; the kernel drops the connection to an unresponsive server after the same time
DETACH_DELAY: Final = 2.0  # s; a running engine detaches a failed mirror sooner, and then has less to resync


class ServerState(Enum):
    ABSENT = "there is no server process"
    RUNNING = "the server is starting or serving"
    STOPPED = "the server was stopped by a signal or a debugger"


class NbdAction(Enum):
    START = "start a server, and connect the NBD devices to it"
    KILL = "send SIGKILL to the server"
    DETACH = "put the guest's disks directly on their volumes; a resync follows"
    REMOVE = "detach the mirror, stop the server, and delete the write log"
    EXIT = "stop supervising"


@dataclass(frozen=True, slots=True)
class NbdObservation:
    """The state of a guest's NBD server, mirror, engine and supervisor at one poll."""

    server: ServerState
    _: KW_ONLY
    configured: bool = True  # the write log exists
    mirror_failed: bool = False  # a mirror has had an error, so the kernel blocks the guest's writes
    superseded: bool = False  # the supervisor of a later engine is running
    engine_done: bool = False  # the engine has detached or died, and nothing is left to do for it
    terminating: bool = False  # the supervisor received SIGTERM after the engine was gone


class NbdMachine:
    """The state machine for one guest's NBD server. `now` is in seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._next_start = -math.inf
        self._stopped_since = self._failed_since = math.inf  # inf: the condition does not hold
        self._engine_done = False

    def observe(self, seen: NbdObservation, now: float) -> list[NbdAction]:
        """Return the supervisor's actions after a poll, such as to start the server or to detach the mirror."""
        self._engine_done = seen.engine_done
        self._stopped_since = min(self._stopped_since, now) if seen.server is ServerState.STOPPED else math.inf
        self._failed_since = min(self._failed_since, now) if seen.mirror_failed else math.inf
        if seen.superseded:
            return [NbdAction.EXIT] if seen.engine_done else []
        if seen.engine_done and (seen.terminating or not seen.configured):
            return [NbdAction.REMOVE, NbdAction.EXIT]
        if now - self._failed_since >= DETACH_DELAY:
            return [NbdAction.DETACH, NbdAction.KILL]  # a server that still runs is unresponsive
        if now - self._stopped_since >= STOPPED_TIMEOUT:
            return [NbdAction.KILL]
        if seen.configured and seen.server is ServerState.ABSENT and now >= self._next_start:
            self._next_start = now + RESTART_INTERVAL
            return [NbdAction.START]
        return []

    def start_failed(self) -> list[NbdAction]:
        """Return the actions after a failed START. They detach the mirror, so that the guest's writes do not block."""
        return [NbdAction.DETACH, *[NbdAction.REMOVE, NbdAction.EXIT] * self._engine_done]
