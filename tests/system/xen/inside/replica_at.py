"""Replicates an HVM guest for some epochs, and prints how many pages of the replica differ from the guest's memory.

python replica_at.py DOMID CONSOLE [unlogged | booting]

CONSOLE is the guest's console log, with its disk reports (deploy/hardware_test/guest/store.c).
With `unlogged`, the device model's dirty log is disabled.
With `booting`, the guest is still in its firmware, and epochs continue until it has loaded its drivers and ticks.
"""

from __future__ import annotations

import json
import re
import socket
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.support.rigs.bare_engine import LIMIT, Engine, Truth

EPOCHS: Final = 5
BETWEEN: Final = 1.0  # s between two epochs, in which the guest reads some blocks of its disk
BOOT_STEP: Final = 10.0  # s between two epochs of a booting guest, which needs most of its host's CPU
BOOT_LIMIT: Final = 900.0  # s; a third of that on a slow machine
READS: Final = 4  # blocks; two for each of the two buffers that the guest reads into


def disable_device_model_log(domid: int) -> None:
    """Disable the device model's dirty log through libxl's QMP socket."""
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


def wait_for_reads(console: Path) -> None:
    """Wait until the guest has read some blocks of its disk from now on."""

    def counts() -> list[int]:
        return [int(count) for count in re.findall(r"^stored .* read (\d+) ", console.read_text(), re.MULTILINE)]

    lines = len(counts())
    end = time.monotonic() + LIMIT
    while not (new := counts()[lines + 1 :]) or new[-1] < new[0] + READS:  # the next line may already be in progress
        assert time.monotonic() < end, "the guest does not read its disk"
        time.sleep(BETWEEN)


def follow_boot(engine: Engine, console: Path) -> None:
    """Take epochs from before the guest's first console output until its first tick."""

    def console_text() -> str:
        return console.read_text() if console.exists() else ""

    engine.epoch()
    assert not console_text(), "the guest has booted before its first epoch"
    end = time.monotonic() + BOOT_LIMIT
    while "tick 1 " not in console_text():
        assert time.monotonic() < end, "the guest does not boot"
        time.sleep(BOOT_STEP)
        engine.epoch()


def main(domid: int, console: Path, *, logged: bool, booting: bool) -> None:
    with closing(Truth(domid)) as truth, closing(Engine(domid, keep_log=True)) as engine:
        if booting:
            follow_boot(engine, console)
        for _ in range(EPOCHS):
            engine.epoch()
            time.sleep(BETWEEN)
        if not logged:
            disable_device_model_log(domid)  # until the next checkpoint, which enables the log again
            engine.precopy()  # the guest always reads into the same two pages, and these are still in Xen's log
            wait_for_reads(console)
        engine.epoch(stay=True)
        sys.stdout.write(f"{len(truth.wrong(engine))}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), logged="unlogged" not in sys.argv[3:], booting="booting" in sys.argv[3:])
