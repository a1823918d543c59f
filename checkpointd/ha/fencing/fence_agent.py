"""Runs one of ClusterLabs' fence agents, such as fence_ipmilan, with the options in one file.

An agent reads `name=value` lines on standard input. For `action=status` it exits with 0 if the power is on, 2 if it is
off, and 1 if that is unknown. It ignores unknown names, and reboots the host if there is no action.

No text from the options file appears in a message, because any line of it may be a password.
"""

from __future__ import annotations

import difflib
import os
import re
import shutil
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.util.fence_device import normalized_address
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.util.program import Outcome, run_program

STATUS_ON: Final = 0
STATUS_OFF: Final = 2
AGENT_DIRECTORY: Final = "/usr/sbin"  # where Debian installs the agents; not every PATH has it
# An agent without `reboot` disconnects a host from storage or from one network, and leaves its guests running.
REQUIRED_ACTIONS: Final = ("off", "status", "reboot")
LINE_SHOWN: Final = 200  # characters of an agent's last line that are reported
_SECRET_NAME: Final = re.compile(r"pass|secret|key|token|community|_kg$")
# Each line of an agent's log has a timestamp. With it, every retry would raise a new alarm.
_LOG_PREFIX: Final = re.compile(r"^\d{4}-\d\d-\d\d [\d:,]+ [A-Z]+: ")
_USAGE_HINT: Final = "Please use '-h' for usage"  # follows the actual error


class FenceAgentError(Exception):
    """A fence agent cannot be used, or one of its actions, such as `off` or `status`, has failed."""

    def __init__(self, code: ProblemCode, message: str, hint: str) -> None:
        super().__init__(message)
        self.problem = Problem(code, f"{message}.", hint)


@dataclass(frozen=True, slots=True)
class Deadline:
    """The time limit that all runs of fence agents share during one fence, or during one test of the fence device."""

    timeout: float  # s
    at: float  # by time.monotonic()
    cancelled: Callable[[], bool]

    @classmethod
    def after(cls, timeout: float, cancelled: Callable[[], bool]) -> Deadline:
        return cls(timeout, time.monotonic() + timeout, cancelled)

    @property
    def left(self) -> float:
        """Seconds until the deadline; 0 or less if it has passed, or the operation was cancelled."""
        return 0.0 if self.cancelled() else self.at - time.monotonic()


@dataclass(frozen=True, slots=True)
class _Option:
    line: int  # its number in the file
    name: str
    value: str


