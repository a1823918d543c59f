"""Stops a guest on the other host by a command that the operator gives, such as one that switches that host off.

A standby has it for the primary's host (--fence-command), and a primary for the standby's (--peer-fence-command).

The command runs without a shell, split into words as a shell would. Its environment says whom it is to stop:

    CHECKPOINTD_FENCE_UUID      the guest
    CHECKPOINTD_FENCE_NAME
    CHECKPOINTD_FENCE_DOMID     of the guest there; empty for a standby's host, and where `checkpointd check` asks
    CHECKPOINTD_FENCE_HOST      IP address of the other host, from which its daemon came
    CHECKPOINTD_FENCE_BOOT_ID   which boot of that host: after a reboot the guest is gone

Exit code 0 is taken as proof that the guest has stopped and sends nothing more, so the command must wait until it
knows. The command is never run to see whether it would work. --fence-check is for that: a command that only looks.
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

from checkpointd.ha.fencing.base import FenceResult, HostStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

OUTPUT_KEPT: Final = 1024  # bytes: the last lines that a command printed, for people
READ: Final = 64 << 10  # bytes at a time: all that a pipe holds
LOOK: Final = 0.05  # s between two looks whether the command is still wanted
DYING: Final = 1.0  # s to wait for a killed command's end, which only a disk or server that hangs delays
CHECK_TIMEOUT: Final = 30.0  # s; ipmitool takes 20 s to say that nobody answers, which an operator should read
# Limits how many checks run at the same time, for all guests together. Most ask the same host, whose IPMI takes few
# sessions.
_CHECKERS: Final = threading.BoundedSemaphore(2)

# A shell script that starts a guardian in the background, and then becomes the command. The guardian waits for a line
# on standard input. If the input ends without one, this daemon is dead, and the guardian kills the command's process
# group (0): the command must not switch off a machine whose guest the next daemon may protect again.
LEASH: Final = """
exec 3<&0 </dev/null
( { read -r line <&3 || kill -KILL 0; } >/dev/null 2>&1 & )
exec 3<&-
exec "$@"
"""
UNLEASH: Final = b"\n"


def fence_environment(uuid: str, name: str, domid: int | None, address: str, boot: str) -> dict[str, str]:
    """Return the environment variables that tell a fence command whom to stop. `address`: IP address of the host to be
    switched off. `boot`: that host's boot ID. `domid`: None, if the guest has no domain there.
    """
    return {
        "CHECKPOINTD_FENCE_UUID": uuid,
        "CHECKPOINTD_FENCE_NAME": name,
        "CHECKPOINTD_FENCE_DOMID": "" if domid is None else str(domid),
        "CHECKPOINTD_FENCE_HOST": address,
        "CHECKPOINTD_FENCE_BOOT_ID": boot.partition("/")[0],  # the boot of the host, without the container
    }


def unusable(option: str, command: Sequence[str]) -> str:
    """Return why this command cannot be run, or "" if it can. The command is looked for, and not run."""
    if shutil.which(command[0]) is None:
        return f"{option}: {command[0]} cannot be run: no such command, or not executable"
    return ""


class FenceCheck:
    """Runs the operator's --fence-check, a command that tries whether the fence would work, and stops nothing. Its exit
    code 0 says that the other host is on, and could be switched off.

    Any thread may end a check at once by cancel(), because a fence that is needed now may need the same IPMI.
    """

    def __init__(self, command: Sequence[str], environment: dict[str, str]) -> None:
        """`environment`: the variables that fence_environment() returns."""
        self._command = list(command)
        self._environment = environment
        self._lock = threading.Lock()  # for the two fields below
        self._left_off = False  # set and cleared by cancel(): no check may run
        self._stop: int | None = None  # the eventfd that ends the check under way; None: there is none

    def run(self) -> str:
        """Run the check. Return why a fence would fail, with the command's last words, or "" if it would work or
        cancel() has ended the check. Takes CHECK_TIMEOUT at most, once other guests' checks have let it begin.
        """
        with _CHECKERS:
            with self._lock:
                if self._left_off:
                    return ""
                self._stop = stop = os.eventfd(0, os.EFD_CLOEXEC)
            try:
                return self._run(stop)
            finally:
                with self._lock:
                    self._stop = None
                os.close(stop)

    def _run(self, stop: int) -> str:
        name = self._command[0]
        if trouble := unusable("--fence-check", self._command):
            return trouble
        try:
            process = _start(self._command, self._environment)
        except OSError as error:
            return f"--fence-check: {name} cannot be run: {error.strerror}"
        said, code = b"", None
        try:
            said, code = _watch(process, CHECK_TIMEOUT, stop)
        finally:
            _kill_group(process)
        if code == 0 or self._left_off:
            return ""
        how = f"did not end within {CHECK_TIMEOUT:g} s" if code is None else f"failed (exit code {code})"
        address = self._environment["CHECKPOINTD_FENCE_HOST"]
        return f"the fence is likely to fail: --fence-check {name} for {address} {how}{_tail(said)}"

    def cancel(self, *, now: bool = True) -> None:
        """End the check under way, and let no other begin. With `now` False: let checks begin again."""
        with self._lock:
            self._left_off = now
            if now and self._stop is not None:
                os.eventfd_write(self._stop, 1)


class CommandFence:
    """Stops a guest by the operator's command. Only exit code 0 within the time counts as success.

    After any other end, and if this process dies, all that the command has started is killed: it must not switch off a
    host that turns out to be alive.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: dict[str, str],
        check: Sequence[str] | None = None,
        option: str = "--fence-command",
        unwanted: Callable[[], bool] = lambda: False,
    ) -> None:
        """`environment`: the variables that fence_environment() returns. `check`: the command of --fence-check, if
        there is one. `option`: the one that has given `command`, for people. `unwanted`: asked while the command runs;
        once it returns True, the command is killed.
        """
        self._unwanted = unwanted
        self._command = list(command)
        self._option = option
        self._undead: list[subprocess.Popen[bytes]] = []  # commands that were killed and have not ended yet
        self._address = environment["CHECKPOINTD_FENCE_HOST"]
        self._environment = environment
        self._check = FenceCheck(check, self._environment) if check else None

    def trouble(self) -> str:
        return unusable(self._option, self._command)

    def check(self) -> str:
        return self._check.run() if self._check else ""

    def probe(self, timeout: float) -> HostStatus:
        return HostStatus(None, None, f"nothing is heard of {self._address}, and it cannot be looked at")

    def fence(self, timeout: float) -> FenceResult:
        if self._check is None:
            return self._fence(timeout)
        self._check.cancel()
        try:
            return self._fence(timeout)
        finally:
            self._check.cancel(now=False)

    def _fence(self, timeout: float) -> FenceResult:
        self._undead = [process for process in self._undead if process.poll() is None]
        name = self._command[0]
        if trouble := self.trouble():
            return FenceResult(False, trouble)
        try:
            process = _start(self._command, self._environment)
        except OSError as error:  # the system has no process, descriptor or memory left
            return FenceResult(False, f"{self._option}: {name} cannot be run: {error.strerror}")
        said = b""
        code: int | None = None
        dead = True
        try:
            said, code = _watch(process, timeout, unwanted=self._unwanted)
        finally:
            if code == 0:
                _let_go(process)
            else:
                dead = _kill_group(process)
        tail = _tail(said)
        if not dead:
            self._undead.append(process)
            tail += f" (pid {process.pid} hangs in the kernel, was killed, and may yet do what it was to do)"
        if code == 0:
            return FenceResult(True, f"{name} has fenced {self._address}{tail}")
        how = f"did not end within {timeout:g} s" if code is None else f"failed (exit code {code})"
        return FenceResult(False, f"{self._option} {name} for {self._address} {how}{tail}")

    def close(self) -> None:
        if self._check is not None:
            self._check.cancel()


