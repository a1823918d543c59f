"""Failure timeouts that expire only when a test makes them (docs/design/testing.md, "Time").

A daemon's clock runs in real time, so checkpoints, heartbeats and retries continue. Its failure timeouts are longer
than any wait of a test. To expire one, the test advances the clock of that one daemon.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Self
from unittest.mock import patch

from checkpointd.secondary.machine.failure_detector import SLACK_DIVISOR
from checkpointd.util.clock import Clock
from tests.support.harness import processes

# The two values for a failure timeout, as an option and in ns.
ON_REQUEST, ON_REQUEST_NS = "5m", 300 * 10**9  # expires by SkippingClock.expire()
NEVER, NEVER_NS = "1h", 3600 * 10**9  # the maximum of most options; outlasts one call of expire()
# For the few tests whose daemons have the real clock. A busy machine has delayed a heartbeat by up to 2 s.
IN_REAL_TIME = "10s"

STEP_NS = ON_REQUEST_NS // SLACK_DIVISOR // 2  # per tick; twice as much would count as a stall of the daemon itself
TIMED_OUT_NS = ON_REQUEST_NS + STEP_NS  # once a message is older than this, a tick has acted on its timeout
EXPIRY_NS = TIMED_OUT_NS + STEP_NS
MAX_LIVE_AGE_NS = ON_REQUEST_NS // 4  # of a live peer's last message; a neighbour counts as alive up to 2/3
REPEAT_DELAY = 0.5  # s until expire() advances again; doubles each time, so that the sum stays below NEVER
_DAY_NS = 24 * NEVER_NS  # outlasts all that one test skips

# The primary's failure timeouts in ns, by option. The secondary also reads the first.
OPTIONS = {
    "peer_timeout": ON_REQUEST_NS,
    "ack_timeout": NEVER_NS,
    "stall_timeout": _DAY_NS,  # also the watchdog's limit
    "suspend_timeout": ON_REQUEST_NS,  # native code waits for this in real time, so expire() does not affect it
    "max_output_delay": 0,  # unlimited
}
# The failure timeouts that have no option.
FIXED_TIMEOUTS = {
    "checkpointd.devices.block.io_stall.LIMIT": _DAY_NS // 10**9,
    "checkpointd.devices.block.io_stall.SLOW": _DAY_NS // 10**9,
    "checkpointd.devices.block.io_stall.WAITING": _DAY_NS // 10**9,
    "checkpointd.devices.block.io_stall.CLIENT_WAIT": _DAY_NS // 10**9,
    "checkpointd.devices.block.io_stall.BOOT_WAIT": _DAY_NS // 10**9,
    "checkpointd.cluster.agent.driver.EVIDENCE_VALID_NS": _DAY_NS,
    "checkpointd.cluster.machine.limits.HUNG_LIMIT": ON_REQUEST_NS,
    "checkpointd.cluster.machine.limits.PEER_GRACE": ON_REQUEST_NS,
    "checkpointd.cluster.machine.standby_choice.HANDOVER_LIMIT": ON_REQUEST_NS,
    "checkpointd.cluster.machine.replacement.UNFIT_LIMIT": NEVER_NS,
    "checkpointd.cluster.machine.replacement.SLOW_LIMIT": NEVER_NS,
    "checkpointd.cluster.machine.stopped.REPLY_LIMIT": ON_REQUEST_NS,
    "checkpointd.cluster.local.final_disks.HUNG_LIMIT": _DAY_NS // 10**9,
    "checkpointd.daemon.fitness_monitor.DEADLINE_NS": _DAY_NS,
    "checkpointd.daemon.status_snapshot.HUNG_NS": _DAY_NS,
    "checkpointd.daemon.status_snapshot.OVERDUE_NS": _DAY_NS,
    "checkpointd.hypervisor.xen.recovery.cleanup.LATE_SUSPEND": ON_REQUEST_NS // 10**9,
    "checkpointd.hypervisor.xen.recovery.machine.END_TIMEOUT": ON_REQUEST_NS // 10**9,
    "checkpointd.hypervisor.xen.recovery.machine.EXIT_TIMEOUT": ON_REQUEST_NS // 10**9,
    "checkpointd.hypervisor.xen.recovery.machine.REPLY_TIMEOUT": ON_REQUEST_NS // 10**9,
    "checkpointd.primary.colo.policy.WINDOW_INTERVALS": 1 << 30,  # no fallback to Remus because COLO is slow
    "checkpointd.primary.machine.learner.RETRY_NS": ON_REQUEST_NS,
    "checkpointd.primary.machine.machine.LAST_WRITES_NS": _DAY_NS,
    "checkpointd.primary.machine.switchover.READY_TIMEOUT_NS": _DAY_NS,
    "checkpointd.ha.owner.pair.STALL_NS": _DAY_NS,
    "checkpointd.ha.standby.arbiter.OVERRIDE_TIMEOUT_NS": _DAY_NS,
    "checkpointd.primary.machine.policy.INVALIDATE_TIMEOUT_NS": ON_REQUEST_NS,
    "checkpointd.primary.machine.problems.OUTPUT_BLOCKED_NS": ON_REQUEST_NS,
    "checkpointd.primary.machine.yield_policy.CONFIRMATION_NS": ON_REQUEST_NS // 4,  # below the peer timeout
    "checkpointd.secondary.colo.machine.SWITCHOVER_DELAY_NS": _DAY_NS,
    "checkpointd.secondary.colo.time_shares.OVERUSE_NS": _DAY_NS,
    "checkpointd.secondary.disk.apply_lag.LIMIT": _DAY_NS // 10**9,
    "checkpointd.secondary.disk.quiesce.LEASE_NS": ON_REQUEST_NS // 2,  # below the limit of `disk quiesce`
    "checkpointd.secondary.replica.retention.RETENTION_NS": _DAY_NS,
    "checkpointd.secondary.machine.machine.MAX_UNREACHABLE_NS": _DAY_NS,
    "checkpointd.secondary.guest.monitor.CHECK_HUNG_NS": _DAY_NS,
    "checkpointd.ha.standby.old_guest.MAX_UNREACHABLE_NS": _DAY_NS,
    "checkpointd.secondary.service.STUCK_NS": _DAY_NS,
    "checkpointd.wire.feed_client.WINDOW_TIMEOUT_NS": ON_REQUEST_NS,
    "checkpointd.wire.session.REPLY_TIMEOUT_NS": _DAY_NS,
}

DIRECTORY_VARIABLE = "TEST_CLOCK_DIR"  # has one file for each daemon, named by its pid
DAEMON_MODULES = (  # each creates one Clock
    "checkpointd.cluster.agent.main",
    "checkpointd.hypervisor.xen.recovery.supervisor",
    "checkpointd.primary.main",
    "checkpointd.secondary.main",
)
_REQUESTED, _SKIPPED = range(2)  # counters of ns; the test sets the first, and the daemon raises the second to it
_COUNTER_BYTES = 16


class SkippingClock(Clock):
    """Real time, plus the time that a test has skipped. The daemon's main loop skips one step per tick, and does not
    block meanwhile.
    """

    def __init__(
        self, source: Callable[[], int] = time.monotonic_ns, shared: mmap.mmap | None = None, step_ns: int = STEP_NS
    ) -> None:
        """`shared`: see of_process(). `step_ns`: the most that one tick skips."""
        super().__init__(source)
        self._step_ns = step_ns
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
        if pending_ns := self._pending_ns:
            self._counters[_SKIPPED] += min(pending_ns, self._step_ns)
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

    def jump(self, time_ns: int = EXPIRY_NS) -> None:
        """Skip that much time between two ticks, as a stall of the daemon does. No other skip may be in progress."""
        self._counters[_SKIPPED] += time_ns

    def expire(self, until: Callable[[], object], description: str, live_ages: Callable[[], list[int]] = list) -> None:
        """Expire the timeouts that are ON_REQUEST, and wait for the result. Raises WaitTimeoutError.

        This is repeated, because a dead peer's last message may be read later, and restarts the timeout. `live_ages`
        returns the ns since the last message of each peer that must not time out; skipping waits for their heartbeats.
        On return the clock runs in real time again.
        """
        goal_ns, due, delay = 0, 0.0, REPEAT_DELAY

        def expired() -> bool:
            nonlocal goal_ns, due, delay
            if until():
                return True
            skipped_ns = self._counters[_SKIPPED]  # before the ages, which must include it
            if skipped_ns >= goal_ns and time.monotonic() >= due:
                goal_ns, due, delay = skipped_ns + EXPIRY_NS, time.monotonic() + delay, 2 * delay
            limits = [skipped_ns + MAX_LIVE_AGE_NS - age_ns for age_ns in live_ages()]
            self._counters[_REQUESTED] = min([goal_ns, *limits])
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


@contextmanager
def restored_timeouts() -> Iterator[None]:
    """Restore FIXED_TIMEOUTS after the block. A `monkeypatch` that outlives long_timeouts() would leave a long value to
    the following tests.
    """
    names = (name.rpartition(".") for name in FIXED_TIMEOUTS)
    saved = [(module := import_module(path), name, getattr(module, name)) for path, _, name in names]
    yield
    for module, name, value in saved:
        setattr(module, name, value)


def environment(directory: Path) -> dict[str, str]:
    """Return the variables that give forked daemons long timeouts, and a SkippingClock in `directory`."""
    options = OPTIONS | {"engine_restart_timeout": NEVER_NS}
    variables = {f"CHECKPOINTD_{name.upper()}": f"{ns // 10**9}s" for name, ns in options.items()}
    return variables | {DIRECTORY_VARIABLE: str(directory)}


def install_in_child() -> None:
    """Give this process FIXED_TIMEOUTS and a SkippingClock, if its environment has DIRECTORY_VARIABLE."""
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        create = partial(SkippingClock.of_process, Path(directory), os.getpid())
        for name, value in (FIXED_TIMEOUTS | {f"{module}.Clock": create for module in DAEMON_MODULES}).items():
            patch(name, value).start()
