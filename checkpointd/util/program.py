"""Runs an operator's program so that it outlives neither its timeout nor this process.

A fence command that survived could power off a host that has turned out to be alive.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from checkpointd.util import syscalls

OUTPUT_KEPT: Final = 256 << 10  # bytes at the end of the output; the metadata of a fence agent has about 10 KiB
READ_SIZE: Final = 64 << 10  # bytes; the capacity of a pipe
POLL_INTERVAL: Final = 0.05  # s between two checks whether the program was cancelled
KILL_TIMEOUT: Final = 1.0  # s to wait for a killed program; only a hung disk or server delays its exit

# A shell script that starts a watchdog in the background, and then executes the program with the file $1 as its input.
# The watchdog waits for a line on the script's own input. End of file without one means that this daemon has died. The
# watchdog then kills the program's process group (0).
WATCHDOG: Final = """
exec 4<"$1" 3<&0 <&4 4<&-
shift
( { read -r line <&3 || kill -KILL 0; } >/dev/null 2>&1 & )
exec 3<&-
exec "$@"
"""

_unkillable: list[subprocess.Popen[bytes]] = []  # programs that were killed and had not exited; kept to be reaped


@dataclass(frozen=True, slots=True)
class Outcome:
    code: int | None  # None: the program was killed, because it had timed out or was cancelled
    output: str  # the end of its standard output and standard error
    unkillable_pid: int | None = None  # it has not exited after SIGKILL

    def failure(self, timeout: float) -> str:
        """Return how the program has failed, such as "timed out after 5 s". `timeout`: its time limit, in seconds."""
        if self.code is not None:
            return f"failed (exit code {self.code})"
        text = f"timed out after {timeout:g} s"
        if self.unkillable_pid is not None:
            text += f" (pid {self.unkillable_pid} was killed but hangs in the kernel, and may still take effect)"
        return text


def run_program(
    command: Sequence[str],
    timeout: float,
    cancelled: Callable[[], bool],
    *,
    environment: Mapping[str, str] | None = None,
    stdin: bytes = b"",
    throttled: bool = False,
) -> Outcome:
    """Run `command` for at most `timeout` seconds, or until `cancelled` returns True. `environment` is added to that of
    this process. Unless the exit code is 0, its whole process group is killed. Raises OSError if it cannot be started.

    `throttled`: read its output only once per POLL_INTERVAL seconds, so that a flood of it costs this process no CPU
    time.
    """
    for earlier in list(_unkillable):
        if earlier.poll() is not None:
            with contextlib.suppress(ValueError):  # another thread has removed it
                _unkillable.remove(earlier)
    process = _start(command, environment or {}, stdin)
    code, exited = None, True
    try:
        output, code = _wait(process, timeout, cancelled, throttled=throttled)
    finally:
        if code == 0:
            _disarm_watchdog(process)
        elif not (exited := _kill_group(process)):
            _unkillable.append(process)
    return Outcome(code, output.decode("utf-8", "replace"), None if exited else process.pid)


def _start(command: Sequence[str], environment: Mapping[str, str], stdin: bytes) -> subprocess.Popen[bytes]:
    # The input may contain a password, so it is passed in a file without a name.
    with open(syscalls.memfd_create("program-input"), "wb", buffering=0) as file:
        file.write(stdin)
        return subprocess.Popen(
            ["/bin/sh", "-c", WATCHDOG, "sh", f"/proc/self/fd/{file.fileno()}", *command],
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=(file.fileno(),),
            start_new_session=True,  # a separate process group, so that its children can be killed too
        )


def _wait(
    process: subprocess.Popen[bytes], timeout: float, cancelled: Callable[[], bool], *, throttled: bool
) -> tuple[bytes, int | None]:
    """Return the end of the program's output, and its exit code, which is None if it has timed out or was cancelled.

    This waits for the process and not for the end of its output, which a background child may keep open.
    """
    assert process.stdout is not None, "it is a pipe"
    with process.stdout, open(syscalls.pidfd_open(process.pid), "rb", buffering=0) as pidfd:
        output = process.stdout.fileno()
        os.set_blocking(output, False)
        deadline = time.monotonic() + timeout
        tail = b""
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        if not throttled:
            poll.register(output, select.POLLIN)
        while (left := deadline - time.monotonic()) > 0 and not cancelled():
            ready = dict(poll.poll(min(left, POLL_INTERVAL) * 1000))
            data = _read(output)
            tail = (tail + data)[-OUTPUT_KEPT:]
            if pidfd.fileno() in ready:
                return tail, process.wait()
            if output in ready and not data:
                poll.unregister(output)  # its other end is closed
        return tail, None


def _read(output: int) -> bytes:
    try:
        return os.read(output, READ_SIZE)
    except BlockingIOError:
        return b""


def _disarm_watchdog(process: subprocess.Popen[bytes]) -> None:
    """End the watchdog of a program that has succeeded, so that the program's background children keep running. The
    watchdog is a process that would otherwise kill the program's process group when this daemon dies.
    """
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(BrokenPipeError), process.stdin as watchdog:
        watchdog.write(b"\n")


def _kill_group(process: subprocess.Popen[bytes]) -> bool:
    """Kill the program's process group. Return whether the program has exited."""
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(ProcessLookupError):  # all of them have exited
        os.killpg(process.pid, signal.SIGKILL)
    try:
        process.wait(KILL_TIMEOUT)
    except subprocess.TimeoutExpired:
        return False
    finally:
        process.stdin.close()
    return True
