"""Detects storage that hangs instead of failing: a full thin pool, a suspended volume, a frozen file system."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from checkpointd.util.fitness import OK, Condition, Evidence
from checkpointd.util.problem import Problem

# s; an overloaded disk completes a request within a few seconds, and the kernel's own timeout for one is 30 s.
LIMIT: Final = 15.0
# s; a volume that completes nothing for this long is not known to work. A large flush can take seconds.
SLOW: Final = 5.0
# s without progress, after which storage does not count as responding. Each host probes its volumes once a second, so
# after a stall of both, neither responds for more than 2 s.
WAITING: Final = 1.0
# s for which clients wait for one host's storage while the other host's responds. The guest then leaves that storage.
CLIENT_WAIT: Final = 3.0
# s for which a boot waits for one check of the other host's volumes, which then count as hung. A boot needs two checks,
# and a reboot more, and libxl kills the hotplug script that waits for them after 40 s.
BOOT_WAIT: Final = 8.0
# s for an owner's failed storage to recover, before the guest loses its memory by a boot on the standby.
RECOVERY: Final = 30
HINT: Final = (
    "Check for a full thin pool (`lvs`), a suspended volume (`dmsetup info`), a frozen file system or a lost storage "
    "path (`dmesg`)."
)


class Stall(NamedTuple):
    """A volume with requests in flight, and the time since it has completed one."""

    name: str  # its path
    seconds: float

    @property
    def hung(self) -> bool:
        return self.seconds >= LIMIT

    def __str__(self) -> str:
        return f"I/O to {self.name} has hung for {self.seconds:.0f} s. {HINT}"


def longest(stalls: Iterable[Stall | None]) -> Stall | None:
    return max(filter(None, stalls), key=lambda stall: stall.seconds, default=None)


def is_waiting(stall: Stall | None) -> bool:
    return stall is not None and stall.seconds >= WAITING


def hung(name: str) -> Evidence:
    """Return the Evidence that the storage has failed, because I/O to the volume `name` hangs. The message omits the
    measured duration, so that repeated reports of one hang are equal.
    """
    return Evidence.of(Problem("storage-stalled", f"I/O to {name} has hung for at least {LIMIT:g} s.", HINT))


def evidence(stall: Stall | None) -> Evidence:
    """Return the storage's fitness for a stall: unknown after SLOW seconds, failed after LIMIT seconds, else ok."""
    if stall and stall.hung:
        return hung(stall.name)
    if stall and stall.seconds >= SLOW:
        message = f"I/O to {stall.name} has been waiting for at least {SLOW:g} s."
        return Evidence(Condition.UNKNOWN, Problem("storage-slow", message, HINT))
    return OK


class PendingCalls:
    """Times blocking calls to storage, so that another thread can report one that hangs. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """`clock` returns seconds."""
        self._clock = clock
        self._pending: dict[object, tuple[float, str]] = {}
        self._returned = clock()  # when the last call returned

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Register the `with` block as a pending call to the file `name`, so that a hang in it can be reported."""
        key = object()
        self._pending[key] = (self._clock(), name)
        try:
            yield
        finally:
            self._returned = self._clock()
            del self._pending[key]

    def oldest(self) -> Stall | None:
        """Return the file and the duration of the oldest call that has not returned; None: there is none.

        Never blocks.
        """
        if not (pending := self._pending.copy()):
            return None
        since, name = min(pending.values(), key=lambda call: call[0])
        return Stall(name, self._clock() - since)

    def stall(self) -> Stall | None:
        """Return the oldest storage call in progress if it has taken LIMIT seconds, or else None. Never blocks."""
        oldest = self.oldest()
        return oldest if oldest and oldest.hung else None

    @property
    def is_recent(self) -> bool:
        """Whether any timed call to storage has returned within the last LIMIT seconds."""
        return self._clock() - self._returned < LIMIT


class Progress:
    """Measures how long another process's I/O has made no progress, from readings of a completion counter. Pure."""

    def __init__(self, name: str) -> None:
        """`name`: the volume whose I/O is measured, as the Stall from observe() is to name it."""
        self._name = name
        self._count: int | None = None  # at the last reading; None: no request was in flight
        self._since = 0.0  # s; the first reading with that count

    def observe(self, count: int, now: float, *, busy: bool) -> Stall | None:
        """Record a reading made at `now` (s), and return for how long no request has completed; None: idle.

        `count` changes when a request completes. `busy`: a request is in flight.
        """
        if count != self._count:
            self._since = now
        self._count = count if busy else None
        return Stall(self._name, now - self._since) if busy else None


class DeviceProgress:
    """Times the requests to a block device. Reads and writes count separately, because a full thin pool or a frozen
    file system continues to serve reads. Pure.
    """

    def __init__(self, name: str) -> None:
        """`name`: the block device whose I/O is measured, as the Stall from observe() is to name it."""
        self._reads, self._writes = Progress(name), Progress(name)

    def observe(self, stat: str, inflight: str, now: float) -> Stall | None:
        """Record a reading made at `now` (s), and return the longer stall of reads and writes; None: idle.

        `stat`, `inflight`: the content of the device's files of these names in sysfs (Documentation/block/stat.rst).
        """
        fields, (reading, writing) = stat.split(), map(int, inflight.split())
        # Device-mapper counts a request when it is submitted, but adds its duration (ms) only on completion.
        reads = self._reads.observe(int(fields[3]), now, busy=reading > 0)
        return longest([reads, self._writes.observe(int(fields[7]), now, busy=writing > 0)])
