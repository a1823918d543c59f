"""Lets a guest run on without its standby, once that standby is proved gone (--standby-loss run). (Pure.)"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.states import State

if TYPE_CHECKING:
    from checkpointd.primary.machine.machine import Protection


class StandbyProof:
    """Has a silent standby's process looked for, and opens the guest's output once that process has exited. Does
    nothing without --standby-loss run.
    """

    def __init__(self, machine: Protection) -> None:
        self._machine = machine
        self._looked_ns = machine.now  # when the process was last looked for

    def lost(self) -> None:
        """Look for the standby's process now, because the standby has just fallen silent."""
        if self._machine.policy.run_without_standby:
            self._look()

    def tick(self) -> None:
        """Look for the process of a standby that is silent, again and again."""
        machine = self._machine
        if (
            machine.policy.run_without_standby
            and (machine.state is State.HOLDING or (machine.state is State.CONNECTING and machine.output.shut))
            and machine.now - self._looked_ns > machine.policy.look_every_ns
        ):
            self._look()

    def looked(self, event: e.StandbyGone) -> None:
        """Take the answer: let the guest run on if the standby is gone."""
        machine = self._machine
        if machine.state not in (State.HOLDING, State.CONNECTING) or not machine.policy.run_without_standby:
            return
        if event.proved:
            machine.enter(State.UNPROTECTED, "the secondary is gone")
            machine.open(f"--standby-loss run, and {event.detail}")
        else:
            machine.tell(event, f"output stays shut: the secondary may still live ({event.detail})")

    def _look(self) -> None:
        self._looked_ns = self._machine.now
        self._machine.do(e.ProveStandbyGone())
