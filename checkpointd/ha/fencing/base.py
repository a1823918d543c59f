"""Defines a fence: it makes sure that the other side's guest has stopped, before this side runs it (invariant 4)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True)
class HostStatus:
    """What Fence.probe() has found out about the host of the other side's guest."""

    alive: bool | None  # whether the host lives; None: it cannot be seen from here
    engine_attached: bool | None  # whether an engine is attached to the guest; None: the host did not say
    detail: str  # what was found, in words for people
    # Whether the guest goes on without the engine of the session: another engine has attached since, or the guest has
    # rebooted and waits for one.
    another_engine: bool = False


@dataclass(frozen=True, slots=True)
class FenceResult:
    fenced: bool  # whether there is proof that the old guest has stopped and cannot send
    detail: str  # for people: the proof, or why the fence failed and what to do


class Fence(Protocol):
    """Stops one guest of the other side, or proves that it is gone. Made when a session begins, while the other side is
    alive.
    """

    def trouble(self) -> str:
        """Return why fence() would fail, as far as that is known without trying anything; "": no reason is known."""
        return ""

    def check(self) -> str:
        """Try as much of the fence as does not touch the old guest. Return why fence() would fail; "": it would not, or
        nothing can be tried. May take many seconds. Call it on a thread of its own: fence() and close() end it.
        """
        return ""

    def probe(self, timeout: float) -> HostStatus:
        """Find out whether the old guest's host lives, and change nothing there. Takes `timeout` seconds at most."""
        ...

    def fence(self, timeout: float) -> FenceResult:
        """Destroy the old guest or prove that it is gone, within `timeout` seconds. Never raises."""
        ...

    def close(self) -> None: ...


class NoFence(Fence):
    """The fence under --unsafe-no-fencing: stops nothing and claims success, so that the guest may run twice."""

    def probe(self, timeout: float) -> HostStatus:
        return HostStatus(None, None, "not looked at: --unsafe-no-fencing")

    def fence(self, timeout: float) -> FenceResult:
        return FenceResult(True, "NOT FENCED: --unsafe-no-fencing; the old guest may still run")

    def close(self) -> None:
        pass
