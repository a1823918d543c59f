"""Tracks whether this host's agent could complete a failover, from the agent's polls of the secondary."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.ha.requests import AgentPoll
from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem

AGENT_DOWN: Final = Problem(
    "agent-unreachable",
    "The standby's agent is down or hangs, so the guest would not fail over.",
    "Run `systemctl restart checkpointd` on that host.",
)


class AgentContact:
    """Keeps the agent's last poll of the secondary. The agent counts as down once that poll expires. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last = AgentPoll(AGENT_DOWN, 0), 0  # the last poll, and when it expires

    def polled(self, poll: AgentPoll) -> None:
        self._last = poll, self._clock() + poll.valid_ns

    def problem(self, uuid: str) -> Problem | None:
        """Return why the agent may be unable to claim this guest now, or None if its last poll shows that it can."""
        poll, expires_ns = self._last
        if self._clock() >= expires_ns:
            return AGENT_DOWN
        obstacle = poll.obstacle or poll.guests.get(uuid)
        return obstacle and replace(obstacle, message=f"The standby could not take over. {obstacle.message}")
