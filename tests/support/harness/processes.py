"""Polling, and helpers to wait for, find and signal processes."""

from __future__ import annotations

import ctypes
import os
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from checkpointd.util.proc import HostIdentity, ProcessWatch

# s; default for events that should take milliseconds, with margin for an overloaded machine
TIMEOUT = 60.0
# s between two polls: the initial value, and the upper bound of the backoff
POLL = POLL_INTERVAL, MAX_POLL_INTERVAL = 0.002, 0.02


class WaitTimeoutError(Exception):
    """A wait has timed out."""


def becomes_true(condition: Callable[[], object], timeout: float, poll: tuple[float, float] = POLL) -> bool:
    """Poll for at most `timeout` s, and return whether the condition has become true."""
    deadline, (wait, longest) = time.monotonic() + timeout, poll
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(wait)
        wait = min(1.1 * wait, longest)
    return True


def until(condition: Callable[[], object], description: str, timeout: float = TIMEOUT) -> None:
    """Poll until the condition is true. Only for conditions that have no event to wait on."""
    if not becomes_true(condition, timeout):
        raise WaitTimeoutError(f"{description}: not within {timeout:.0f} s")


def wait_exited(process: HostIdentity, timeout: float = TIMEOUT) -> None:
    """Wait until all threads of a process have exited. It need not be a child. Raises WaitTimeoutError."""
    with closing(ProcessWatch(process)) as watch:
        if not watch.gone(timeout):
            raise WaitTimeoutError(f"process {process.pid} did not exit within {timeout:.0f} s")


def wait_stopped(child: int, timeout: float = TIMEOUT) -> bool:
    """Wait until a child process has stopped (SIGSTOP). Return False if it has exited instead.

    The child is not reaped, and its stop status is not consumed.
    """
    found: queue.Queue[bool] = queue.Queue()

    def wait() -> None:
        # waitid() has no timeout. The thread exits with the child at the latest.
        with suppress(ChildProcessError):
            status = os.waitid(os.P_PID, child, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            found.put(status is not None and status.si_code == os.CLD_STOPPED)
            return
        found.put(False)

    threading.Thread(target=wait, name=f"stop-of-{child}", daemon=True).start()
    try:
        return found.get(timeout=timeout)
    except queue.Empty:
        raise WaitTimeoutError(f"process {child} did not stop within {timeout:.0f} s") from None


def stop_process(pid: int) -> None:
    """Send SIGSTOP, and wait until all threads have stopped. They run on until one of them has handled the signal."""
    os.kill(pid, signal.SIGSTOP)
    tasks = Path(f"/proc/{pid}/task")
    until(lambda: all(state_of(int(task.name)) in ("T", "Z", "") for task in tasks.glob("*")), f"the stop of {pid}")


PTRACE_SEIZE = 0x4206  # <sys/ptrace.h>
WALL = 0x40000000  # __WALL of <linux/wait.h>: also wait for threads


@contextmanager
def delayed_exit(pid: int) -> Iterator[None]:
    """Delay the exit of the killed child `pid` until the block ends, as freeing a large address space does.

    A traced thread persists until its tracer has reaped it. The child must have at least two threads.
    """
    thread = max(int(name) for name in os.listdir(f"/proc/{pid}/task"))
    assert thread != pid, "the process has only one thread"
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
    """Return a process's state letter from /proc (R, S, T, Z, ...), or "" if there is no such process."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    return stat.rpartition(")")[2].split()[0]


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return ""


def send_signal(pid: int, number: int = signal.SIGKILL) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)
