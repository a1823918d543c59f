"""libzmq must survive primaries that disconnect while the secondary is not reading."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from checkpointd.wire.keys import KeyStore
from tests.support.rigs import stalled_router

CUTS, KILLED = 400, 4


@pytest.mark.slow
def test_router_with_stalled_input_survives_cut_connections(tmp_path: Path) -> None:
    """With ZMTP heartbeats enabled, libzmq up to 4.3.5 aborts at the first cut (#3937): the heartbeat timer fires on a
    closed connection that still has input. That is why sockets.py disables them.
    """
    KeyStore(tmp_path).own()  # create the keys before the processes race for them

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
                        assert line, f"the server died after {callers} connections, by signal {-server.wait()}"
                        callers = int(line)
                    client.kill()
            assert server.poll() is None
        finally:
            server.kill()
