"""Runs `xl remus` into a process that reads and forgets. Afterwards resumes the guest, should it be left suspended."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.bench.engine import BenchError
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps, recover
from checkpointd.hypervisor.xen.toolstack import migration_detect

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from checkpointd.bench.running import Guest

BANNER = r"xl migration receiver ready, send binary domain data.\n"  # `xl remus` waits for this
SAID = 500  # characters of its last output that an error shows
ENDING = 60.0  # s for `xl remus` to notice that its other side is gone, and to let the guest go on
LOOK = 0.1  # s


@contextmanager
def replicating(guest: Guest, interval: float, limit: float) -> Iterator[Callable[[], None]]:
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
        with log.open("w") as said:
            # In a session of its own: a Ctrl-C is for us, and would kill it with the guest suspended.
            xl = subprocess.Popen(command, stdout=said, stderr=said, start_new_session=True)

        def check() -> None:
            if xl.poll() is not None:
                raise BenchError(f"`xl remus` has ended: {log.read_text()[-SAID:]}")

        try:
            yield check
        finally:
            before = signal.signal(signal.SIGINT, signal.SIG_IGN)
            try:
                _end(xl, pid, guest.info.domid)
            finally:
                _let_go(guest)
                signal.signal(signal.SIGINT, before)


def _end(xl: subprocess.Popen[bytes], pid: Path, domid: int) -> None:
    """End `xl remus` by ending the process that it writes to: then it lets the guest run on."""
    deadline, told = time.monotonic() + ENDING, False
    while xl.poll() is None and time.monotonic() < deadline:
        if not told and pid.exists() and (number := pid.read_text(encoding="ascii")):
            told = True
            with suppress(ProcessLookupError):  # it has ended meanwhile
                os.kill(int(number), signal.SIGTERM)
        time.sleep(LOOK)
    if xl.poll() is None:
        os.killpg(xl.pid, signal.SIGKILL)
        xl.wait()
    while migration_detect.helper_of(domid) is not None:  # as long as that process lives, the guest is in its hands
        time.sleep(LOOK)


def _let_go(guest: Guest) -> None:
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
