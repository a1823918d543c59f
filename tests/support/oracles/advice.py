"""Follows the commands that checkpointd's messages advise, and finds advice that leads in a circle."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

# `discard` and the commands of the setup are not run, and do not count as a way out of a circle.
_CHANGING = ("switchover", "failover", "standalone", "start", "protect", "drain", "undrain", "cluster rebuild")
_READING = ("status", "runbook ")
_COMMAND = re.compile(r"`checkpointd ([^`]+)`(?: on (\w+))?")
_ANY_GUEST = re.compile(r"\b(?:GUEST|web)\b")  # in messages, and in the runbook
_PLACEHOLDER = re.compile(r"\b[A-Z]{2,}\b")
# A sentence or clause that asks for an action outside checkpointd.
_REPAIR = re.compile(
    r"(?:^|[.,;] |\bor )(?:repair|restore|replace|start|free|power|check the)\b|`systemctl ", re.IGNORECASE
)


class Step(NamedTuple):
    host: str
    command: str  # without the program's name

    def __str__(self) -> str:
        return f"{self.host}# {self.command}"


@dataclass(slots=True)
class Trail:
    advised: dict[Step, list[Step]] = field(default_factory=dict)  # by each step that was run
    exits: set[Step] = field(default_factory=set)  # the steps that ask for a repair, or advise no command
    succeeded: Step | None = None  # the command that has changed the state, and ended the trail

    @property
    def circle(self) -> list[Step]:
        """The steps from which all advice only leads back to one of them."""
        trapped = [step for step in self.advised if step not in self.exits]
        while free := [step for step in trapped if any(each not in trapped for each in self.advised[step])]:
            trapped = [step for step in trapped if step not in free]
        return trapped

    @property
    def refused_overrides(self) -> list[Step]:
        """The advised overrides, if each was refused with advice that leads back to it. Unlike `circle`, this accepts
        no repair that another step offers: an override is for a host that cannot be repaired.
        """
        overrides = [step for step in self.advised if "--force" in step.command]
        trapped = all(step not in self.exits and step in self._reachable(step) for step in overrides)
        return overrides if trapped and not self.succeeded else []

    def _reachable(self, start: Step) -> set[Step]:
        found = set(self.advised[start])
        while further := {each for step in found for each in self.advised.get(step, ())} - found:
            found |= further
        return found


def follow(first: Iterable[Step], guest: str, hosts: Collection[str], run: Callable[[Step], tuple[int, str]]) -> Trail:
    """Run the `first` steps, and each command that an output advises, until one has changed the state.

    `hosts`: those that are on. `run` returns a step's exit code and output.
    """
    trail, pending = Trail(), list(first)
    while pending:
        if (step := pending.pop(0)) in trail.advised:
            continue
        code, output = run(step)
        if code == 0 and step.command.startswith(_CHANGING) and "Nothing was changed" not in output:
            trail.succeeded = step
            break
        text = _ANY_GUEST.sub(guest, " ".join(output.split()))
        trail.advised[step] = advised = [
            Step(host if host in hosts else step.host, command)
            for command, host in _COMMAND.findall(text)
            if command.startswith(_CHANGING + _READING) and not _PLACEHOLDER.search(command)
        ]
        if not advised or _REPAIR.search(text):
            trail.exits.add(step)
        pending += advised
    return trail
