"""Fault injection for the tests: named points in the code at which a process can be made to die, stop or fail.

Armed only by the environment variable CHECKPOINTD_FAULTS; unarmed, a point costs one test of a module global.
Syntax: rules separated by commas, each ``[POINT[@N]>]POINT[@N]=ACTION[+ACTION...]``: the N-th passage (from 1, default
1) of POINT performs the actions in order. Where another point stands before it, passages count only once that one has
been passed as often: ``secondary.after-commit@3>secondary.frame`` is the first frame after the third commit.

    kill        SIGKILL this process
    kill-NAME   SIGKILL the process registered under NAME (``register_target``), e.g. kill-host
    stop        SIGSTOP this process
    fail        raise InjectedFault (in C: return -EIO)
    again       do not count: the rule acts at every passage from the N-th on

Points of the hypervisor table are named ``hv.<function>`` (hv.suspend, hv.harvest, ...) and are served by the
embedded adapter; all others are calls of point() in Python.
"""

from __future__ import annotations

import os
import re
import signal
import threading
from dataclasses import dataclass, field

from checkpointd.util.errors import CheckpointdError, UsageError

ENVIRONMENT = "CHECKPOINTD_FAULTS"


def strict() -> bool:
    """Return whether a broken invariant has to end the process, as tests want it. Outside tests the process deals with
    it.
    """
    return "CHECKPOINTD_STRICT" in os.environ


class InjectedFault(CheckpointdError):  # noqa: N818 - it is a fault, injected
    """A test asked for this failure through CHECKPOINTD_FAULTS."""


@dataclass(slots=True)
class Rule:
    point: str
    at: int  # acts at this passage, counted from 1
    actions: tuple[str, ...]
    after: Rule | None = None  # passages count only once this rule's passage has come; it has no actions
    passed: int = field(default=0)

    def passes(self, name: str) -> bool:
        """Count that the point `name` is passed, and return whether the rule acts now."""
        if self.after is not None and self.after.passed < self.after.at:
            self.after.passes(name)
            return False
        if name != self.point:
            return False
        self.passed += 1
        return self.passed == self.at or (self.passed > self.at and "again" in self.actions)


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
                raise UsageError(f"{ENVIRONMENT}: unknown action {action!r} in {text!r}")
        if not equals or not _POINTS.fullmatch(points):
            raise UsageError(f"{ENVIRONMENT}: {text!r} is not [POINT[@N]>]POINT[@N]=ACTION[+ACTION...]")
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
    """Return the rules in force. Status shows them, because an armed process is not safe."""
    return list(_rules)


def register_target(name: str, pid: int) -> None:
    """Let the action kill-NAME strike process `pid`."""
    _targets[name] = pid


def point(name: str) -> None:
    """Mark a place in the code at which the rules for `name` act. Raises InjectedFault if a rule says `fail`."""
    if not _rules:
        return
    with _lock:
        due = [rule for rule in _rules if rule.passes(name)]
    for rule in due:
        for action in rule.actions:
            perform(action, name)


def perform(action: str, name: str) -> None:
    if action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "stop":
        # To this thread. Another thread would take a signal to the process, and this one be past the point by then.
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
    elif action == "fail":
        raise InjectedFault(f"injected at {name}")
    elif action.startswith("kill-"):
        pid = _targets.get(action.removeprefix("kill-"))
        if pid is None:
            raise UsageError(f"{ENVIRONMENT}: nothing is registered for {action!r} at {name}")
        os.kill(pid, signal.SIGKILL)


arm(os.environ.get(ENVIRONMENT, ""))
