"""Replicates an HVM guest for some epochs, and prints how many pages of the replica differ from the guest's memory.

python replica_at.py DOMID [unlogged]

With `unlogged` the device model does not tell which pages it writes to, as if nobody had asked it.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from contextlib import closing
from typing import Final

from bare_engine import Engine, Truth

EPOCHS: Final = 5
BETWEEN: Final = 1.0  # s between two epochs, in which the guest reads some blocks of its disk
UNLOGGED: Final = 10.0  # s; the guest reads some blocks in each second, also on a slow host


def forget_writes(domid: int) -> None:
    """Switch off the device model's log, by the socket that xl uses for its own commands."""
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("r") as answers:
        connection.connect(f"/var/run/xen/qmp-libxl-{domid}")
        answers.readline()
        for command in (
            {"execute": "qmp_capabilities"},
            {"execute": "xen-set-global-dirty-log", "arguments": {"enable": False}},
        ):
            connection.sendall(json.dumps(command).encode())
            while "return" not in json.loads(answers.readline()):  # an event
                pass


def main(domid: int, *, logged: bool) -> None:
    with closing(Truth(domid)) as truth, closing(Engine(domid)) as engine:
        for _ in range(EPOCHS):
            engine.epoch()
            time.sleep(BETWEEN)
        if not logged:
            forget_writes(domid)  # until the next pause, which switches the log on again
            engine.live_round()  # the guest always reads into the same two pages, and these are still in Xen's log
            time.sleep(UNLOGGED)
        engine.epoch(stay=True)
        sys.stdout.write(f"{len(truth.wrong(engine))}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), logged="unlogged" not in sys.argv[2:])
