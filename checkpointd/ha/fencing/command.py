"""Fences the peer with a command that the operator configures, typically one that powers its host off.

The secondary's command is --fence-command, and the primary's is --peer-fence-command. It is split into words as by a
shell, and runs without one. Its environment identifies the target:

    CHECKPOINTD_FENCE_UUID      the guest
    CHECKPOINTD_FENCE_NAME
    CHECKPOINTD_FENCE_DOMID     its domid on the target; empty for a secondary's host and for `checkpointd check`
    CHECKPOINTD_FENCE_HOST      IP address from which the peer has connected
    CHECKPOINTD_FENCE_BOOT_ID   boot ID of the target; after a reboot the guest is gone

Exit code 0 counts as proof that the guest has stopped and sends nothing more, so the command must wait for that. It is
never run as a test. That is the purpose of --fence-check, a command without side effects.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import subprocess
import threading
import time
from typing import TYPE_CHECKING, Final

from checkpointd.ha.fencing.base import FenceResult, HostProbe
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

OUTPUT_KEPT: Final = 1024  # bytes at the end of a command's output that are reported
READ_SIZE: Final = 64 << 10  # bytes; the capacity of a pipe
POLL_INTERVAL: Final = 0.05  # s between two checks whether the command was cancelled
KILL_TIMEOUT: Final = 1.0  # s to wait for a killed command; only a hung disk or server delays its exit
CHECK_TIMEOUT: Final = 30.0  # s; ipmitool takes 20 s to report an unreachable BMC, and the operator should see that
# Limits concurrent checks across all guests. Most query the same host, whose BMC accepts few IPMI sessions.
_CHECKERS: Final = threading.BoundedSemaphore(2)

# A shell script that starts a watchdog in the background, and then executes the command. The watchdog waits for a line
# on standard input. End of file without one means that this daemon has died. The watchdog then kills the command's
# process group (0), which must not power off a host whose guest the next daemon may protect again.
WATCHDOG: Final = """
exec 3<&0 </dev/null
( { read -r line <&3 || kill -KILL 0; } >/dev/null 2>&1 & )
exec 3<&-
exec "$@"
"""


def fence_environment(uuid: str, name: str, domid: int | None, address: str, boot: str) -> dict[str, str]:
    """Return the environment variables of a fence command. `address`: IP address of the target host. `boot`: its boot
    ID. `domid`: None if the guest has no domain there.
    """
    return {
        "CHECKPOINTD_FENCE_UUID": uuid,
        "CHECKPOINTD_FENCE_NAME": name,
        "CHECKPOINTD_FENCE_DOMID": "" if domid is None else str(domid),
        "CHECKPOINTD_FENCE_HOST": address,
        "CHECKPOINTD_FENCE_BOOT_ID": boot.partition("/")[0],  # the boot of the host, without the container
    }


def check_executable(option: str, command: Sequence[str]) -> Problem | None:
    """Check that the command of `option` exists, without running it."""
    if shutil.which(command[0]) is None:
        return _cannot_run(option, command[0], "no such command, or not executable")
    return None


def _cannot_run(option: str, name: str, cause: str | None) -> Problem:
    return Problem(
        "fence-not-executable",
        f"{option}: {name} cannot be run: {cause}.",
        f"Install the program, make it executable, or correct {option}.",
    )


class FenceCheck:
    """Runs --fence-check, which tests the fence and stops nothing. Exit code 0 means that the peer's host is on and
    could be powered off.

    Any thread may call cancel(), because a real fence may need the same BMC.
    """

    def __init__(self, command: Sequence[str], environment: dict[str, str]) -> None:
        """`environment`: the result of fence_environment()."""
        self._command = list(command)
        self._environment = environment
        self._lock = threading.Lock()  # guards the next two fields
        self._cancelled = False  # no check may run until resume()
        self._stop: int | None = None  # the eventfd that ends the running check; None: there is none

    def run(self) -> Problem | None:
        """Run the check, and return why a fence would fail; None also if the check was cancelled. Takes at most
        CHECK_TIMEOUT, after waiting for the checks of other guests.
        """
        with _CHECKERS:
            with self._lock:
                if self._cancelled:
                    return None
                self._stop = stop = os.eventfd(0, os.EFD_CLOEXEC)
            try:
                return self._run(stop)
            finally:
                with self._lock:
                    self._stop = None
                os.close(stop)

    def _run(self, stop: int) -> Problem | None:
        name = self._command[0]
        if problem := check_executable("--fence-check", self._command):
            return problem
        try:
            process = _start(self._command, self._environment)
        except OSError as error:
            return _cannot_run("--fence-check", name, error.strerror)
        try:
            output, code = _wait(process, CHECK_TIMEOUT, stop)
        finally:
            _kill_group(process)
        if code == 0 or self._cancelled:
            return None
        address = self._environment["CHECKPOINTD_FENCE_HOST"]
        return Problem(
            "fence-check-failed",
            f"Fencing is likely to fail: --fence-check {name} for {address} {_failure(code, CHECK_TIMEOUT)}"
            f"{_tail(output)}.",
            "Run that command by hand, and repair the fence device, its network path or its credentials.",
        )

    def cancel(self) -> None:
        """End the running check, and skip further ones until resume()."""
        with self._lock:
            self._cancelled = True
            if self._stop is not None:
                os.eventfd_write(self._stop, 1)

    def resume(self) -> None:
        with self._lock:
            self._cancelled = False


class CommandFence:
    """Stops a guest with the operator's command. Only exit code 0 within the timeout counts as success.

    Otherwise, and if this process dies, the command's process group is killed, so that it cannot power off a host that
    turns out to be alive.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: dict[str, str],
        check: Sequence[str] | None = None,
        option: str = "--fence-command",
        unwanted: Callable[[], bool] = lambda: False,
    ) -> None:
        """`environment`: the result of fence_environment(). `check`: the command of --fence-check, if any. `option`:
        the name of the option for messages. `unwanted` is polled while the command runs, and kills it by returning
        True.
        """
        self._unwanted = unwanted
        self._command = list(command)
        self._option = option
        self._undead: list[subprocess.Popen[bytes]] = []  # commands that were killed and have not exited yet
        self._address = environment["CHECKPOINTD_FENCE_HOST"]
        self._environment = environment
        self._check = FenceCheck(check, self._environment) if check else None

    def precheck(self) -> Problem | None:
        return check_executable(self._option, self._command)

    def check(self) -> Problem | None:
        return self._check.run() if self._check else None

    def probe(self, timeout: float) -> HostProbe:
        return HostProbe(None, None, f"{self._address} is unresponsive, and cannot be probed")

    def fence(self, timeout: float) -> FenceResult:
        if self._check is None:
            return self._fence(timeout)
        self._check.cancel()
        try:
            return self._fence(timeout)
        finally:
            self._check.resume()

    def _fence(self, timeout: float) -> FenceResult:
        self._undead = [process for process in self._undead if process.poll() is None]
        name = self._command[0]
        if problem := self.precheck():
            return FenceResult(False, problem.message.removesuffix("."))
        try:
            process = _start(self._command, self._environment)
        except OSError as error:  # out of processes, descriptors or memory
            return FenceResult(False, f"{self._option}: {name} cannot be run: {error.strerror}")
        output = b""
        code: int | None = None
        dead = True
        try:
            output, code = _wait(process, timeout, unwanted=self._unwanted)
        finally:
            if code == 0:
                _disarm_watchdog(process)
            else:
                dead = _kill_group(process)
        tail = _tail(output)
        if not dead:
            self._undead.append(process)
            tail += f" (pid {process.pid} was killed but hangs in the kernel, and may still take effect)"
        if code == 0:
            return FenceResult(True, f"{name} has fenced {self._address}{tail}")
        return FenceResult(False, f"{self._option} {name} for {self._address} {_failure(code, timeout)}{tail}")

    def close(self) -> None:
        if self._check is not None:
            self._check.cancel()


