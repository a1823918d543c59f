"""The allocation of ports for the demo and the tests."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
from deploy.demos import ports

ports.free_port()
"""


def test_free_port_at_exit_leaves_no_socket_open() -> None:
    done = subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert not done.stderr
