"""Checks periodically, while the primary is reachable, that a failover would succeed."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.secondary.guest.event_queue import GuestJobs
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.guest.host import Host
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import problems
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import BUG_HINT
from checkpointd.util.problem import Problem, sentence
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

CHECK_INTERVAL_NS: Final = 60_000_000_000
REPLICA_CHECK_NS: Final = 1_000_000_000  # the check of the replica's domain costs only a hypercall
# ns; a check that takes longer is reported as hung. This exceeds the sum of its timeouts: 30 s for the fence check,
# 30 s in the queue for it, and 20 s for xl.
CHECK_HUNG_NS: Final = 90_000_000_000
CLOSE_TIMEOUT: Final = 2.0  # s; a hung check is abandoned after this time
# The results of the readiness check with which no checkpoint could ever be resumed here.
_INCOMPATIBLE: Final = ("cpu-features-missing", "peer-version-older", "peer-machine-differs")
CHECK_PENDING: Final = Problem(
    "readiness-check-pending",
    "The first failover readiness check is still running.",
    "Run `checkpointd status` again in a few seconds.",
)


@dataclass(frozen=True, slots=True)
class FenceChecked:
    """The result of the periodic check that a fence is available, or of the fence's creation for a `new_session`."""

    problem: Problem | None
    new_session: bool = False


@dataclass(frozen=True, slots=True)
class HostChecked:
    """The result of the periodic test of the fence device and this host's resources."""

    problem: Problem | None  # for the promotion of a checkpoint
    boot_problem: Problem | None  # for the boot of a mirrored guest
    needs: object = None  # see _needs()


@dataclass(frozen=True, slots=True)
class SwitchoverChecked:
    """The result of the check before a switchover: why a promotion would fail now. The fence is not checked."""

    problem: Problem | None


@dataclass(frozen=True, slots=True)
class ReplicaChecked:
    """The result of the periodic check of the replica and its prepared domain (ReplicaWorker.prepare())."""

    damage: Problem | None


MonitorEvent = FenceChecked | ReplicaChecked | HostChecked | SwitchoverChecked


