"""Measures what the scheduler needs: the guest's output, the CPU times, and the overhead of the host's other guests."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from checkpointd.hypervisor.base import Domain
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.overhead_table import OverheadTable
from checkpointd.util.clock import Clock
from checkpointd.util.event_queue import EventQueue
from checkpointd.util.threads import Poller

CLOSE_TIMEOUT: Final = 0.2  # s after which close() abandons a thread that hangs in the file system


class SchedulerDriver:
    """Reports to the scheduler when output waits or the write log fills, and the CPU time that checkpoints cost.

    With a fixed interval, it watches only the write log. Only the epoch loop's thread may use it.
    """

    def __init__(
        self,
        machine: PrimaryMachine,
        report: Callable[[e.Measurement, int], object],
        domain: Domain,
        run_dir: Path,
        events: EventQueue[Any],
        clock: Clock,
    ) -> None:
        """Prepare to measure for the scheduler. `report` passes a measurement and the time to `machine` at once.

        `events` polls the descriptors that trigger checkpoints, and receives CheckpointRequested. Its wait() raises
        OSError if such a descriptor fails.
        """
        self._scheduler = machine.scheduler
        self._report = report
        self._domain = domain
        self._run_dir = run_dir
        self._events = events
        self._clock = clock
        self._triggers: dict[int, Trigger] = {}  # by descriptor
        self._overhead: OverheadTable | None = None  # None: the interval is fixed
        self._poller: Poller | None = None  # of that table, so that the epoch loop does no I/O for it
        self._neighbours: tuple[float, ...] = ()  # as last reported
        self._engine_cpu_ns = 0  # the total at the end of the last pause
        self._vcpus_ns: list[int] = []  # the same for each vCPU

    def start(self) -> None:
        disks = self._domain.disks
        self._triggers = {disks.fileno(): Trigger.DISKS_FULL} if disks else {}
        if self._scheduler.share is not None:
            self._triggers[self._domain.output.fileno()] = Trigger.OUTPUT_WAITS
            self._engine_cpu_ns, self._vcpus_ns = time.process_time_ns(), self._domain.vcpu_times_ns()
            self._overhead = table = OverheadTable(self._run_dir)
            self._poller = Poller("overhead", lambda: table.poll(self._scheduler.spent_ns), finish=table.close)
            self._poller.start()
        for fd in self._triggers:
            self._events.watch(fd, partial(self._on_trigger, fd))

    def close(self) -> None:
        """Stop watching the descriptors that trigger checkpoints. Also stop the thread that publishes the CPU share of
        this guest's checkpoints, and reads the shares of the host's other guests, for --max-overhead. Idempotent.
        """
        for fd in self._triggers:
            self._events.unwatch(fd)
        if self._poller is not None:
            self._poller.stop(CLOSE_TIMEOUT)
        self._triggers, self._overhead, self._poller = {}, None, None

    def _on_trigger(self, fd: int) -> None:
        trigger = self._triggers[fd]
        try:
            if not os.read(fd, 1 << 16):  # drains an eventfd or a FIFO
                raise OSError(f"the descriptor for the trigger {trigger} is at end of file")
        except BlockingIOError:
            return
        if trigger is Trigger.OUTPUT_WAITS:
            self.read_output()
        else:
            self._events.put(e.CheckpointRequested(trigger))

    def read_output(self) -> bool:
        """Report the time of the guest's newest buffered packet to the scheduler. Return True if that has postponed a
        checkpoint that was due.
        """
        if self._overhead is None or (quiet_ns := self._domain.output.quiet_ns()) is None:
            return False
        now, planned = self._clock(), self._scheduler.next_start
        self._report(e.OutputWaiting(now - quiet_ns, busy=planned <= now and self._is_guest_busy()), now)
        return planned <= now < self._scheduler.next_start

    def _is_guest_busy(self) -> bool:
        disks = self._domain.disks
        return self._domain.has_runnable_vcpu() or (disks is not None and disks.stall() is not None)

    def before_pause(self) -> None:
        """Report the CPU time that the engine and each vCPU have used since the last pause."""
        if self._overhead is not None:
            used_ns = [new - old for new, old in zip(self._domain.vcpu_times_ns(), self._vcpus_ns, strict=False)]
            self._report(e.CpuTimeUsed(time.process_time_ns() - self._engine_cpu_ns, used_ns), self._clock())

    def after_pause(self) -> None:
        """Restart the measurement of CPU times, so that it omits the pause, which the scheduler counts separately."""
        if self._overhead is not None:
            self._engine_cpu_ns, self._vcpus_ns = time.process_time_ns(), self._domain.vcpu_times_ns()

    def maintain(self) -> None:
        """Report to the scheduler the other guests' checkpoint overhead, and any buffered packet that it has missed.
        Restart this driver if a reload has set or removed --interval. Call this about every 50 ms.
        """
        if (self._scheduler.share is None) != (self._overhead is None):
            self.close()
            self.start()
        if self._overhead is not None and (neighbours := self._overhead.neighbours) != self._neighbours:
            self._neighbours = neighbours
            self._report(e.OverheadChanged(neighbours), self._clock())
        if not self._scheduler.output_waiting:
            self.read_output()  # a packet from before the end of COLO is not signalled again
