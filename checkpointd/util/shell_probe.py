"""Runs the shell command with which an operator tests a guest (`--probe`).

Only the operator's own process runs it. No request contains a probe, so neither a daemon nor another host can be made
to execute one (SECURITY.md).
"""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final

from checkpointd.util.closing import Closing
from checkpointd.util.errors import UsageError

OUTPUT_TAIL: Final = 4096  # bytes of the probe's output that are shown


def require_command(text: str | None) -> None:
    """Raise UsageError if --probe is given and empty, as with an unset variable in a script."""
    if text is not None and not text.strip():
        raise UsageError("--probe is empty, so it would test nothing. Specify a command, or omit the option.")


class Probe(Closing):
    """A running probe. Its process group is killed by close(), and also if this process is killed."""

    def __init__(self, command: str, variables: Mapping[str, str], namespace: str | None = None) -> None:
        """Start the shell `command` with these additional environment variables. `namespace`: the path of its network
        namespace; by default that of this process. Raises OSError.
        """
        enter = ("nsenter", f"--net={namespace}") if namespace else ()
        with ExitStack() as stack:
            self._output = stack.enter_context(tempfile.TemporaryFile())
            # The group's leader reads the end of its input when this process closes the pipe or exits.
            script = "trap '' HUP INT TERM TTIN TTOU; read line; kill -KILL 0"
            leader = subprocess.Popen(("/bin/sh", "-c", script), stdin=subprocess.PIPE, process_group=0)
            stack.enter_context(leader)
            stack.callback(os.killpg, leader.pid, signal.SIGKILL)  # a password prompt may have stopped the group
            self._process = subprocess.Popen(
                (*enter, "/bin/sh", "-c", command),
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                env={**os.environ, **variables},
                process_group=leader.pid,
            )
            stack.callback(self._process.wait)
            stack.callback(self._process.kill)
            self._resources = stack.pop_all()

    @property
    def status(self) -> int | None:
        """The exit status as a shell reports it; None: the probe is running."""
        code = self._process.poll()
        return code if code is None or code >= 0 else 128 - code

    def output(self) -> list[str]:
        """Return the lines in the last OUTPUT_TAIL bytes of the probe's standard output and error."""
        fd = self._output.fileno()
        return (
            os.pread(fd, OUTPUT_TAIL, max(0, os.fstat(fd).st_size - OUTPUT_TAIL)).decode(errors="replace").splitlines()
        )

    def close(self) -> None:
        self._resources.close()
