"""Counts the Python calls of other threads. Unlike a duration, a count does not depend on the machine's speed."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import TypeAlias

Calls: TypeAlias = Counter[tuple[CodeType, CodeType]]  # by function and caller

_TESTS = str(Path(__file__).parents[2])
_INLINED = {"<listcomp>", "<dictcomp>", "<setcomp>"}  # no calls from Python 3.12 on
OS_CALL = compile("", "", "exec").replace(co_name="<os>")  # represents each function of `os` and `fcntl` that is in C


class CallCounter:
    """Each resumption of a generator counts as a call. Functions in tests/ or in C do not, except for OS_CALL."""

    def __init__(self) -> None:
        self._log: list[tuple[str, CodeType, CodeType]] = []
        self._names = threading.local()
        self.taken_at = 0.0  # the monotonic time, in s, at which the last result of take() ends

    def clear(self) -> None:
        self._log = []

    def take(self) -> dict[str, Calls]:
        """Return the calls since the last take() or clear(), by the name of their thread."""
        log, self._log = self._log, []
        self.taken_at = time.monotonic()
        found: dict[str, Calls] = {}
        for thread, function, caller in log:
            if function.co_name not in _INLINED and not function.co_filename.startswith(_TESTS):
                found.setdefault(thread, Counter())[function, caller] += 1
        return found

    def profile(self, frame: FrameType, event: str, argument: object) -> None:
        """See sys.setprofile()."""
        if event == "call":
            if not hasattr(self._names, "name"):  # current_thread() would register a thread again while it exits
                self._names.name = threading.current_thread().name
            self._log.append((self._names.name, frame.f_code, (frame.f_back or frame).f_code))
        elif event == "c_call" and argument.__module__ in ("posix", "fcntl"):
            self._log.append((self._names.name, OS_CALL, frame.f_code))


@contextmanager
def counting_calls() -> Iterator[CallCounter]:
    """Count in the threads that start within the block, until they end."""
    counter, previous = CallCounter(), threading.getprofile()
    threading.setprofile(counter.profile)
    try:
        yield counter
    finally:
        threading.setprofile(previous)


def top_callers(calls: Calls, per: float = 1, limit: int = 25) -> str:
    """Return one line for each of the functions that make the most calls. The counts are divided by `per`."""
    callers: dict[CodeType, Counter[str]] = {}
    for (function, caller), count in calls.items():
        callers.setdefault(caller, Counter())[function.co_name] += count
    return "\n".join(
        f"{made.total() / per:6.0f} {Path(caller.co_filename).name}:{caller.co_qualname} -> "
        + ", ".join(f"{name} {count / per:.3g}" for name, count in made.most_common())
        for caller, made in sorted(callers.items(), key=lambda item: -item[1].total())[:limit]
    )