class FenceAgent:
    """Runs one fence agent, such as fence_ipmilan, with one options file. All methods raise FenceAgentError."""

    def __init__(self, name: str, options_file: Path) -> None:
        """Find the fence agent's program `name`, and read `options_file`. Runs nothing. Raises FenceAgentError."""
        self._name = name
        self._file = options_file
        program = shutil.which(name) or shutil.which(name, path=AGENT_DIRECTORY)
        if program is None:
            raise FenceAgentError(
                "fence-not-executable",
                f"The fence agent {name} is not installed, or not executable",
                "Install its package (`apt-cache search fence-agents`), or correct `agent` under [[fence]].",
            )
        self._program = program
        self._options = self._read_options()

    def __str__(self) -> str:
        return f"{self._name} with {self._file}"

    def validate(self, deadline: Deadline) -> None:
        """Raise FenceAgentError unless the agent's metadata lists the required actions, and each option in the options
        file. For a misspelt option, the agent would use a default, and might switch another outlet.
        """
        outcome = self._run(("-o", "metadata"), b"", deadline)
        if outcome.code != 0:
            raise self._failed("metadata", outcome, deadline)
        actions = re.findall(r"""<action\s+name=["']([\w-]+)""", outcome.output)
        if missing := [action for action in REQUIRED_ACTIONS if action not in actions]:
            raise FenceAgentError(
                "fence-misconfigured",
                f"{self._name} is not an agent for a power switch: its metadata has no action `{missing[0]}`",
                "Set `agent` under [[fence]] to one that switches power and reports its state.",
            )
        names = [name.replace("-", "_") for name in re.findall(r"""<parameter\s+name=["']([\w-]+)""", outcome.output)]
        for option in self._options:
            if (name := option.name.replace("-", "_")) not in names:
                similar = "".join(f" (the closest is `{each}`)" for each in difflib.get_close_matches(name, names, n=1))
                raise self._misconfigured(
                    f"line {option.line} is not an option of {self._name}{similar}",
                    f"Correct it. `{self._name} -o metadata` lists the options.",
                )

    def require_address(self) -> None:
        """Raise FenceAgentError if the options give the fence device by a host name instead of an IP address.

        The name server may run on the host that is fenced.
        """
        port_as_ip = any(option.name.replace("-", "_") == "port_as_ip" for option in self._options)
        names = ("ip", "ipaddr", "plug", "port") if port_as_ip else ("ip", "ipaddr")
        for option in self._options:
            host = option.value.strip('"[]')
            if option.name in names and host != "localhost" and not normalized_address(host):
                raise self._misconfigured(f"line {option.line} needs a name server", "Use the device's IP address.")

    def power_off(self, deadline: Deadline) -> None:
        """Run the agent's `off` action. Success does not prove that the power is off: some devices reply too early."""
        outcome = self._act("off", deadline)
        if outcome.code != 0:
            raise self._failed("off", outcome, deadline)

    def is_on(self, deadline: Deadline) -> bool:
        outcome = self._act("status", deadline)
        if outcome.code not in (STATUS_ON, STATUS_OFF):
            raise self._failed("status", outcome, deadline)
        return outcome.code == STATUS_ON

    def _act(self, action: str, deadline: Deadline) -> Outcome:
        lines = [f"{option.name}={option.value}\n" for option in self._options]
        return self._run((), os.fsencode("".join([*lines, f"action={action}\n"])), deadline)

    def _run(self, arguments: tuple[str, ...], stdin: bytes, deadline: Deadline) -> Outcome:
        if (left := deadline.left) <= 0:
            return Outcome(None, "")
        try:
            return run_program((self._program, *arguments), left, deadline.cancelled, stdin=stdin)
        except OSError as error:
            raise FenceAgentError(
                "fence-not-executable",
                f"{self._name} cannot be run: {error.strerror}",
                "Check this host's memory and task limit.",
            ) from error

    def _failed(self, action: str, outcome: Outcome, deadline: Deadline) -> FenceAgentError:
        # An agent that was killed has printed at most Python's warnings.
        line = self._last_line(outcome.output) if outcome.code is not None else ""
        return FenceAgentError(
            "fence-check-failed",
            f"{self}: `{action}` {outcome.failure(deadline.timeout)}{f': {line}' if line else ''}",
            "Repair the fence device, its network path or its credentials. Test it with "
            f"`(cat {self._file}; echo action=status) | {self._name}`.",
        )

    def _last_line(self, output: str) -> str:
        secrets = (option.value.strip('"') for option in self._options if _SECRET_NAME.search(option.name))
        for secret in sorted(filter(None, secrets), key=len, reverse=True):
            output = output.replace(secret, "***")
        lines = [_LOG_PREFIX.sub("", line).strip() for line in output.splitlines()]
        return next((line for line in reversed(lines) if line not in ("", _USAGE_HINT)), "")[:LINE_SHOWN].rstrip(".")

    def _read_options(self) -> list[_Option]:
        try:
            with self._file.open("rb") as file:
                status, text = os.fstat(file.fileno()), os.fsdecode(file.read())
        except OSError as error:
            raise self._misconfigured(
                f"the file cannot be read: {error.strerror}", "Create it, or correct `options` under [[fence]]."
            ) from error
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise self._misconfigured(
                "other users have access to the file",
                f"Run `chown {os.geteuid()} {self._file}; chmod 600 {self._file}`.",
            )
        options = []
        for number, line in enumerate(map(str.strip, text.splitlines()), 1):
            if not line or line.startswith("#"):
                continue
            match = re.fullmatch(r"([\w-]+)=(.*)", line)
            if match is None:
                raise self._misconfigured(f"line {number} is not name=value", "Write no space before the `=`.")
            if match[1] == "action":
                raise self._misconfigured(f"line {number} sets the action", "Remove that line.")
            options.append(_Option(number, match[1], match[2]))
        return options

    def _misconfigured(self, what: str, hint: str) -> FenceAgentError:
        return FenceAgentError("fence-misconfigured", f"The fence options in {self._file} are unusable: {what}", hint)
