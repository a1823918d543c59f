"""Helpers for tests that build a daemon's status, or read it as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from checkpointd.util.fitness import FIT
from checkpointd.util.problem import Problem

# The fields of each role's status with which it has all the evidence for `protected`.
READY_PRIMARY: dict[str, Any] = {"fitness": FIT, "peer_fitness": FIT, "standby_ready": True}
READY_REPLICA: dict[str, Any] = {"fitness": FIT, "peer_fitness": FIT, "owner_ready": True}


def problem_text(problem: Mapping[str, Any] | None) -> str:
    """Return the message and the hint of a problem object, or "" for null."""
    return str(Problem(**problem)) if problem else ""
