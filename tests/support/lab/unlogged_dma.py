"""Runs in dom0: `unlogged_dma.py DOMID` disables the device model's dirty log after each checkpoint.

It prints a line each time, and runs until it is killed.
"""

from __future__ import annotations

import json
import os
import socket
import sys


def main(domid: int) -> None:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as messages:
        connection.connect(f"/var/run/xen/qmp-libxl-{domid}")
        connection.sendall(b'{"execute": "qmp_capabilities"}')
        for message in messages:
            if json.loads(message).get("event") == "RESUME":
                for enable in (True, False):  # QEMU aborts if the log is disabled twice
                    command = {"execute": "xen-set-global-dirty-log", "arguments": {"enable": enable}}
                    connection.sendall(json.dumps(command).encode())
                os.write(sys.stdout.fileno(), b"disabled\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
