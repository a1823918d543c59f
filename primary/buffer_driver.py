"""Resizes a guest's arenas and delta cache, and shares --buffer-memory through a file in the run directory."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.capacity import available_memory, private_memory, total_memory
from checkpointd.primary.machine import PrimaryMachine
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.sizing import BudgetShare, Claim, Sizing
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.primary.slot_table import SlotTable
from checkpointd.util.clock import Clock
from checkpointd.util.threads import Poller

NAME: Final = "buffers"
SLOT: Final = struct.Struct("=qQQ")  # the time, and the fields of a Claim
PERIOD: Final = 0.5  # s between two measurements, and between two exchanges
EXPIRY_NS: Final = 10_000_000_000  # of an entry; until then the memory of a primary that has exited stays reserved
CLOSE_WAIT: Final = 0.2  # s after which close() abandons a thread that hangs in the file system


class BufferDriver:
    """Resizes a guest's arenas and delta cache to follow its working set, within its share of --buffer-memory.

    Only the epoch loop's thread may use it. Another thread exchanges the claims with the host's other primaries, so
    that the loop does no I/O for them.
    """

    def __init__(
        self,
        machine: PrimaryMachine,
        report: Callable[[e.BuffersResized, int], object],
        memory: MemoryCapture,
        sizing: Sizing,
        run_dir: Path,
        clock: Clock,
    ) -> None:
        """Prepare to resize the buffers of `memory`. `report` passes an event and the time to `machine` at once."""
        self.held = sizing.sizes.total  # pages
        self._machine = machine
        self._report = report
        self._memory = memory
        self._sizing = sizing
        self._clock = clock
        self._share = BudgetShare(sizing.budget, total_memory() // PAGE_SIZE)
        self._table = SlotTable(run_dir / NAME, SLOT, EXPIRY_NS, "--buffer-memory")
        self._poller = Poller("buffers", self._exchange, finish=self._table.close)
        self._measured_ns = clock()

    @property
    def shortage(self) -> int:
        """The pages by which the guest's working set needs larger arenas and a larger delta cache than --buffer-memory
        allows them. 0 if the guest does not write the same pages repeatedly.
        """
        sizing = self._sizing
        return max(sizing.needed - max(self._share.limit, self.held), 0) if self._memory.working_set.is_rewritten else 0

    def start(self) -> None:
        self._poller.start()

    def close(self) -> None:
        self._poller.stop(CLOSE_WAIT)

    def limit_arena(self, pages: int) -> None:
        """Limit the arenas to `pages`, the largest size whose parts the secondary accepts, and apply that at once."""
        self._sizing.limit_arena(pages)
        self._apply()

    def maintain(self) -> None:
        """Move the sizes of the arenas and the delta cache toward what the guest's working set needs, within its share
        of --buffer-memory. One call frees only a limited amount, so call this about every 50 ms.
        """
        sizing, now = self._sizing, self._clock()
        if now - self._measured_ns >= PERIOD * 1e9:
            self._measured_ns, before = now, sizing.wanted.total
            sizing.measured(self._memory.working_set.measure(now), self._machine.flow.window.useful_arena_pages)
            if sizing.wanted.total > before:
                self._poller.wake()
        if sizing.sizes != sizing.step(self._share.granted) or self.held != sizing.sizes.total:
            self._apply()

    def _apply(self) -> None:
        sizes, policy = self._sizing.sizes, self._machine.policy
        self.held = max(self.held, sizes.total)  # first, for the other thread
        self.held = self._memory.resize(sizes)
        if sizes != (policy.arena_pages, policy.cache_pages):
            self._report(e.BuffersResized(sizes), self._clock())

    def _exchange(self) -> float:
        """Compute this guest's share of --buffer-memory, by exchanging its demand with the host's other primaries
        through a shared file. Return the seconds until the next call. While the file is unusable, no buffer may grow.
        """
        claim = self._share.claim(self._sizing.wanted.total, self.held)
        others = [Claim(*entry) for entry in self._table.publish(self._clock.to_monotonic(self._clock()), *claim)]
        available = 0 if self._table.is_failing else available_memory()
        self._share.grant(others, available // PAGE_SIZE, private_memory() // PAGE_SIZE)
        return PERIOD
