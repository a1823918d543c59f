"""Checks periodically, while the primary is reachable, that a failover would succeed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from checkpointd.daemon.background import BackgroundCall
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.readiness import ReadinessCheck
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.jobs import JobThread
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

CHECK_INTERVAL_NS: Final = 60_000_000_000
# ns; a check that takes longer is reported as hung. This exceeds the sum of its timeouts: 30 s for the fence check,
# 30 s in the queue for it, and 20 s for xl.
CHECK_HUNG_NS: Final = 90_000_000_000
CLOSE_TIMEOUT: Final = 2.0  # s; a hung check is abandoned after this time
CHECK_PENDING: Final = Problem(
    "readiness-check-pending",
    "The first failover readiness check is still running.",
    "Run `checkpointd status` again in a few seconds.",
)


class BackgroundCheck:
    """Runs a check that may hang on a new thread each time, and never twice concurrently."""

    def __init__(
        self, name: str, check: Callable[[], Problem | None], on_change: Callable[[Problem | None], None]
    ) -> None:
        """`on_change` is called on the check's thread with each result that differs from the last."""
        self._call = BackgroundCall(name)
        self._check = check
        self._on_change = on_change
        self._started_ns = 0
        self._result: Problem | None = CHECK_PENDING

    def start(self, now_ns: int) -> None:
        """Start the check, unless it is running."""
        if not self._call.running:
            self._started_ns = now_ns
            self._call.start(self._run)

    def hung(self, now_ns: int) -> Problem | None:
        """Return a problem if the current check hangs."""
        elapsed_ns = now_ns - self._started_ns
        if self._call.running and elapsed_ns > CHECK_HUNG_NS:
            return Problem(
                "readiness-check-hung",
                f"The failover readiness check has hung for {elapsed_ns // 1_000_000_000} s. A failover would "
                "hang too.",
                "Check this host's file systems and its fence devices.",
            )
        return None

    def close(self) -> None:
        self._call.wait(CLOSE_TIMEOUT)

    def _run(self) -> None:
        try:
            result = self._check()
        except Exception as error:  # a bug in the check must not end the protection of any guest
            log.exception(
                "The failover readiness check failed unexpectedly. Replication continues. Report this as a bug, with "
                "the output of `checkpointd diagnose`."
            )
            text = f"The failover readiness check failed unexpectedly: {error!r}."
            result = Problem(
                "readiness-check-failed", text, "Report this as a bug, with the output of `checkpointd diagnose`."
            )
        if result != self._result:
            self._result = result
            self._on_change(result)


class FailoverMonitor:
    """Checks every minute that this host could fail over one guest. A missing fence agent or a full disk would
    otherwise be noticed only during the failover. Runs on the server thread, except _check().
    """

    def __init__(
        self,
        name: str,
        fencer: Fencer,
        worker: ReplicaWorker,
        readiness: ReadinessCheck,
        *,
        fencer_jobs: JobThread,
        post: Callable[[Callable[[], None]], None],
        clock: Callable[[], int],
        report: Callable[[Problem | None], None],
    ) -> None:
        """`post` schedules a call on the server thread. `report` receives each new result."""
        self.fence_problem: Problem | None = None  # see Fencer.check_ready()
        self.due_ns: int | None = None  # of the next check; None: one is running, or no session has started
        self._fencer = fencer
        self._worker = worker
        self._readiness = readiness
        self._fencer_jobs = fencer_jobs
        self._clock = clock
        self._report = report
        self._background = BackgroundCheck(name, self._check, lambda result: post(lambda: self._on_checked(result)))
        self._result: Problem | None = CHECK_PENDING  # of the background check; changes together with its alarm
        self._info: DomainInfo | None = None

    def start_session(self, info: DomainInfo, address: str) -> None:
        """Create the fence for a new session whose primary is at `address`."""
        self._info = info
        self._fencer_jobs.submit(lambda: self._fencer.start_session(info, address), self._on_fence_created)

    def check_if_due(self, now_ns: int) -> bool:
        """Start a check if one is due. Return whether it was."""
        if self.due_ns is None or now_ns < self.due_ns:
            return False
        self.due_ns = None
        self._fencer_jobs.submit(self._fencer.check_ready, self._on_fence_checked)
        self._background.start(now_ns)
        return True

    def check_soon(self) -> None:
        """Make the next check due now, unless one is running. A fence may have aborted the last one."""
        if self.due_ns is not None:
            self.due_ns = self._clock()

    def problem(self) -> Problem | None:
        """Return why a failover would fail now."""
        return self.fence_problem or self._background.hung(self._clock()) or self._result or self._worker.problem()

    def close(self) -> None:
        self._background.close()

    def _on_fence_created(self, problem: Problem | None) -> None:
        self.fence_problem = None  # that of the previous session
        self._on_fence_checked(problem)
        self.check_soon()

    def _on_fence_checked(self, problem: Problem | None) -> None:
        self.due_ns = self._clock() + CHECK_INTERVAL_NS
        before, self.fence_problem = self.fence_problem, problem
        if problem and problem != before:
            self._report(problem)

    def _on_checked(self, result: Problem | None) -> None:
        self._result = result
        self._report(result)

    def _check(self) -> Problem | None:
        """Test the fence and this host's resources. May hang."""
        assert self._info is not None, "a session has started"
        fence, host = self._fencer.test_fence(), self._readiness.problem(self._info)
        return Problem(fence.code, f"{fence} {host}") if fence and host else fence or host
