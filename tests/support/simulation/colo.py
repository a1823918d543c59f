"""The start and the end of COLO, by the real ColoPolicy and SecondaryVmMachine, in place of both colo_driver.py.

The secondary VM matches no output, so checkpoints continue as in Remus.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, assert_never

from checkpointd.primary.colo.policy import ColoPolicy, colo_obstacle
from checkpointd.primary.machine import events as e
from checkpointd.secondary.colo import machine as colo
from checkpointd.wire import messages as m
from tests.support.simulation.event_loop import LATENCY, SECOND

if TYPE_CHECKING:
    from tests.support.simulation.primary import Engine
    from tests.support.simulation.secondary import Secondary

DOMAIN_CREATION_NS = 4 * SECOND  # the toolstack builds a domain, and the replica is copied into it


class ColoMode:
    """Requests the secondary VM for an engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.policy = ColoPolicy(engine.machine.policy.interval.ns)

    def tick(self) -> m.ColoRequest:
        """Advance the policy, and return the request to send."""
        engine, machine = self._engine, self._engine.machine
        self.policy.tick(colo_obstacle(machine), engine.loop.now)
        engine.handle(e.ColoUseChanged(in_use=not self.policy.has_left))
        return m.ColoRequest(self.policy.attempt)


class SecondaryVm:
    """Takes the place of the replica's domain, which has to be built again afterwards."""

    def __init__(self, secondary: Secondary) -> None:
        self._secondary = secondary
        self.machine = colo.SecondaryVmMachine(secondary.machine)
        self._domain_ready_ns = 0

    @property
    def domain_wait(self) -> float:
        """The seconds until the replica is back in a domain."""
        return max(0, self._domain_ready_ns - self._secondary.loop.now) / SECOND

    def handle(self, event: colo.VmEvent) -> None:
        for step in self.machine.handle(event):
            match step:
                case colo.OpenVm():
                    self._post(colo.VmOpened())
                case colo.RollBack():
                    self._post(colo.RolledBack(self._secondary.machine.committed or 0))
                case colo.CloseVm():
                    self._domain_ready_ns = self._secondary.loop.now + DOMAIN_CREATION_NS
                    self._post(colo.VmClosed())
                case colo.StartComparison() | colo.StopComparison():
                    pass
                case colo.PauseVm() | colo.ReportEnd():
                    raise NotImplementedError(step)  # they follow an output ack
                case _:
                    assert_never(step)

    def _post(self, event: colo.VmEvent) -> None:
        self._secondary.after(LATENCY, lambda: self.handle(event))
