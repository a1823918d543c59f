"""Waits for processes that stop or end, and finds those that were left behind."""

from __future__ import annotations

import ctypes
import os
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

# s; for what should be there in a moment, on a machine that is ten times slower than it should be
TIMEOUT = 60.0
# s; between two looks at what tells of itself by no event: at first, and after a while
POLL_INTERVAL, MAX_POLL_INTERVAL = 0.002, 0.02


class WaitTimeoutError(Exception):
    """A test has waited in vain."""


def until(there: Callable[[], object], what: str, timeout: float = TIMEOUT) -> None:
    """Look until it is there: only for what can be seen but not waited for."""
    deadline, wait = time.monotonic() + timeout, POLL_INTERVAL
    while not there():
        if time.monotonic() > deadline:
            raise WaitTimeoutError(f"{what}: not within {timeout:.0f} s")
        time.sleep(wait)
        wait = min(1.1 * wait, MAX_POLL_INTERVAL)


def wait_stopped(child: int, timeout: float = TIMEOUT) -> bool:
    """Wait until a child of ours has stopped (SIGSTOP): True; False if it has ended instead.

    The child is not reaped, and the news of its stop stays for others to see.
    """
    found: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def wait() -> None:
        # waitid() has no time limit of its own; the thread ends with the child at the latest.
        with suppress(ChildProcessError):
            news = os.waitid(os.P_PID, child, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            found.put(news is not None and news.si_code == os.CLD_STOPPED)
            return
        found.put(False)

    threading.Thread(target=wait, name=f"stop-of-{child}", daemon=True).start()
    try:
        return found.get(timeout=timeout)
    except queue.Empty:
        raise WaitTimeoutError(f"process {child} did not stop within {timeout:.0f} s") from None


PTRACE_SEIZE = 0x4206  # <sys/ptrace.h>
WALL = 0x40000000  # __WALL of <linux/wait.h>: threads, too


@contextmanager
def delayed_exit(pid: int) -> Iterator[None]:
    """Once killed, the child `pid` is not gone before this ends, as one whose memory the kernel takes its time to take
    back: a thread that is traced stays until its tracer has seen it end. It needs more threads than one.
    """
    thread = max(int(name) for name in os.listdir(f"/proc/{pid}/task"))
    assert thread != pid, "it has one thread only"
    libc = ctypes.CDLL(None, use_errno=True)
    libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
    if libc.ptrace(PTRACE_SEIZE, thread, None, None):
        raise OSError(ctypes.get_errno(), "ptrace")
    try:
        yield
    finally:
        send_signal(pid)
        os.waitpid(thread, WALL)


def state_of(pid: int) -> str:
    """The state of a process in /proc's letters: R, S, T (stopped), Z, ...; "" if there is no such process."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    return stat.rpartition(")")[2].split()[0]


def with_environment(assignment: str) -> list[int]:
    """The live processes, other than this one, that were started with this variable set so."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        pid = int(path.parent.name)
        with suppress(OSError):  # it has ended, or is somebody else's
            assignments = path.read_bytes().split(b"\0")
            if assignment.encode() in assignments and pid != os.getpid() and state_of(pid) != "Z":
                found.append(pid)
    return found


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return ""


def send_signal(pid: int, number: int = signal.SIGKILL) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)