class FailoverMonitor:
    """Checks every minute, and before a switchover, that this host could start one guest. A missing fence agent or a
    full disk would otherwise be noticed only during the failover.

    Runs on the server thread. A check that may hang runs on a new thread each time, and never twice concurrently.
    """

    def __init__(
        self, uuid: str, host: Host, fencer: Fencer, worker: ReplicaWorker, jobs: GuestJobs[MonitorEvent]
    ) -> None:
        self.fence_problem: Problem | None = None  # see Fencer.check_ready()
        self.due_ns: int | None = None  # of the next check; None: one is running, or no session has started
        self._clock = host.clock
        self._readiness = host.readiness
        self._fencer = fencer
        self._worker = worker
        self._fencer_jobs = jobs.fencer
        self._replica_jobs = jobs.replica
        self._replica_due_ns: int | None = 0  # None: a check of the replica is queued
        self._events = jobs.events
        self._host_check = JobThread(f"monitor-{uuid[:8]}")
        self._host_check_started_ns = 0
        self._checked = HostChecked(CHECK_PENDING, CHECK_PENDING)  # changes together with its alarm
        self._needs: object = None  # of the last session's domain
        self._must_repeat = False  # the last check of the host was for other needs
        self._switchover_check = JobThread(f"switchover-{uuid[:8]}")

    def start_session(self, info: DomainInfo, address: str, *, needs_fence: bool) -> None:
        """Start a job that prepares to fence a new session's primary at `address`. If the guest needs another CPU, QEMU
        or configuration than in the last session, also discard the last result of checking that this host could start
        it.
        """
        if _needs(info) != self._needs:
            self._needs, self._checked = _needs(info), HostChecked(CHECK_PENDING, CHECK_PENDING)
        self._fencer_jobs.submit(
            lambda: FenceChecked(self._fencer.start_session(info, address, needs_fence=needs_fence), new_session=True)
        )

    def check_if_due(self, info: DomainInfo, now_ns: int) -> None:
        """If they are due, start the background checks that the primary's host can be fenced, and that this host could
        start the guest. The results are queued as the events FenceChecked and HostChecked.
        """
        if self.due_ns is None or now_ns < self.due_ns:
            return
        self.due_ns = None
        self._fencer_jobs.submit(lambda: FenceChecked(self._fencer.check_ready()))
        if not self._host_check.running:
            self._host_check_started_ns, self._must_repeat, needs = now_ns, False, self._needs
            self._host_check.start(lambda: self._events.put(replace(self._check_host(info), needs=needs)))

    def check_replica(self, *, at_once: bool = False) -> None:
        """Start a job that verifies and repairs the replica's prepared domain, if one is due or `at_once` is set."""
        if self._replica_due_ns is not None and (at_once or self._clock() >= self._replica_due_ns):
            self._replica_due_ns = None
            self._replica_jobs.submit(lambda: ReplicaChecked(self._worker.prepare()))

    def on_replica_checked(self) -> None:
        self._replica_due_ns = self._clock() + REPLICA_CHECK_NS

    def check_soon(self) -> None:
        """Make the periodic check of the fence device and this host's resources due now, unless it is running. The
        driver calls this after a fence, for example, which may have aborted the last check.
        """
        if self.due_ns is not None:
            self.due_ns = self._clock()

    def check_switchover(self, info: DomainInfo, *, memory: bool = True) -> None:
        """Start a background check that this host could start the guest now, as a switchover requires, unless one is
        running. The result is queued as the event SwitchoverChecked. Without `memory`, the guest would be booted.
        """
        self._switchover_check.start(lambda: self._events.put(self._check_switchover(info, memory=memory)))

    def on_fence_checked(self, event: FenceChecked) -> Problem | None:
        """Store the result of a check that the primary's host can be fenced, and schedule the next check. Return the
        problem that the check has found, or None if there is none or this session's previous check found the same.
        """
        self.due_ns = self._clock() + (0 if event.new_session or self._must_repeat else CHECK_INTERVAL_NS)
        before, self.fence_problem = self.fence_problem, event.problem
        return event.problem if event.new_session or event.problem != before else None

    def on_host_checked(self, event: HostChecked) -> bool:
        """Store the result of a check that this host could start the guest, and return whether it has changed. If the
        guest now needs another CPU, QEMU or configuration than was checked, discard the result and check again.
        """
        if event.needs != self._needs:
            self._must_repeat = True
            self.check_soon()
            return False
        before, self._checked = self.host_problem, event
        return self.host_problem != before

    @property
    def host_problem(self) -> Problem | None:
        """Why the fence device or this host's resources would fail a failover, at the guest's present level."""
        return self._checked.boot_problem if self._worker.would_boot else self._checked.problem

    @property
    def incompatibility(self) -> Problem | None:
        """Why this host's Xen, CPU or QEMU could not resume the guest, so that only its disks are worth replicating."""
        problem = self._checked.problem
        return problem if problem and problem.code in _INCOMPATIBLE else None

    def problem(self) -> Problem | None:
        """Return why a failover would fail now."""
        return self.fence_problem or self._hung() or self.host_problem or self._worker.problem()

    def storage_stall(self) -> Problem | None:
        """Describe hung I/O to the guest's volumes. Thread-safe."""
        if stall := self._worker.disks.stall:
            return Problem("storage-stalled", f"{sentence(stall)} A failover would have to wait.")
        return None

    def close(self) -> None:
        self._host_check.wait(CLOSE_TIMEOUT)

    def _hung(self) -> Problem | None:
        elapsed_ns = self._clock() - self._host_check_started_ns
        if self._host_check.running and elapsed_ns > CHECK_HUNG_NS:
            return Problem(
                "readiness-check-hung",
                f"The failover readiness check has hung for {elapsed_ns // 1_000_000_000} s. A failover would "
                "hang too.",
                "Check this host's file systems and its fence devices.",
            )
        return None

    def _check_host(self, info: DomainInfo) -> HostChecked:
        try:
            fence, host = self._fencer.test_fence(), self._readiness.problem(info, strict=True)
            boot = self._readiness.problem(info, strict=True, memory=False) if host and info.disks else host
        except Exception as error:  # a bug in the check must not end the protection of any guest
            log.exception("The failover readiness check failed unexpectedly. Replication continues. %s", BUG_HINT)
            text = f"The failover readiness check failed unexpectedly: {error!r}."
            fence, host, boot = Problem("readiness-check-failed", text, BUG_HINT), None, None

        def with_fence(problem: Problem | None) -> Problem | None:
            return Problem(fence.code, f"{fence} {problem}") if fence and problem else fence or problem

        return HostChecked(with_fence(host), with_fence(boot))

    def _check_switchover(self, info: DomainInfo, *, memory: bool) -> SwitchoverChecked:
        try:
            problem = self.storage_stall() or self._worker.problem()
            problem = problem or self._readiness.problem(info, strict=True, memory=memory)
        except Exception as error:  # the check changes nothing, so only the switchover fails
            problem = problems.internal_error(error)
            log.exception("The switchover is declined. %s", problem)
        return SwitchoverChecked(problem)


def _needs(info: DomainInfo) -> object:
    """Return a value that identifies the CPU, QEMU and configuration that a Xen guest needs. A reboot can change it."""
    return info.cpu, info.emulator, info.config.get("xl")
