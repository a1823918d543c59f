"""A lab guest that writes to a replicated disk and checks it against its memory (tests/system/xen/guest/store.c)."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from tests.support.lab.guests import STORE_UUID, Guest
from tests.support.processes import until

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


class Recorders(NamedTuple):
    """The processes that record what the guest writes (block/nbd_server.py)."""

    parent: int
    keeper: int
    leg: int

    @classmethod
    def on(cls, host: Machine) -> Recorders:
        """Find them; LabError if one is missing for long."""
        found: list[Recorders] = []

        def are_there() -> bool:
            found.extend(cls._look(host))
            return bool(found)

        until(are_there, "the processes that record the guest's writes", REPLACED)
        return found[0]

    @classmethod
    def _look(cls, host: Machine) -> list[Recorders]:
        # Each is the only child of the one before. The brackets keep this shell from being found.
        pids = f"p=$(pgrep -o -f '[c]heckpointd {STORE_UUID}') && k=$(pgrep -P $p) && echo $p $k $(pgrep -P $k)"
        said = host.ssh(pids, check=False).out.split()
        return [cls(*map(int, said))] if len(said) == len(cls._fields) else []
