"""Primaries that go while the secondary does not read: libzmq has to bear that."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from checkpointd.wire.keys import loopback_pair
from tests.support.rigs import stalled_router

CUTS, KILLED = 400, 4


def test_connections_that_are_cut_while_their_input_stands_still_harm_nobody(tmp_path: Path) -> None:
    """libzmq up to 4.3.5 aborts here at the first cut if ZMTP's own heartbeats are on (#3937): their timer finds a
    connection that has ended and still has input. That is why sockets.py turns them off.
    """
    loopback_pair(tmp_path)  # before several processes want it

    def run(*arguments: str) -> subprocess.Popen[str]:
        command = (sys.executable, stalled_router.__file__, arguments[0], str(tmp_path), *arguments[1:])
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    with run("serve") as server:
        try:
            assert server.stdout is not None
            port = server.stdout.readline().strip()
            callers = 0
            for killed in range(1, KILLED + 1):
                with run("call", port) as client:
                    while callers < killed * CUTS // KILLED:
                        line = server.stdout.readline()
                        assert line, f"it ended after {callers} connections, by signal {-server.wait()}"
                        callers = int(line)
                    client.kill()
            assert server.poll() is None
        finally:
            server.kill()
