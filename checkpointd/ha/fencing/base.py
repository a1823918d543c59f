"""The interface of a fence, which ensures that the peer's guest has stopped before this host runs it (invariant 4)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from checkpointd.util.problem import Problem


@dataclass(frozen=True, slots=True)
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

        May take many seconds, so call it on a separate thread. fence() and close() cancel it.
        """
        return None

    def probe(self, timeout: float) -> HostProbe:
        """Determine within `timeout` seconds whether the old guest's host is alive. Changes nothing there."""
        ...

    def fence(self, timeout: float) -> FenceResult:
        """Destroy the old guest or prove that it is gone, within `timeout` seconds. Never raises."""
        ...

    def close(self) -> None: ...


class NoFence(Fence):
    """The fence for --unsafe-no-fencing. It stops nothing and reports success, so the guest may run twice."""

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(None, None, "not probed: --unsafe-no-fencing")

    def fence(self, timeout: float) -> FenceResult:
        return FenceResult(True, "NOT FENCED: --unsafe-no-fencing; the old guest may still run")

    def close(self) -> None:
        pass
