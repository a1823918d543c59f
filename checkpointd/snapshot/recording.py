"""Records epochs in a file instead of sending them to a standby (`primary --to FILE`).

Recording is for guests without a second host: after a crash `checkpointd restore FILE` starts the guest from its last
whole epoch, moments before the crash. It is no protection, because nobody takes the guest over, and the
guest's output is not held.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from checkpointd.daemon.history import Change
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason
from checkpointd.hypervisor.capacity import most_mapped
from checkpointd.primary.machine.policy import pace_of
from checkpointd.primary.machine.scheduler import Pacer
from checkpointd.primary.service import Ending
from checkpointd.primary.stats import Pauses, about
from checkpointd.primary.watchdog import Watchdog
from checkpointd.snapshot.writer import Capture, GuestEndedError, Limits, NotTakenError
from checkpointd.util import failpoints
from checkpointd.util.errors import HostLostError, StateError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.hypervisor.base import Domain
    from checkpointd.native import Outcome
    from checkpointd.stream.records import Octets

log = logging.getLogger(__name__)

LOOK_EVERY = 0.05  # s; between two looks whether the guest has ended or gave memory back
# Most bytes that are written between two syncs. A slow disk would take minutes to sync a whole first copy in one call,
# and the watchdog could not tell that from a stuck disk.
SYNC_EVERY = 64 << 20

_ENDS = {EndReason.CRASH: 1, EndReason.HOST_LOST: HostLostError.exit_code}  # else 0


class State(StrEnum):
    COPYING = "copying"  # the first copy
    RECORDING = "recording"


class RecordingFile:
    """The file of a recording, which only grows. close() cuts off an epoch that is not whole, and removes a file that
    has no whole one, also after an error.
    """

    def __init__(self, path: Path) -> None:
        """Make the file. Raises UsageError if it exists or cannot be made: no recording is ever overwritten."""
        self.path = path
        self.octets = 0
        self._whole = self._synced = 0
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            self._fd = os.open(path, flags, 0o600)  # a guest's memory is nobody else's to read
        except FileExistsError as error:
            raise UsageError(f"{path} exists already: remove it, or record into another") from error
        except OSError as error:
            raise UsageError(f"{path}: cannot be made: {error.strerror}") from error
        self._sync_name()

    def write(self, octets: Octets) -> None:
        view = memoryview(octets).cast("B")
        while view:
            try:
                written = os.write(self._fd, view)
            except OSError as error:
                raise self._failed(error) from error
            view = view[written:]
            self.octets += written
            if self.octets - self._synced >= SYNC_EVERY:
                self.sync()

    def sync(self) -> None:
        """Bring everything that was written to stable storage."""
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            raise self._failed(error) from error
        self._synced = self.octets

    def keep(self) -> None:
        """Note that the file ends with a whole epoch now, which close() keeps."""
        self._whole = self.octets

    def close(self) -> None:
        with suppress(OSError):  # restore finds the last whole epoch in any case
            os.ftruncate(self._fd, self._whole)
        os.close(self._fd)
        if not self._whole:
            self.path.unlink(missing_ok=True)

    def _failed(self, error: OSError) -> StateError:
        return StateError(
            f"{self.path}: cannot be written: {error.strerror}; it ends with its last whole epoch; the guest runs on"
        )

    def _sync_name(self) -> None:
        directory = os.open(self.path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


class Recording:
    """Records one attached domain until run() returns.

    Each epoch in the file is whole (invariant 2), even after a power failure, which may lose any part that was not
    synced. So the order is: all of the epoch except its last record; fdatasync; that record; fdatasync. A file that has
    the end of an epoch has all of it. An epoch is counted after the second sync.
    """

    def __init__(self, options: PrimaryOptions, domain: Domain, file: RecordingFile, metrics: PrimaryMetrics) -> None:
        self._options = options
        self._domain = domain
        self._file = file
        self._metrics = metrics
        self._capture = Capture(
            domain,
            self._write,
            Limits(
                options.arena,
                most_mapped(domain.info.hypervisor, domain.info.nr_pfns * PAGE_SIZE, options.mapping_budget),
                options.suspend_timeout,
                options.max_live_rounds,
            ),
            progress=self._copied_pages,
            seen=self._seen,
        )
        self._stop = threading.Event()
        self._state = State.COPYING
        self._epochs = 0
        self._progress = 0
        self._copied = 0
        self._dirty = 0
        self._pauses = Pauses()
        self._pacer = Pacer(pace_of(options), time.monotonic_ns())
        self.on_progress: Callable[[int, int], None] | None = None  # (pages copied, pages of RAM)
        self.on_state: Callable[[Change], object] | None = None
        self._since = time.time()  # of the state

    # ------------------------------------------------------------ from other threads

    def stop(self) -> None:
        """Make run() return soon. The file keeps the epochs that are whole by then."""
        self._stop.set()

    def status(self) -> dict[str, Any]:
        """Return a snapshot for people and programs. Any thread may call this."""
        return {
            **about(self._options, self._domain),
            "state": str(self._state),
            "since": self._since,
            "reason": f"not protected: epochs go to {self._file.path}",
            "not_ready": self.not_ready()[0],
            "peer": None,
            "epoch": self._epochs + 1,
            "recorded_epochs": self._epochs,
            "recorded_bytes": self._file.octets,
            "interval_ns": self._pacer.interval.ns,
            **self._pauses.status(),
            "dirty_pages": self._dirty,
            "copied_pages": self._copied,
            "ram_pages": self._domain.info.ram_pages,
        }

    def not_ready(self) -> list[str]:
        """Return why the guest is not protected. A recording is never `ready`, because that means protected."""
        return [f"{self._state}, not protected"]

    # ------------------------------------------------------------ the loop

    def run(self) -> Ending:
        """Record until stop() is called or the guest ends. Raises StateError if the file cannot be written,
        HypervisorError, and ProtectionLostError.
        """
        options = self._options
        limit = (options.suspend_timeout + options.give_up_after) / 1e9
        watchdog = Watchdog(lambda: limit, lambda: self._progress)
        watchdog.start()
        try:
            self._capture.begin()
            self._enter(State.RECORDING)
            taken = time.monotonic_ns()
            while True:
                self._pacer.start(time.monotonic_ns())
                try:
                    pause_ns = self._epoch()
                except NotTakenError as error:
                    now = time.monotonic_ns()
                    if now - taken > options.give_up_after:
                        raise
                    log.warning("tried again: %s", error)
                    self._pacer.failed(now, trying_ns=error.trying_ns)
                else:
                    taken = time.monotonic_ns()
                    self._pacer.taken(taken, pause_ns, 0)  # what does not fit an arena is no matter here
                self._wait_until(self._pacer.next_start)
        except _StoppedError:
            return Ending(0, f"recording ended, as asked: {self._what()}", None)
        except GuestEndedError as error:
            reason = self._domain.ended()
            return Ending(_ENDS.get(reason, 0) if reason else 0, f"{error}: {self._what()}", reason)
        finally:
            watchdog.stop()
            self._capture.close()

    def _epoch(self) -> int:
        """Record one epoch, and return how long the guest stood still (ns)."""
        outcome = self._capture.take()
        began = time.monotonic_ns()
        self._pauses.add(outcome.pause_ns)
        self._dirty = outcome.dirty
        self._capture.write_tail()
        self._file.sync()
        failpoints.point("record.before-seal")
        self._capture.seal()
        self._file.sync()
        self._file.keep()
        self._epochs += 1
        self._progress += 1
        self._metrics.shipped(time.monotonic_ns() - began)
        return outcome.still_ns

    def _wait_until(self, start: int) -> None:
        while (left := start - time.monotonic_ns()) > 0:
            self._stop.wait(min(LOOK_EVERY, left / 1e9))
            self._check_stop()
            self._capture.look_after()
            self._progress += 1
        self._check_stop()

    def _check_stop(self) -> None:
        if self._stop.is_set():
            raise _StoppedError

    def _write(self, octets: Octets) -> None:
        self._file.write(octets)
        length = memoryview(octets).nbytes
        self._metrics.sent_bytes(length, length)
        self._progress += 1  # each piece has the watchdog's limit for itself

    def _seen(self, outcome: Outcome) -> None:
        self._progress += 1
        if outcome.pause_ns or outcome.suspend_ns:
            self._metrics.paused(outcome)
        else:
            self._metrics.live_round(outcome)
            self._check_stop()

    def _copied_pages(self, done: int, total: int) -> None:
        self._copied = done
        if self.on_progress:
            self.on_progress(done, total)

    def _enter(self, state: State) -> None:
        before, self._state, self._since = self._state, state, time.time()
        self._metrics.state(str(state))
        if self.on_state:
            info, path = self._domain.info, self._file.path
            self.on_state(Change("primary", info.name, info.uuid, before, state, f"into {path}", self._since))

    def _what(self) -> str:
        return f"{self._epochs} whole epochs in {self._file.path}" if self._epochs else "no epoch"


class _StoppedError(Exception):
    """Ends the loop after stop() was called."""
