"""Negotiates the replica of a guest's memory, in a session with disk epochs (docs/design/mirroring.md). Pure.

Such a session outlasts any number of *attempts* to replicate the memory. Times are nanoseconds.

    off ──request──► requested ──the replica is ready──► comparing ──its digests arrive──► replicating
     ▲                                                                                         │
     └───────────── either host drops the memory, in any of these steps ────────────────────┘
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from checkpointd.primary.machine import events as e
from checkpointd.util.problem import Problem

REPEAT_NS: Final = 500_000_000  # between two requests; each repairs the loss of a request or of a report
# The first and the longest delay after the secondary has failed an attempt. Each may build and destroy a domain.
FIRST_RETRY_NS: Final = 1_000_000_000
LAST_RETRY_NS: Final = 30_000_000_000


class MemoryStep(Enum):
    OFF = auto()
    REQUESTED = auto()  # the secondary prepares the replica
    COMPARING = auto()  # the digests of its pages are outstanding
    REPLICATING = auto()  # parts may have pages


class MemoryAttempts:
    """Tracks the present attempt of one session, and decides when to request the next."""

    def __init__(self, *, awaits_disk_epoch: bool) -> None:
        """`awaits_disk_epoch`: the secondary may have a checkpoint that the next disk epoch will replace. It would keep
        pages that arrive earlier beside that checkpoint, and drop them with it. So no attempt begins until then.
        """
        self._awaits_disk_epoch = awaits_disk_epoch
        self.number = 0
        self.step = MemoryStep.OFF
        self.refusal: Problem | None = None  # why the secondary has failed the last attempt, until one is accepted
        self._retry_at = self._repeat_at = self._retry_after_ns = 0

    def request(self, now: int, *, wanted: bool, settled: bool) -> e.SendMemoryRequest | None:
        """Return the request that is due, if any, which may begin an attempt. `wanted`: the memory is to be replicated.

        `settled`: no part of the last attempt is in flight. Such a part would change the replica after its digests, or
        reach one that is already freed.
        """
        is_off = self.step is MemoryStep.OFF
        if is_off and (not settled or self._awaits_disk_epoch or (wanted and now < self._retry_at)):
            return None
        if is_off and wanted:
            self.number, self.step = self.number + 1, MemoryStep.REQUESTED
        elif now < self._repeat_at:
            return None
        self._repeat_at = now + REPEAT_NS
        return e.SendMemoryRequest(self.number, self.step is not MemoryStep.OFF)

    def accepted(self, *, has_image: bool) -> None:
        self.step, self.refusal = MemoryStep.COMPARING if has_image else MemoryStep.REPLICATING, None

    def refused(self, problem: Problem, now: int, *, untried: bool) -> None:
        """Record that the secondary has failed the attempt, and delay the next one, unless this is the first such.
        `untried`: as in its report. The delay then does not grow, so that it ends soon after its cause.
        """
        longest_ns = FIRST_RETRY_NS if untried else LAST_RETRY_NS
        self.refusal, self._retry_at = problem, now + min(self._retry_after_ns, longest_ns)
        self._retry_after_ns = min(max(2 * self._retry_after_ns, FIRST_RETRY_NS), longest_ns)

    def ended(self) -> None:
        self.step, self._awaits_disk_epoch = MemoryStep.OFF, True

    def epoch_acked(self, *, was_stripped: bool) -> None:
        """Record the ack of an epoch. A stripped checkpoint may have arrived whole, and so is no disk epoch."""
        self._awaits_disk_epoch = was_stripped

    def succeeded(self) -> None:
        """Record the ack of a checkpoint, after which a failure is retried soon again."""
        self._retry_after_ns = min(self._retry_after_ns, FIRST_RETRY_NS)
