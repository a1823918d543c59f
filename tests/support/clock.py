"""Failure timeouts that expire only when a test makes them (docs/design/testing.md, "Time").

A daemon's clock runs in real time, so checkpoints, heartbeats and retries continue. Its failure timeouts are longer
than any wait of a test. To expire one, the test advances the clock of that one daemon.
"""

from __future__ import annotations

import mmap
import os
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self
from unittest.mock import patch

from checkpointd.secondary.machine.failure_detector import SLACK_DIVISOR
from checkpointd.util.clock import Clock
from tests.support import processes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The two values for a failure timeout, as an option and in ns.
ON_REQUEST, ON_REQUEST_NS = "5m", 300 * 10**9  # expires by SkippingClock.expire()
NEVER, NEVER_NS = "1h", 3600 * 10**9  # the maximum of most options; outlasts one call of expire()

STEP_NS = ON_REQUEST_NS // SLACK_DIVISOR // 2  # per tick; twice as much would count as a stall of the daemon itself
EXPIRY_NS = ON_REQUEST_NS + 2 * STEP_NS
REPEAT_DELAY = 0.5  # s until expire() advances again; doubles each time, so that the sum stays below NEVER

# The failure timeouts that have no option.
FIXED_TIMEOUTS = dict.fromkeys(
    (
        "checkpointd.primary.machine.machine.LAST_WRITES_NS",
        "checkpointd.primary.machine.machine.READY_TIMEOUT_NS",
        "checkpointd.primary.machine.output_delay.PROMPT_SUSPEND_NS",
        "checkpointd.primary.machine.peer_fencing.STALL_NS",
        "checkpointd.secondary.colo.driver.SWITCHOVER_DELAY_NS",
        "checkpointd.secondary.guest.driver.MAX_UNREACHABLE_NS",
        "checkpointd.secondary.guest.monitor.CHECK_HUNG_NS",
        "checkpointd.secondary.machine.peer_state.MAX_UNREACHABLE_NS",
        "checkpointd.secondary.service.STUCK_NS",
        "checkpointd.wire.session.REPLY_TIMEOUT_NS",
    ),
    24 * NEVER_NS,
) | dict.fromkeys(
    (
        "checkpointd.primary.machine.policy.INVALIDATE_TIMEOUT_NS",
        "checkpointd.primary.machine.problems.OUTPUT_BLOCKED_NS",
        "checkpointd.wire.mirror_client.WINDOW_TIMEOUT_NS",
    ),
    ON_REQUEST_NS,
)

DIRECTORY_VARIABLE = "TEST_CLOCK_DIR"  # has one file for each daemon, named by its pid
DAEMON_MODULES = ("checkpointd.primary.main", "checkpointd.secondary.main")  # each creates one Clock
_REQUESTED, _SKIPPED = range(2)  # counters of ns; only the test writes the first, and only the daemon the second
_COUNTER_BYTES = 16


class SkippingClock(Clock):
    """Real time, plus the time that a test has skipped. The daemon's main loop skips one step per tick, and does not
    block meanwhile.
    """

    def __init__(self, source: Callable[[], int] = time.monotonic_ns, shared: mmap.mmap | None = None) -> None:
        super().__init__(source)
        self._counters = memoryview(shared or bytearray(_COUNTER_BYTES)).cast("q")

    @classmethod
    def of_process(cls, directory: Path, pid: int, source: Callable[[], int] = time.monotonic_ns) -> Self:
        """Return the clock of a daemon that was started with DIRECTORY_VARIABLE set to `directory`."""
        with (directory / f"clock-{pid}").open("a+b") as file:
            file.truncate(_COUNTER_BYTES)
            return cls(source, mmap.mmap(file.fileno(), _COUNTER_BYTES))

    def __call__(self) -> int:
        return super().__call__() + self._counters[_SKIPPED]

    def seconds_until(self, deadline_ns: int) -> float:
        self._counters[_SKIPPED] += min(self._pending_ns, STEP_NS)
        return super().seconds_until(deadline_ns)

    @property
    def _pending_ns(self) -> int:
        return max(0, self._counters[_REQUESTED] - self._counters[_SKIPPED])

    def _skip(self, time_ns: int) -> None:
        self._counters[_REQUESTED] = self._counters[_SKIPPED] + time_ns

    def advance(self, time_ns: int = EXPIRY_NS) -> None:
        """Skip that much time, and wait until the daemon has reached its end. Raises WaitTimeoutError."""
        self._skip(time_ns)
        processes.until(lambda: not self._pending_ns, "the daemon's ticks")

    def expire(self, until: Callable[[], object], description: str) -> None:
        """Expire the timeouts that are ON_REQUEST, and wait for the result. Raises WaitTimeoutError.

        This is repeated, because a dead peer's last message may be read later, and restarts the timeout. On return the
        clock runs in real time again, so that no later timeout is affected.
        """
        due, delay = 0.0, REPEAT_DELAY

        def expired() -> bool:
            nonlocal due, delay
            if until():
                return True
            if not self._pending_ns and time.monotonic() >= due:
                self._skip(EXPIRY_NS)
                due, delay = time.monotonic() + delay, 2 * delay
            return False

        processes.until(expired, description)
        self._skip(0)


@contextmanager
def long_timeouts() -> Iterator[None]:
    """Apply FIXED_TIMEOUTS in this process."""
    with ExitStack() as stack:
        for name, value in FIXED_TIMEOUTS.items():
            stack.enter_context(patch(name, value))
        yield


def install_in_child() -> None:
    """Give this process FIXED_TIMEOUTS and a SkippingClock, if its environment has DIRECTORY_VARIABLE."""
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        create = partial(SkippingClock.of_process, Path(directory), os.getpid())
        for name, value in (FIXED_TIMEOUTS | {f"{module}.Clock": create for module in DAEMON_MODULES}).items():
            patch(name, value).start()
