"""Runs `xl remus` into a sink, and measures a Xen domain's downtime from outside."""

from __future__ import annotations

import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.admin.bench.engine import BenchError
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.hypervisor.xen.core.lib import ffi, lib, open_libs
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover

if TYPE_CHECKING:
    from checkpointd.admin.bench.guest import MeasuredGuest


BANNER = r"xl migration receiver ready, send binary domain data.\n"  # `xl remus` waits for this
LOG_TAIL = 500  # characters of its last output that an error shows
EXIT_TIMEOUT = 60.0  # s for `xl remus` to detect that its receiver has exited, and to resume the guest
POLL_INTERVAL = 0.1  # s


@contextmanager
def replicating(guest: MeasuredGuest, interval: float, limit: float) -> Iterator[Callable[[], None]]:
    """Let `xl remus` take a checkpoint every `interval` s, for at most `limit` s even if this process dies. Gives a
    function that raises BenchError if `xl remus` has ended early.
    """
    with tempfile.TemporaryDirectory() as directory:
        pid, log = Path(directory) / "pid", Path(directory) / "log"
        sink = f"echo $$ >{pid}; printf '{BANNER}'; exec timeout {limit:.0f} cat >/dev/null"
        command = (
            "xl",
            "remus",
            "-F",
            "-n",
            "-d",
            "-i",
            f"{interval * 1000:.0f}",
            "-s",
            "",
            str(guest.info.domid),
            sink,
        )
        with log.open("w") as output:
            # In a new session: Ctrl-C would otherwise kill it with the guest suspended.
            xl = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)

        def check() -> None:
            if xl.poll() is not None:
                raise BenchError(
                    "`xl remus` has ended: the benchmark was aborted. Fix the cause in its last output, then retry: "
                    f"{log.read_text()[-LOG_TAIL:]}"
                )

        try:
            yield check
        finally:
            before = signal.signal(signal.SIGINT, signal.SIG_IGN)
            try:
                _end(xl, pid, guest.info.domid)
            finally:
                _recover(guest)
                signal.signal(signal.SIGINT, before)


def _end(xl: subprocess.Popen[bytes], pid: Path, domid: int) -> None:
    """Stop `xl remus` by killing its receiver, so that it resumes the guest."""
    deadline, signalled = time.monotonic() + EXIT_TIMEOUT, False
    while xl.poll() is None and time.monotonic() < deadline:
        if not signalled and pid.exists() and (number := pid.read_text(encoding="ascii")):
            signalled = True
            with suppress(ProcessLookupError):  # it has ended meanwhile
                os.kill(int(number), signal.SIGTERM)
        time.sleep(POLL_INTERVAL)
    if xl.poll() is None:
        os.killpg(xl.pid, signal.SIGKILL)
        xl.wait()
    while migration_detect.helper_of(domid) is not None:  # xl's helper still controls the guest
        time.sleep(POLL_INTERVAL)


def _recover(guest: MeasuredGuest) -> None:
    """Undo what `xl remus` has left: at least the dirty log, and maybe a suspended guest."""
    ops = XenDomainOps()
    try:
        recover(guest.run_dir, guest.info.domid, ops, force=True)
        seen = ops.query(guest.info.domid)
        if seen is None or seen.uuid != guest.info.uuid:
            guest.ended = EndReason.DESTROYED
        else:
            guest.ended = seen.ended
    finally:
        ops.close()


# -------------------------------------------------------------------- downtime


# Delay between two polls, in multiples of the duration of one, so that polling takes a tenth of any CPU.
REST = 9
CALIBRATION_POLLS = 50  # timed to find the duration of one


class DowntimeProbe:
    """Measures how long a domain is suspended each time. The caller calls poll() every `every` s."""

    def __init__(self, domid: int) -> None:
        self._domid = domid
        self._libs = open_libs()
        self._info = ffi.new("struct xen_dominfo *")
        started = time.monotonic()
        for _ in range(CALIBRATION_POLLS):
            self.is_suspended()
        self.every = REST * (time.monotonic() - started) / CALIBRATION_POLLS  # s
        self._since: float | None = None  # when the present stop was first seen; None: the domain runs
        self._lasted: list[float] = []

    def is_suspended(self) -> bool:
        """Return whether the domain is suspended now. Raises BenchError if it has ended."""
        if lib.xen_domain_state(self._libs, self._domid, self._info) < 0:
            raise BenchError(f"Domain {self._domid} ended during the measurement. Start the guest, then retry.")
        return bool(lib.xen_is_suspended(self._info))

    def count(self) -> int:
        """Return the number of finished suspends."""
        return len(self._lasted)

    def mean(self, first: int, count: int) -> float:
        """Return the mean length of `count` stops from number `first` on, in s. A single length may be wrong by the
        poll interval, and is too long as often as too short.
        """
        counted = self._lasted[first : first + count]
        if not counted:
            raise BenchError(
                f"No suspend was detected with a poll every {self.every * 1000:.1f} ms. The downtime of `xl remus` "
                "cannot be measured. Check that the guest is running, then retry."
            )
        return statistics.mean(counted)

    def poll(self) -> None:
        is_suspended, now = self.is_suspended(), time.monotonic()
        if is_suspended and self._since is None:
            self._since = now
        elif self._since is not None and not is_suspended:
            self._lasted.append(now - self._since)
            self._since = None
