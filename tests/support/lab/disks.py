"""A guest of the lab that writes to a disk of its own, and compares it with its memory
(tests/system/xen/guest/store.c).
"""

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
WORDS = 5  # of the guest about its disk, one a second, each after more writes
REPLACED = 60.0  # s until a dead recorder has a successor; two on real hosts
_SAID = re.compile(r"^stored \d+ written (\d+)")
_FOUND = re.compile(r"^store found (\d+) of \d+ blocks, (\d+) too old")


class Found(NamedTuple):
    """The guest has found this on its disk as it began."""

    blocks: int  # that it wrote in an earlier life
    old: int  # other blocks know of later writes to these: the disk is of no single moment


def goes_on(console: Console, after: float, limit: float) -> None:
    """Wait until the guest has written and compared for some seconds after the moment `after`, and check that nothing
    was ever wrong. A disk that has lost what was flushed is wrong, too.
    """

    def said(lines: list[Line]) -> bool:
        written = [word[1] for line in lines if line.at > after and (word := _SAID.match(line.text))]
        return sum(now != before for before, now in pairwise(written)) >= WORDS

    try:
        console.wait(said, limit, f"{WORDS} words of the guest about its disk")
    finally:
        assert "CORRUPT" not in console.text, console.text


def found(console: Console, after: float) -> Found:
    """Return what the guest has said of its disk since the moment `after`, when it was started."""
    matches = [match for line in console.lines if line.at > after and (match := _FOUND.match(line.text))]
    return Found(int(matches[-1][1]), int(matches[-1][2]))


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
