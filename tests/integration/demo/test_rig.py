"""The rig of the demo and of many tests."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from deploy.demos.rig import Rig


def test_close_kills_the_children_of_daemons(tmp_path: Path) -> None:
    """A secondary's start check, for example, would create its directory again after the rig's files were removed."""
    with Rig(tmp_path) as rig:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=rig.environment)
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.write(b"running\n")
        child.stdin.flush()
        child.stdout.readline()
    child.communicate()  # a process that has survived exits with 0 at the end of its input
    assert child.returncode == -signal.SIGKILL
