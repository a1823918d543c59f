"""Keeps a command from hanging with the state directory.

A thread that waits for a hung file system may be unkillable, and its process then cannot exit. So a child process reads
the files first.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.util.errors import StateError
from checkpointd.util.threads import JobThread

READ_TIMEOUT: Final = 5.0  # s; the files are small, and normally cached
# Reads the membership and all records, but no journal.
_READER: Final = ("grep", "--recursive", "--count", "--devices=read", "--include=*.json", "--", "")


def require_responsive(state_dir: Path) -> None:
    """Raise StateError if reading the state directory takes over READ_TIMEOUT seconds. A failed read is ignored."""
    timeout = READ_TIMEOUT * tolerant_timeout_factor()
    null = subprocess.DEVNULL  # an abandoned child must not keep the command's pipes open
    try:
        child = subprocess.Popen([*_READER, state_dir], stdin=null, stdout=null, stderr=null)
    except OSError:  # the command is also needed on a host that cannot start a process
        return
    waiter = JobThread("state-directory")  # Popen.wait() with a timeout would poll
    waiter.start(child.wait)
    waiter.wait(timeout)
    if waiter.running:
        child.kill()
        raise StateError(
            f"The state directory {state_dir} has not responded for {timeout:g} s, so the guests' state is "
            "unknown. Run `checkpointd status` on another host, and see `checkpointd runbook state-directory-failed`."
        )
