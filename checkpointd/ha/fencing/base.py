"""The interface of a fence, which ensures that the peer's guest has stopped before this host runs it (invariant 4)."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from checkpointd.util.problem import Problem

CHECK_TIMEOUT: Final = 30.0  # s; ipmitool takes 20 s to report an unreachable BMC, and the operator should see that


@dataclass(frozen=True, slots=True, kw_only=True)
class HostProbe:
    """The result of Fence.probe(): the state of the host that runs the peer's guest."""

    alive: bool | None  # None: it cannot be determined from here
    engine_attached: bool | None  # whether an engine is attached to the guest; None: the host did not report it
    detail: str  # for the operator
    # The guest continues without the session's engine: another engine has attached, or the guest has rebooted and waits
    # for one.
    another_engine: bool = False


@dataclass(frozen=True, slots=True)
class FenceResult:
    fenced: bool  # whether there is proof that the old guest has stopped and cannot send
    detail: str  # for the operator: the proof, or why fencing failed


class Fence(Protocol):
    """Stops one guest of the peer, or proves that it is gone. Created at the start of a session, while the peer is
    alive.
    """

    def precheck(self) -> Problem | None:
        """Return why fence() would fail, as far as that can be determined without running anything."""
        return None

    def check(self) -> Problem | None:
        """Test the fence without affecting the old guest, and return why fence() would fail.

        May take many seconds, so call it on a separate thread. close() cancels it.
        """
        return None

    def probe(self, timeout: float) -> HostProbe:
        """Determine within `timeout` seconds whether the old guest's host is alive. Changes nothing there."""
        ...

    def begin_attempt(self, alive_ns: int, cancelled: Callable[[], bool]) -> None:
        """Set the parameters of the next call of fence(). A fence may ignore those that it does not need.

        `alive_ns`: when the peer's host was last known to be alive; a power-off before that time is no proof.
        `cancelled` is polled during fence(), and aborts it by returning True.
        """
        return

    def fence(self, timeout: float) -> FenceResult:
        """Destroy the old guest or prove that it is gone, within `timeout` seconds. Never raises."""
        ...

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class FenceTarget:
    """The peer host that is fenced for one guest."""

    uuid: str  # of the guest
    name: str
    domid: int | None  # None: the guest has no domain there
    address: str  # IP address of the host
    boot_id: str  # of the host, as util.proc.boot_id() returns it there
    # By time.monotonic_ns(): when a message from that boot had been received. Earlier results do not apply to it.
    alive_ns: int = field(default_factory=time.monotonic_ns)


class HostFence(Fence):
    """A fence that the operator has configured for another host. str() returns the names of its programs."""

    testable = True  # False: check() tests nothing

    def __init__(self, target: FenceTarget, cancelled: Callable[[], bool]) -> None:
        """`cancelled` is polled during fence(), and ends it by returning True."""
        self._target = target
        self._cancelled = cancelled
        self._closed = False

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(
            alive=None, engine_attached=None, detail=f"{self._target.address} is unresponsive, and cannot be probed"
        )

    def begin_attempt(self, alive_ns: int, cancelled: Callable[[], bool]) -> None:
        self._target, self._cancelled = replace(self._target, alive_ns=alive_ns), cancelled

    def close(self) -> None:
        self._closed = True


class NoFence(Fence):
    """The fence for --unsafe-no-fencing. It stops nothing and reports success, so the guest may run twice."""

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(alive=None, engine_attached=None, detail="not probed: --unsafe-no-fencing")

    def fence(self, timeout: float) -> FenceResult:
        return FenceResult(True, "NOT FENCED: --unsafe-no-fencing; the old guest may still run")

    def close(self) -> None:
        pass
