"""A shell in which a test enters the commands of a document.

It has its own network and PID namespaces, so the default ports are free, and its processes end with it.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.harness import clock
from tests.support.harness.prerequisites import failure_of, skip_if
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.machines import BOX

LIMIT = 5 * TIMEOUT  # s for an output; one command may be a whole demo
# SIOCSIFFLAGS, IFF_UP: `ip link set lo up` without iproute2.
LOOPBACK_UP = 'import fcntl, socket, struct; fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sh22x", b"lo", 1))'


class Terminal(Closing):
    """bash in `directory`, without checkpointd in its PATH. Skips the test if namespaces cannot be created."""

    def __init__(self, directory: Path) -> None:
        box = BOX + ("--user", "--map-root-user") * (os.geteuid() != 0)
        skip_if(failure_of(*box, "true"))
        environment = os.environ | clock.environment(directory)
        environment |= {
            "CHECKPOINTD_STATE_DIR": str(directory / "state"),
            "CHECKPOINTD_RUN_DIR": str(directory / "run"),
            "CHECKPOINTD_PEER_TIMEOUT": clock.IN_REAL_TIME,
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
        }
        self._output = directory / "terminal"
        self._position = 0
        with self._output.open("a") as output:
            self._shell = subprocess.Popen(
                [*box, "bash"], cwd=directory, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output
            )
        self.enter(f"'{sys.executable}' -c '{LOOPBACK_UP}'")

    def enter(self, command: str) -> None:
        assert self._shell.stdin
        os.write(self._shell.stdin.fileno(), f"{command}\n".encode())

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait for a match in the output after the previous match."""

        def search() -> re.Match[str] | None:
            return re.compile(pattern).search(self._output.read_text(errors="replace"), self._position)

        until(lambda: search() is not None, pattern, LIMIT)
        found = search()
        assert found
        self._position = found.end()
        return found

    def expect_success(self) -> None:
        """Wait until the last command has ended, and check its exit code."""
        self.enter("echo exit code $?.")
        assert self.expect(r"exit code (\d+)\.")[1] == "0"

    def close(self) -> None:
        self._shell.kill()
        self._shell.communicate()
        sys.stdout.write(self._output.read_text(errors="replace"))  # pytest shows this after a failure
