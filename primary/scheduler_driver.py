"""The driver of the scheduler: supplies it with the guest's output, the CPU times and the neighbours' overhead.

These readings only move the next deadline, and occur several times per epoch. So they are no events of the state
machine, and go to the scheduler directly.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from checkpointd.hypervisor.base import Domain
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine.events import CheckpointRequested
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.overhead_table import OverheadThread
from checkpointd.primary.triggers import TriggerThread
from checkpointd.util.clock import Clock


class SchedulerDriver:
    """Follows the scheduler's policy, and runs only the threads that it needs. Epoch loop thread only."""

    def __init__(
        self,
        machine: PrimaryMachine,
        domain: Domain,
        run_dir: Path,
        report: Callable[[CheckpointRequested | OSError], object],
        clock: Clock,
    ) -> None:
        """`report`: see TriggerThread. For OUTPUT_WAITS, the epoch loop must call read_output()."""
        self._scheduler = machine.scheduler
        self._domain = domain
        self._run_dir = run_dir
        self._report = report
        self._clock = clock
        self._triggers: TriggerThread | None = None
        self._overhead: OverheadThread | None = None  # None: the interval is fixed
        self._engine_cpu_ns = 0  # the total at the last checkpoint
        self._vcpus_ns: list[int] = []  # the same for each vCPU

    def start(self) -> None:
        disks = self._domain.disks
        signals = {disks.fileno(): Trigger.DISKS_FULL} if disks else {}
        if self._scheduler.share is not None:
            signals[self._domain.output.fileno()] = Trigger.OUTPUT_WAITS
            self._engine_cpu_ns, self._vcpus_ns = time.process_time_ns(), self._domain.vcpu_times_ns()
            self._overhead = OverheadThread(self._run_dir, lambda: self._scheduler.spent_ns)
            self._overhead.start()
        if signals:
            self._triggers = TriggerThread(signals, self._report)
            self._triggers.start()

    def close(self) -> None:
        """Stop the threads. Idempotent."""
        for thread in (self._triggers, self._overhead):
            if thread is not None:
                thread.close()
        self._triggers = self._overhead = None

    def read_output(self) -> bool:
        """Report the newest waiting packet. Return True if it has postponed a checkpoint that was due."""
        if self._overhead is None or (quiet_ns := self._domain.output.quiet_ns()) is None:
            return False
        now, planned = self._clock(), self._scheduler.next_start
        self._scheduler.output_waits(now - quiet_ns, now)
        return planned <= now < self._scheduler.next_start

    def charge(self) -> None:
        """Report the CPU times. Call this after each pause, before the state machine gets its result."""
        if self._overhead is not None:
            engine_ns, vcpus_ns = time.process_time_ns(), self._domain.vcpu_times_ns()
            used_ns = [new - old for new, old in zip(vcpus_ns, self._vcpus_ns, strict=False)]
            self._scheduler.charge(engine_ns - self._engine_cpu_ns, used_ns)
            self._engine_cpu_ns, self._vcpus_ns = engine_ns, vcpus_ns

    def maintain(self) -> None:
        """Do the periodic work. Call this about every 50 ms."""
        if (self._scheduler.share is None) != (self._overhead is None):
            self.close()
            self.start()
        if self._overhead is not None:
            self._scheduler.share_with(self._overhead.neighbours)
        if not self._scheduler.output_waiting:
            self.read_output()  # a packet from before the end of COLO is not signalled again
