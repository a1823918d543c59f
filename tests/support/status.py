"""Helpers for tests that read a daemon's status as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from checkpointd.util.problem import Problem


def problem_text(problem: Mapping[str, Any] | None) -> str:
    """Return the message and the hint of a problem object, or "" for null."""
    return str(Problem(**problem)) if problem else ""
