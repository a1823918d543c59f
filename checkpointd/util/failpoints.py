"""Fault injection for tests: named points in the code at which a process can be killed, stopped or made to fail.

Only the environment variable CHECKPOINTD_FAULTS arms them. An unarmed point costs one test of a module global.

Syntax: rules separated by commas, each ``[POINT[@N]>]POINT[@N]=ACTION[+ACTION...]``. The N-th hit of POINT (from 1,
default 1) performs the actions in order. With a preceding point, hits count only after that point's N-th hit:
``secondary.after-commit@3>secondary.frame`` is the first frame after the third commit.

    kill        SIGKILL this process
    kill-NAME   SIGKILL the process registered under NAME (``register_target``), e.g. kill-host
    stop        SIGSTOP this process
    fail        raise InjectedFault (in C: return -EIO)
    again       also act on every hit after the N-th

Points of the hypervisor table are named ``hv.<function>`` (hv.suspend, hv.harvest, ...) and are served by the
embedded backend; all others are calls of point() in Python.
"""

from __future__ import annotations

import os
import re
import signal
import threading
from dataclasses import dataclass

from checkpointd.util.errors import CheckpointdError, UsageError

ENVIRONMENT = "CHECKPOINTD_FAULTS"


def strict() -> bool:
    """Return whether a violated invariant or an internal error must abort the process, as it does in tests. Otherwise
    the process recovers.
    """
    return "CHECKPOINTD_STRICT" in os.environ


class InjectedFault(CheckpointdError):  # noqa: N818 - the established term
    """A failure that a test requested through CHECKPOINTD_FAULTS."""


@dataclass(slots=True)
class Rule:
    point: str
    at: int  # the hit that triggers the actions, counted from 1
    actions: tuple[str, ...]
    after: Rule | None = None  # hits count only once this rule, which has no actions, has triggered
    hits: int = 0

    def hit(self, name: str) -> bool:
        """Record that the failpoint `name` was reached, and return whether this rule's actions are now due."""
        if self.after is not None and self.after.hits < self.after.at:
            self.after.hit(name)
            return False
        if name != self.point:
            return False
        self.hits += 1
        return self.hits == self.at or (self.hits > self.at and "again" in self.actions)


_POINTS = re.compile(r"([^@>]+(@[0-9]+)?>)*[^@>]+(@[0-9]+)?")
_lock = threading.Lock()
_rules: list[Rule] = []
_targets: dict[str, int] = {}


def parse(spec: str) -> list[Rule]:
    rules = []
    for text in filter(None, (part.strip() for part in spec.split(","))):
        points, equals, words = text.partition("=")
        actions = tuple(words.split("+"))
        for action in actions:
            if action not in ("kill", "stop", "fail", "again") and not action.startswith("kill-"):
                raise UsageError(
                    f"{ENVIRONMENT}: unknown action {action!r} in {text!r}. Correct or unset this variable, which is "
                    "only for tests."
                )
        if not equals or not _POINTS.fullmatch(points):
            raise UsageError(
                f"{ENVIRONMENT}: {text!r} is not [POINT[@N]>]POINT[@N]=ACTION[+ACTION...]. Correct or unset this "
                "variable, which is only for tests."
            )
        rules.append(_rule(points, actions))
    return rules


def _rule(points: str, actions: tuple[str, ...]) -> Rule:
    before, _, here = points.rpartition(">")
    name, _, count = here.partition("@")
    return Rule(name, int(count or 1), actions, _rule(before, ()) if before else None)


def arm(spec: str) -> None:
    """Replace all rules by those of `spec`; the empty string disarms."""
    global _rules
    _rules = parse(spec)


def armed() -> list[Rule]:
    """Return the active fault injection rules. The status shows them, because a process with any is not safe."""
    return list(_rules)


def register_target(name: str, pid: int) -> None:
    """Register process `pid` as the target of the action kill-NAME."""
    _targets[name] = pid


def point(name: str) -> None:
    """Perform the actions of the rules for `name` that trigger. Raises InjectedFault for the action `fail`."""
    if not _rules:
        return
    with _lock:
        due = [rule for rule in _rules if rule.hit(name)]
    for rule in due:
        for action in rule.actions:
            perform(action, name)


def perform(action: str, name: str) -> None:
    if action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "stop":
        # Signal this thread. If another thread took the signal, this one could run past the point.
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
    elif action == "fail":
        raise InjectedFault(f"injected at {name}")
    elif action.startswith("kill-"):
        pid = _targets.get(action.removeprefix("kill-"))
        if pid is None:
            raise UsageError(
                f"{ENVIRONMENT}: nothing is registered for {action!r} at {name}. Correct or unset this variable, "
                "which is only for tests."
            )
        os.kill(pid, signal.SIGKILL)


arm(os.environ.get(ENVIRONMENT, ""))