def _start(command: Sequence[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start the command under the WATCHDOG. Raises OSError."""
    return subprocess.Popen(
        ["/bin/sh", "-c", WATCHDOG, "sh", *command],
        env={**os.environ, **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # a separate process group, so that its children can be killed too
    )


def _failure(code: int | None, timeout: float) -> str:
    return f"timed out after {timeout:g} s" if code is None else f"failed (exit code {code})"


def _tail(output: bytes) -> str:
    """Format a command's output as the end of a one-line message."""
    text = " | ".join(output.decode("utf-8", "replace").split("\n")).strip(" |")
    return f": {text}" if text else ""


def _wait(
    process: subprocess.Popen[bytes],
    timeout: float,
    stop: int | None = None,
    unwanted: Callable[[], bool] = lambda: False,
) -> tuple[bytes, int | None]:
    """Wait for the command. Return the end of its output, and its exit code, which is None if the command did not end
    in time, or if `stop` became readable or `unwanted` returned True first.

    This waits for the process and not for the end of its output, which a background child may keep open.
    """
    assert process.stdout is not None, "it is a pipe"
    output = process.stdout.fileno()
    os.set_blocking(output, False)
    deadline = time.monotonic() + timeout
    tail = b""
    pidfd = os.pidfd_open(process.pid)
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    poll.register(output, select.POLLIN)
    if stop is not None:
        poll.register(stop, select.POLLIN)
    try:
        while (left := deadline - time.monotonic()) > 0 and not unwanted():
            ready = dict(poll.poll(min(left, POLL_INTERVAL) * 1000))
            if stop in ready:
                break
            data = _read(output)
            tail = (tail + data)[-OUTPUT_KEPT:]
            if pidfd in ready:
                return tail, process.wait()
            if output in ready and not data:
                poll.unregister(output)  # its other end is closed
        return tail, None
    finally:
        os.close(pidfd)
        process.stdout.close()


def _read(output: int) -> bytes:
    try:
        return os.read(output, READ_SIZE)
    except BlockingIOError:
        return b""


def _disarm_watchdog(process: subprocess.Popen[bytes]) -> None:
    """End the WATCHDOG of a successful command, so that the command's background processes survive."""
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(BrokenPipeError), process.stdin as watchdog:
        watchdog.write(b"\n")


def _kill_group(process: subprocess.Popen[bytes]) -> bool:
    """Kill the command's process group. Return whether the command has exited."""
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