def _start(command: Sequence[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start the command together with a guardian (see LEASH). Raises OSError."""
    return subprocess.Popen(
        ["/bin/sh", "-c", LEASH, "sh", *command],
        env={**os.environ, **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # a group of its own, to be killed whole
    )


def _tail(said: bytes) -> str:
    """Return a command's last words on one line, to end a sentence with."""
    text = " | ".join(said.decode("utf-8", "replace").split("\n")).strip(" |")
    return f": {text}" if text else ""


def _watch(
    process: subprocess.Popen[bytes],
    timeout: float,
    stop: int | None = None,
    unwanted: Callable[[], bool] = lambda: False,
) -> tuple[bytes, int | None]:
    """Wait for the command. Return the end of its output, and its exit code, which is None if the command did not end
    in time, or if `stop` became readable or `unwanted` returned True first.

    The end of the process counts, not that of its output, which a child in the background may keep open.
    """
    assert process.stdout is not None, "it is a pipe"
    output = process.stdout.fileno()
    os.set_blocking(output, False)
    deadline = time.monotonic() + timeout
    said = b""
    pidfd = os.pidfd_open(process.pid)
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    poll.register(output, select.POLLIN)
    if stop is not None:
        poll.register(stop, select.POLLIN)
    try:
        while (left := deadline - time.monotonic()) > 0 and not unwanted():
            ready = dict(poll.poll(min(left, LOOK) * 1000))
            if stop in ready:
                break
            data = _read(output)
            said = (said + data)[-OUTPUT_KEPT:]
            if pidfd in ready:
                return said, process.wait()
            if output in ready and not data:
                poll.unregister(output)  # its other end is closed
        return said, None
    finally:
        os.close(pidfd)
        process.stdout.close()


def _read(output: int) -> bytes:
    try:
        return os.read(output, READ)
    except BlockingIOError:
        return b""


def _let_go(process: subprocess.Popen[bytes]) -> None:
    """Tell the guardian (see LEASH) that the command has ended, so that its processes in the background live on."""
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(BrokenPipeError), process.stdin as leash:
        leash.write(UNLEASH)


def _kill_group(process: subprocess.Popen[bytes]) -> bool:
    """Kill the command and all that it has started. Return whether the command is dead."""
    assert process.stdin is not None, "it is a pipe"
    with contextlib.suppress(ProcessLookupError):  # the whole group has ended
        os.killpg(process.pid, signal.SIGKILL)
    try:
        process.wait(DYING)
    except subprocess.TimeoutExpired:
        return False
    finally:
        process.stdin.close()
    return True
