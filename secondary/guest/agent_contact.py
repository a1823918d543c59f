"""Whether this host's agent could complete a failover, according to its polls of the secondary."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem

AGENT_DOWN: Final = Problem(
    "agent-unreachable",
    "The standby's agent is down or hangs, so the guest would not fail over.",
    "Run `systemctl restart checkpointd` on that host.",
)


class AgentContact:
    """Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last: tuple[Problem | None, int] = AGENT_DOWN, 0  # the result of the last poll, and when it expires

    def polled(self, obstacle: Problem | None, valid_ns: int) -> None:
        """Take the arguments of an AgentPoll."""
        problem = obstacle and replace(obstacle, message=f"The standby could not take over. {obstacle.message}")
        self._last = problem, self._clock() + valid_ns

    def problem(self) -> Problem | None:
        """Return why the agent is not known to be able to claim a guest now."""
        problem, expires_ns = self._last
        return problem if self._clock() < expires_ns else AGENT_DOWN
