"""Fences the peer with --fence-command, a program of the operator for cases that no fence agent covers.

The command is split into words as by a shell, and runs without one. Its environment identifies the target:

    CHECKPOINTD_FENCE_UUID      the guest
    CHECKPOINTD_FENCE_NAME
    CHECKPOINTD_FENCE_DOMID     its domid on the target; empty for a secondary's host and for `checkpointd check`
    CHECKPOINTD_FENCE_HOST      IP address of the peer
    CHECKPOINTD_FENCE_BOOT_ID   boot ID of the target; after a reboot the guest is gone

Exit code 0 counts as proof that the guest has stopped and sends nothing more, so the command must wait for that. It is
never run as a test. That is the purpose of --fence-check, a command without side effects.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Sequence
from typing import Final

from checkpointd.ha.fencing.base import CHECK_TIMEOUT, FenceResult, FenceTarget, HostFence
from checkpointd.util.problem import Problem
from checkpointd.util.program import run_program

OUTPUT_SHOWN: Final = 1024  # characters at the end of a command's output that are reported
# Limits concurrent checks across all guests. Most query the same host, whose BMC accepts few IPMI sessions.
_CHECKERS: Final = threading.BoundedSemaphore(2)


class CommandFence(HostFence):
    """Stops a guest with the operator's command. Only exit code 0 within the timeout counts as success."""

    def __init__(
        self,
        command: Sequence[str],
        target: FenceTarget,
        check: Sequence[str] | None = None,
        cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """`check`: the command of --fence-check, if any. `cancelled` is polled, and aborts fence() if it is True."""
        super().__init__(target, cancelled)
        self.testable = check is not None
        self._command = command
        self._check = check
        self._fencing = False
        self._fences = 0  # started so far. Each ends a running check, because it may need the same BMC
        self._environment = {
            "CHECKPOINTD_FENCE_UUID": target.uuid,
            "CHECKPOINTD_FENCE_NAME": target.name,
            "CHECKPOINTD_FENCE_DOMID": "" if target.domid is None else str(target.domid),
            "CHECKPOINTD_FENCE_HOST": target.address,
            "CHECKPOINTD_FENCE_BOOT_ID": target.boot_id.partition("/")[0],  # of the host, without the container
        }

    def __str__(self) -> str:
        return self._command[0]

    def precheck(self) -> Problem | None:
        return _check_executable("--fence-command", self._command)

    def check(self) -> Problem | None:
        """Run --fence-check. Takes at most CHECK_TIMEOUT seconds, after waiting for the checks of other guests."""
        if self._check is None:
            return None
        if problem := _check_executable("--fence-check", self._check):
            return problem
        name, fences = self._check[0], self._fences

        def cancelled() -> bool:
            return self._fencing or self._fences != fences or self._closed

        with _CHECKERS:
            if cancelled():
                return None
            try:
                outcome = run_program(self._check, CHECK_TIMEOUT, cancelled, environment=self._environment)
            except OSError as error:
                return _cannot_run("--fence-check", name, error.strerror)
        if outcome.code == 0 or cancelled():
            return None
        return Problem(
            "fence-check-failed",
            f"Fencing is likely to fail: --fence-check {name} for {self._target.address} "
            f"{outcome.failure(CHECK_TIMEOUT)}{_tail(outcome.output)}.",
            "Run that command by hand, and repair the fence device, its network path or its credentials.",
        )

    def fence(self, timeout: float) -> FenceResult:
        if problem := self.precheck():
            return FenceResult(False, problem.message.removesuffix("."))
        self._fencing, self._fences = True, self._fences + 1
        try:
            outcome = run_program(self._command, timeout, self._cancelled, environment=self._environment)
        except OSError as error:  # out of processes, descriptors or memory
            return FenceResult(False, f"--fence-command: {self} cannot be run: {error.strerror}")
        finally:
            self._fencing = False
        address, tail = self._target.address, _tail(outcome.output)
        if outcome.code == 0:
            return FenceResult(True, f"{self} has fenced {address}{tail}")
        return FenceResult(False, f"--fence-command {self} for {address} {outcome.failure(timeout)}{tail}")


def _check_executable(option: str, command: Sequence[str]) -> Problem | None:
    if shutil.which(command[0]) is None:
        return _cannot_run(option, command[0], "no such command, or not executable")
    return None


def _cannot_run(option: str, name: str, cause: str | None) -> Problem:
    return Problem(
        "fence-not-executable",
        f"{option}: {name} cannot be run: {cause}.",
        f"Install the program, make it executable, or correct {option}.",
    )


def _tail(output: str) -> str:
    """Format a command's output as the end of a one-line message."""
    text = " | ".join(output[-OUTPUT_SHOWN:].split("\n")).strip(" |")
    return f": {text}" if text else ""
