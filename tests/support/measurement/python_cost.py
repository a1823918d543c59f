"""Counts the work of this thread's Python code, which unlike its duration does not depend on the machine."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable
from typing import Any, NamedTuple


class Cost(NamedTuple):
    steps: int  # calls, lines and iterations of loops
    memory: int  # bytes that were allocated at the peak


def cost_of(*calls: Callable[[], object]) -> Cost:
    """Run the calls in order, and return their total cost."""
    steps, previous = 0, sys.gettrace()

    def trace(*_: object) -> Any:
        nonlocal steps
        steps += 1
        return trace

    tracemalloc.start()
    sys.settrace(trace)
    try:
        for call in calls:
            call()
        return Cost(steps, tracemalloc.get_traced_memory()[1])
    finally:
        sys.settrace(previous)
        tracemalloc.stop()
