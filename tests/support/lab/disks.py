"""A lab guest that writes to a replicated disk and checks it against its memory (tests/system/xen/guest/store.c)."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from tests.support.harness.processes import until
from tests.support.lab.guests import STORE_UUID, Guest

if TYPE_CHECKING:
    from tests.support.lab.console import Console, Line
    from tests.support.lab.machine import Machine

STORED = Guest("stored", pages=256, rate=50, store=True)
REPORTS = 5  # progress reports to wait for; the guest prints one per second
REPLACED = 60.0  # s until a dead recorder has a successor; two on real hosts
_PROGRESS = re.compile(r"^stored \d+ written (\d+)")
_FOUND = re.compile(r"^store found (\d+) of \d+ blocks, (\d+) too old")


class DiskScan(NamedTuple):
    """The result of the guest's disk scan at boot."""

    blocks: int  # written before this boot
    old: int  # older than other blocks imply, so the disk is not a point-in-time image


def wait_disk_io(console: Console, after: float, limit: float) -> None:
    """Wait until the guest has written and verified its disk for some seconds after the time `after`. Check that it
    never reported corruption, which includes the loss of flushed writes.
    """

    def progressed(lines: list[Line]) -> bool:
        written = [word[1] for line in lines if line.at > after and (word := _PROGRESS.match(line.text))]
        return sum(now != before for before, now in pairwise(written)) >= REPORTS

    try:
        console.wait(progressed, limit, f"{REPORTS} disk progress reports")
    finally:
        assert "CORRUPT" not in console.text, console.text


def disk_scan(console: Console, after: float) -> DiskScan:
    """Return the result of the disk scan of the guest that was started at the time `after`."""
    matches = [match for line in console.lines if line.at > after and (match := _FOUND.match(line.text))]
    return DiskScan(int(matches[-1][1]), int(matches[-1][2]))


class DiskProcesses(NamedTuple):
    """The pids of the processes that the guest's disk writes depend on (devices/block/capture/nbd_server.py)."""

    supervisor: int
    server: int

    @classmethod
    def on(cls, host: Machine) -> DiskProcesses:
        """Wait until both processes exist."""
        script = (
            f"cd /run/checkpointd/write-log/{STORE_UUID} && "
            """set -- $(grep -ho '"pid":[0-9]*' supervisor.json server.json | cut -d: -f2) && """
            "test -e /proc/$1/exe && test -e /proc/$2/exe && echo $*"  # a zombie has no exe
        )
        pids: list[str] = []

        def exist() -> bool:
            pids[:] = host.ssh(script, check=False).out.split()
            return len(pids) == len(cls._fields)

        until(exist, "the supervisor and the NBD server", REPLACED)
        return cls(*map(int, pids))
