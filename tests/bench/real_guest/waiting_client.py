"""Runs in dom0, whose clock is virtual: `waiting_client.py ADDRESS PORT WORKLOAD SECONDS THINK_TIME COMMAND`.

Starts a workload in the guest (see `workload`), and sends requests for SECONDS after its first reply, each THINK_TIME
seconds after the previous reply. Prints one line of JSON with [s since the first reply, s waited, work since the first
reply] for each later reply. Then runs the shell command, while the workload still runs.
"""

from __future__ import annotations

import os
import socket
import sys
import time


def main(address: str, port: str, workload: str, seconds: str, think_time: str, command: str) -> None:
    with socket.create_connection((address, int(port))) as connection, connection.makefile() as lines:

        def request() -> int:
            connection.sendall(b"\n")
            return int(lines.readline())

        connection.sendall(f"{workload}\n".encode())
        first, replies = request(), []
        began = now = time.monotonic()
        while now - began < float(seconds):
            time.sleep(float(think_time))
            sent, work, now = time.monotonic(), request(), time.monotonic()
            replies.append([now - began, now - sent, work - first])
        sys.stdout.write(f"{replies}\n")
        sys.stdout.flush()
        os.system(command)
        connection.shutdown(socket.SHUT_WR)
        lines.read()  # until the workload has ended


if __name__ == "__main__":
    main(*sys.argv[1:])
