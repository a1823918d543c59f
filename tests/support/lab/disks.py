"""A lab guest that checks its writes to a replicated disk against its memory (deploy/hardware_test/guest/store.c)."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.support.lab.console import Console, Line

REPORTS = 5  # progress reports to wait for; the guest prints one per Guest.period
_PROGRESS = re.compile(r"^stored \d+ written (\d+)")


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
